//! The orders for a release, and the steps of its rollout: all that sets the head or the staged
//! version.

use std::collections::BTreeSet;

use octopii_transfer::internal::Batch;

use super::ledger::{ReleaseLedger, RolloutOptions, RolloutRecord, RolloutState, RolloutTracking};
use super::rollback::{most_served, running, served_by};
use super::rollout::{RolloutDecision, participants};
use super::{
    FollowerRecord, MAX_KEEP, OrderAction, ReleaseOrder, ReleaseRecord, VersionRecord, require,
};
use crate::protocol::types::{StoredMembership, is_majority};
use crate::state_machine::Rejected;

/// Number of older versions that stay for the followers that serve them.
const MAX_SERVED: usize = 8;

/// A release while a command changes it.
#[derive(Clone, PartialEq)]
pub(super) struct ReleaseDraft {
    pub(super) record: ReleaseRecord,
    pub(super) ledger: ReleaseLedger,
    /// Whether the rules of cluster version 6 apply.
    pub(super) tracks_rollouts: bool,
    /// Whether a rollback lets running commands finish, as from cluster version 7 on.
    pub(super) spares_commands: bool,
}

impl ReleaseDraft {
    /// See [`RolloutTracking::needs_test`].
    pub(super) fn order(
        &mut self,
        order: ReleaseOrder,
        needs_test: bool,
        followers: &[FollowerRecord],
        membership: &StoredMembership,
        revision: u64,
    ) -> Result<(), Rejected> {
        let ReleaseOrder { version, ordered, action, keep, interrupts } = order;
        self.check_unchanged(ordered)?;
        self.commit(version, membership)?;
        self.record.ordered = revision;
        self.record.keep = keep.unwrap_or(self.record.keep);
        require((1..=MAX_KEEP).contains(&self.record.keep), || {
            format!("--keep must be 1 to {MAX_KEEP}")
        })?;
        if action != OrderAction::Stage {
            self.ledger.interrupted = if interrupts { revision } else { 0 };
        }
        match action {
            OrderAction::Stage if self.record.head == Some(version) => {}
            OrderAction::Stage => self.record.staged = Some(version),
            OrderAction::Switch => {
                self.ledger.rollout = None;
                self.ledger.tracking = RolloutTracking::default();
                self.move_head(version, followers, revision);
            }
            OrderAction::RollOut(options) => {
                // The command that continues a halted rollout need not ask for the test again.
                let is_continued =
                    self.ledger.open_rollout().is_some_and(|it| it.version == version);
                let is_untested = is_continued && self.ledger.tracking.needs_test;
                let would_replace_head = self.record.head.is_some_and(|head| head != version);
                self.begin_rollout(version, options, followers, revision)?;
                self.ledger.tracking.needs_test = is_untested || (needs_test && would_replace_head);
                self.advance(followers, revision);
            }
        }
        Ok(())
    }

    /// Ends the open rollout, or hastens its rollback. Without a `batch`, all followers go back at
    /// once.
    pub(super) fn undo(
        &mut self,
        ordered: u64,
        batch: Option<Batch>,
        followers: &[FollowerRecord],
        revision: u64,
    ) -> Result<(), Rejected> {
        self.check_unchanged(ordered)?;
        batch.map_or(Ok(()), Batch::check).map_err(Rejected::new)?;
        let places = batch.map(|batch| batch.places(participants(followers).count()));
        let is_absorbed = std::mem::take(&mut self.ledger.tracking.absorbs_undo);

        if let Some(rollback) = &mut self.ledger.tracking.rollback {
            match places {
                Some(places) => rollback.places = places,
                None => self.end_rollback(revision),
            }
        } else if self.ledger.open_rollout().is_some() {
            self.take_back(RolloutState::Cancelled, revision);
            if let Some(places) = places {
                self.begin_rollback(places, followers, revision);
            }
        } else {
            require(is_absorbed, || format!("{} has no rollout", self.record.name))?;
        }
        Ok(())
    }

    /// Keeps every follower where it is, until the next order.
    pub(super) fn halt_after_restore(&mut self) {
        let ledger = &mut self.ledger;
        ledger.show_rollback();
        let RolloutTracking { before, fleet_size, has_tried_head, .. } = ledger.tracking;
        ledger.tracking =
            RolloutTracking { before, fleet_size, has_tried_head, ..RolloutTracking::default() };
        if let Some(rollout) = &mut ledger.rollout {
            rollout.state = RolloutState::Halted;
            rollout.turns.clear();
            rollout
                .reason
                .get_or_insert_with(|| "the cluster was restored or recovered".to_owned());
        }
    }

    fn is_rolling_out(&self) -> bool {
        self.ledger.rollout.as_ref().is_some_and(|it| it.state == RolloutState::Running)
    }

    /// Returns the running rollout, if the `changed` follower can neither end it nor change where
    /// its rollback would end. Both of these depend on the whole fleet.
    pub(super) fn steady_rollout(&self, changed: &FollowerRecord) -> Option<&RolloutRecord> {
        let tracking = &self.ledger.tracking;
        let knows_way_back = tracking.before == self.record.head || tracking.has_tried_head;
        let rollout = self.ledger.rollout.as_ref()?;
        let is_steady = self.is_rolling_out()
            && tracking.rollback.is_none()
            && knows_way_back
            && rollout.failure_of(changed).is_none();
        is_steady.then_some(rollout)
    }

    /// Takes the next step of an open rollout or a rollback, after a change of its `followers`.
    pub(super) fn advance(&mut self, followers: &[FollowerRecord], revision: u64) {
        self.advance_rollback(followers, revision);
        self.notice_late_head(followers);
        let Some(rollout) =
            self.ledger.rollout.as_mut().filter(|it| it.state == RolloutState::Running)
        else {
            return;
        };
        match rollout.advance(&mut self.ledger.tracking, followers, revision) {
            RolloutDecision::Continues => {}
            RolloutDecision::Failed(reason) => {
                rollout.reason = Some(reason);
                rollout.state = RolloutState::Halted;
                if rollout.undoes_on_failure {
                    let places = rollout.places;
                    self.take_back(RolloutState::Undone, revision);
                    if self.tracks_rollouts {
                        self.ledger.tracking.absorbs_undo = true;
                        self.begin_rollback(places, followers, revision);
                    }
                }
            }
            RolloutDecision::Complete => {
                rollout.end(RolloutState::Done, revision);
                let version = rollout.version;
                self.record.ordered = revision;
                self.move_head(version, followers, revision);
            }
        }
    }

    /// Lets a rollback end at the head if most followers have completed their switch to it only
    /// after the rollout began.
    fn notice_late_head(&mut self, followers: &[FollowerRecord]) {
        let head = self.record.head;
        let tracking = &mut self.ledger.tracking;
        let serving = followers.iter().filter(|it| !it.report.has_stopped).filter_map(served_by);
        let at_head = serving.filter(|version| Some(*version) == head).count();
        let is_most = 2 * at_head as u64 > tracking.fleet_size.max(running(followers));
        // A rollout of the head moves the followers there, and has yet to prove it.
        if self.tracks_rollouts && is_most && !tracking.has_tried_head {
            tracking.before = head;
        }
    }

    /// Removes the versions beyond `keep`. One that followers still serve can be the last good one,
    /// because the later ones fail their checks or their commands.
    pub(super) fn collect(&mut self, followers: &[FollowerRecord]) {
        let Self { record, ledger, .. } = self;
        let current = followers.iter().filter_map(|it| it.report.current);
        let good = followers.iter().filter_map(|it| it.progress?.good);
        let served: BTreeSet<_> = current.chain(good).collect();
        let committed = record.versions.iter().rev().filter(|(_, version)| version.is_committed);
        let mut older: Vec<u64> =
            committed.skip(record.keep.into()).map(|(number, _)| *number).collect();
        older.extract_if(.., |number| served.contains(number)).take(MAX_SERVED).for_each(drop);
        let rolled_out = ledger.open_rollout().map(|rollout| rollout.version);
        let way_back = rolled_out.and(ledger.tracking.before);
        let needed =
            [record.head, record.previous, record.staged, ledger.good, rolled_out, way_back];
        record
            .versions
            .retain(|number, _| !older.contains(number) || needed.contains(&Some(*number)));
    }

    pub(super) fn version(&mut self, version: u64) -> Result<&mut VersionRecord, Rejected> {
        let gone = format!(
            "version {version} of {} no longer exists: repeat the command",
            self.record.name
        );
        self.record.versions.get_mut(&version).ok_or_else(|| Rejected::new(gone))
    }

    fn check_unchanged(&self, ordered: u64) -> Result<(), Rejected> {
        require(self.record.ordered == ordered, || {
            format!("{} has changed meanwhile: repeat the command", self.record.name)
        })
    }

    /// A new version needs a majority of the voters at this position of the log. An older one needs
    /// one holder.
    fn commit(&mut self, number: u64, membership: &StoredMembership) -> Result<(), Rejected> {
        let version = self.version(number)?;
        version.holders.retain(|(node, own)| {
            membership.get_node(node).is_some_and(|it| it.incarnation == *own)
        });
        let holders = version.holders.iter().map(|(node, _)| *node).collect();
        match std::mem::replace(&mut version.is_committed, true) {
            true => require(!version.holders.is_empty(), || {
                format!(
                    "no member holds version {number} of the release: publish it again, or restore \
                     it from a backup"
                )
            }),
            false => require(is_majority(membership, &holders), || {
                format!("no majority of the voters has a copy of release version {number} yet")
            }),
        }
    }

    fn begin_rollout(
        &mut self,
        version: u64,
        options: RolloutOptions,
        followers: &[FollowerRecord],
        revision: u64,
    ) -> Result<(), Rejected> {
        options.batch.check().map_err(Rejected::new)?;
        // Otherwise, a wait would take the checks of the staged version for the success of a
        // rollout that was replaced.
        self.record.staged.take_if(|staged| *staged == version);
        let is_running = self.is_rolling_out();
        let tracking = if self.tracks_rollouts {
            self.new_tracking(version, followers)
        } else {
            RolloutTracking::default()
        };
        match &mut self.ledger.rollout {
            // A repeated command must not forget who has a turn.
            Some(same) if is_running && same.version == version => {
                same.set_options(options, followers);
            }
            other => {
                *other = Some(RolloutRecord::new(revision, version, options, followers));
                self.ledger.tracking = tracking;
            }
        }
        Ok(())
    }

    fn new_tracking(&self, version: u64, followers: &[FollowerRecord]) -> RolloutTracking {
        let replaces_trial =
            self.ledger.open_rollout().is_some() && self.ledger.tracking.has_tried_head;
        RolloutTracking {
            before: self.version_before(version, followers),
            fleet_size: running(followers),
            has_tried_head: replaces_trial || self.record.head == Some(version),
            ..RolloutTracking::default()
        }
    }

    /// Returns the version that the followers serve before a rollout of `version`. That is not the
    /// head if they have refused it, or if its command has failed.
    fn version_before(&self, version: u64, followers: &[FollowerRecord]) -> Option<u64> {
        let Self { record, ledger, .. } = self;
        // Some followers serve the version of the rollout that this one replaces or continues.
        if ledger.giving_turns().is_some() && ledger.tracking.before.is_some() {
            return ledger.tracking.before;
        }
        let earlier = ledger.rollout.as_ref().map(|rollout| rollout.version);
        let is_candidate = |other: &u64| {
            let is_kept = record.versions.get(other).is_some_and(|it| it.is_committed);
            let is_unproven = *other == version || Some(*other) == earlier;
            is_kept && (record.head == Some(*other) || !is_unproven)
        };
        most_served(followers, record.head, is_candidate).or(ledger.good.filter(is_candidate))
    }

    /// Ends the rollout, and makes the version before it the head. If that is the head already,
    /// `moved` stays, because the followers that have not switched have nothing to do.
    fn take_back(&mut self, state: RolloutState, revision: u64) {
        let Self { record, ledger, spares_commands, .. } = self;
        if let Some(rollout) = &mut ledger.rollout {
            rollout.end(state, revision);
        }
        if !*spares_commands {
            ledger.interrupted = revision;
        }
        ledger.tracking.taken.clear();
        record.ordered = revision;

        let Some(before) = ledger.tracking.before.filter(|it| record.head != Some(*it)) else {
            return;
        };
        // The old head does not become the previous version, because the followers have not run it.
        record.head = Some(before);
        record.moved = revision;
        record.previous.take_if(|previous| *previous == before);
        record.staged.take_if(|staged| *staged == before);
        ledger.good = Some(before);
    }

    /// Lets the followers of the rollout that has just ended return to the head in batches.
    fn begin_rollback(&mut self, places: u32, followers: &[FollowerRecord], revision: u64) {
        let Some(head) = self.record.head else { return };
        let options = RolloutOptions { batch: Batch::Count(places), undoes_on_failure: false };
        self.ledger.tracking.before = Some(head);
        self.ledger.tracking.fleet_size = running(followers);
        self.ledger.tracking.rollback =
            Some(RolloutRecord::new(revision, head, options, followers));
        self.advance_rollback(followers, revision);
    }

    fn advance_rollback(&mut self, followers: &[FollowerRecord], revision: u64) {
        let tracking = &mut self.ledger.tracking;
        let expected = tracking.fleet_size.saturating_sub(tracking.stopped.len() as u64);
        let RolloutTracking { rollback: Some(rollback), taken, .. } = tracking else {
            return;
        };
        let are_all_back = rollback.advance_back(taken, followers);
        // Followers behind a broken network would all switch at once when they return.
        let is_half_in_contact = 2 * running(followers) >= expected.max(1);
        if are_all_back && is_half_in_contact {
            self.end_rollback(revision);
        }
    }

    /// Followers that are not back yet switch at once, and failed commands get further attempts.
    fn end_rollback(&mut self, revision: u64) {
        self.ledger.tracking.rollback = None;
        self.ledger.tracking.stopped.clear();
        self.ledger.tracking.taken.clear();
        self.record.ordered = revision;
        if let Some(rollout) = &mut self.ledger.rollout {
            rollout.ended = revision;
        }
    }

    /// A head that followers have refused, and none serves, is no way back. The version before it
    /// stays the previous one.
    fn move_head(&mut self, version: u64, followers: &[FollowerRecord], revision: u64) {
        let record = &mut self.record;
        record.moved = revision;
        record.staged.take_if(|staged| *staged == version);
        let Some(old) = record.head.replace(version).filter(|old| *old != version) else { return };
        let reports = || followers.iter().map(|it| &it.report);
        // After a restore, a follower with a later version that the backup lacks refuses a good
        // head too.
        let mut informed = reports().filter(|it| {
            it.current.is_none_or(|own| own < old || record.versions.contains_key(&own))
        });
        let is_refused = informed.any(|it| it.refused.contains(&old))
            && reports().all(|it| it.current != Some(old));
        record.previous = record.previous.filter(|it| is_refused && *it != version).or(Some(old));
    }
}
