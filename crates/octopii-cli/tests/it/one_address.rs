//! Tests of commands that know only one address of a cluster.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use octopii::OctopiiRuntime;
use rustix::process::{Pid, Signal, kill_process};

use crate::balancer::Balancer;
use crate::joining::IssuingCluster;
use crate::{free_addresses, isolate_lock, succeeded};

fn through(cluster: &IssuingCluster, addr: &str, args: &[&str]) -> String {
    succeeded(
        &cluster
            .home
            .run(&[args, &["--node", addr, "--identity", "octopii-operator.pem"]].concat()),
    )
}

fn balance(runtime: &OctopiiRuntime, nodes: &[&str]) -> Balancer {
    runtime.block_on(Balancer::start(nodes.iter().map(|addr| addr.parse().unwrap()).collect()))
}

#[test]
fn any_member_leads_to_the_issuing_node() {
    let cluster = IssuingCluster::new();
    let (_node, second) = cluster.join(2, &cluster.first);
    assert!(
        through(&cluster, &second, &["token", "create", "--id", "9"]).starts_with("octopii-join-")
    );
    assert!(through(&cluster, &second, &["token", "list"]).contains("waiting"));
    through(&cluster, &second, &["cluster", "revoke", "101"]);
    assert_eq!(through(&cluster, &cluster.first, &["cluster", "revoked"]), "node 101\n");
}

#[test]
fn node_joins_through_a_balancer_with_its_own_port() {
    let cluster = IssuingCluster::new();
    let (_second, second) = cluster.join(2, &cluster.first);
    let runtime = OctopiiRuntime::new(1);
    let dead = free_addresses(1)[0].to_string();
    let balancer = balance(&runtime, &[&dead, &second, &dead, &second, &cluster.first]);
    let (_third, third) = cluster.join(3, &balancer.addr.to_string());
    assert!(
        through(&cluster, &cluster.first, &["cluster", "status", "--wait=60s"]).contains(&third)
    );
}

#[test]
fn holder_keeps_its_lock_when_its_node_behind_a_balancer_goes_silent() {
    let cluster = IssuingCluster::new();
    let [(frozen, second), (_third, third)] = [2, 3].map(|id| cluster.join(id, &cluster.first));
    let runtime = OctopiiRuntime::new(1);
    let balancer = balance(&runtime, &[&second, &third]);
    let addr = balancer.addr.to_string();
    let mut lock = cluster.home.command(&[
        "kv",
        "lock",
        "job",
        "--node",
        &addr,
        "--identity",
        "octopii-operator.pem",
    ]);
    // The command outlasts the time to live.
    lock.args(["--ttl", "8s", "--", "sh", "-c", "echo held; sleep 9"]);
    isolate_lock(&mut lock);
    let mut holder = lock.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    assert_eq!(
        BufReader::new(holder.stdout.take().unwrap()).lines().next().unwrap().unwrap(),
        "held"
    );
    balancer.silence_first();
    kill_process(Pid::from_child(&frozen.child), Signal::STOP).unwrap();
    succeeded(&holder.wait_with_output().unwrap());
}
