//! Kills the leader during a stream of puts and restarts it from its log.

use std::cell::OnceCell;
use std::time::Duration;

use octopii::{NodeId, OctopiiNode};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::keys::{AcknowledgedKeys, check, put};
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
    demo: &mut DemoCluster,
    mut acknowledged: AcknowledgedKeys,
    sabotage: Option<Sabotage>,
) -> Result<(), Failure> {
    let leader = leader_in_a_process(demo).await?;
    let mut puts =
        PutWorkload { node: demo.node.clone(), next: 0, written: AcknowledgedKeys::new() };
    let killed_at = OnceCell::new();
    let killing = async {
        sleep(BEFORE).await;
        let process =
            demo.cluster.processes.remove(&leader).expect("the leader is one of the processes");
        let pid = process.pid();
        let at = *killed_at.get_or_init(Instant::now);
        drop(process);
        demo.print_step(
            format_args!(
                "kill -9 {pid}: the leader, node {leader}, is killed during a stream of puts"
            ),
            &json!({ "event": "killed", "node": leader }),
        );
        at
    };
    // Only a put that starts after the kill shows the recovery.
    let recovering =
        async { while (killed_at.get().is_some(), puts.put_next().await) != (true, true) {} };
    let (killed_at, recovered) =
        tokio::join!(killing, timeout(BEFORE + FAILOVER_LIMIT, recovering));
    recovered
        .map_err(|_| claim_failed("puts are acknowledged again within 10 s after the kill"))?;
    let recovered_at = Instant::now();
    while recovered_at.elapsed() < AFTER {
        puts.put_next().await;
    }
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

    let during = puts.written.len();
    acknowledged.extend(puts.written);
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
        demo.cluster.start(leader)?;
        demo.cluster.wait_until_ready().await?;
    }
    let applied = catch_up(demo, leader).await?;
    check(demo, &acknowledged, &format!("restarted node {leader}"), demo.cluster.members[&leader])
        .await?;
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
async fn leader_in_a_process(demo: &DemoCluster) -> Result<NodeId, Failure> {
    let end = Instant::now() + FAILOVER_LIMIT;
    loop {
        let leader = demo.leader().await?;
        if leader != OWN {
            return Ok(leader);
        }
        if Instant::now() > end {
            return Err(claim_failed("leadership can be transferred"));
        }
        let to = OWN + 1;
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

/// Waits until the node has applied everything that is committed now.
async fn catch_up(demo: &DemoCluster, id: NodeId) -> Result<u64, Failure> {
    let committed = demo.node.consensus_status().and_then(|s| s.committed);
    let end = Instant::now() + CATCH_UP_LIMIT;
    loop {
        match demo.cluster.client.status_of(demo.cluster.members[&id]).await {
            Ok(status) if status.applied >= committed => return Ok(status.applied.unwrap_or(0)),
            outcome if Instant::now() > end => {
                let reason = outcome
                    .map_or_else(|e| e.message, |s| format!("it has applied {:?}", s.applied));
                return Err(claim_failed(format!(
                    "node {id} catches up after its restart: {reason}"
                )));
            }
            _ => sleep(Duration::from_millis(20)).await,
        }
    }
}

/// A stream of puts through one node.
struct PutWorkload {
    node: OctopiiNode,
    next: u64,
    written: AcknowledgedKeys,
}

impl PutWorkload {
    /// Returns whether the put was acknowledged. After an error, the key may or may not exist.
    async fn put_next(&mut self) -> bool {
        let key = format!("stream-{:06}", self.next);
        let value = format!("value-{}", self.next);
        self.next += 1;
        let is_acknowledged = put(&self.node, &key, &value).await.is_ok();
        match is_acknowledged {
            true => drop(self.written.insert(key, value)),
            // An error can arrive without a wait, and the timers of the caller must run.
            false => tokio::task::yield_now().await,
        }
        is_acknowledged
    }
}
