//! Running transfers and totals, for metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{EventKind, Monitor};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{FailureCode, Refusal, TransferId};

/// Transfers of a node since its start. A directory counts as one transfer, and each peer counts
/// separately.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransferStats {
    /// Totals of outgoing transfers.
    pub sent: TransferTotals,
    /// Totals of incoming transfers.
    pub received: TransferTotals,
    /// Transfers in progress, the oldest first.
    pub running: Vec<RunningTransfer>,
}

/// Totals of one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransferTotals {
    /// Transfers that have succeeded.
    pub completed: u64,
    /// Transfers that have failed or were cancelled.
    pub failed: u64,
    /// Content bytes before compression, including those of running transfers. Unchanged files and
    /// resumed parts do not count.
    pub bytes: u64,
}

/// A transfer in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunningTransfer {
    /// Number of the transfer on this node.
    pub number: u64,
    /// Whether this node receives. Otherwise it sends.
    pub is_incoming: bool,
    /// Whether the content is a directory.
    pub is_directory: bool,
    /// Address of the peer.
    pub peer: SocketAddr,
    /// Purpose, which selects the policy of the receiver.
    pub purpose: String,
    /// Name, formatted with [`display_path`](crate::display_path). The sender chooses it, so it can
    /// contain markup.
    pub name: Option<String>,
    /// Content bytes so far. Unchanged files of a directory do not count.
    pub bytes: u64,
    /// Content bytes at the end, if they are known.
    pub total: Option<u64>,
    /// Time since the start.
    pub elapsed: Duration,
}

/// Names of the limits that [`count_refusal`] counts.
pub(crate) const LIMITS: [&str; 3] = ["transfers", "transfer_size", "transfer_space"];

/// Name of the limits on the transfers that continue after their quorum.
pub(crate) const UNFINISHED: &str = "unfinished_transfers";

/// Counts an incoming transfer that was refused or has failed, if a limit was the cause.
pub(crate) fn count_refusal(monitor: &Monitor, refusal: &Refusal) {
    let [busy, size, space] = LIMITS;
    match refusal.code {
        FailureCode::Busy => monitor.hit(busy),
        FailureCode::TooLarge => monitor.hit(size),
        FailureCode::StorageFull => {
            monitor.hit(space);
            let message = "an incoming transfer did not fit on the disk: free some space";
            monitor.record_repeated(EventKind::DiskLow, message);
        }
        _ => {}
    }
}

/// Counts an offer that has to wait for a slot or for memory.
pub(crate) fn count_wait(monitor: &Monitor) {
    let [busy, ..] = LIMITS;
    monitor.hit(busy);
}

/// The transfers of a service.
#[derive(Debug, Clone, Default)]
pub(crate) struct TransferTracker(Arc<Mutex<TrackerState>>);

#[derive(Debug, Default)]
struct TrackerState {
    running: BTreeMap<u64, TrackerEntry>,
    last_number: u64,
    /// Indexed by `is_incoming`.
    totals: [TransferTotals; 2],
}

#[derive(Debug)]
struct TrackerEntry {
    transfer: RunningTransfer,
    begun: Instant,
    directory_id: Option<TransferId>,
    /// Number of the directory to which this chunk belongs.
    parent: Option<u64>,
}

/// A transfer that begins.
pub(crate) struct TransferDescription<'a> {
    pub(crate) is_incoming: bool,
    pub(crate) peer: SocketAddr,
    pub(crate) purpose: &'a str,
    pub(crate) name: Option<&'a std::path::Path>,
}

/// A running transfer. If it is dropped before [`end`](Self::end), it counts as failed.
#[derive(Debug)]
pub(crate) struct TrackedTransfer {
    state: Arc<Mutex<TrackerState>>,
    number: u64,
}

impl TransferTracker {
    /// Begins a chunk. The meta of a chunk that belongs to a directory starts with the id of that
    /// directory. Such a chunk adds its bytes to the directory, and is no transfer of its own.
    pub(crate) fn begin_chunk(
        &self,
        description: &TransferDescription<'_>,
        size: Option<u64>,
        meta: &[u8],
    ) -> TrackedTransfer {
        let parent = meta.first_chunk().and_then(|id| {
            let id = Some(TransferId(u128::from_le_bytes(*id)));
            let state = self.0.lock();
            let mut directories = state.running.values().filter(|entry| entry.directory_id == id);
            // The caller can choose one id for several peers.
            let parent = directories.find(|TrackerEntry { transfer, .. }| {
                transfer.is_incoming == description.is_incoming
                    && (description.is_incoming || transfer.peer == description.peer)
            });
            parent.map(|parent| parent.transfer.number)
        });
        self.begin(description, size, None, parent)
    }

    pub(crate) fn begin_directory(
        &self,
        description: &TransferDescription<'_>,
        id: TransferId,
    ) -> TrackedTransfer {
        self.begin(description, None, Some(id), None)
    }

    fn begin(
        &self,
        &TransferDescription { is_incoming, peer, purpose, name }: &TransferDescription<'_>,
        total: Option<u64>,
        directory_id: Option<TransferId>,
        parent: Option<u64>,
    ) -> TrackedTransfer {
        let purpose = purpose.to_owned();
        let name = name.map(crate::display_path);
        let mut state = self.0.lock();
        state.last_number += 1;
        let number = state.last_number;
        let is_directory = directory_id.is_some();
        let bytes = 0;
        let elapsed = Duration::ZERO;
        let transfer = RunningTransfer {
            number,
            is_incoming,
            is_directory,
            peer,
            purpose,
            name,
            bytes,
            total,
            elapsed,
        };
        state
            .running
            .insert(number, TrackerEntry { transfer, begun: Instant::now(), directory_id, parent });
        TrackedTransfer { state: Arc::clone(&self.0), number }
    }

    pub(crate) fn is_receiving(&self) -> bool {
        self.0.lock().running.values().any(|entry| entry.transfer.is_incoming)
    }

    pub(crate) fn stats(&self, now: Instant) -> TransferStats {
        let state = self.0.lock();
        let running = state.running.values().filter(|entry| entry.parent.is_none()).map(
            |TrackerEntry { transfer, begun, .. }| {
                let bytes = transfer.bytes.min(transfer.total.unwrap_or(u64::MAX));
                RunningTransfer { bytes, elapsed: now.duration_since(*begun), ..transfer.clone() }
            },
        );
        let [sent, received] = state.totals;
        TransferStats { sent, received, running: running.collect() }
    }
}

impl TrackedTransfer {
    /// Records the position, unless an earlier one was higher. The receiver had the first `resumed`
    /// bytes before.
    pub(crate) fn advance(&self, position: u64, resumed: u64) {
        let state = &mut *self.state.lock();
        let Some(TrackerEntry { transfer, parent, .. }) = state.running.get_mut(&self.number)
        else {
            return;
        };
        let step = position.saturating_sub(transfer.bytes);
        let parent = *parent;
        let totals = &mut state.totals[usize::from(transfer.is_incoming)];
        totals.bytes = totals.bytes.saturating_add(step.min(position.saturating_sub(resumed)));
        transfer.bytes += step;
        if let Some(TrackerEntry { transfer, .. }) =
            parent.and_then(|parent| state.running.get_mut(&parent))
        {
            transfer.bytes = transfer.bytes.saturating_add(step);
        }
    }

    pub(crate) fn set_total(&self, total: Option<u64>) {
        if let Some(entry) = self.state.lock().running.get_mut(&self.number) {
            entry.transfer.total = total;
        }
    }

    /// Counts the result. Later calls have no effect.
    pub(crate) fn end(&self, is_completed: bool) {
        let mut state = self.state.lock();
        if let Some(TrackerEntry { transfer, parent: None, .. }) =
            state.running.remove(&self.number)
        {
            let totals = &mut state.totals[usize::from(transfer.is_incoming)];
            *if is_completed { &mut totals.completed } else { &mut totals.failed } += 1;
        }
    }

    /// Removes a dry run or a skipped file, which are no transfers.
    pub(crate) fn discard(&self) {
        self.state.lock().running.remove(&self.number);
    }
}

impl Drop for TrackedTransfer {
    fn drop(&mut self) {
        self.end(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outgoing() -> TransferDescription<'static> {
        TransferDescription {
            is_incoming: false,
            peer: ([127, 0, 0, 1], 1).into(),
            purpose: "inbox",
            name: None,
        }
    }

    #[test]
    fn resumed_and_repeated_bytes_do_not_count() {
        let tracker = TransferTracker::default();
        let chunk = tracker.begin_chunk(&outgoing(), Some(100), b"");
        [40, 70, 50, 80].into_iter().for_each(|position| chunk.advance(position, 40));
        let stats = tracker.stats(Instant::now());
        assert_eq!((stats.running[0].bytes, stats.sent.bytes), (80, 40));
        drop(chunk);
        let stats = tracker.stats(Instant::now());
        assert_eq!((stats.running.len(), stats.sent.failed, stats.received.bytes), (0, 1, 0));
    }

    #[test]
    fn a_directory_advances_with_its_large_files() {
        let tracker = TransferTracker::default();
        let directory = tracker.begin_directory(&outgoing(), TransferId(7));
        directory.advance(10, 0);
        let large = tracker.begin_chunk(&outgoing(), Some(100), &7u128.to_le_bytes());
        large.advance(60, 0);
        let running = tracker.stats(Instant::now()).running;
        assert_eq!(running.iter().map(|transfer| transfer.bytes).collect::<Vec<_>>(), [70]);
        large.advance(100, 0);
        large.end(true);
        directory.advance(110, 0);
        directory.end(true);
        drop((large, directory));
        assert_eq!(
            tracker.stats(Instant::now()).sent,
            TransferTotals { completed: 1, failed: 0, bytes: 110 }
        );
    }
}
