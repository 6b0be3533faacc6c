//! Decides where a rollback ends, and which followers go back next.
//!
//! A rollback gives turns as a rollout does, but nothing halts it. It also does not wait for the
//! checks of all followers, because some of them are out of service meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use octopii_transport::NodeId;

use super::ledger::{FollowerPhase, RolloutRecord, RolloutTracking};
use super::rollout::participants;
use super::{FollowerRecord, FollowerReport};

impl RolloutTracking {
    /// Notes during a rollback that a follower has stopped, or that it has started again in place
    /// of the process `replaces`.
    pub(super) fn track_stops(&mut self, report: &FollowerReport, replaces: Option<u64>) {
        if let Some(id) = replaces {
            self.stopped.remove(&(report.node, id));
        }
        let has_room = (self.stopped.len() as u64) < self.fleet_size;
        if report.has_stopped && self.rollback.is_some() && has_room {
            self.stopped.insert(report.key());
        }
    }
}

impl RolloutRecord {
    /// Frees the places of the followers that are back or have failed, and gives further turns.
    /// Returns whether no follower has yet to go back.
    pub(super) fn advance_back(
        &mut self,
        taken: &mut BTreeSet<(NodeId, u64)>,
        followers: &[FollowerRecord],
    ) -> bool {
        let mut away: Vec<_> = participants(followers).filter(|it| self.is_away(it)).collect();
        let keys: BTreeSet<_> = away.iter().map(|it| it.report.key()).collect();
        self.turns.retain(|key| keys.contains(key));
        // A follower that has failed holds nobody up. It keeps its turn, because it would otherwise
        // forget the failure and ask for another one.
        away.retain(|it| it.phase_in(self) != Some(FollowerPhase::Failed));
        away.sort_by_key(|it| &it.report.label);

        let broken: Vec<_> = away.iter().filter(|it| self.is_out_of_service(it)).collect();
        self.turns.extend(broken.iter().map(|it| it.report.key()));
        // The healthy followers carry all the load until the others are back.
        if away.iter().all(|it| !self.turns.contains(&it.report.key())) {
            self.turns.extend(away.iter().take(self.places as usize).map(|it| it.report.key()));
        }
        self.record_taken_turns(taken, followers);
        away.is_empty()
    }

    /// Returns whether a follower still has to go back. One without a version fetches the head
    /// without a turn.
    fn is_away(&self, follower: &FollowerRecord) -> bool {
        let report = &follower.report;
        let is_back = report.current == Some(self.version) && report.is_announced;
        report.current.is_some() && !is_back
    }

    /// Returns whether the latest command of a follower has failed, or was interrupted.
    fn is_out_of_service(&self, follower: &FollowerRecord) -> bool {
        let report = &follower.report;
        // The first report after a restart says nothing about the command.
        let has_only_restarted = follower.phase_in(self).is_none()
            && follower.progress.is_some_and(|progress| progress.good == report.current);
        !report.is_announced && !has_only_restarted
    }
}

/// Returns the number of followers that have neither stopped nor lost their lease.
pub(super) fn running(followers: &[FollowerRecord]) -> u64 {
    followers.iter().filter(|it| !it.report.has_stopped).count() as u64
}

/// Returns the candidate for which the commands of most `followers` have last succeeded. In a tie,
/// the `head` wins, and then the later version.
pub(super) fn most_served(
    followers: &[FollowerRecord],
    head: Option<u64>,
    is_candidate: impl Fn(&u64) -> bool,
) -> Option<u64> {
    let mut counts = BTreeMap::<u64, usize>::new();
    for version in followers.iter().filter_map(served_by).filter(is_candidate) {
        *counts.entry(version).or_default() += 1;
    }
    let best =
        counts.into_iter().max_by_key(|&(version, count)| (count, head == Some(version), version));
    best.map(|(version, _)| version)
}

/// Returns the version for which the command of a follower has last succeeded.
pub(super) fn served_by(FollowerRecord { report, progress, .. }: &FollowerRecord) -> Option<u64> {
    if report.is_announced { report.current } else { progress.as_ref()?.good }
}
