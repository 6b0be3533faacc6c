//! Derives what a follower says about itself from its steps.

use std::time::Duration;

use octopii_raft::internal::releases::{
    FollowerActivity, FollowerDetail, FollowerPhase, FollowerProgress, FollowerReport,
};

use super::FollowerLoop;
use crate::release::follow::follower_client::FollowerStatus;
use crate::release::follow::orders::FollowerOrders;
use crate::release::follow::retries::{FollowerStep, StepRetryState};
use crate::release::replicator::shortened;

/// Work that takes longer than this is reported. Each report is an entry of the log.
const NOTABLE: Duration = Duration::from_secs(1);

impl FollowerLoop<'_> {
    /// Updates the statement from which the cluster knows the state of this follower. `steps` are
    /// those that are left.
    pub(super) fn update_statement(&self, orders: &FollowerOrders, steps: &[(FollowerStep, u64)]) {
        let record = &orders.record;
        let error = self.error(orders, steps);
        // An order for the version of the link verifies its files again, so the link alone proves
        // nothing.
        let switch = self.current.map(|current| (FollowerStep::Switch, current));
        let has_switched_to_head =
            self.current == record.head && switch.is_some_and(|step| self.done.contains(&step));
        let is_announced = switch.is_some_and(|step| !self.retries.contains_key(&step))
            && self.site.state().announced == self.current;
        let staged =
            record.staged.filter(|staged| self.done.contains(&(FollowerStep::Stage, *staged)));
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
        let refused = self.refused_versions(orders).collect();
        self.statuses.send_if_modified(|status| {
            let report = FollowerReport {
                current: self.current,
                is_announced,
                staged,
                ordered: if has_result { record.ordered } else { status.report.ordered },
                refused,
                error: error.map(|text| shortened(&text)),
                ..status.report.clone()
            };
            std::mem::replace(status, FollowerStatus { report, progress, detail }) != *status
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
                self.statuses.send_if_modified(|status| status.add(activity, rollout));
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
    fn phase(&self, version: u64, steps: &[(FollowerStep, u64)]) -> FollowerPhase {
        let has_failed =
            |step| self.retries.get(&(step, version)).is_some_and(StepRetryState::halts_rollout);
        if has_failed(FollowerStep::Stage)
            || has_failed(FollowerStep::Switch)
            || self.retries.contains_key(&(FollowerStep::Exec, version))
        {
            return FollowerPhase::Failed;
        }
        // Each of these steps can still lead to a command.
        let is_pending = |step: &(FollowerStep, u64)| match step.0 {
            FollowerStep::Switch | FollowerStep::Repair => {
                !self.retries.get(step).is_some_and(StepRetryState::halts_rollout)
            }
            FollowerStep::Exec => !self.retries.contains_key(step),
            FollowerStep::Stage | FollowerStep::Prefetch => false,
        };
        if self.command.is_some()
            || steps.iter().any(is_pending)
            || !self.done.contains(&(FollowerStep::Stage, version))
        {
            return FollowerPhase::Busy;
        }
        let has_switched =
            self.current == Some(version) && self.site.state().announced == Some(version);
        if has_switched { FollowerPhase::Switched } else { FollowerPhase::Ready }
    }

    fn error(&self, orders: &FollowerOrders, steps: &[(FollowerStep, u64)]) -> Option<String> {
        let rolled_out =
            self.reported_troubles().find(|(version, _)| orders.rolled_out() == Some(*version));
        if let Some((version, retry_state)) = rolled_out.or_else(|| self.reported_troubles().next())
        {
            return Some(format!("version {version}: {}", retry_state.error.message));
        }
        if self.is_linked_by_hand && self.target(orders).is_none() {
            return Some(
                "somebody else has changed the symlink `current`: the release follower will update \
                 the symlink at the next `release put`, `use` or `undo`"
                    .to_owned(),
            );
        }
        let outdated = self.command.as_ref().filter(|command| command.is_outdated())?.version;
        let (_, current) = steps.iter().find(|(step, _)| *step == FollowerStep::Exec)?;
        Some(format!(
            "the command after the switch to version {outdated} is still running: to stop it, run \
             `octopii release use {} {current} --interrupt`",
            self.follow.name
        ))
    }

    /// Returns the failing steps with their versions. A prefetch is only an attempt to save time.
    fn reported_troubles(&self) -> impl Iterator<Item = (u64, &StepRetryState)> {
        let reported = self.retries.iter().filter(|((step, _), _)| *step != FollowerStep::Prefetch);
        reported.map(|((_, version), retry_state)| (*version, retry_state))
    }

    /// Returns the versions for which the follower has given a step up.
    fn refused_versions(&self, orders: &FollowerOrders) -> impl Iterator<Item = u64> {
        let given_up =
            self.reported_troubles().filter(|(_, retry_state)| retry_state.retry.is_none());
        // A refusal of the head stands until its next attempt ends. Another order would otherwise
        // make it the previous version.
        let is_open = |step| !self.done.contains(&step) && !self.retries.contains_key(&step);
        let is_still_refused = |head: &u64| {
            is_open((FollowerStep::Switch, *head))
                && self.statuses.borrow().report.refused.contains(head)
        };
        given_up.map(|(version, _)| version).chain(orders.record.head.filter(is_still_refused))
    }
}
