//! Waits for a directory that the job itself may have locked, as when two hosts share their home.
//!
//! A refusal does not say who has the lock. The job can have it only through another transfer of
//! the same item, or through the remote side of a lost login. Without those, the lock is that of
//! another command, and the refusal stands.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii::TransferError;
use octopii::transfer::FailureCode;
use octopii_ssh::internal::RemoteHost;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::outcome::PeerAnswer;

/// Pause between the attempts while a lost remote side may run.
const LOST_SIDE_PAUSE: Duration = Duration::from_secs(1);

/// The transfers of the job that can hold a lock.
pub(super) struct OwnLocks<'a> {
    hosts: &'a [RemoteHost],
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

impl<'a> OwnLocks<'a> {
    pub(super) fn new(hosts: &'a [RemoteHost]) -> Self {
        Self { hosts, by_item: watch::Sender::default() }
    }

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

    /// Returns whether the job can have had the lock that an attempt has met.
    pub(super) fn may_have_locked(&self, mark: LockMark) -> bool {
        let counts = self.by_item.borrow()[&mark.item];
        counts.running > 0 || counts.ended > mark.ended || self.has_lost_side()
    }

    /// Waits until another attempt can succeed. Returns false if the lock is another command's.
    pub(super) async fn wait(&self, mark: LockMark) -> bool {
        let mut changes = self.by_item.subscribe();
        loop {
            let counts = changes.borrow_and_update()[&mark.item];
            if counts.ended > mark.ended {
                return true;
            }
            if self.has_lost_side() {
                sleep(LOST_SIDE_PAUSE).await;
                return true;
            }
            if counts.running == 0 || changes.changed().await.is_err() {
                return false;
            }
        }
    }

    fn has_lost_side(&self) -> bool {
        self.hosts.iter().any(RemoteHost::may_run_lost_side)
    }
}

/// Returns whether another transfer keeps the peer from receiving a directory.
pub(super) fn is_locked_out(answer: &PeerAnswer) -> bool {
    matches!(answer, PeerAnswer::Directory(Err(TransferError::Refused { refusal, .. }))
        if refusal.code == FailureCode::Busy)
}
