//! Waits for a directory whose lock is going to end.
//!
//! A refusal does not name the holder of the lock. It can be another transfer of the same item, as
//! when two hosts share their home. It can also be the process of a lost login, of this command or
//! an earlier one, which soon gives up. Any other lock is that of a running command, and the
//! refusal stands.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Pause between the attempts while the process of a lost login may run.
const ORPHAN_PAUSE: Duration = Duration::from_secs(1);

/// The transfers of the job that can hold a lock.
#[derive(Default)]
pub(super) struct OwnLocks {
    by_item: watch::Sender<BTreeMap<usize, TransferCounts>>,
}

/// The transfers of one item, counted for each destination.
#[derive(Clone, Copy, Default)]
struct TransferCounts {
    running: usize,
    /// Those that have ended, unless they were locked out.
    ended: u64,
}

/// The state of an item before an attempt.
#[derive(Clone, Copy)]
pub(super) struct LockMark {
    item: usize,
    ended: u64,
}

impl OwnLocks {
    /// Notes that a destination begins an attempt. [`end`](Self::end) must follow.
    pub(super) fn begin(&self, item: usize) -> LockMark {
        self.by_item.send_modify(|all| all.entry(item).or_default().running += 1);
        LockMark { item, ended: self.by_item.borrow()[&item].ended }
    }

    pub(super) fn end(&self, mark: LockMark, was_locked_out: bool) {
        self.by_item.send_modify(|all| {
            let counts = all.entry(mark.item).or_default();
            counts.running -= 1;
            counts.ended += u64::from(!was_locked_out);
        });
    }

    /// Returns whether the lock that an attempt has met can end. The process of a lost login can
    /// have it until `orphans_end`.
    pub(super) fn may_end(&self, mark: LockMark, orphans_end: Instant) -> bool {
        let counts = self.by_item.borrow()[&mark.item];
        counts.running > 0 || counts.ended > mark.ended || Instant::now() < orphans_end
    }

    /// Waits until another attempt can succeed. Returns false if the lock is another command's.
    pub(super) async fn wait(&self, mark: LockMark, orphans_end: Instant) -> bool {
        let mut changes = self.by_item.subscribe();
        loop {
            let counts = changes.borrow_and_update()[&mark.item];
            if counts.ended > mark.ended {
                return true;
            }
            if Instant::now() < orphans_end {
                sleep(ORPHAN_PAUSE).await;
                return true;
            }
            if counts.running == 0 || changes.changed().await.is_err() {
                return false;
            }
        }
    }
}
