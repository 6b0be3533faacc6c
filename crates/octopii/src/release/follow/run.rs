//! The loop that brings a follower's directory to the state that the cluster has ordered.
//!
//! After each change and each step, the follower lists the [`FollowerStep`]s that are left, and
//! takes the most urgent one that is due. A new version needs two of them. `Switch` fetches the
//! version, runs the check and moves the link. `Exec` then runs the command after the switch. The
//! site records its success, so the command is due again after a crash.

mod status;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use octopii_files::internal::releases::{DeploySite, DeploySiteState, Installed, ReleaseDiskError};
use octopii_raft::internal::releases::RolloutState;
use octopii_rpc::{Code, Status};
use tokio::sync::watch;
use tokio::time::Instant;

use super::command::RunningCommand;
use super::follower_client::{FollowerClient, FollowerStatus};
use super::orders::FollowerOrders;
use super::retries::{FailedAttempt, FollowerStep, LONG_PAUSE, StepError, StepRetryState};
use super::{Follow, FollowEvent};
use crate::release::handle::find;

/// Interval in which an idle follower looks at its link.
const LINK_CHECK: Duration = Duration::from_secs(5);

/// Time for which a follower waits for its orders, before it runs a command that is due from an
/// earlier process.
const FIRST_CONTACT: Duration = Duration::from_secs(2);

/// The state of a running follower.
pub(super) struct FollowerLoop<'a> {
    follow: &'a Follow,
    follower_client: &'a FollowerClient<'a>,
    site: DeploySite,
    /// The latest orders. `None` before the first contact.
    orders: watch::Receiver<Option<FollowerOrders>>,
    statuses: watch::Sender<FollowerStatus>,
    /// The orders that the follower has last begun to obey. `None` before the first contact.
    obeyed: Option<OrderRevisions>,
    /// The version that programs can use. `None` without a link, or if the files behind it are
    /// missing.
    current: Option<u64>,
    /// The version of the link, even if its files are missing.
    linked: Option<u64>,
    /// Whether somebody else has pointed the link elsewhere. That is often an emergency, so it
    /// stays until the next order.
    is_linked_by_hand: bool,
    command: Option<RunningCommand>,
    /// Whether a switch or its command has succeeded in this process.
    has_spoken: bool,
    /// Versions that have passed the check in this process.
    passed: BTreeSet<u64>,
    // A new order takes those out of these that it makes due again.
    done: BTreeSet<(FollowerStep, u64)>,
    retries: BTreeMap<(FollowerStep, u64), StepRetryState>,
    /// When old versions are removed next. `None` after a change.
    next_pruning: Option<Instant>,
    /// The latest error of such a removal, and the size of what it has left.
    pruning_error: Option<ReleaseDiskError>,
    leftovers: u64,
}

/// The revisions by which a record shows a new order.
#[derive(Clone, Copy, PartialEq)]
struct OrderRevisions {
    ordered: u64,
    moved: u64,
}

impl<'a> FollowerLoop<'a> {
    /// `statuses` begins with the current version.
    pub(super) fn new(
        follow: &'a Follow,
        follower_client: &'a FollowerClient<'a>,
        site: DeploySite,
        linked: Option<u64>,
        orders: watch::Receiver<Option<FollowerOrders>>,
        statuses: watch::Sender<FollowerStatus>,
    ) -> Self {
        let current = statuses.borrow().report.current;
        Self {
            follow,
            follower_client,
            site,
            orders,
            statuses,
            obeyed: None,
            current,
            linked,
            is_linked_by_hand: false,
            command: None,
            has_spoken: false,
            passed: BTreeSet::new(),
            done: BTreeSet::new(),
            retries: BTreeMap::new(),
            next_pruning: None,
            pruning_error: None,
            leftovers: 0,
        }
    }

    /// Returns `None` if the directory is gone.
    pub(super) async fn run(mut self) -> Result<Option<Installed>, Status> {
        let executor = self.follow.executor();
        // A command that is still due can be for a version that the cluster has withdrawn since.
        executor.timeout(FIRST_CONTACT, self.orders.changed()).await;
        loop {
            self.end_command().await?;
            if !self.follow.runs_once && !self.look_at_site().await {
                return Ok(None);
            }
            let orders = self.read_orders()?;
            let steps = self.steps(&orders);
            self.retries.retain(|step, _| steps.contains(step));
            self.update_statement(&orders, &steps);

            let due_at = |step: &(FollowerStep, u64)| match self.retries.get(step) {
                _ if !self.can_begin(*step) => None,
                // Each attempt of a command that hangs would delay the rollout of its fix.
                Some(_)
                    if step.0 == FollowerStep::Exec
                        && orders.is_rolling_out()
                        && !self.follow.runs_once =>
                {
                    None
                }
                Some(retry_state) => retry_state.retry,
                None => Some(executor.now()),
            };
            let due = steps.iter().find(|step| due_at(step).is_some_and(|at| at <= executor.now()));
            if let Some(&(step, version)) = due {
                self.next_pruning = None;
                let command = self.command.clone();
                match RunningCommand::beside(command, Box::pin(self.take(step, version, &orders)))
                    .await
                {
                    Ok(()) | Err(StepError::Overtaken) => {}
                    Err(StepError::Failed(failure)) => self.fail(step, version, failure)?,
                }
                continue;
            }
            let pause =
                steps.iter().filter_map(due_at).min().map_or(LINK_CHECK, |at| at - executor.now());

            // Without orders, the follower cannot know what it will need.
            if self.obeyed.is_some() && self.command.is_none() {
                if self.next_pruning.is_none_or(|at| at <= executor.now()) {
                    self.prune(&orders, None).await;
                    self.next_pruning = Some(executor.deadline(LONG_PAUSE));
                    self.update_statement(&orders, &steps);
                }
                if self.follow.runs_once && steps.is_empty() {
                    let version = self
                        .current
                        .map_or_else(|| find(&orders.record, None).map(|it| it.0), Ok)?;
                    return Ok(Some(self.installed(version)));
                }
            }
            tokio::select! {
                biased;
                () = RunningCommand::ended(self.command.clone()) => {}
                changed = executor.timeout(pause.min(LINK_CHECK), self.orders.changed()) => {
                    if changed.is_some() {
                        self.next_pruning = None;
                    }
                }
            }
        }
    }

    /// Notices what others have done to the directory. Returns whether it is still there.
    async fn look_at_site(&mut self) -> bool {
        let current = self.current;
        let look = move |site: &DeploySite| (site.is_gone(current), site.current());
        let (is_gone, linked) = self.follow.transfers().blocking(&self.site, look).await;
        if is_gone {
            // A command is not cut in half for that.
            return self.command.is_some();
        }
        if linked != self.linked {
            self.note_link(linked);
            self.is_linked_by_hand = true;
            // The operator can have restarted the service too, so the command is due when the link
            // comes back.
            if let Err(error) = self.update(|state| state.announced = None).await {
                (self.follow.on_event)(FollowEvent::Warning(error.message));
            }
        }
        true
    }

    /// Forgets what was true of the version that the link has left.
    fn note_link(&mut self, linked: Option<u64>) {
        if linked != self.linked {
            self.done
                .retain(|(step, _)| !matches!(step, FollowerStep::Switch | FollowerStep::Repair));
            if let Some(command) = &self.command {
                command.mark_outdated(self.obeyed.map_or(0, |obeyed| obeyed.ordered));
            }
        }
        self.linked = linked;
        self.current = linked;
    }

    /// Returns the latest orders. A new one makes steps due again.
    fn read_orders(&mut self) -> Result<FollowerOrders, Status> {
        let latest = self.orders.borrow_and_update().clone();
        let Some(orders) = latest else { return Ok(FollowerOrders::default()) };
        let now = OrderRevisions { ordered: orders.record.ordered, moved: orders.record.moved };
        match self.obeyed.replace(now) {
            Some(before) if before == now => return Ok(orders),
            // The hook can have run before the first contact, and those attempts count.
            None => {}
            Some(before) if before.moved != now.moved && !orders.is_head_of_rollout() => {
                self.done.clear();
                self.retries.clear();
                self.is_linked_by_hand = false;
            }
            // Staging and rollouts leave the running version alone. All followers would repair and
            // restart it at the same moment.
            Some(before) => {
                self.done.retain(|(step, _)| *step == FollowerStep::Repair);
                // A command that the rollout has interrupted or delayed is due again when that is
                // taken back.
                let end = orders.end_since(before.ordered).filter(|end| *end != RolloutState::Done);
                self.retries.retain(|(step, _), _| {
                    *step == FollowerStep::Repair || (*step == FollowerStep::Exec && end.is_none())
                });
                self.is_linked_by_hand &= end != Some(RolloutState::Cancelled);
            }
        }
        self.begin_order(&orders)?;
        Ok(orders)
    }

    fn begin_order(&mut self, orders: &FollowerOrders) -> Result<(), Status> {
        let record = &orders.record;
        let (step, version, revision) = match (orders.rollout(), record.head) {
            (_, None) if self.follow.runs_once => return find(record, None).map(drop),
            (Some(rollout), _) => (FollowerStep::Stage, rollout.version, rollout.id),
            (None, None) => {
                (self.follow.on_event)(FollowEvent::Waiting);
                return Ok(());
            }
            (None, Some(head)) => {
                // A follower that has switched in a rollout also goes back with it.
                let own =
                    orders.ledger.rollout.as_ref().filter(|it| Some(it.version) == self.current);
                (FollowerStep::Switch, head, record.moved.max(own.map_or(0, |rollout| rollout.id)))
            }
        };
        if revision >= self.site.state().moved || self.current == Some(version) {
            return Ok(());
        }
        let message = format!(
            "the cluster was restored from a backup that is older than this machine's last switch \
             of the release, so this machine keeps its version: to make it switch, run `octopii \
             release use {} {version}` or publish a new version",
            record.name
        );
        self.fail(
            step,
            version,
            FailedAttempt { error: Status::new(Code::FailedPrecondition, message), attempts: 1 },
        )
    }

    /// Returns the steps that are still to take, the most urgent first.
    fn steps(&self, orders: &FollowerOrders) -> Vec<(FollowerStep, u64)> {
        let record = &orders.record;
        let target = self.target(orders);
        let mut steps = Vec::from_iter(target.map(|target| (FollowerStep::Switch, target)));
        if let Some(linked) = self.linked
            && !self.is_linked_by_hand
            && target != Some(linked)
            && record.versions.contains_key(&linked)
        {
            steps.push((FollowerStep::Repair, linked));
        }
        let DeploySiteState { announced, unchecked, .. } = self.site.state();
        if let Some(current) = self.current
            && !self.is_linked_by_hand
            && announced != Some(current)
            && unchecked != Some(current)
            && (orders.permits_command(current) || self.follow.runs_once)
        {
            steps.push((FollowerStep::Exec, current));
        }
        if !self.follow.runs_once {
            let staged = record.staged.filter(|staged| orders.rolled_out() != Some(*staged));
            steps.extend(
                orders
                    .rolled_out()
                    .into_iter()
                    .chain(staged)
                    .map(|version| (FollowerStep::Stage, version)),
            );
            // Under a limit, an upload that then fails would have taken the place of the previous
            // version.
            let mut uploads =
                record.versions.iter().filter(|(_, it)| !it.is_committed && !it.holders.is_empty());
            if self.follow.keep.is_none()
                && let Some((newest, _)) = uploads.next_back()
            {
                steps.push((FollowerStep::Prefetch, *newest));
            }
        }
        steps.retain(|step| !self.done.contains(step));
        steps
    }

    /// Returns the version to which the link should lead now.
    fn target(&self, orders: &FollowerOrders) -> Option<u64> {
        let target = orders.target(self.keeps_link(orders))?;
        let is_ordered = !self.is_linked_by_hand || orders.has_turn || self.linked == Some(target);
        is_ordered.then_some(target)
    }

    /// Returns whether the link stays during a rollout. A follower that runs once gets no turn, so
    /// it must not stay behind.
    fn keeps_link(&self, orders: &FollowerOrders) -> bool {
        let Some(linked) = self.linked else { return false };
        if self.follow.runs_once {
            return orders.rolled_out() == Some(linked);
        }
        // After a restore, the follower can have gone back by an order that the backup lacks.
        let is_restored = orders.record.moved < self.site.state().moved;
        is_restored || !orders.leaves_outdated(linked)
    }

    /// Returns whether a step need not wait for the running command. That can be a migration, so
    /// only the way back is open.
    fn can_begin(&self, step: (FollowerStep, u64)) -> bool {
        let Some(command) = &self.command else { return true };
        let (FollowerStep::Switch, version) = step else { return false };
        self.linked != Some(version)
            && (version <= command.version || self.site.has_served(version))
    }

    /// Schedules the next attempt of a step. Returns the error if a follower that runs once gives
    /// up.
    fn fail(
        &mut self,
        step: FollowerStep,
        version: u64,
        failure: FailedAttempt,
    ) -> Result<(), Status> {
        let Follow { releases, on_event, runs_once, .. } = self.follow;
        let earlier = self.retries.remove(&(step, version));
        let retry_state = StepRetryState::after(earlier, failure, releases.client.executor().now());
        if *runs_once && retry_state.ends_single_run() {
            return Err(retry_state.error);
        }
        if retry_state.is_news && step != FollowerStep::Prefetch {
            on_event(FollowEvent::Failed(version, retry_state.error.message.clone()));
        }
        self.retries.insert((step, version), retry_state);
        Ok(())
    }

    fn installed(&self, version: u64) -> Installed {
        Installed::new(&self.site.repository, version)
    }

    async fn update(
        &self,
        change: impl FnOnce(&mut DeploySiteState) + Send + 'static,
    ) -> Result<(), ReleaseDiskError> {
        self.follow.transfers().blocking(&self.site, move |site| site.update(change)).await
    }
}
