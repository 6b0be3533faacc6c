//! Progress within the large files of a directory, which have no outcome until their end.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Progress;

/// What one receiver has verified during one attempt.
#[derive(Debug, Default)]
pub(crate) struct LargeFileProgress {
    /// Bytes of each entry.
    verified: Mutex<BTreeMap<u64, u64>>,
    has_advanced: AtomicBool,
    changed: Notify,
}

impl LargeFileProgress {
    /// Records the progress of the chunk for `entry`.
    pub(crate) fn note(&self, entry: u64, now: &Progress) {
        self.has_advanced.fetch_or(now.verified > now.resumed, Ordering::Relaxed);
        let mut verified = self.verified.lock();
        if now.verified > verified.get(&entry).copied().unwrap_or(0) {
            verified.insert(entry, now.verified);
            self.changed.notify_one();
        }
    }

    /// Returns whether the receiver has verified bytes that it lacked before.
    pub(super) fn has_advanced(&self) -> bool {
        self.has_advanced.load(Ordering::Relaxed)
    }

    /// Returns the verified bytes of the entries without an outcome, and forgets the others.
    pub(super) fn sum(&self, is_unsettled: impl Fn(&u64) -> bool) -> u64 {
        let mut verified = self.verified.lock();
        verified.retain(|entry, _| is_unsettled(entry));
        verified.values().sum()
    }

    pub(super) async fn on_each_change(&self, report: impl Fn()) -> Infallible {
        loop {
            self.changed.notified().await;
            report();
        }
    }
}
