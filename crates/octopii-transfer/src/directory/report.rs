//! Counts of the outcomes of entries.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;

use crate::{
    Digest, EntryError, EntryOutcome, FailedEntry, FailureReason, TransferId, TreeReport, Warning,
};

/// Numbers of entries by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct OutcomeCounts {
    pub(crate) stored: u64,
    pub(crate) stored_bytes: u64,
    pub(crate) unchanged: u64,
    pub(crate) directories: u64,
    pub(crate) failed: u64,
    pub(crate) removed: u64,
}

/// Results of earlier attempts.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PreviousAttempts {
    attempts: u32,
    stored: u64,
    bytes: u64,
    sent_bytes: u64,
    removed: u64,
}

impl PreviousAttempts {
    /// Adds an interrupted attempt.
    pub(crate) fn add(&mut self, outcome_log: &OutcomeLog) {
        self.attempts += 1;
        self.stored += outcome_log.counts.stored;
        self.bytes += outcome_log.counts.stored_bytes;
        self.sent_bytes += outcome_log.sent_bytes;
        self.removed += outcome_log.counts.removed;
    }
}

/// The files that were sent although they changed meanwhile, in all attempts.
#[derive(Debug, Default)]
pub(crate) struct ChangedWhileSent(Mutex<BTreeSet<PathBuf>>);

impl ChangedWhileSent {
    pub(crate) fn add(&self, path: &std::path::Path) {
        let mut paths = self.0.lock();
        if paths.len() < TreeReport::MAX_LISTED {
            paths.insert(path.to_owned());
        }
    }

    pub(crate) fn take_warnings(&self) -> impl Iterator<Item = Warning> {
        let paths = std::mem::take(&mut *self.0.lock());
        paths.into_iter().map(Warning::changed_while_read)
    }
}

/// Counts outcomes and lists failed entries.
#[derive(Debug, Default)]
pub(crate) struct OutcomeLog {
    pub(crate) counts: OutcomeCounts,
    pub(crate) failures: Vec<FailedEntry>,
    pub(crate) warnings: Vec<Warning>,
    listed_bytes: usize,
    /// Number of failed entries that the other side does not count, because the format has no entry
    /// for them.
    unlisted: u64,
    /// Number of failed entries that the sender omitted by its options.
    pub(crate) omitted: u64,
    pub(crate) resumed_bytes: u64,
    /// Content bytes that this node has sent.
    pub(crate) sent_bytes: u64,
}

impl OutcomeLog {
    pub(crate) fn settle(&mut self, path: &std::path::Path, outcome: &EntryOutcome) {
        match outcome {
            EntryOutcome::Directory => self.counts.directories += 1,
            EntryOutcome::Stored { bytes } => {
                self.counts.stored += 1;
                self.counts.stored_bytes += bytes;
            }
            EntryOutcome::Unchanged => self.counts.unchanged += 1,
            EntryOutcome::Removed => self.counts.removed += 1,
            EntryOutcome::Failed(why) => {
                self.counts.failed += 1;
                self.list(path, why);
            }
        }
    }

    pub(crate) fn settle_unlisted(&mut self, path: &std::path::Path, why: &EntryError) {
        self.unlisted += 1;
        self.omitted += u64::from(why.reason == FailureReason::Vanished);
        self.list(path, why);
    }

    fn list(&mut self, path: &std::path::Path, why: &EntryError) {
        let bytes = path.as_os_str().len() + why.message.len();
        if self.failures.len() < TreeReport::MAX_LISTED
            && self.listed_bytes + bytes <= TreeReport::MAX_LISTED_BYTES
        {
            self.listed_bytes += bytes;
            self.failures.push(FailedEntry { path: path.to_owned(), error: why.clone() });
        }
    }

    pub(crate) fn report(
        self,
        id: TransferId,
        name: PathBuf,
        manifest: Digest,
        duration: Duration,
        earlier: PreviousAttempts,
    ) -> TreeReport {
        let OutcomeCounts { stored, stored_bytes, unchanged, directories, failed, removed } =
            self.counts;
        let mut failures = self.failures;
        failures.sort_by(|a, b| a.path.cmp(&b.path));
        TreeReport {
            id,
            name,
            stored,
            stored_bytes,
            resumed_bytes: self.resumed_bytes,
            sent_bytes: self.sent_bytes + earlier.sent_bytes,
            unchanged,
            retries: earlier.attempts,
            stored_before: earlier.stored,
            stored_bytes_before: earlier.bytes,
            removed_before: earlier.removed,
            directories,
            removed,
            failed: failed + self.unlisted,
            omitted: self.omitted,
            failures,
            warnings: self.warnings,
            manifest,
            duration,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_list_is_limited_but_count_is_complete() {
        for (len, listed) in
            [(1, TreeReport::MAX_LISTED), (4000, TreeReport::MAX_LISTED_BYTES / 4003)]
        {
            let mut outcome_log = OutcomeLog::default();
            let outcome = EntryOutcome::Failed(EntryError::new(FailureReason::Io, "why"));
            for _ in 0..TreeReport::MAX_LISTED + 10 {
                outcome_log.settle("x".repeat(len).as_ref(), &outcome);
            }
            assert_eq!(outcome_log.counts.failed, TreeReport::MAX_LISTED as u64 + 10);
            assert_eq!(outcome_log.failures.len(), listed);
        }
    }
}
