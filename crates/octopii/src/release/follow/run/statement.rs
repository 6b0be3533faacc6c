//! Derives what a follower says about itself from its steps.

use std::time::Duration;

use octopii_raft::internal::releases::{
    FollowerActivity, FollowerDetail, FollowerPhase, FollowerProgress, FollowerReport,
};

use super::Run;
use crate::release::follow::contact::Statement;
use crate::release::follow::orders::Orders;
use crate::release::follow::troubles::{Step, Trouble};
use crate::release::replicator::shortened;

/// Work that takes longer than this is reported. Each report is an entry of the log.
const NOTABLE: Duration = Duration::from_secs(1);

impl Run<'_> {
    /// Updates the statement from which the cluster knows the state of this follower. `steps` are
    /// those that are left.
    pub(super) fn update_statement(&self, orders: &Orders, steps: &[(Step, u64)]) {
        let record = &orders.record;
        let error = self.error(orders, steps);
        // An order for the version of the link verifies its files again, so the link alone proves
        // nothing.
        let switch = self.current.map(|current| (Step::Switch, current));
        let has_switched_to_head =
            self.current == record.head && switch.is_some_and(|step| self.done.contains(&step));
        let is_announced = switch.is_some_and(|step| !self.troubles.contains_key(&step))
            && self.site.state().announced == self.current;
        let staged = record.staged.filter(|staged| self.done.contains(&(Step::Stage, *staged)));
        // Only a result needs the order. Each further report would be an entry of the log.
        let has_result =
            (is_announced && has_switched_to_head) || staged.is_some() || error.is_some();
        let phase =
            orders.rollout().map(|rollout| (rollout.id, self.phase(rollout.version, steps)));
        let (rollout, phase) = phase.unwrap_or_default();
        let progress = FollowerProgress {
            rollout,
            phase,
            good: self.site.last_good(),
            leftovers: self.leftovers,
        };
        let detail = FollowerDetail { takes_turn: orders.is_in_batch, activity: None };
        let detail = orders.capabilities.records_turns.then_some(detail);
        let refused = self.refused_versions(orders).collect();
        self.statements.send_if_modified(|statement| {
            let report = FollowerReport {
                current: self.current,
                is_announced,
                staged,
                ordered: if has_result { record.ordered } else { statement.report.ordered },
                refused,
                error: error.map(|text| shortened(&text)),
                ..statement.report.clone()
            };
            std::mem::replace(statement, Statement { report, progress, detail }) != *statement
        });
    }

    /// Does `work`, and tells the cluster of this `activity` if it takes a while.
    pub(super) async fn reporting<T>(
        &self,
        activity: FollowerActivity,
        work: impl Future<Output = T>,
    ) -> T {
        let report = async {
            self.follow.executor().sleep(NOTABLE).await;
            let mut orders = self.orders.clone();
            loop {
                let rollout =
                    orders.borrow_and_update().as_ref().and_then(|it| Some(it.rollout()?.id));
                self.statements.send_if_modified(|statement| statement.add(activity, rollout));
                if orders.changed().await.is_err() {
                    break;
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            outcome = work => outcome,
            never = report => never,
        }
    }

    /// Returns how far the follower has come with the `version` of a rollout.
    fn phase(&self, version: u64, steps: &[(Step, u64)]) -> FollowerPhase {
        let has_failed =
            |step| self.troubles.get(&(step, version)).is_some_and(Trouble::halts_rollout);
        if has_failed(Step::Stage)
            || has_failed(Step::Switch)
            || self.troubles.contains_key(&(Step::Exec, version))
        {
            return FollowerPhase::Failed;
        }
        // Each of these steps can still lead to a command.
        let is_pending = |step: &(Step, u64)| match step.0 {
            Step::Switch | Step::Repair => {
                !self.troubles.get(step).is_some_and(Trouble::halts_rollout)
            }
            Step::Exec => !self.troubles.contains_key(step),
            Step::Stage | Step::Prefetch => false,
        };
        if self.command.is_some()
            || steps.iter().any(is_pending)
            || !self.done.contains(&(Step::Stage, version))
        {
            return FollowerPhase::Busy;
        }
        let has_switched =
            self.current == Some(version) && self.site.state().announced == Some(version);
        if has_switched { FollowerPhase::Switched } else { FollowerPhase::Ready }
    }

    fn error(&self, orders: &Orders, steps: &[(Step, u64)]) -> Option<String> {
        let rolled_out =
            self.reported_troubles().find(|(version, _)| orders.rolled_out() == Some(*version));
        if let Some((version, trouble)) = rolled_out.or_else(|| self.reported_troubles().next()) {
            return Some(format!("version {version}: {}", trouble.error.message));
        }
        if self.is_linked_by_hand && self.target(orders).is_none() {
            return Some(
                "somebody else has changed the symlink `current`: the release follower will update \
                 the symlink at the next `release put`, `use` or `undo`"
                    .to_owned(),
            );
        }
        let outdated = self.command.as_ref().filter(|command| command.is_outdated)?.version;
        let (_, current) = steps.iter().find(|(step, _)| *step == Step::Exec)?;
        Some(format!(
            "the command after the switch to version {outdated} is still running: to stop it, run \
             `octopii release use {} {current} --interrupt`",
            self.follow.name
        ))
    }

    /// Returns the failing steps with their versions. A prefetch is only an attempt to save time.
    fn reported_troubles(&self) -> impl Iterator<Item = (u64, &Trouble)> {
        let reported = self.troubles.iter().filter(|((step, _), _)| *step != Step::Prefetch);
        reported.map(|((_, version), trouble)| (*version, trouble))
    }

    /// Returns the versions for which the follower has given a step up.
    fn refused_versions(&self, orders: &Orders) -> impl Iterator<Item = u64> {
        let given_up = self.reported_troubles().filter(|(_, trouble)| trouble.retry.is_none());
        // A refusal of the head stands until its next attempt ends. Another order would otherwise
        // make it the previous version.
        let is_open = |step| !self.done.contains(&step) && !self.troubles.contains_key(&step);
        let is_still_refused = |head: &u64| {
            is_open((Step::Switch, *head)) && self.statements.borrow().report.refused.contains(head)
        };
        given_up.map(|(version, _)| version).chain(orders.record.head.filter(is_still_refused))
    }
}
