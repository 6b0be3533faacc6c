//! `octopii demo`: demonstrates and checks each claim on real nodes.

mod failover;
mod keys;
mod transfer;

use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii::{Client, Config, IdentitySource, NodeId, OctopiiNode, OctopiiRuntime};
use serde_json::json;
use tokio::time::Instant;

use crate::args::Demo;
use crate::exit::Failure;
use crate::identity;
use crate::local_cluster::{LocalCluster, NodeProcess, free_addresses};
use crate::output::Output;
use crate::process::signals::stop_signal;

/// The three nodes of the demo. The first runs in this process on its own runtime. The others run in separate
/// processes, so that the demo can kill one of them.
struct DemoCluster<'a> {
    output: &'a Output,
    started: Instant,
    cluster: LocalCluster,
    // Dropped before the runtime on which it runs.
    node: OctopiiNode,
    client: Client,
    processes: Vec<NodeProcess>,
}

const NODES: usize = 3;
const OWN: NodeId = 1;

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Demo) -> Result<(), Failure> {
    if let Some(path) = &args.file {
        let metadata =
            std::fs::metadata(path).map_err(|e| Failure::failed(format!("{}: {e}", path.display())))?;
        if !metadata.is_file() {
            return Err(Failure::failed(format!("{} is not a file", path.display())));
        }
    }
    let stopped = || Failure::stopped("stopped before the end of the demo");
    let stop = stop_signal(false)?;
    tokio::pin!(stop);
    let (dir, _temporary) = demo_directory(args.dir.as_deref())?;
    // Check Ctrl-C first: it also ends the other processes, and the resulting errors are not failed claims.
    let mut demo = tokio::select! {
        biased;
        () = &mut stop => return Err(stopped()),
        demo = DemoCluster::start(runtime, output, dir.clone()) => demo?,
    };
    let outcome = tokio::select! {
        biased;
        () = &mut stop => Err(stopped()),
        outcome = run_steps(&mut demo, &args) => outcome,
    };
    if outcome.is_ok() {
        demo.print_commands();
    }
    demo.shut_down().await;
    outcome
}

async fn run_steps(demo: &mut DemoCluster<'_>, args: &Demo) -> Result<(), Failure> {
    transfer::show(demo, args.file.as_deref(), args.sabotage).await?;
    let acknowledged = keys::show(demo, args.sabotage).await?;
    failover::show(demo, acknowledged, args.sabotage).await
}

impl<'a> DemoCluster<'a> {
    async fn start(runtime: &OctopiiRuntime, output: &'a Output, dir: PathBuf) -> Result<Self, Failure> {
        let started = Instant::now();
        let authority_dir = dir.join("authority");
        let members = (1..).zip(free_addresses(NODES)?).collect();
        let cluster = LocalCluster {
            dir,
            members,
            authority_dir: Some(authority_dir.clone()),
            http: Default::default(),
        };
        let identity = identity::load(None, Some(&authority_dir))?;
        let nodes = cluster.members.values().copied();
        let client =
            Client::new(runtime, &identity, nodes, Duration::from_secs(5)).map_err(Failure::failed)?;
        let mut processes = Vec::new();
        for id in cluster.members.keys().filter(|id| **id != OWN) {
            processes.push(cluster.start(*id)?);
        }
        let config = Config {
            bind: cluster.members[&OWN],
            node_id: Some(OWN),
            identity: IdentitySource::LocalAuthority(authority_dir),
            members: cluster.members.iter().map(|(id, addr)| (*id, (*addr).into())).collect(),
            ..Config::new(cluster.data_dir(OWN))
        };
        let own_threads = OctopiiRuntime::try_new(2).map_err(Failure::failed)?;
        let node = OctopiiNode::start(config, &own_threads).await.map_err(Failure::failed)?;
        let mut demo = Self { output, started, cluster, node, client, processes };
        for process in &mut demo.processes {
            process.wait_until_ready(&demo.client).await?;
        }
        demo.node.joined().await.map_err(Failure::failed)?;
        let leader = demo.leader().await?;
        for (id, addr) in &demo.cluster.members {
            let place = match demo.processes.iter().find(|p| p.id == *id) {
                Some(process) => format!("process {}", process.pid()),
                None => "in this process".to_owned(),
            };
            demo.print_step(
                format_args!("node {id} on {addr}, {place}, with its own runtime and data directory"),
                &json!({
                    "event": "node", "node": id, "addr": addr,
                }),
            );
        }
        demo.print_checked(
            format_args!("the three nodes have certificates of a new authority and form a cluster; node {leader} is the leader"),
            &json!({ "event": "cluster", "leader": leader }),
        );
        Ok(demo)
    }

    /// Returns the leader, which must be reachable by a majority.
    async fn leader(&self) -> Result<NodeId, Failure> {
        let known = self.node.wait_for_leader(Duration::from_secs(20)).await;
        known.map(|(id, _)| id).ok_or_else(|| claim_failed("the cluster has a leader within 20 s"))
    }

    /// Prints an observation.
    fn print_step(&self, line: impl std::fmt::Display, value: &serde_json::Value) {
        self.output.result(format_args!("{:>6.2}s    {line}", self.started.elapsed().as_secs_f64()), value);
    }

    /// Prints a claim after its check succeeded.
    fn print_checked(&self, line: impl std::fmt::Display, value: &serde_json::Value) {
        self.output.result(format_args!("{:>6.2}s ok {line}", self.started.elapsed().as_secs_f64()), value);
    }

    fn print_commands(&self) {
        self.output.line(
            "\nTo do the same by hand:\n  \
             octopii up                                  start three nodes, until Ctrl-C\n  \
             octopii send FILE 127.0.0.1:4701            send a file to the inbox of a node\n  \
             octopii kv put greeting hello               write a key through any node\n  \
             octopii kv get greeting                     read it\n  \
             octopii cluster status                      show the leader; `octopii up` prints its process id\n  \
             kill -9 PID                                 kill the leader, then read the key again\n  \
             octopii wal verify octopii-cluster/node1    verify the log of a node\n\
             (If Octopii is not installed, `octopii` is target/release/octopii.)",
        );
    }

    async fn shut_down(mut self) {
        self.processes.iter_mut().for_each(NodeProcess::request_stop);
        self.node.shutdown().await;
        for process in &mut self.processes {
            process.stop(Duration::from_secs(5)).await;
        }
        self.client.close().await;
    }
}

/// Returns the error for a claim that did not hold.
fn claim_failed(claim: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("this claim failed: {claim}"))
}

fn demo_directory(requested: Option<&Path>) -> Result<(PathBuf, Option<tempfile::TempDir>), Failure> {
    match requested {
        Some(dir) => {
            std::fs::create_dir(dir).map_err(|e| Failure::failed(format!("{}: {e}", dir.display())))?;
            Ok((dir.to_owned(), None))
        }
        None => {
            let temporary = tempfile::Builder::new()
                .prefix("octopii-demo-")
                .tempdir()
                .map_err(|e| Failure::failed(format!("cannot create a temporary directory: {e}")))?;
            Ok((temporary.path().to_owned(), Some(temporary)))
        }
    }
}
