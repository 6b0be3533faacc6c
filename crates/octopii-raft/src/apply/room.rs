//! Decides whether a state machine on disk may grow.
//!
//! Each node keeps a *reserve* free, for deletions and for the compaction that frees their space. The *room* is the free
//! space beyond it. No function here runs during `apply`, so free space never decides what a member applies.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// With less room than this, a node is *short of space*. It keeps little log and history, and reports to the leader.
pub(crate) const SHORT: i64 = 128 << 20;

/// Room that one byte of a command takes: once in the log, and twice each as a value and in the history, because the
/// reserve counts changes twice until their checkpoint.
const WEIGHT: i64 = 5;

/// Time for which the leader uses a report.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// The room of this node and of the other voters, in bytes. It can be negative.
pub(crate) struct Room(Mutex<Accounts>);

struct Accounts {
    own: Measured,
    reported: BTreeMap<NodeId, (Measured, Instant)>,
    /// Size of all commands that this node has admitted as the leader, and of those that have ended.
    admitted: i64,
    ended: i64,
}

#[derive(Clone, Copy)]
struct Measured {
    room: i64,
    /// [`Accounts::ended`] at that time. The measurement lacks all later commands.
    ended: i64,
}

/// Counts a command until it is applied.
pub(crate) struct Admitted<'a>(&'a Room, i64);

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.0.0.lock().ended += self.1;
    }
}

impl Room {
    pub(super) fn unknown() -> Self {
        let own = Measured { room: i64::MAX, ended: 0 };
        Self(Mutex::new(Accounts { own, reported: BTreeMap::new(), admitted: 0, ended: 0 }))
    }

    pub(crate) fn own(&self) -> i64 {
        self.0.lock().own.room
    }

    pub(super) fn set_own(&self, room: i64) {
        let mut accounts = self.0.lock();
        accounts.own = Measured { room, ended: accounts.ended };
    }

    pub(crate) fn is_short(&self) -> bool {
        self.own() < SHORT
    }

    /// Records the room of another voter. With enough room, the voter sends no further reports.
    pub(crate) fn report(&self, voter: NodeId, room: i64) {
        let mut accounts = self.0.lock();
        let measured = Measured { room, ended: accounts.ended };
        match room < SHORT {
            true => accounts.reported.insert(voter, (measured, Instant::now())),
            false => accounts.reported.remove(&voter),
        };
    }

    /// Admits commands of `bytes` on the leader `own_id`. Otherwise returns the reason.
    pub(crate) fn admit(&self, own_id: NodeId, bytes: u64) -> Result<Admitted<'_>, String> {
        let (mut accounts, bytes) = (self.0.lock(), bytes as i64);
        accounts.reported.retain(|_, (_, at)| at.elapsed() < REPORT_LIFETIME);
        let left = |measured: &Measured| {
            measured.room.saturating_sub(WEIGHT * (accounts.admitted + bytes - measured.ended))
        };
        let others = accounts.reported.iter().map(|(id, (measured, _))| (left(measured), *id));
        let (left, node) = others.fold((left(&accounts.own), own_id), Ord::min);
        if left < 0 {
            return Err(format!(
                "the disk of node {node} is almost full, so the store cannot grow: delete keys, or free at least {} MiB there. \
                 Reads, deletions and backups still work",
                left.unsigned_abs().div_ceil(1 << 20)
            ));
        }
        accounts.admitted += bytes;
        Ok(Admitted(self, bytes))
    }
}
