//! Tests with a cluster of three processes, which are killed and lose their data.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use octopii::vfs::RealVfs;
use octopii::{Client, OctopiiRuntime};
use octopii_testkit::{DEADLINE, eventually_blocking};
use rustix::process::Signal;

use crate::{
    Home, Running, failed, free_addresses, signal, status_with, stderr, stdout, succeeded,
    three_free_ports,
};

struct ProcessCluster {
    home: Home,
    addresses: BTreeMap<u64, SocketAddr>,
    nodes: BTreeMap<u64, Running>,
}

impl ProcessCluster {
    /// Starts three nodes that take snapshots often.
    fn start() -> Self {
        let home = Home::new();
        std::fs::write(home.path().join("node.toml"), "[raft]\nsnapshot_every = 100\n").unwrap();
        let addresses = (1..).zip(free_addresses(3)).collect();
        let mut cluster = Self { home, addresses, nodes: BTreeMap::new() };
        for id in 1..=3 {
            cluster.start_node(id);
        }
        for node in cluster.nodes.values_mut() {
            assert_eq!(node.line()["event"], "ready");
        }
        cluster
    }

    fn start_node(&mut self, id: u64) {
        let members: Vec<_> =
            self.addresses.iter().map(|(id, addr)| format!("{id}={addr}")).collect();
        let (id_text, bind, dir) =
            (id.to_string(), self.addresses[&id].to_string(), format!("node{id}"));
        let mut args = vec![
            "node",
            "--config",
            "node.toml",
            "--id",
            &id_text,
            "--bind",
            &bind,
            "--data-dir",
            &dir,
        ];
        for member in &members {
            args.extend(["--member", member]);
        }
        self.nodes.insert(id, self.home.start(&args));
    }

    fn node(&self, id: u64) -> String {
        self.addresses[&id].to_string()
    }

    fn all(&self) -> String {
        self.addresses.values().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    fn status(&self, node: u64) -> serde_json::Value {
        let args = ["--json", "cluster", "status", "--node", &self.node(node)];
        let shown = status_with(&[&format!("\"node_id\":{node},")], || self.home.run(&args));
        let mut lines =
            shown.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        lines.find(|status| status["node_id"] == node).unwrap()
    }

    fn leader(&self) -> u64 {
        eventually_blocking("a node knows the leader", || {
            self.nodes.keys().find_map(|id| self.status(*id)["leader"].as_u64())
        })
    }

    fn client(&self, runtime: &OctopiiRuntime, nodes: Vec<SocketAddr>) -> Client {
        let authority =
            octopii::internal::local_authority(&RealVfs, &self.home.path().join("state")).unwrap();
        Client::new(runtime, &authority.issue(1 << 40).unwrap(), nodes, DEADLINE).unwrap()
    }

    /// Checks that one node returns the expected value of every key.
    fn check(&self, runtime: &OctopiiRuntime, node: u64, expected: &BTreeMap<String, String>) {
        let client = self.client(runtime, vec![self.addresses[&node]]);
        let kv = client.kv();
        for batch in Vec::from_iter(expected).chunks(32) {
            let reads = batch.iter().map(|(key, _)| kv.get(key.as_bytes()));
            for ((key, value), found) in batch.iter().zip(runtime.block_on(join_all(reads))) {
                assert_eq!(
                    found.unwrap().as_deref(),
                    Some(value.as_bytes()),
                    "{key} at node {node}"
                );
            }
        }
    }
}

/// Writes keys through the given nodes until it is stopped. Collects the acknowledged ones.
fn stream_of_puts(
    runtime: &OctopiiRuntime,
    client: Client,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<BTreeMap<String, String>>>,
) -> tokio::task::JoinHandle<()> {
    runtime.spawn(async move {
        let mut n = 0;
        while !stop.load(Ordering::Relaxed) {
            let (key, value) = (format!("stream{n:06}"), n.to_string());
            if client.kv().put(key.as_bytes(), value.as_bytes()).await.is_ok() {
                acknowledged.lock().unwrap().insert(key, value);
            }
            n += 1;
        }
    })
}

#[test]
fn acknowledged_keys_survive_leader_kill_and_lost_follower() {
    let mut cluster = ProcessCluster::start();
    let runtime = OctopiiRuntime::new(2);

    // Every node accepts writes.
    for id in 1..=3u64 {
        let key = format!("by{id}");
        assert_eq!(
            succeeded(&cluster.home.run(&["kv", "put", &key, "x", "--node", &cluster.node(id)])),
            "ok\n"
        );
    }
    assert_eq!(
        succeeded(&cluster.home.run(&["kv", "get", "by1", "--node", &cluster.node(3)])),
        "x\n"
    );
    failed(
        &cluster.home.run(&["kv", "get", "absent", "--node", &cluster.node(2)]),
        5,
        "no such key: absent",
    );
    failed(
        &cluster.home.run(&["kv", "del", "absent", "--node", &cluster.node(2)]),
        5,
        "no such key: absent",
    );

    let leader = cluster.leader();
    let survivors: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let acknowledged = Arc::new(Mutex::new(BTreeMap::new()));
    let stop = Arc::new(AtomicBool::new(false));
    let puts = stream_of_puts(
        &runtime,
        cluster.client(&runtime, survivors.iter().map(|id| cluster.addresses[id]).collect()),
        Arc::clone(&stop),
        Arc::clone(&acknowledged),
    );
    let progress = |at_least: usize| {
        eventually_blocking("more acknowledged puts", || {
            acknowledged.lock().unwrap().len() >= at_least
        });
    };
    progress(100);
    cluster.nodes.get_mut(&leader).unwrap().kill();
    let at_kill = acknowledged.lock().unwrap().len();
    progress(at_kill + 100);
    stop.store(true, Ordering::Relaxed);
    runtime.block_on(puts).unwrap();
    let expected = acknowledged.lock().unwrap().clone();
    for id in &survivors {
        cluster.check(&runtime, *id, &expected);
    }

    // The killed node restarts from its disk.
    cluster.start_node(leader);
    cluster.check(&runtime, leader, &expected);

    // A follower that lost its data directory must not return under its old id.
    let leader = cluster.leader();
    let wiped = (1..=3).find(|id| *id != leader).unwrap();
    cluster.nodes.get_mut(&wiped).unwrap().kill();
    std::fs::remove_dir_all(cluster.home.path().join(format!("node{wiped}"))).unwrap();
    let (id_text, bind) = (wiped.to_string(), cluster.node(wiped));
    let members: Vec<_> =
        cluster.addresses.iter().map(|(id, addr)| format!("{id}={addr}")).collect();
    let mut args = vec!["node", "--id", &id_text, "--bind", &bind, "--data-dir", "wiped"];
    members.iter().for_each(|member| args.extend(["--member", member]));
    failed(&cluster.home.run(&args), 1, "under a new id");

    // Under a new id it catches up with a snapshot and becomes a voter. Then the old id is removed.
    let fresh = free_addresses(1)[0].to_string();
    let _fourth = cluster.home.start(&[
        "node",
        "--config",
        "node.toml",
        "--id",
        "4",
        "--bind",
        &fresh,
        "--data-dir",
        "node4",
    ]);
    let all = cluster.all();
    cluster.home.change_members(&["add", "4", &fresh, "--node", &all]);
    cluster.home.change_members(&["promote", "4", "--node", &all]);
    cluster.home.change_members(&["remove", &id_text, "--node", &all]);
    cluster.addresses.remove(&wiped);
    cluster.nodes.remove(&wiped);
    cluster.addresses.insert(4, fresh.parse().unwrap());
    let status = cluster.status(4);
    assert!(status["snapshot"].as_u64().is_some(), "node 4 did not get a snapshot: {status}");
    eventually_blocking("node 4 knows three voters", || {
        let status = cluster.status(4);
        let members = status["members"].as_array().unwrap();
        let voters = members.iter().filter(|member| member["voter"] == true).count();
        if voters == 3 { Ok(()) } else { Err(status) }
    });
    cluster.check(&runtime, 4, &expected);
}

#[test]
fn up_runs_a_cluster_until_it_is_stopped() {
    let home = Home::new();
    let port = three_free_ports();
    let mut up = home
        .command(&["--json", "up", "--dir", "cluster", "--base-port", &port.to_string()])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = std::io::BufReader::new(up.stdout.take().unwrap());
    let mut line = || {
        let mut line = String::new();
        std::io::BufRead::read_line(&mut lines, &mut line).unwrap();
        serde_json::from_str::<serde_json::Value>(&line).unwrap()
    };
    let pids: Vec<u64> = (0..3).map(|_| line()["pid"].as_u64().unwrap()).collect();
    let node = format!("127.0.0.1:{}", port + 1);
    let status = succeeded(&home.run(&["--json", "cluster", "status", "--node", &node]));
    assert!(status.contains("\"role\":\"leader\""), "reported before it is ready: {status}");
    succeeded(&home.run(&["kv", "put", "greeting", "hello", "--node", &node]));
    // After one node is killed, the others continue, and the command reports the failure.
    signal(pids[0].try_into().unwrap(), Signal::KILL);
    assert_eq!(line()["event"], "down");
    assert_eq!(succeeded(&home.run(&["kv", "get", "greeting", "--node", &node])), "hello\n");
    signal(up.id(), Signal::INT);
    assert!(up.wait().unwrap().success());
    for pid in pids {
        assert!(
            !std::path::Path::new(&format!("/proc/{pid}")).exists(),
            "process {pid} still runs"
        );
    }
}

/// The command must not wait for the signal a second time.
#[test]
fn up_can_be_stopped_while_its_nodes_start() {
    let home = Home::new();
    let mut command = home.command(&["up", "--base-port", &three_free_ports().to_string()]);
    let mut up = command.stdout(std::process::Stdio::null()).spawn().unwrap();
    eventually_blocking("a node starts", || {
        assert_eq!(up.try_wait().unwrap(), None, "the command has ended");
        home.path().join("octopii-cluster/node1.log").exists()
    });
    signal(up.id(), Signal::INT);
    assert!(up.wait().unwrap().success());
}

#[test]
fn status_lists_missing_voters() {
    let mut cluster = ProcessCluster::start();
    let addr = free_addresses(1)[0].to_string();
    let _fourth =
        cluster.home.start(&["node", "--id", "4", "--bind", &addr, "--data-dir", "node4"]);
    cluster.leader();
    cluster.nodes.remove(&3);
    let asked = format!("{},{addr}", cluster.node(1));
    let shown = status_with(&["unreachable", "no member"], || {
        cluster.home.run(&["cluster", "status", "--node", &asked])
    });
    let row = |id: &str| {
        shown.lines().find(|line| line.starts_with(id)).unwrap_or_else(|| panic!("{shown}"))
    };
    assert!(row("3 ").contains(&cluster.node(3)) && row("3 ").contains("unreachable"), "{shown}");
    assert!(row("4 ").contains("no member"), "{shown}");
    assert!(shown.contains(&format!("octopii cluster add 4 {addr}")), "{shown}");

    cluster.nodes.remove(&2);
    let output = cluster.home.run(&["cluster", "status", "--node", &cluster.node(1)]);
    failed(&output, 1, "no quorum: 1 of 3 voters work");
    let printed = stderr(&output);
    assert!(printed.contains(&format!("node 2 at {}", cluster.node(2))), "{printed}");
}

#[test]
fn status_says_when_a_member_may_stop() {
    let mut cluster = ProcessCluster::start();
    let all = cluster.all();
    let status = |cluster: &ProcessCluster, options: &str| {
        cluster
            .home
            .run(&format!("cluster status --node {all} {options}").split(' ').collect::<Vec<_>>())
    };
    let shown = status_with(&["may still fail: 1"], || {
        let output = status(&cluster, "--wait 60s --may-stop 3");
        succeeded(&output);
        output
    });
    assert!(shown.ends_with("voters that may still fail: 1\nnode 3 may stop\n"), "{shown}");
    assert!(shown.contains("\ncluster version: "), "{shown}");
    failed(&status(&cluster, "--wait 1h --may-stop 7"), 1, "node 7 is not a member");

    cluster.nodes.remove(&3);
    succeeded(&status(&cluster, "--wait 60s --may-stop 3"));
    // During an election, the refusal has another reason.
    let refused = eventually_blocking("a verdict on node 2", || {
        let output = status(&cluster, "--wait 1s --may-stop 2");
        assert!(!output.status.success(), "{output:?}");
        if stderr(&output).contains("if you stop") { Ok(output) } else { Err(output) }
    });
    failed(&refused, 1, "if you stop node 2: node 3 does not answer");
    assert_eq!(stdout(&refused).matches("ADDRESS").count(), 1, "only the last check is printed");
    cluster.start_node(3);
    succeeded(&status(&cluster, "--wait 60s --may-stop 2"));
}

#[test]
fn transfer_of_the_leadership_can_be_awaited() {
    let cluster = ProcessCluster::start();
    let next = cluster.leader() % 3 + 1;
    let all = cluster.all();
    let transfer = [
        "cluster",
        "transfer-leader",
        "--wait",
        &next.to_string(),
        "--timeout=60s",
        "--node",
        &all,
    ];
    // On a busy machine, another voter can win.
    eventually_blocking("the chosen node leads", || {
        cluster.home.run(&transfer).status.success() && cluster.status(next)["role"] == "leader"
    });
}

/// The cluster uses only host names, as in environments with changing IP addresses. The names are
/// typed, stored and shown.
#[test]
fn cluster_works_with_host_names() {
    let home = Home::new();
    let ports: Vec<u16> = free_addresses(4).iter().map(SocketAddr::port).collect();
    let name = |id: usize| format!("localhost:{}", ports[id - 1]);
    let members: Vec<_> = (1..=3).map(|id| format!("{id}={}", name(id))).collect();
    let start = |id: usize, members: &[String]| {
        let (id_text, bind, dir) =
            (id.to_string(), format!("127.0.0.1:{}", ports[id - 1]), format!("node{id}"));
        let mut args = vec!["node", "--id", &id_text, "--bind", &bind, "--data-dir", &dir];
        members.iter().for_each(|member| args.extend(["--member", member]));
        home.start(&args)
    };
    let mut nodes: Vec<_> = (1..=3).map(|id| start(id, &members)).collect();
    for node in &mut nodes {
        assert_eq!(node.line()["event"], "ready");
    }
    succeeded(&home.run(&["kv", "put", "greeting", "hello", "--node", &name(2)]));
    // A killed node restarts from its disk without arguments: the membership contains the names.
    nodes[2].kill();
    succeeded(&home.run(&["kv", "put", "greeting", "hello again", "--node", &name(1)]));
    nodes[2] = start(3, &[]);
    assert_eq!(
        succeeded(&home.run(&["kv", "get", "greeting", "--node", &name(3)])),
        "hello again\n"
    );
    // A node can be added by host name through any member.
    let fourth = start(4, &[]);
    home.change_members(&["add", "4", &name(4), "--node", &name(3)]);
    assert_eq!(
        succeeded(&home.run(&["kv", "get", "greeting", "--node", &name(4)])),
        "hello again\n"
    );
    let rows = [1, 2, 3, 4].map(|id| format!("\"node_id\":{id},"));
    let status = || home.run(&["--json", "cluster", "status", "--node", &name(1)]);
    let shown = status_with(&rows.each_ref().map(String::as_str), status);
    let statuses: Vec<serde_json::Value> =
        shown.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(statuses.len(), 4, "a member is missing: {shown}");
    for (id, member) in (1..).zip(statuses[0]["members"].as_array().unwrap()) {
        assert_eq!(member["addr"], name(id));
    }
    drop(fourth);
    // Invalid addresses are rejected immediately.
    for wrong in ["2=node 2:4701", "2=node-2", "2=node-2:0", "2=:4701"] {
        let output = home.run(&["node", "--member", wrong]);
        assert_eq!(output.status.code(), Some(2), "{wrong}");
        assert!(stderr(&output).contains("is not an address and a port"), "{}", stderr(&output));
    }
}

/// A node waits for members with names that cannot be resolved yet, and reports which one is
/// missing.
#[test]
fn node_waits_for_unresolved_member() {
    let home = Home::new();
    let own = free_addresses(1)[0].to_string();
    let mut node = home
        .command(&["--json", "node", "--id", "1", "--bind", &own, "--data-dir", "node1"])
        .args(["--member", &format!("1={own}"), "--member", "2=node-2.invalid:4701"])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = std::io::BufReader::new(node.stderr.take().unwrap());
    let mut printed = String::new();
    while !printed.contains("node-2.invalid:4701 cannot be found") {
        printed.clear();
        assert_ne!(
            std::io::BufRead::read_line(&mut log, &mut printed).unwrap(),
            0,
            "the node has ended"
        );
    }
    assert!(printed.contains("WARN"), "{printed}");
    let status = home.run(&["--json", "cluster", "status", "--node", &own]);
    assert_eq!(status.status.code(), Some(1), "there is no cluster yet");
    assert!(stdout(&status).contains("\"node_id\":1"), "{}", stdout(&status));
    assert!(node.try_wait().unwrap().is_none(), "the node has ended");
    node.kill().unwrap();
    node.wait().unwrap();
}
