//! Measures the applied log, to decide about snapshots and purges.

use std::collections::VecDeque;

use crate::protocol::proposal::Command;

/// Bytes of log after which a snapshot is due, even with few commands.
const SNAPSHOT_BYTES: u64 = 16 << 20;

/// Disk space of a short entry. The log fills each sync up to a page.
const MIN_ENTRY: u64 = 4096;

/// Returns the disk space that an entry with these commands takes in the log.
pub(super) fn entry_bytes(commands: &[Command]) -> u64 {
    MIN_ENTRY.max(commands.iter().map(|command| command.encoded_len() as u64).sum())
}

/// Size of the log that this process has applied.
#[derive(Debug, Default)]
pub(crate) struct LogGrowth {
    bytes: u64,
    /// Commands and bytes since the latest snapshot began.
    new_commands: u64,
    new_bytes: u64,
    /// Bytes that the latest snapshot has written, and that the next one must write again.
    pub(super) snapshot_bytes: u64,
    /// Last entry of the latest snapshot that this process has written.
    pub(crate) written: Option<u64>,
    /// Whether that snapshot was written without a request of openraft, for example for a backup.
    /// openraft purges the log only up to a snapshot that it knows.
    pub(crate) is_unreported: bool,
    /// Last entry of the snapshot that this process has started from or installed.
    start: Option<u64>,
    attempted: Option<u64>,
    /// Last entry of each later snapshot, with the value of `bytes` at that time.
    snapshots: VecDeque<(u64, u64)>,
}

impl LogGrowth {
    pub(super) fn after(start: Option<u64>, snapshot_bytes: u64) -> Self {
        Self { start, snapshot_bytes, ..Self::default() }
    }

    pub(super) fn applied(&mut self, commands: &[Command]) {
        let bytes = entry_bytes(commands);
        self.new_commands += commands.len() as u64;
        self.new_bytes += bytes;
        self.bytes += bytes;
    }

    /// Records an attempt to write a snapshot up to the entry `last`.
    pub(super) fn snapshot_begins(&mut self, last: Option<u64>) {
        self.new_commands = 0;
        self.new_bytes = 0;
        self.attempted = last;
        self.snapshots.extend(last.map(|last| (last, self.bytes)));
    }

    /// Returns whether the log outweighs the latest snapshot. Snapshots then write at most twice as
    /// much as the log, for a state of any size.
    pub(crate) fn is_snapshot_due(&self, min_commands: u64) -> bool {
        (self.new_commands >= min_commands || self.new_bytes >= SNAPSHOT_BYTES)
            && self.new_bytes >= self.snapshot_bytes
    }

    /// Returns the last entry of the latest snapshot, even if its write has failed.
    pub(crate) fn attempted(&self) -> Option<u64> {
        self.attempted.or(self.start)
    }

    /// Returns an entry up to `saved` that is followed by at least `bytes` of log.
    pub(crate) fn followed_by(&self, bytes: u64, saved: u64) -> Option<u64> {
        let old =
            self.snapshots.partition_point(|&(last, at)| last <= saved && self.bytes - at >= bytes);
        Some(self.snapshots[old.checked_sub(1)?].0)
    }

    /// Returns the last entry to purge, so that `keep_bytes` remain. `saved` is the end of the
    /// latest snapshot.
    pub(crate) fn purgeable(&self, keep_bytes: u64, saved: u64) -> Option<u64> {
        // The log before the start has an unknown size. It stays until the next snapshot.
        self.followed_by(keep_bytes, saved).or(self.start.filter(|start| *start < saved))
    }

    pub(crate) fn purged(&mut self, last: u64) {
        self.snapshots.retain(|(index, _)| *index > last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::proposal::ProposalId;

    #[test]
    fn snapshots_of_a_growing_state_write_at_most_twice_the_log() {
        let command = Command::new(
            ProposalId { client: 1, sequence: 0, settled: 0, seen: None },
            vec![0; 5000].into(),
        );
        let (mut growth, mut written) = (LogGrowth::default(), 0);
        for index in 1..=100_000 {
            growth.applied(std::slice::from_ref(&command));
            if growth.is_snapshot_due(100) {
                growth.snapshot_begins(Some(index));
                growth.snapshot_bytes = 5000 * index;
                written += growth.snapshot_bytes;
            }
            assert!(written <= 2 * growth.bytes, "{written} bytes after {index} commands");
        }
        assert!(written > growth.bytes / 2);
    }
}
