//! Hands the leadership to another voter if the leader stops, has diverged, cannot read a snapshot,
//! or has a stuck log or state machine.
//!
//! A stuck leader still sends heartbeats and commits entries, but it answers no proposal.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::consensus::request::leader_operations::{AttemptResult, LeaderOperations};
use crate::core::muted;
use crate::network::message;
use crate::protocol::types::is_majority;
use crate::protocol::wire::WireVote;

/// Longest delay of a shutdown, however long the election timeout is.
const STOP_DELAY: Duration = Duration::from_secs(2);

/// First pause after a handover for an unreadable snapshot. It doubles, because the other voters
/// can be damaged too.
const DAMAGE_PAUSE: Duration = Duration::from_secs(30);

/// Hands over if this node leads, so that the others need not find out that it has stopped.
pub(crate) async fn before_stop(operations: &LeaderOperations) {
    let limit = operations.config.election_timeout_max.min(STOP_DELAY);
    if operations.local.raft.is_leader()
        && timeout(limit, hand_over(operations)).await != Ok(Some(()))
    {
        tracing::debug!("this leader is stopping, and could not transfer the leadership first");
    }
}

/// Returns `None` if no other voter can lead.
async fn hand_over(
    LeaderOperations { local, network, config, .. }: &LeaderOperations,
) -> Option<()> {
    let membership = local.membership();
    let progress = local.raft.data_metrics().borrow_watched().clone();
    let connected = membership.voter_ids().filter(|id| *id != local.node_id).filter_map(|id| {
        let member = membership.get_node(&id)?;
        let connection =
            network.endpoint.cached_connection(&member.addr).filter(|it| !it.is_in_doubt())?;
        Some((id, (member, connection)))
    });
    let connected: BTreeMap<_, _> = connected.collect();
    if !is_majority(&membership, &connected.keys().copied().collect()) {
        return None;
    }
    // The first answer comes from a voter that neither stops too nor is far away.
    let matched = progress.replication?;
    let diverged = network.differences.diverged();
    let current = connected
        .iter()
        .filter(|(id, _)| !diverged.contains(id))
        .filter(|(id, _)| matched.get(*id).copied().flatten() >= progress.local_committed);
    let asking = current.map(|(id, (member, connection))| {
        let asking =
            network.call(*id, member, message::CURRENT_VOTE, (), config.heartbeat_interval);
        Box::pin(async move { asking.await.map(|_: Option<WireVote>| (*id, connection)) })
    });
    let asking = Some(Vec::from_iter(asking)).filter(|asking| !asking.is_empty())?;
    let ((to, connection), _) = select_ok(asking).await.ok()?;
    muted(local.raft.trigger().transfer_leader(to)).await.ok()?;
    tokio::select! {
        biased;
        // The successor may need the latest entries and the vote of this node.
        () = local.wait_while(|| local.leader().is_none_or(|(id, _)| id == local.node_id)) => Some(()),
        () = connection.closed() => None,
    }
}

/// Checks the progress after each heartbeat of this node. Returns if consensus stops.
pub(super) async fn run(operations: &LeaderOperations, heartbeat: &Notify) {
    // The next leader can still answer the requests that have waited that long.
    let limit =
        (operations.config.request_timeout / 2).max(2 * operations.config.election_timeout_max);
    let mut applying = StallTimer::new();
    let mut storing = StallTimer::new();
    let mut paused_until = Instant::now();
    let mut pause = DAMAGE_PAUSE;
    loop {
        heartbeat.notified().await;
        let term = operations.local.raft.metrics().borrow_watched().current_term;
        let applied = operations.network.machine.applied().borrow().index;
        let (committed, stored) = {
            let metrics = operations.local.raft.metrics();
            let metrics = metrics.borrow_watched();
            let stored = metrics.replication.as_ref().and_then(|all| *all.get(&metrics.id)?);
            (metrics.cluster_committed.map(|id| id.index), stored.map(|id| id.index))
        };
        applying.observe(term, applied, committed);
        storing.observe(term, stored, committed);
        let damaged_at = *operations.network.snapshot_damaged_at.lock();
        let (fault, beyond) = if operations.network.machine.is_diverged() {
            // This leader accepts no commands, so a voter can reach the last committed entry.
            let before_last = committed.and_then(|index| index.checked_sub(1));
            ("the state of this node differs from that of the majority".to_owned(), before_last)
        } else if applying.since.elapsed() > limit {
            (format!("the state machine has applied nothing for {limit:?}"), applied)
        } else if storing.since.elapsed() > limit {
            (format!("this node has written nothing to its Raft log for {limit:?}"), stored)
        } else if damaged_at.is_some_and(|at| at >= paused_until && at.elapsed() < limit) {
            paused_until = Instant::now() + pause;
            pause = 2 * pause;
            // A voter that needs the snapshot itself cannot lead.
            let purged = operations.local.raft.metrics().borrow_watched().purged;
            (
                "this node cannot read its snapshot to send it to another member".to_owned(),
                purged.and_then(|id| id.index.checked_sub(1)),
            )
        } else {
            continue;
        };
        if let Some(to) = successor(operations, beyond).await {
            match operations.transfer(to, Instant::now() + limit).await {
                AttemptResult::Stopped(_) => return,
                AttemptResult::NotLeader => {}
                AttemptResult::Refused(reason) => {
                    tracing::warn!("{fault}, but the leadership cannot be transferred: {reason}");
                }
                _ => tracing::warn!("{fault}, so node {to} takes over as the leader"),
            }
        }
        applying = StallTimer::new();
        storing = StallTimer::new();
    }
}

/// Measures how long a position has stayed behind the committed entries without moving.
struct StallTimer {
    /// The position, while it is behind.
    waiting: Option<Option<u64>>,
    term: u64,
    since: Instant,
}

impl StallTimer {
    fn new() -> Self {
        Self { waiting: None, term: 0, since: Instant::now() }
    }

    fn observe(&mut self, term: u64, position: Option<u64>, committed: Option<u64>) {
        let waiting = (position < committed).then_some(position);
        // A stall from an earlier term would blame a new leader that has yet to store its first
        // entry.
        if waiting.is_none() || waiting != self.waiting || term != self.term {
            *self = Self { waiting, term, since: Instant::now() };
        }
    }
}

/// Returns the voter that has applied the most, if that is more than `applied`. A command that is
/// slow on every member therefore causes no election.
async fn successor(operations: &LeaderOperations, applied: Option<u64>) -> Option<NodeId> {
    let membership = operations.local.membership();
    let diverged = operations.network.differences.diverged();
    let others = membership.voter_ids().filter(|id| *id != operations.local.node_id);
    let others = others.filter(|id| !diverged.contains(id));
    let asking = others.filter_map(|id| Some((id, membership.get_node(&id)?))).map(
        |(id, member)| async move {
            let reply = operations.ask_version(id, member).await.ok()?;
            (reply.applied > applied).then_some((reply.applied, id))
        },
    );
    // Equal voters take turns, so that two damaged ones do not only choose each other.
    let turn = |id: NodeId| operations.local.node_id.wrapping_sub(id);
    join_all(asking)
        .await
        .into_iter()
        .flatten()
        .max_by_key(|(applied, id)| (*applied, turn(*id)))
        .map(|(_, id)| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stall_ends_with_its_term() {
        let minute = Duration::from_secs(60);
        let mut stall = StallTimer::new();
        stall.observe(1, None, Some(5));
        tokio::time::advance(minute).await;
        stall.observe(1, None, Some(6));
        assert_eq!(stall.since.elapsed(), minute);
        stall.observe(3, None, Some(9));
        assert_eq!(stall.since.elapsed(), Duration::ZERO);
    }
}
