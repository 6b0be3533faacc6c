//! Decides whether a state machine on disk may grow.
//!
//! Each node keeps a *reserve* free, for deletions and for the compaction that frees their space. The *room* is the free
//! space beyond it. No function here runs during `apply`, so free space never decides what a member applies.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use octopii_transport::NodeId;
use tokio::time::Instant;

/// With less room than this, a node is *short of space*. It keeps little log and history, and reports to the leader.
pub(crate) const SHORT: i64 = 128 << 20;

/// A command is written to the log, as a value, and to the history.
const COPIES: i64 = 3;

/// Time for which the leader uses a report.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// The room of this node and of the other voters, in bytes. It can be negative.
pub(crate) struct Room {
    own: AtomicI64,
    reported: Mutex<BTreeMap<NodeId, (i64, Instant)>>,
    /// Size of the commands that the leader has admitted, but not applied yet.
    admitted: AtomicU64,
}

/// Counts a command until it is applied.
pub(crate) struct Admitted<'a>(&'a Room, u64);

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.0.admitted.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Room {
    pub(super) fn unknown() -> Self {
        Self { own: AtomicI64::new(i64::MAX), reported: Mutex::default(), admitted: AtomicU64::new(0) }
    }

    pub(crate) fn own(&self) -> i64 {
        self.own.load(Ordering::Relaxed)
    }

    pub(super) fn set_own(&self, room: i64) {
        self.own.store(room, Ordering::Relaxed);
    }

    pub(crate) fn is_short(&self) -> bool {
        self.own() < SHORT
    }

    pub(crate) fn report(&self, voter: NodeId, room: i64) {
        self.reported.lock().unwrap_or_else(PoisonError::into_inner).insert(voter, (room, Instant::now()));
    }

    /// Admits commands of `bytes` on the leader `own_id`. Otherwise returns the reason.
    pub(crate) fn admit(&self, own_id: NodeId, bytes: u64) -> Result<Admitted<'_>, String> {
        let (room, node) = {
            let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
            reported.retain(|_, (_, at)| at.elapsed() < REPORT_LIFETIME);
            reported.iter().map(|(id, (room, _))| (*room, *id)).fold((self.own(), own_id), Ord::min)
        };
        let needed = COPIES * (self.admitted.fetch_add(bytes, Ordering::Relaxed) + bytes) as i64;
        let admitted = Admitted(self, bytes);
        if needed <= room {
            return Ok(admitted);
        }
        Err(format!(
            "the disk of node {node} is almost full, so the store cannot grow: delete keys, or free at least {} MiB there. \
             Reads, deletions and backups still work",
            needed.abs_diff(room).div_ceil(1 << 20)
        ))
    }
}
