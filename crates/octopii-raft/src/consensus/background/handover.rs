//! Hands the leadership to another voter if the state machine of the leader is stuck.
//!
//! Such a leader still sends heartbeats and commits entries, but it answers no proposal.

use futures_util::future::join_all;
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::consensus::request::leader_operations::{Attempt, LeaderOperations};

/// Checks the progress after each heartbeat of this node. Returns if consensus stops.
pub(super) async fn run(operations: &LeaderOperations, heartbeat: &Notify) {
    // The next leader can still answer the requests that have waited that long.
    let limit = (operations.config.request_timeout / 2).max(2 * operations.config.election_timeout_max);
    let (mut waiting, mut since) = (None, Instant::now());
    loop {
        heartbeat.notified().await;
        let applied = operations.network.machine.applied().borrow().index;
        let committed = operations.local.raft.metrics().borrow_watched().cluster_committed.map(|id| id.index);
        let now_waiting = (applied < committed).then_some(applied);
        if now_waiting.is_none() || now_waiting != waiting {
            (waiting, since) = (now_waiting, Instant::now());
        } else if since.elapsed() > limit {
            if let Some(to) = successor(operations, applied).await {
                let stuck = format!("the state machine has applied nothing for {limit:?}");
                match operations.transfer(to, Instant::now() + limit).await {
                    Attempt::Stopped(_) => return,
                    Attempt::Refused(reason) => tracing::warn!("{stuck}, but {reason}"),
                    _ => tracing::warn!("{stuck}, so node {to} takes over as the leader"),
                }
            }
            since = Instant::now();
        }
    }
}

/// Returns the voter that has applied the most, if that is more than `applied`. A command that is slow on every member
/// therefore causes no election.
async fn successor(operations: &LeaderOperations, applied: Option<u64>) -> Option<NodeId> {
    let membership = operations.local.membership();
    let others = membership.voter_ids().filter(|id| *id != operations.local.node_id);
    let asking =
        others.filter_map(|id| Some((id, membership.get_node(&id)?))).map(|(id, member)| async move {
            // An older release does not report its progress. It is the last choice.
            let reply = operations.ask_version(id, member).await.ok()?;
            reply
                .as_ref()
                .is_none_or(|reply| reply.applied > applied)
                .then(|| (reply.map(|reply| reply.applied), id))
        });
    join_all(asking).await.into_iter().flatten().max().map(|(_, id)| id)
}
