//! Decides what the leader sends to a member without room.
//!
//! While the other voters form a majority, such a member gets nothing that makes its store larger,
//! and keeps its reserve. When commits depend on it, the leader refuses growth instead, and the
//! member uses its reserve for the entries that it lacks.
//!
//! Only the leader knows whether commits need the member.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;

use crate::apply::headroom::{DiskFull, SHORT, SpaceReservation, WEIGHT};
use crate::network::liveness::MemberLiveness;
use crate::network::member_client::MemberNetwork;
use crate::protocol::types::{Entry, is_majority};

impl MemberNetwork {
    /// Admits commands of `bytes` on the leader.
    pub(crate) fn admit(&self, bytes: u64) -> Result<SpaceReservation<'_>, DiskFull> {
        self.machine
            .headroom
            .admit(self.node_id, bytes, |member, full| self.is_needed(member, full))
    }

    /// Returns whether the cluster may soon take growth that [`admit`](Self::admit) refuses now: a
    /// new leader still waits for a voter that would make a full member dispensable, or a full
    /// leader is about to hand over.
    pub(crate) fn may_admit_soon(&self) -> bool {
        let Some(metrics) = self.metrics.get() else { return false };
        let membership = metrics.borrow_watched().membership_config.clone();
        let awaits_voter =
            membership.voter_ids().any(|id| self.voter_liveness(id) == MemberLiveness::Unknown);
        // Deletions wait with the growth in their batch, so nothing waits for a hand-over that has
        // failed before.
        let hands_over = !self.counters.has_failed_hand_over.load(Ordering::Relaxed)
            && !self.successors_with_room().is_empty();
        awaits_voter || hands_over
    }

    /// Returns whether this node has less free space than its reserve.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.machine.headroom.own() < 0
    }

    /// Returns the members that have recently reported a negative room, each with that room.
    pub(crate) fn full_disk_reports(&self) -> impl Iterator<Item = (NodeId, i64)> {
        self.machine.headroom.reports().into_iter().filter(|(_, room)| *room < 0)
    }

    /// Records the result of this full leader's latest attempt to hand over.
    pub(crate) fn record_hand_over(&self, has_failed: bool) {
        self.counters.has_failed_hand_over.store(has_failed, Ordering::Relaxed);
    }

    /// Returns the voters to which this leader should hand over. There are none unless it is almost
    /// full, and they are a majority with plenty of room.
    pub(crate) fn successors_with_room(&self) -> BTreeSet<NodeId> {
        let room = &self.machine.headroom;
        // A leader refuses large commands before it is full, so they never make it full.
        if room.own() >= WEIGHT * self.config.max_command as i64 {
            return BTreeSet::new();
        }
        let short = room.reports().into_iter().filter(|(_, room)| *room < SHORT);
        let short = short.map(|(id, _)| id).chain([self.node_id]).collect();
        self.majority_without(&short).unwrap_or_default()
    }

    /// Returns whether the leader keeps these entries from a member.
    pub(super) fn holds_back(&self, member: NodeId, entries: &[Entry]) -> bool {
        let full: BTreeSet<_> = self.full_disk_reports().map(|(id, _)| id).collect();
        full.contains(&member) && !self.is_needed(member, &full) && self.machine.grows_by(entries)
    }

    /// Returns the running voters except `others`, if they form a majority.
    fn majority_without(&self, others: &BTreeSet<NodeId>) -> Option<BTreeSet<NodeId>> {
        let membership = self.metrics.get()?.borrow_watched().membership_config.clone();
        let running =
            membership.voter_ids().filter(|id| self.voter_liveness(*id) == MemberLiveness::Running);
        let rest = running.filter(|id| !others.contains(id)).collect();
        is_majority(&membership, &rest).then_some(rest)
    }

    fn voter_liveness(&self, voter: NodeId) -> MemberLiveness {
        self.liveness(voter, (2 * self.config.election_timeout_max).max(4 * self.patience()))
    }

    /// Returns whether commits depend on `member`, which is one of the `full` members.
    fn is_needed(&self, member: NodeId, full: &BTreeSet<NodeId>) -> bool {
        let is_voter = self.metrics.get().is_some_and(|metrics| {
            metrics.borrow_watched().membership_config.voter_ids().any(|voter| voter == member)
        });
        is_voter && self.majority_without(full).is_none()
    }

    /// Returns the room that a member would have beside the store of this node, if the member
    /// reports it.
    pub(super) fn room_beside_store(&self, member: NodeId) -> Option<i64> {
        Some(
            self.machine
                .headroom
                .reports()
                .get(&member)?
                .saturating_sub_unsigned(self.machine.stored_bytes()),
        )
    }
}
