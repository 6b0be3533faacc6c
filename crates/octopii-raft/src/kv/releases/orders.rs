//! The orders for a release, and the steps of its rollout: all that sets the head or the staged
//! version.

use std::collections::BTreeSet;

use super::ledger::{Ledger, Rollout, RolloutState, Terms};
use super::rollout::Verdict;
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
}

impl Release {
    pub(super) fn order(
        &mut self,
        order: Order,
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
                self.move_head(version, followers, revision);
            }
            Action::RollOut(terms) => self.begin_rollout(version, terms, followers, revision)?,
        }
        Ok(())
    }

    /// Ends the open rollout, and leaves the head.
    pub(super) fn cancel(&mut self, ordered: u64, revision: u64) -> Result<(), Rejected> {
        self.check_unchanged(ordered)?;
        require(self.ledger.open_rollout().is_some(), || {
            format!("{} has no rollout", self.record.name)
        })?;
        self.take_back(RolloutState::Cancelled, revision);
        Ok(())
    }

    pub(super) fn is_rolling_out(&self) -> bool {
        self.ledger.rollout.as_ref().is_some_and(|it| it.state == RolloutState::Running)
    }

    /// Takes the next step of a running rollout, after a change of its `followers`.
    pub(super) fn advance(&mut self, followers: &[Follower], revision: u64) {
        let Some(rollout) =
            self.ledger.rollout.as_mut().filter(|it| it.state == RolloutState::Running)
        else {
            return;
        };
        match rollout.advance(followers, revision) {
            Verdict::Continues => {}
            Verdict::Failed(reason) => {
                rollout.reason = Some(reason);
                rollout.state = RolloutState::Halted;
                if rollout.undoes_on_failure {
                    self.take_back(RolloutState::Undone, revision);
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

    /// Removes the versions beyond `keep`. One that followers still serve can be the last good one,
    /// because the later ones fail their checks or their commands.
    pub(super) fn collect(&mut self, followers: &[Follower]) {
        let Self { record, ledger } = self;
        let current = followers.iter().filter_map(|it| it.report.current);
        let good = followers.iter().filter_map(|it| it.progress?.good);
        let served: BTreeSet<_> = current.chain(good).collect();
        let committed = record.versions.iter().rev().filter(|(_, version)| version.is_committed);
        let mut older: Vec<u64> =
            committed.skip(record.keep.into()).map(|(number, _)| *number).collect();
        older.extract_if(.., |number| served.contains(number)).take(MAX_SERVED).for_each(drop);
        let rolled_out = ledger.open_rollout().map(|rollout| rollout.version);
        let needed = [record.head, record.previous, record.staged, ledger.good, rolled_out];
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
                    "no member holds version {number}: publish it again, or restore it from a backup"
                )
            }),
            false => require(is_majority(membership, &holders), || {
                format!("no majority of the voters holds version {number} yet")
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
        match &mut self.ledger.rollout {
            // A repeated command must not forget who has a turn.
            Some(same) if is_running && same.version == version => same.set_terms(terms, followers),
            other => *other = Some(Rollout::new(revision, version, terms, followers)),
        }
        self.advance(followers, revision);
        Ok(())
    }

    /// `moved` stays, because the followers that have not switched have nothing to do.
    fn take_back(&mut self, state: RolloutState, revision: u64) {
        if let Some(rollout) = &mut self.ledger.rollout {
            rollout.end(state, revision);
        }
        self.ledger.interrupted = revision;
        self.record.ordered = revision;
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
