//! Decides whether a state machine on disk may grow.
//!
//! Each node keeps a *reserve* free, for deletions and for the compaction that frees their space.
//! The *room* is the free space beyond it. No function here runs during `apply`, so free space
//! never decides what a member applies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// With less room than this, a node is *short of space*. It keeps little log and history, and
/// reports to the leader.
pub(crate) const SHORT: i64 = 128 << 20;

/// Commands cannot use up this much room between two measurements.
pub(crate) const PLENTY: i64 = 32 * SHORT;

/// Room that one byte of a command takes: once in the log, and twice each as a value and in the
/// history, because the reserve counts changes twice until their checkpoint.
pub(crate) const WEIGHT: i64 = 5;

/// Time for which the leader uses a report.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// Age at which a follower repeats its measurement before it takes entries. Another program can
/// fill the disk at any time.
const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(1);

/// End of a refusal. It is true for a command, whose refusal the cluster has committed, but not in
/// a report of the leader.
pub const STILL_WORKING: &str = ". Reads, deletions and backups still work";

/// Says that a follower lacks entries because it has no room.
pub(crate) fn behind(node: NodeId) -> String {
    format!(
        "node {node} is behind, because its disk is almost full: free some disk space there, so \
         that the node can catch up"
    )
}

/// The leader refuses growth, because a member on which commits depend has no room.
#[derive(Debug, thiserror::Error)]
#[error(
    "the disk of node {node} is almost full, so the store cannot grow: delete keys, or free at \
     least {missing_mib} MiB there{STILL_WORKING}"
)]
pub(crate) struct DiskFull {
    node: NodeId,
    missing_mib: u64,
}

/// The room of this node and of the other members, in bytes. It can be negative.
pub(crate) struct DiskHeadroom(Mutex<HeadroomAccounts>);

struct HeadroomAccounts {
    own: HeadroomSample,
    reported: BTreeMap<NodeId, (HeadroomSample, Instant)>,
    /// Size of all commands that this node has admitted as the leader, and of those that have
    /// ended.
    admitted: i64,
    ended: i64,
    /// Free space that the next checkpoint does not need, with the time of its measurement.
    spare: Option<(i64, Instant)>,
    /// Size of the entries that this node has received as a follower, and that the measurement
    /// lacks.
    received: BTreeMap<u64, i64>,
}

#[derive(Clone, Copy)]
struct HeadroomSample {
    room: i64,
    /// [`HeadroomAccounts::ended`] at that time. The measurement lacks all later commands.
    ended: i64,
}

/// Counts a command until it is applied.
pub(crate) struct SpaceReservation<'a>(&'a DiskHeadroom, i64);

impl Drop for SpaceReservation<'_> {
    fn drop(&mut self) {
        self.0.0.lock().ended += self.1;
    }
}

impl DiskHeadroom {
    pub(super) fn unknown() -> Self {
        let own = HeadroomSample { room: i64::MAX, ended: 0 };
        Self(Mutex::new(HeadroomAccounts {
            own,
            reported: BTreeMap::new(),
            admitted: 0,
            ended: 0,
            spare: None,
            received: BTreeMap::new(),
        }))
    }

    pub(crate) fn own(&self) -> i64 {
        self.0.lock().own.room
    }

    /// Records a measurement that includes the entries up to the index `applied`.
    pub(super) fn set_own(&self, room: i64, spare: i64, applied: u64) {
        let mut accounts = self.0.lock();
        accounts.received.retain(|index, _| *index > applied);
        accounts.spare = Some((spare, Instant::now()));
        accounts.own = HeadroomSample { room, ended: accounts.ended };
    }

    pub(crate) fn is_short(&self) -> bool {
        self.own() < SHORT
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.0.lock().spare.is_some_and(|(_, at)| at.elapsed() > MEASUREMENT_LIFETIME)
    }

    /// Returns the free space that is left for the log, after the received entries have been
    /// applied and saved.
    pub(super) fn spare(&self) -> i64 {
        let accounts = self.0.lock();
        accounts
            .spare
            .map_or(i64::MAX, |(spare, _)| spare - WEIGHT * accounts.received.values().sum::<i64>())
    }

    /// Counts entries, by their index and size, until they are applied.
    pub(super) fn receive(&self, entries: impl Iterator<Item = (u64, i64)>) {
        let mut accounts = self.0.lock();
        if accounts.own.room < PLENTY {
            accounts.received.extend(entries);
        }
    }

    /// Records the room of another member. A member reports it only while it is short of space or
    /// behind.
    pub(crate) fn report(&self, member: NodeId, room: i64) {
        let mut accounts = self.0.lock();
        let sample = HeadroomSample { room, ended: accounts.ended };
        accounts.reported.insert(member, (sample, Instant::now()));
    }

    /// Returns the room of the members that have reported it recently.
    pub(crate) fn reports(&self) -> BTreeMap<NodeId, i64> {
        let mut accounts = self.0.lock();
        accounts.reported.retain(|_, (_, at)| at.elapsed() < REPORT_LIFETIME);
        accounts.reported.iter().map(|(id, (sample, _))| (*id, sample.room)).collect()
    }

    /// Admits commands of `bytes` on the leader `own_id`.
    ///
    /// `is_needed` gets a member without room and all such members. It returns whether commits
    /// depend on that member.
    pub(crate) fn admit(
        &self,
        own_id: NodeId,
        bytes: u64,
        is_needed: impl Fn(NodeId, &BTreeSet<NodeId>) -> bool,
    ) -> Result<SpaceReservation<'_>, DiskFull> {
        let mut accounts = self.0.lock();
        let bytes = bytes as i64;
        accounts.reported.retain(|_, (_, at)| at.elapsed() < REPORT_LIFETIME);
        let left = |sample: &HeadroomSample| {
            sample.room.saturating_sub(WEIGHT * (accounts.admitted + bytes - sample.ended))
        };
        let short = accounts.reported.iter().filter(|(_, (sample, _))| sample.room < SHORT);
        let others =
            short.map(|(id, (sample, _))| (left(sample), *id)).filter(|(left, _)| *left < 0);
        let full = others.clone().map(|(_, id)| id).collect();
        let needed = others.filter(|(_, id)| is_needed(*id, &full));
        let (left, node) = needed.fold((left(&accounts.own), own_id), Ord::min);
        if left < 0 {
            return Err(DiskFull { node, missing_mib: left.unsigned_abs().div_ceil(1 << 20) });
        }
        accounts.admitted += bytes;
        Ok(SpaceReservation(self, bytes))
    }
}
