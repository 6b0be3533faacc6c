//! Requests snapshots, and purges the log that they have replaced.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;

use crate::core::{Raft, muted};
use crate::network::member_client::MemberNetwork;
use crate::protocol::types::TypeConfig;

/// Pause between two checks. openraft ignores requests for a snapshot while it writes one.
const PAUSE: Duration = Duration::from_millis(20);

/// With less free disk space than this, the leader keeps no log for lagging members.
const MIN_FREE: u64 = 256 << 20;

/// Maximum of `keep_bytes` while a node is short of space.
const SHORT_KEEP: u64 = 16 << 20;

/// Runs until it is cancelled, or a request finds consensus stopped.
pub(crate) async fn run(raft: Raft, network: MemberNetwork) {
    let mut applied = network.machine.applied();
    while let Ok(has_work) = muted(compact(&raft, &network)).await {
        if !has_work {
            tokio::select! {
                biased;
                _ = applied.changed() => {}
                () = network.machine.snapshot_written.notified() => {}
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns whether a snapshot or a purge is due.
async fn compact(raft: &Raft, network: &MemberNetwork) -> Result<bool, Fatal<TypeConfig>> {
    let machine = &network.machine;
    let config = &network.config;
    let (is_due, written) = {
        let growth = machine.growth();
        (growth.is_unreported || growth.is_snapshot_due(config.snapshot_every), growth.written)
    };
    // A new member must not receive entries in types that it may lack.
    let version = machine.version();
    let outdated = version.follows_other_types.then_some(version.since);
    let is_due = is_due || machine.growth().attempted() < outdated;
    if is_due {
        raft.trigger().snapshot().await?;
    }
    let [saved, purged] = {
        let metrics = raft.data_metrics();
        let metrics = metrics.borrow_watched();
        [metrics.snapshot, metrics.purged].map(|id| id.map(|id| id.index))
    };
    let is_pending = is_due || written > saved;
    let Some(saved) = saved else { return Ok(is_pending) };
    let keep_bytes = if machine.headroom.is_short() {
        config.keep_bytes.min(SHORT_KEEP)
    } else {
        config.keep_bytes
    };
    let mut last =
        machine.growth().purgeable(keep_bytes, saved).max(outdated.filter(|last| *last <= saved));
    if last <= purged {
        return Ok(is_pending);
    }
    let replicated = replicated(raft, network);
    let shared = Arc::clone(machine);
    let may_keep = replicated < last && !machine.headroom.is_short();
    if may_keep && machine.executor.blocking(move || shared.check_space(MIN_FREE).is_ok()).await {
        last = last.min(replicated.max(machine.growth().followed_by(config.catch_up_bytes, saved)));
    }
    if last > purged
        && let Some(last) = last
    {
        raft.trigger().purge_log(last).await?;
        machine.growth().purged(last);
    }
    Ok(true)
}

/// Returns the last entry that no running member needs from this node.
///
/// A member that receives a snapshot needs all entries after it. Without them, it would need the
/// next snapshot.
fn replicated(raft: &Raft, network: &MemberNetwork) -> Option<u64> {
    let in_transit = &network.snapshots_in_transit;
    let recently = network.config.append_timeout;
    if in_transit.receiver_count() > 0
        || in_transit.borrow().is_some_and(|installed| installed.elapsed() < recently)
    {
        return None;
    }
    let metrics = raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let answered = |id| Some(metrics.heartbeat.as_ref()?.get(id)?.as_ref()?.elapsed());
    let running = metrics
        .replication
        .iter()
        .flatten()
        .filter(|(id, _)| answered(*id).is_some_and(|ago| ago < recently));
    running.map(|(_, matched)| matched.map(|id| id.index)).min().unwrap_or(Some(u64::MAX))
}
