//! Kills the leader during a stream of puts and restarts it from its log.

use std::sync::Arc;
use std::time::Duration;

use octopii::{NodeId, OctopiiNode};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::keys::{Acknowledged, check, put};
use super::{DemoCluster, OWN, claim_failed};
use crate::args::Sabotage;
use crate::exit::Failure;

/// Duration of the puts before the leader is killed.
const BEFORE: Duration = Duration::from_millis(500);
/// Minimum duration of the puts after the new leader has acknowledged the first one.
const AFTER: Duration = Duration::from_millis(500);
/// Time limit for the election of a new leader.
const FAILOVER_LIMIT: Duration = Duration::from_secs(10);
/// Time limit for a restarted node to catch up.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(20);

pub(super) async fn show(
    demo: &mut DemoCluster<'_>,
    mut acknowledged: Acknowledged,
    sabotage: Option<Sabotage>,
) -> Result<(), Failure> {
    let leader = leader_in_a_process(demo).await?;
    let puts = PutStream::start(&demo.node);
    sleep(BEFORE).await;
    let process =
        demo.processes.iter_mut().find(|p| p.id == leader).expect("the leader is one of the processes");
    let pid = process.pid();
    let killed_at = Instant::now();
    process.kill();
    demo.print_step(
        format_args!("kill -9 {pid}: the leader, node {leader}, is killed during a stream of puts"),
        &json!({ "event": "killed", "node": leader }),
    );
    let recovered_at = puts.acknowledged_after(killed_at).await?;
    sleep(AFTER).await;
    let written = puts.end().await?;
    let successor = demo.leader().await?;
    if successor == leader {
        return Err(claim_failed("another node becomes the leader after the kill"));
    }
    demo.print_checked(
        format_args!(
            "node {successor} is the new leader; the first new put was acknowledged {:.2?} after the kill",
            recovered_at - killed_at
        ),
        &json!({ "event": "failover", "leader": successor, "seconds": (recovered_at - killed_at).as_secs_f64() }),
    );

    let during = written.len();
    acknowledged.extend(written);
    for (id, addr) in demo.cluster.members.iter().filter(|(id, _)| **id != leader) {
        check(demo, &acknowledged, &format!("surviving node {id}"), *addr).await?;
    }
    demo.print_checked(
        format_args!(
            "both surviving nodes have all {} acknowledged keys ({during} of them written around the kill)",
            acknowledged.len()
        ),
        &json!({ "event": "survived", "acknowledged": acknowledged.len() }),
    );

    let started = Instant::now();
    if sabotage != Some(Sabotage::Restart) {
        restart(demo, leader).await?;
    }
    let applied = catch_up(demo, leader).await?;
    check(demo, &acknowledged, &format!("restarted node {leader}"), demo.cluster.members[&leader]).await?;
    demo.print_checked(
        format_args!(
            "node {leader} restarted from its log, caught up to entry {applied} in {:.2?}, and has every key",
            started.elapsed()
        ),
        &json!({ "event": "restarted", "node": leader, "applied": applied, "seconds": started.elapsed().as_secs_f64() }),
    );
    Ok(())
}

/// Ensures that the leader runs in a separate process, because this process cannot be killed.
async fn leader_in_a_process(demo: &DemoCluster<'_>) -> Result<NodeId, Failure> {
    let end = Instant::now() + FAILOVER_LIMIT;
    loop {
        let leader = demo.leader().await?;
        if leader != OWN {
            return Ok(leader);
        }
        if Instant::now() > end {
            return Err(claim_failed("leadership can be transferred"));
        }
        let to = demo.processes.first().map_or(OWN, |p| p.id);
        demo.print_step(
            format_args!(
                "node {OWN} transfers leadership to node {to}, which has its own process and can be killed"
            ),
            &json!({ "event": "handover", "to": to }),
        );
        demo.node.transfer_leader(to).await.map_err(Failure::failed)?;
        let deadline = Instant::now() + Duration::from_secs(2);
        while demo.leader().await? == OWN && Instant::now() < deadline {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn restart(demo: &mut DemoCluster<'_>, id: NodeId) -> Result<(), Failure> {
    let mut process = demo.cluster.start(id)?;
    process.wait_until_ready(&demo.client).await?;
    if let Some(old) = demo.processes.iter_mut().find(|p| p.id == id) {
        *old = process;
    }
    Ok(())
}

/// Waits until the node has applied everything that is committed now.
async fn catch_up(demo: &DemoCluster<'_>, id: NodeId) -> Result<u64, Failure> {
    let committed = demo.node.consensus_status().and_then(|s| s.committed);
    let end = Instant::now() + CATCH_UP_LIMIT;
    loop {
        match demo.client.status_of(demo.cluster.members[&id]).await {
            Ok(status) if status.applied >= committed => return Ok(status.applied.unwrap_or(0)),
            outcome if Instant::now() > end => {
                let reason =
                    outcome.map_or_else(|e| e.message, |s| format!("it has applied {:?}", s.applied));
                return Err(claim_failed(format!("node {id} catches up after its restart: {reason}")));
            }
            _ => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// An acknowledged put.
struct Put {
    started: Instant,
    ended: Instant,
    key: String,
    value: String,
}

/// A continuous stream of puts through one node, with the acknowledged ones.
struct PutStream {
    done: Arc<Mutex<Vec<Put>>>,
    stop: tokio::sync::watch::Sender<bool>,
    task: tokio::task::JoinHandle<()>,
}

impl PutStream {
    fn start(node: &OctopiiNode) -> Self {
        let done: Arc<Mutex<Vec<_>>> = Arc::default();
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let (writer, acknowledged) = (node.clone(), Arc::clone(&done));
        let task = node.executor().spawn(async move {
            let mut n = 0;
            while !*stopped.borrow() {
                let (key, value) = (format!("stream-{n:06}"), format!("value-{n}"));
                let started = Instant::now();
                // After an error the key may or may not exist.
                if put(&writer, &key, &value).await.is_ok() {
                    acknowledged.lock().push(Put { started, ended: Instant::now(), key, value });
                }
                n += 1;
            }
        });
        Self { done, stop, task }
    }

    /// Waits for the first acknowledged put that started after `at`. Returns the time of its acknowledgement.
    async fn acknowledged_after(&self, at: Instant) -> Result<Instant, Failure> {
        let first = |done: &[Put]| done.iter().find(|put| put.started > at).map(|put| put.ended);
        loop {
            if let Some(when) = first(&self.done.lock()) {
                return Ok(when);
            }
            if at.elapsed() > FAILOVER_LIMIT {
                return Err(claim_failed("puts are acknowledged again within 10 s after the kill"));
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    async fn end(self) -> Result<Acknowledged, Failure> {
        self.stop.send_replace(true);
        self.task.await.map_err(Failure::failed)?;
        let done = std::mem::take(&mut *self.done.lock());
        Ok(done.into_iter().map(|put| (put.key, put.value)).collect())
    }
}
