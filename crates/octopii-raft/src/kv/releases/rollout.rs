//! Decides which followers of a rollout switch next. Every member does that while it applies their
//! reports, so a rollout needs neither its publisher nor a particular leader.
//!
//! A batch begins only when every follower has checked the version and none runs a command. A
//! failed check therefore halts a rollout before any machine switches, and the commands of an
//! earlier order cannot add to those of a batch.

use std::collections::BTreeSet;

use octopii_transport::NodeId;

use super::ledger::{FollowerPhase, RolloutOptions, RolloutRecord, RolloutState, RolloutTracking};
use super::{FollowerRecord, MAX_TEXT};

/// What a rollout needs next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RolloutDecision {
    /// It waits for followers.
    Continues,
    /// It must halt or end, for this reason.
    Failed(String),
    /// The head can move.
    Complete,
}

impl RolloutRecord {
    pub(super) fn new(
        id: u64,
        version: u64,
        options: RolloutOptions,
        followers: &[FollowerRecord],
    ) -> Self {
        let mut rollout = Self {
            id,
            version,
            places: 0,
            undoes_on_failure: false,
            state: RolloutState::Running,
            turns: BTreeSet::new(),
            reason: None,
            ended: 0,
        };
        rollout.set_options(options, followers);
        rollout
    }

    pub(super) fn set_options(&mut self, options: RolloutOptions, followers: &[FollowerRecord]) {
        self.places = options.batch.places(participants(followers).count());
        self.undoes_on_failure = options.undoes_on_failure;
    }

    /// Frees the places of the followers that have confirmed, and begins the next batch if that is
    /// due. A follower that has left at this `revision` must be among the `followers`, as a stopped
    /// one.
    pub(super) fn advance(
        &mut self,
        tracking: &mut RolloutTracking,
        followers: &[FollowerRecord],
        revision: u64,
    ) -> RolloutDecision {
        for follower in followers {
            let has_passed = self.standing_of(follower) == FollowerPhase::Switched;
            tracking.needs_test &= !has_passed;
            if has_passed || self.has_left_before_its_turn(tracking, follower) {
                self.turns.remove(&follower.report.key());
            }
        }
        self.record_taken_turns(&mut tracking.taken, followers);
        if let Some(reason) = followers.iter().find_map(|follower| self.failure_of(follower)) {
            return failed(&reason);
        }
        if tracking.needs_test && followers.iter().all(|it| it.report.has_stopped) {
            return RolloutDecision::Continues;
        }
        // Followers behind a broken network would all switch at once when they return.
        if revision != self.id && participants(followers).next().is_none() {
            return failed("all followers have left");
        }
        if !self.turns.is_empty() {
            return RolloutDecision::Continues;
        }
        let mut waiting: Vec<_> = participants(followers)
            .filter(|it| self.standing_of(it) != FollowerPhase::Switched)
            .collect();
        if waiting.is_empty() {
            return RolloutDecision::Complete;
        }
        if waiting.iter().all(|it| self.standing_of(it) == FollowerPhase::Ready) {
            // A machine with a failed command is out of service already, so its turn costs nothing.
            waiting.sort_by_key(|it| (it.report.is_announced, &it.report.label));
            self.turns =
                waiting.iter().take(self.places as usize).map(|it| it.report.key()).collect();
        }
        RolloutDecision::Continues
    }

    /// Returns whether no further batch can begin before this follower has reported again.
    pub(super) fn waits_for(&self, follower: &FollowerRecord) -> bool {
        let is_due = match self.standing_of(follower) {
            FollowerPhase::Busy => true,
            FollowerPhase::Ready => self.turns.contains(&follower.report.key()),
            FollowerPhase::Switched | FollowerPhase::Failed => false,
        };
        is_due && takes_turns(follower)
    }

    pub(super) fn end(&mut self, state: RolloutState, revision: u64) {
        self.state = state;
        self.ended = revision;
        self.turns.clear();
    }

    fn standing_of(&self, follower: &FollowerRecord) -> FollowerPhase {
        follower.phase_in(self).unwrap_or(FollowerPhase::Busy)
    }

    /// Adds the followers that say that they take their turn, and drops those without one.
    pub(super) fn record_taken_turns(
        &self,
        taken: &mut BTreeSet<(NodeId, u64)>,
        followers: &[FollowerRecord],
    ) {
        let takers = followers.iter().filter(|it| self.is_taken_by(it));
        taken.extend(takers.map(|it| it.report.key()));
        taken.retain(|key| self.turns.contains(key));
    }

    fn is_taken_by(&self, follower: &FollowerRecord) -> bool {
        follower.phase_in(self).is_some() && follower.detail.is_some_and(|it| it.takes_turn)
    }

    /// Returns whether a follower has stopped without having switched, so that the version cannot
    /// be the cause. A follower without a detail does not say when it switches.
    fn has_left_before_its_turn(
        &self,
        tracking: &RolloutTracking,
        follower: &FollowerRecord,
    ) -> bool {
        let has_taken =
            tracking.taken.contains(&follower.report.key()) || self.is_taken_by(follower);
        follower.report.has_stopped && follower.detail.is_some() && !has_taken
    }

    pub(super) fn failure_of(&self, follower: &FollowerRecord) -> Option<String> {
        let report = &follower.report;
        if self.standing_of(follower) == FollowerPhase::Failed {
            return Some(format!(
                "{}: {}",
                report.label,
                report.error.as_deref().unwrap_or("it has failed")
            ));
        }
        let has_died = report.has_stopped && self.turns.contains(&report.key());
        has_died.then(|| format!("{} has stopped during its turn", report.label))
    }
}

/// Returns the running followers that can wait for a turn. Old logs have others too.
pub(super) fn participants(followers: &[FollowerRecord]) -> impl Iterator<Item = &FollowerRecord> {
    followers.iter().filter(|it| takes_turns(it))
}

fn takes_turns(follower: &FollowerRecord) -> bool {
    follower.progress.is_some() && !follower.report.has_stopped
}

fn failed(reason: &str) -> RolloutDecision {
    RolloutDecision::Failed(reason[..reason.floor_char_boundary(2 * MAX_TEXT)].to_owned())
}
