//! What the cluster wants from one follower.

use octopii_raft::internal::releases::{ReleaseLedger, ReleaseRecord, RolloutRecord, RolloutState};
use octopii_transport::NodeId;

use crate::release::handle::ReleaseSnapshot;

/// The state of the release, as it concerns this follower.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct FollowerOrders {
    pub(super) record: ReleaseRecord,
    /// During a rollback, that is its rollout.
    pub(super) ledger: ReleaseLedger,
    /// Whether this follower is in the latest batch of an open rollout, and has not confirmed.
    pub(super) is_in_batch: bool,
    /// Whether it may also switch. The cluster must first know that it takes its turn, because it
    /// skips a follower that dies before that.
    pub(super) has_turn: bool,
}

impl FollowerOrders {
    /// Returns the orders for the follower with this `key`.
    pub(super) fn new(snapshot: ReleaseSnapshot, key: (NodeId, u64)) -> Self {
        let ReleaseSnapshot { record, mut ledger, .. } = snapshot;
        ledger.show_rollback();
        let is_in_batch = ledger.open_rollout().is_some_and(|rollout| rollout.turns.contains(&key));
        // Nobody switches in a halted rollout, and the cluster records no claims for it.
        let is_running =
            ledger.rollout.as_ref().is_some_and(|it| it.state == RolloutState::Running);
        let has_turn = is_in_batch && (!is_running || ledger.tracking.taken.contains(&key));
        Self { record, ledger, is_in_batch, has_turn }
    }

    /// Returns whether a halted rollout would keep a follower at `version` behind the last good
    /// one, perhaps for days.
    pub(super) fn leaves_outdated(&self, version: u64) -> bool {
        let halted = self.rollout().filter(|rollout| rollout.state == RolloutState::Halted);
        halted.is_some_and(|rollout| rollout.version != version) && Some(version) < self.usual()
    }

    /// Returns the version for the followers that have had no turn in an open rollout.
    fn usual(&self) -> Option<u64> {
        // A version is good as soon as one follower has run it, even if all others refuse it.
        self.ledger.tracking.before.or(self.ledger.good)
    }

    /// Returns the rollout if it is running or halted.
    pub(super) fn rollout(&self) -> Option<&RolloutRecord> {
        self.ledger.open_rollout()
    }

    pub(super) fn rolled_out(&self) -> Option<u64> {
        self.rollout().map(|rollout| rollout.version)
    }

    /// Returns the version to which the link should lead. `None` if it should stay where it is.
    pub(super) fn target(&self, keeps_link: bool) -> Option<u64> {
        match self.rollout() {
            None => self.record.head,
            Some(rollout) if self.has_turn && rollout.state == RolloutState::Running => {
                Some(rollout.version)
            }
            Some(_) if keeps_link => None,
            Some(_) => self.usual().or(self.record.head),
        }
    }

    /// Returns whether the command after a switch can begin for this version. For the version of a
    /// rollout, that needs a turn.
    pub(super) fn permits_command(&self, version: u64) -> bool {
        match self.ledger.rollout.as_ref().filter(|rollout| rollout.version == version) {
            Some(rollout) if rollout.is_open() => self.has_turn,
            Some(_) => self.record.head == Some(version),
            // The command of a withdrawn version can hang, and would hold up the rollout of its
            // fix.
            None if self.rollout().is_some() => {
                [self.record.head, self.ledger.good, self.usual()].contains(&Some(version))
            }
            None => true,
        }
    }

    /// Returns whether an order ends the command for `version` that began at the revision `known`.
    /// An order for that same version spares the command, unless the link has left it before, at
    /// the revision `outdated_at`. A rollback to that version always spares it, even if a restore
    /// has turned it into a halted rollout.
    pub(super) fn interrupts(&self, version: u64, known: u64, outdated_at: Option<u64>) -> bool {
        let is_wanted = self.rolled_out().or(self.record.head) == Some(version);
        let is_halted = self.rollout().is_some_and(|it| it.state == RolloutState::Halted);
        if is_wanted && (self.is_taken_back() || is_halted) {
            return false;
        }
        let since = if is_wanted { outdated_at } else { Some(known) };
        since.is_some_and(|since| self.ledger.interrupted > since)
    }

    /// Returns how the rollout has ended, if it has done so after the revision `known`.
    pub(super) fn end_since(&self, known: u64) -> Option<RolloutState> {
        self.ledger
            .rollout
            .as_ref()
            .filter(|rollout| rollout.ended > known)
            .map(|rollout| rollout.state)
    }

    /// Returns whether the latest rollout is being rolled back, or has been.
    fn is_taken_back(&self) -> bool {
        let state = self.ledger.rollout.as_ref().map(|rollout| rollout.state);
        let has_ended = matches!(state, Some(RolloutState::Undone | RolloutState::Cancelled));
        has_ended || self.ledger.tracking.rollback.is_some()
    }

    /// Returns whether that rollback leads to `version`.
    pub(super) fn rolls_back_to(&self, version: u64) -> bool {
        let before = self.ledger.tracking.before;
        self.is_taken_back() && before == Some(version) && self.record.head == Some(version)
    }

    /// Returns whether the end of a rollout has set the head. Its followers have switched already.
    pub(super) fn is_head_of_rollout(&self) -> bool {
        let rollout = self.ledger.rollout.as_ref();
        rollout.is_some_and(|it| it.state == RolloutState::Done && it.ended == self.record.moved)
    }

    pub(super) fn is_rolling_out(&self) -> bool {
        self.rollout().is_some_and(|rollout| rollout.state == RolloutState::Running)
    }

    /// Returns whether these orders put another version before `version`, for which the `earlier`
    /// ones have begun some work.
    pub(super) fn overtakes(&self, earlier: &Self, version: u64, keeps_link: bool) -> bool {
        let target = self.target(keeps_link);
        let has_new_target = self.record.moved != earlier.record.moved
            || target != earlier.target(keeps_link)
            || self.rolled_out() != earlier.rolled_out()
            || (self.is_in_batch && !earlier.is_in_batch);
        let is_urgent = target.or(self.rolled_out()) == Some(version);
        !self.record.versions.contains_key(&version) || (has_new_target && !is_urgent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the orders during or after the rollout of version 3 over version 1.
    fn with_rollout(state: RolloutState) -> FollowerOrders {
        let mut orders = FollowerOrders::default();
        orders.record.head = Some(1);
        orders.ledger.rollout = Some(RolloutRecord {
            id: 3,
            version: 3,
            places: 1,
            undoes_on_failure: false,
            state,
            turns: [].into(),
            reason: None,
            ended: 0,
        });
        orders
    }

    #[test]
    fn rollback_spares_an_outdated_command_of_the_version_that_stays() {
        for state in [RolloutState::Cancelled, RolloutState::Undone] {
            let mut orders = with_rollout(state);
            orders.ledger.interrupted = 4;
            assert_eq!([1, 3].map(|version| orders.interrupts(version, 1, Some(2))), [false, true]);
        }
    }

    #[test]
    fn restore_during_a_rollback_stops_no_command_of_its_version() {
        let mut orders = with_rollout(RolloutState::Halted);
        orders.ledger.interrupted = 4;
        assert!(!orders.interrupts(3, 1, Some(2)));
    }

    #[test]
    fn withdrawn_version_gets_no_command_during_the_rollout_of_its_fix() {
        let orders = with_rollout(RolloutState::Running);
        assert_eq!([1, 2, 3].map(|version| orders.permits_command(version)), [true, false, false]);
    }
}
