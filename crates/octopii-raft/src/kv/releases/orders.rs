//! The orders for a release, and the steps of its rollout: all that sets the head or the staged
//! version.

use std::collections::BTreeSet;

use super::ledger::{Batch, Course, Ledger, Rollout, RolloutState, Terms};
use super::rollback::{most_served, running, served_by};
use super::rollout::{Verdict, participants};
use super::{Action, Follower, MAX_KEEP, Order, Record, Version, require};
use crate::protocol::types::{StoredMembership, is_majority};
use crate::state_machine::Rejected;

/// Number of older versions that stay for the followers that serve them.
const MAX_SERVED: usize = 8;

/// A release while a command changes it.
#[derive(Clone, PartialEq)]
pub(super) struct Release {
    pub(super) record: Record,
    pub(super) ledger: Ledger,
    /// Whether the rules of cluster version 6 apply.
    pub(super) has_course: bool,
}

impl Release {
    /// See [`Course::needs_test`].
    pub(super) fn order(
        &mut self,
        order: Order,
        needs_test: bool,
        followers: &[Follower],
        membership: &StoredMembership,
        revision: u64,
    ) -> Result<(), Rejected> {
        let Order { version, ordered, action, keep, interrupts } = order;
        self.check_unchanged(ordered)?;
        self.commit(version, membership)?;
        self.record.ordered = revision;
        self.record.keep = keep.unwrap_or(self.record.keep);
        require((1..=MAX_KEEP).contains(&self.record.keep), || {
            format!("--keep must be 1 to {MAX_KEEP}")
        })?;
        if action != Action::Stage {
            self.ledger.interrupted = if interrupts { revision } else { 0 };
        }
        match action {
            Action::Stage if self.record.head == Some(version) => {}
            Action::Stage => self.record.staged = Some(version),
            Action::Switch => {
                self.ledger.rollout = None;
                self.ledger.course = Course::default();
                self.move_head(version, followers, revision);
            }
            Action::RollOut(terms) => {
                // The command that continues a halted rollout need not ask for the test again.
                let is_continued =
                    self.ledger.open_rollout().is_some_and(|it| it.version == version);
                let is_untested = is_continued && self.ledger.course.needs_test;
                let would_replace_head = self.record.head.is_some_and(|head| head != version);
                self.begin_rollout(version, terms, followers, revision)?;
                self.ledger.course.needs_test = is_untested || (needs_test && would_replace_head);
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
        followers: &[Follower],
        revision: u64,
    ) -> Result<(), Rejected> {
        self.check_unchanged(ordered)?;
        batch.map_or(Ok(()), Batch::check).map_err(Rejected::new)?;
        let places = batch.map(|batch| batch.places(participants(followers).count()));
        let is_absorbed = std::mem::take(&mut self.ledger.course.absorbs_undo);

        if let Some(rollback) = &mut self.ledger.course.rollback {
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
        let Course { before, fleet_size, has_tried_head, .. } = ledger.course;
        ledger.course = Course { before, fleet_size, has_tried_head, ..Course::default() };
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

    /// Takes the next step of an open rollout or a rollback, after a change of its `followers`.
    pub(super) fn advance(&mut self, followers: &[Follower], revision: u64) {
        self.advance_rollback(followers, revision);
        self.notice_late_head(followers);
        let Some(rollout) =
            self.ledger.rollout.as_mut().filter(|it| it.state == RolloutState::Running)
        else {
            return;
        };
        match rollout.advance(&mut self.ledger.course, followers, revision) {
            Verdict::Continues => {}
            Verdict::Failed(reason) => {
                rollout.reason = Some(reason);
                rollout.state = RolloutState::Halted;
                if rollout.undoes_on_failure {
                    let places = rollout.places;
                    self.take_back(RolloutState::Undone, revision);
                    if self.has_course {
                        self.ledger.course.absorbs_undo = true;
                        self.begin_rollback(places, followers, revision);
                    }
                }
            }
            Verdict::Complete => {
                rollout.end(RolloutState::Done, revision);
                let version = rollout.version;
                self.record.ordered = revision;
                self.move_head(version, followers, revision);
            }
        }
    }

    /// Lets a rollback end at the head if most followers have completed their switch to it only
    /// after the rollout began.
    fn notice_late_head(&mut self, followers: &[Follower]) {
        let head = self.record.head;
        let course = &mut self.ledger.course;
        let serving = followers.iter().filter(|it| !it.report.has_stopped).filter_map(served_by);
        let at_head = serving.filter(|version| Some(*version) == head).count();
        let is_most = 2 * at_head as u64 > course.fleet_size.max(running(followers));
        // A rollout of the head moves the followers there, and has yet to prove it.
        if self.has_course && is_most && !course.has_tried_head {
            course.before = head;
        }
    }

    /// Removes the versions beyond `keep`. One that followers still serve can be the last good one,
    /// because the later ones fail their checks or their commands.
    pub(super) fn collect(&mut self, followers: &[Follower]) {
        let Self { record, ledger, .. } = self;
        let current = followers.iter().filter_map(|it| it.report.current);
        let good = followers.iter().filter_map(|it| it.progress?.good);
        let served: BTreeSet<_> = current.chain(good).collect();
        let committed = record.versions.iter().rev().filter(|(_, version)| version.is_committed);
        let mut older: Vec<u64> =
            committed.skip(record.keep.into()).map(|(number, _)| *number).collect();
        older.extract_if(.., |number| served.contains(number)).take(MAX_SERVED).for_each(drop);
        let rolled_out = ledger.open_rollout().map(|rollout| rollout.version);
        let way_back = rolled_out.and(ledger.course.before);
        let needed =
            [record.head, record.previous, record.staged, ledger.good, rolled_out, way_back];
        record
            .versions
            .retain(|number, _| !older.contains(number) || needed.contains(&Some(*number)));
    }

    pub(super) fn version(&mut self, version: u64) -> Result<&mut Version, Rejected> {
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
        terms: Terms,
        followers: &[Follower],
        revision: u64,
    ) -> Result<(), Rejected> {
        terms.batch.check().map_err(Rejected::new)?;
        // Otherwise, a wait would take the checks of the staged version for the success of a
        // rollout that was replaced.
        self.record.staged.take_if(|staged| *staged == version);
        let is_running = self.is_rolling_out();
        let course =
            if self.has_course { self.new_course(version, followers) } else { Course::default() };
        match &mut self.ledger.rollout {
            // A repeated command must not forget who has a turn.
            Some(same) if is_running && same.version == version => same.set_terms(terms, followers),
            other => {
                *other = Some(Rollout::new(revision, version, terms, followers));
                self.ledger.course = course;
            }
        }
        Ok(())
    }

    fn new_course(&self, version: u64, followers: &[Follower]) -> Course {
        let replaces_trial =
            self.ledger.open_rollout().is_some() && self.ledger.course.has_tried_head;
        Course {
            before: self.version_before(version, followers),
            fleet_size: running(followers),
            has_tried_head: replaces_trial || self.record.head == Some(version),
            ..Course::default()
        }
    }

    /// Returns the version that the followers serve before a rollout of `version`. That is not the
    /// head if they have refused it, or if its command has failed.
    fn version_before(&self, version: u64, followers: &[Follower]) -> Option<u64> {
        let Self { record, ledger, .. } = self;
        // Some followers serve the version of the rollout that this one replaces or continues.
        if ledger.giving_turns().is_some() && ledger.course.before.is_some() {
            return ledger.course.before;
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
        let Self { record, ledger, .. } = self;
        if let Some(rollout) = &mut ledger.rollout {
            rollout.end(state, revision);
        }
        ledger.interrupted = revision;
        ledger.course.taken.clear();
        record.ordered = revision;

        let Some(before) = ledger.course.before.filter(|it| record.head != Some(*it)) else {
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
    fn begin_rollback(&mut self, places: u32, followers: &[Follower], revision: u64) {
        let Some(head) = self.record.head else { return };
        let terms = Terms { batch: Batch::Count(places), undoes_on_failure: false };
        self.ledger.course.before = Some(head);
        self.ledger.course.fleet_size = running(followers);
        self.ledger.course.rollback = Some(Rollout::new(revision, head, terms, followers));
        self.advance_rollback(followers, revision);
    }

    fn advance_rollback(&mut self, followers: &[Follower], revision: u64) {
        let course = &mut self.ledger.course;
        let expected = course.fleet_size.saturating_sub(course.stopped.len() as u64);
        let Course { rollback: Some(rollback), taken, .. } = course else {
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
        self.ledger.course.rollback = None;
        self.ledger.course.stopped.clear();
        self.ledger.course.taken.clear();
        self.record.ordered = revision;
        if let Some(rollout) = &mut self.ledger.rollout {
            rollout.ended = revision;
        }
    }

    /// A head that followers have refused, and none serves, is no way back. The version before it
    /// stays the previous one.
    fn move_head(&mut self, version: u64, followers: &[Follower], revision: u64) {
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
