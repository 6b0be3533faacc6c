//! Watches the free space of a state machine on disk, and returns the space of deleted values
//! without further writes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use octopii_transport::EventKind;
use octopii_wal::WriteAheadLog;
use tokio::time::{Instant, sleep, timeout};

use crate::apply::headroom::{PLENTY, SHORT, behind};
use crate::apply::state::SharedMachine;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message;

/// History that a node keeps while it is short of space.
const SHORT_HISTORY: u64 = 4 << 20;

/// Growth of the store after which a node that is short of space looks for garbage again.
const SHORT_GROWTH: u64 = 8 << 20;

/// With enough space, an idle node compacts after deletions of this size, and of a third of the
/// store.
const MIN_DELETED: u64 = 16 << 20;

/// Time without commands after which a node counts as idle.
const IDLE: Duration = Duration::from_secs(1);

/// Maximum number of full compactions in a row. Each one makes room for the next.
const MAX_ROUNDS: usize = 16;

/// Measures the room, and reports a shortage to the leader. Runs until it is cancelled.
pub(crate) async fn watch(local: LocalNode, network: MemberNetwork) {
    let machine = &network.machine;
    let mut was_full = false;
    let monitor = network.endpoint.monitor();
    let mut was_low = false;
    let mut applied = machine.applied();
    let mut is_behind = false;
    let mut was_stalled = false;
    loop {
        let was_short = machine.headroom.is_short();
        if let Err(error) = blocking(machine, SharedMachine::measure_room).await {
            tracing::debug!("cannot measure the free space: {error}");
        }
        let room = machine.headroom.own();
        if room < 0 && !was_full {
            let message = "the disk is almost full, so the store on this node refuses writes that \
                need more space: delete keys, or free some disk space";
            monitor.record(EventKind::DiskLow, message);
        } else if room < SHORT && !was_low {
            let message =
                format!("the disk has room for only {} MiB more: free some disk space", room >> 20);
            monitor.record(EventKind::DiskLow, message);
        } else if room >= 2 * SHORT && was_low {
            monitor.record(EventKind::DiskRecovered, "the disk has enough free space again");
        }
        was_low = room < SHORT || (was_low && room < 2 * SHORT);
        was_full = room < 0 || (was_full && room < SHORT);
        if is_behind && room < 0 && !was_stalled {
            monitor.record(EventKind::DiskLow, behind(local.node_id));
        }
        was_stalled = is_behind && (room < 0 || was_stalled);
        // A snapshot can need more than a member has that is not short of space.
        let reports = was_short || room < SHORT || is_behind;
        let leader = local.leader().filter(|(id, _)| *id != local.node_id && reports);
        if let Some((id, member)) = leader {
            let reporting =
                network.call::<_, ()>(id, &member, message::ROOM, room, message::HELLO_TIMEOUT);
            // The next report follows soon.
            drop(reporting.await);
        }
        // No disk fills the larger room within the longer pause.
        sleep(Duration::from_millis(if room < PLENTY { 20 } else { 500 })).await;
        let commit = network.announced_commit.load(Ordering::Relaxed);
        let before = applied.borrow().index.unwrap_or(0);
        drop(
            timeout(Duration::from_millis(if reports { 500 } else { 5000 }), applied.changed())
                .await,
        );
        is_behind = before < commit && applied.borrow().index.unwrap_or(0) == before;
    }
}

/// Frees space when that is due. Runs until it is cancelled.
pub(crate) async fn reclaim(machine: Arc<SharedMachine>, wal: WriteAheadLog) {
    let mut applied = machine.applied();
    let mut deleted_before = 0;
    let mut size_before = None;
    loop {
        let before = applied.borrow_and_update().index;
        sleep(IDLE).await;
        let now = *applied.borrow();
        let size = machine.stored_bytes();
        let is_short = machine.headroom.is_short();
        // An installed snapshot starts to count again.
        deleted_before = now.deleted_bytes.min(deleted_before);
        let deleted = now.deleted_bytes - deleted_before;
        let begun = Instant::now();
        let is_due = if is_short {
            deleted > 0 || size_before.is_none_or(|before| size > before + SHORT_GROWTH)
        } else {
            size_before = None;
            now.index == before && deleted >= MIN_DELETED.max(size / 3)
        };
        let freeing = async {
            if is_short {
                shed(&machine, wal.clone()).await?;
            }
            if is_due { compact(&machine).await } else { Ok(()) }
        };
        if let Err(error) = freeing.await {
            tracing::warn!("cannot free disk space: {error}");
            sleep((10 * IDLE).max(2 * begun.elapsed())).await;
        } else if is_due {
            deleted_before = now.deleted_bytes;
            size_before = is_short.then(|| machine.stored_bytes());
            // Most of the time stays with commands.
            sleep(2 * begun.elapsed()).await;
        } else if !is_short {
            drop(timeout(10 * IDLE, applied.changed()).await);
        }
    }
}

/// Frees the space that only saves time: old history, the log before a checkpoint, and spare files
/// of the log.
async fn shed(machine: &Arc<SharedMachine>, wal: WriteAheadLog) -> io::Result<()> {
    blocking(machine, move |machine| {
        wal.remove_spare_files();
        machine.trim_history(SHORT_HISTORY)?;
        let applied = *machine.applied().borrow();
        let is_saved = applied.unsaved_bytes == 0 && machine.growth().attempted() >= applied.index;
        if is_saved { Ok(()) } else { machine.write_snapshot(false) }
    })
    .await
}

async fn compact(machine: &Arc<SharedMachine>) -> io::Result<()> {
    let mut size = u64::MAX;
    for round in 0..MAX_ROUNDS {
        // The store drops data and files only after the views of the next checkpoints have replaced
        // the older ones.
        for _ in 0..3 {
            blocking(machine, |machine| machine.write_snapshot(false)).await?;
            wait_for_compaction(machine).await?;
        }
        // The first round only counts the garbage of files that also have live values.
        let size_before = std::mem::replace(&mut size, machine.stored_bytes());
        let starting =
            move |machine: &SharedMachine| machine.with_store(|store| store.reclaim(round == 0));
        if (round > 1 && size >= size_before) || !blocking(machine, starting).await? {
            break;
        }
        wait_for_compaction(machine).await?;
    }
    Ok(())
}

async fn wait_for_compaction(machine: &Arc<SharedMachine>) -> io::Result<()> {
    while blocking(machine, |machine| machine.with_store(|store| Ok(store.is_compacting()))).await?
    {
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(
    machine: &Arc<SharedMachine>,
    work: impl FnOnce(&SharedMachine) -> T + Send + 'static,
) -> T {
    let shared = Arc::clone(machine);
    machine.executor.blocking(move || work(&shared)).await
}
