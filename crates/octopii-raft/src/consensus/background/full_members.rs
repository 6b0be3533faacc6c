//! Keeps one full disk from stopping the cluster, and lets deletions reach a follower that is
//! behind for lack of room.

use std::io;
use std::time::Duration;

use octopii_transport::NodeId;
use octopii_transport::internal::WorkClass;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use crate::consensus::request::leader_operations::{AttemptResult, LeaderOperations};
use crate::core::muted;

/// Pause between two checks. The members have reported to a new leader by then.
const PAUSE: Duration = Duration::from_secs(2);

/// Part of its reserve that a follower can use for a snapshot. The rest is for its log and the
/// segments in transit.
const USABLE_RESERVE: i64 = 40 << 20;

/// Size of the deletions after which the leader checks again whether the store fits.
const MIN_DELETED: u64 = 1 << 20;

/// Runs until it is cancelled.
pub(crate) async fn run(leader: LeaderOperations) {
    let local = &leader.local;
    let machine = &leader.network.machine;
    // Values of `deleted_bytes` at the last check, and at the last snapshot.
    let mut checked = 0;
    let mut sent = 0;
    loop {
        local.wait_while(|| !local.is_leader() || local.membership().nodes().count() == 1).await;
        sleep(PAUSE).await;
        let has_failed = !hand_over(&leader).await;
        leader.network.record_hand_over(has_failed);
        let deleted = machine.applied().borrow().deleted_bytes;
        // An installed snapshot starts to count again.
        checked = deleted.min(checked);
        sent = deleted.min(sent);
        if let Some((member, room, next)) = stalled(&leader)
            && deleted >= checked + MIN_DELETED
        {
            checked = deleted;
            // Frequent small deletions, such as those of locks, must not cause one snapshot after
            // the other.
            let limit = (deleted - sent).min((room + USABLE_RESERVE).max(0).unsigned_abs());
            match replace_log(&leader, next, limit).await {
                Ok(true) => sent = deleted,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!("cannot prepare a snapshot for node {member}: {error}");
                }
            }
        }
    }
}

/// Passes the leadership on, if this node would refuse growth that a majority can take. Returns
/// false if no successor has taken it.
async fn hand_over(leader: &LeaderOperations) -> bool {
    let successors = leader.network.successors_with_room();
    for &to in &successors {
        if leader.transfer(to, Instant::now() + PAUSE).await == AttemptResult::Done(()) {
            tracing::warn!("this node's disk is almost full, so node {to} is now the leader");
            return true;
        }
    }
    successors.is_empty()
}

/// Returns the member with the most room among those that are full and behind, with that room and
/// the entry that it needs next.
fn stalled(leader: &LeaderOperations) -> Option<(NodeId, i64, u64)> {
    let metrics = leader.local.raft.data_metrics().borrow_watched().clone();
    let reports = leader.network.full_disk_reports();
    let behind = reports.filter_map(|(id, room)| {
        let matched = (*metrics.replication.as_ref()?.get(&id)?)?;
        (Some(matched) < metrics.last_applied).then_some((id, room, matched.index + 1))
    });
    behind.max_by_key(|(_, room, _)| *room)
}

/// Purges the log up to the entry `next`, if the store has at most `limit` bytes. Returns whether
/// it did.
///
/// In the log, the deletions follow entries for which the member has no room. A snapshot skips
/// both.
async fn replace_log(leader: &LeaderOperations, next: u64, limit: u64) -> io::Result<bool> {
    let raft = &leader.local.raft;
    let machine = &leader.network.machine;
    let measuring = machine.read(WorkClass::Cluster, move |state| {
        let mut bytes = 0;
        for entry in state.content_without_history() {
            bytes += entry.map(|(key, value)| (key.len() + value.len()) as u64)?;
            if bytes > limit {
                return Ok(false);
            }
        }
        Ok(true)
    });
    if !measuring.await.map_err(io::Error::other)? {
        return Ok(false);
    }
    let last = machine.applied().borrow().index.unwrap_or(0);
    machine.snapshot_with(last).await?;
    // openraft purges only what a snapshot that it knows has replaced.
    let waiting = raft.wait(Some(leader.config.request_timeout));
    let is_known =
        waiting.metrics(|now| now.snapshot.is_some_and(|id| id.index >= next), "a snapshot");
    is_known.await.map_err(io::Error::other)?;
    muted(raft.trigger().purge_log(next)).await.map_err(io::Error::other)?;
    Ok(true)
}
