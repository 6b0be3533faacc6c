//! `octopii demo`: demonstrates and checks each claim on real nodes.

mod failover;
mod keys;
mod release;
mod transfer;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use octopii::{Config, IdentitySource, NodeId, OctopiiNode, OctopiiRuntime};
use octopii_ssh::internal::StopSignal;
use serde_json::json;
use tokio::time::Instant;

use crate::args::DemoArgs;
use crate::context::CommandContext;
use crate::exit::Failure;
use crate::local_cluster::{LocalCluster, free_addresses};
use crate::output::Output;

/// The three nodes of the demo. The first runs in this process on its own runtime. The others run
/// in separate processes, so that the demo can kill one of them.
struct DemoCluster {
    output: Output,
    started: Instant,
    cluster: LocalCluster,
    // Dropped before the runtime on which it runs.
    node: OctopiiNode,
}

const NODES: usize = 3;
const OWN: NodeId = 1;

const STOPPED: &str = "stopped before the demo was complete";

pub(crate) async fn run(cx: &mut CommandContext, args: DemoArgs) -> Result<(), Failure> {
    if let Some(path) = &args.file
        && !path.metadata().map_err(|e| Failure::at(path, e))?.is_file()
    {
        return Err(Failure::failed(format!("{} is not a file", path.display())));
    }
    let mut stop = StopSignal::listen()?;
    let dir = demo_directory(cx, args.dir.as_deref())?;
    let mut demo = stop.guard(STOPPED, pin!(DemoCluster::start(cx, dir))).await??;
    let outcome = stop.guard(STOPPED, pin!(run_steps(&mut demo, &args))).await;
    tokio::join!(demo.cluster.stop(), demo.node.shutdown());
    outcome?
}

async fn run_steps(demo: &mut DemoCluster, args: &DemoArgs) -> Result<(), Failure> {
    transfer::show(demo, args.file.as_deref(), args.sabotage).await?;
    let acknowledged = keys::show(demo, args.sabotage).await?;
    failover::show(demo, acknowledged, args.sabotage).await?;
    Box::pin(release::show(demo)).await?;
    demo.print_commands();
    Ok(())
}

impl DemoCluster {
    async fn start(cx: &CommandContext, dir: PathBuf) -> Result<Self, Failure> {
        let started = Instant::now();
        let authority_dir = dir.join("authority");
        let mut cluster = LocalCluster::new(
            &cx.runtime,
            dir,
            free_addresses(NODES)?,
            Some(authority_dir.clone()),
        )?;
        (OWN + 1..=NODES as NodeId).try_for_each(|id| cluster.start(id))?;
        let config = Config {
            bind: cluster.members[&OWN],
            node_id: Some(OWN),
            identity: IdentitySource::LocalAuthority(authority_dir),
            members: cluster.members.iter().map(|(id, addr)| (*id, (*addr).into())).collect(),
            ..Config::new(cluster.data_dir(OWN))
        };
        let own_threads = OctopiiRuntime::try_new(2).map_err(Failure::failed)?;
        let node = OctopiiNode::start(config, &own_threads).await.map_err(Failure::failed)?;
        let mut demo = Self { output: cx.output, started, cluster, node };
        demo.cluster.wait_until_ready().await?;
        demo.node.joined().await.map_err(Failure::failed)?;
        let leader = demo.leader().await?;
        for (id, addr) in &demo.cluster.members {
            let place = match demo.cluster.processes.get(id) {
                Some(process) => format!("process {}", process.pid()),
                None => "in this process".to_owned(),
            };
            demo.print_step(
                format_args!(
                    "node {id} on {addr}, {place}, with its own runtime and data directory"
                ),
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
        self.output.result(
            format_args!("{:>6.2}s    {line}", self.started.elapsed().as_secs_f64()),
            value,
        );
    }

    /// Prints a claim after its check succeeded.
    fn print_checked(&self, line: impl std::fmt::Display, value: &serde_json::Value) {
        self.output.result(
            format_args!("{:>6.2}s ok {line}", self.started.elapsed().as_secs_f64()),
            value,
        );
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
}

/// Returns the error for a claim that did not hold.
fn claim_failed(claim: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("the demo could not verify that {claim}"))
}

fn demo_directory(cx: &mut CommandContext, requested: Option<&Path>) -> Result<PathBuf, Failure> {
    if let Some(dir) = requested {
        return std::fs::create_dir(dir).map(|()| dir.to_owned()).map_err(|e| Failure::at(dir, e));
    }
    let temporary = tempfile::TempDir::with_prefix("octopii-demo-")
        .map_err(|e| Failure::failed(format!("cannot create a temporary directory: {e}")))?;
    let dir = temporary.path().to_owned();
    cx.dirs.push(temporary);
    Ok(dir)
}
