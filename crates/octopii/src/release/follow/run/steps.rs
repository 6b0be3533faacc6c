//! What a follower does in each step.

use octopii_files::internal::releases::{
    DeploySite, DeploySiteState, ReleaseDiskError, ReleaseTransfers, VerifyDepth, VersionRetention,
    whole_size,
};
use octopii_raft::internal::releases::{Content, FollowerActivity};
use octopii_rpc::{Code, Status};

use super::FollowerLoop;
use crate::release::follow::FollowEvent;
use crate::release::follow::command::{CommandOutcome, RunningCommand};
use crate::release::follow::orders::FollowerOrders;
use crate::release::follow::retries::{ATTEMPTS, FailedAttempt, FollowerStep, StepError};
use crate::release::handle::Releases;
use crate::release::requests::WantedVersion;

/// A version that is about to arrive.
#[derive(Clone, Copy)]
pub(super) struct IncomingVersion {
    content: Content,
    /// Whether even the unfinished copies of other wanted versions give way to it.
    is_urgent: bool,
}

impl FollowerLoop<'_> {
    pub(super) async fn take(
        &mut self,
        step: FollowerStep,
        version: u64,
        orders: &FollowerOrders,
    ) -> Result<(), StepError> {
        if step == FollowerStep::Exec {
            let known = orders.record.ordered;
            self.command = Some(RunningCommand::begin(
                self.follow.executor().clone(),
                &self.follow.exec,
                self.installed(version),
                known,
                self.orders.clone(),
            ));
            return Ok(());
        }
        // Only an order for the head verifies the running version again, because a repair restarts
        // its service.
        let is_running = self.current == Some(version);
        if !is_running
            || (step != FollowerStep::Stage
                && !self.done.contains(&(FollowerStep::Repair, version)))
        {
            self.prepare(step, version, orders).await?;
        }
        match step {
            FollowerStep::Switch => self.switch(version, orders).await?,
            FollowerStep::Repair => self.current = Some(version),
            FollowerStep::Stage if !is_running => {
                (self.follow.on_event)(FollowEvent::Staged(self.installed(version)));
            }
            FollowerStep::Stage | FollowerStep::Exec | FollowerStep::Prefetch => {}
        }
        self.done.insert((step, version));
        Ok(())
    }

    /// Records the result of the command, if that has ended. Only a success is recorded on the
    /// disk.
    pub(super) async fn end_command(&mut self) -> Result<(), Status> {
        let Some(ending) = self.command.as_ref().and_then(RunningCommand::ending) else {
            return Ok(());
        };
        let Some(command) = self.command.take() else { return Ok(()) };
        let version = command.version;
        let rolled_out = self.orders.borrow().as_ref().and_then(FollowerOrders::rolled_out);
        // The first failure halts a rollout. Further attempts would add to the batch that continues
        // it.
        let attempts = if rolled_out == Some(version) { 1 } else { ATTEMPTS };
        let is_replaced_in_turn =
            rolled_out.is_some_and(|other| other != version) && !self.follow.runs_once;
        let failure = match ending {
            // The link stays until the turn of this follower, and the command must not begin again.
            CommandOutcome::Interrupted if is_replaced_in_turn => FailedAttempt::of_hook(
                "command after the switch",
                "a later `release put`, `use` or `undo` stopped it",
                1,
            ),
            CommandOutcome::Interrupted => {
                let warning = format!(
                    "a later `release put`, `use` or `undo` stopped the command for version \
                     {version}"
                );
                (self.follow.on_event)(FollowEvent::Warning(warning));
                return Ok(());
            }
            CommandOutcome::Succeeded if command.is_outdated() => return Ok(()),
            CommandOutcome::Succeeded => {
                match self.update(move |state| state.announced = Some(version)).await {
                    Ok(()) => {
                        (self.follow.on_event)(FollowEvent::Current(self.installed(version)));
                        self.has_spoken = true;
                        return Ok(());
                    }
                    Err(error) => FailedAttempt { error: error.into(), attempts },
                }
            }
            CommandOutcome::Failed(why) => {
                FailedAttempt::of_hook("command after the switch", why, attempts)
            }
        };
        self.fail(FollowerStep::Exec, version, failure)
    }

    /// Removes the versions that neither the orders nor a running program can need. Leftovers go if
    /// the disk lacks room for `incoming`, or if they take more than they leave.
    pub(super) async fn prune(
        &mut self,
        orders: &FollowerOrders,
        incoming: Option<IncomingVersion>,
    ) {
        let retention = self.retention(orders);
        self.passed.retain(|version| orders.record.versions.contains_key(version));
        let transfers = self.follow.transfers().clone();
        let prune = move |site: &DeploySite| prune_site(site, &transfers, retention, incoming);
        let error = match self.follow.transfers().blocking(&self.site, prune).await {
            Ok(PruneOutcome { error, leftover_bytes, present }) => {
                // A version that comes back has lost what its check has prepared.
                self.passed.retain(|version| present.contains(version));
                self.leftovers = leftover_bytes;
                error
            }
            Err(error) => Some(error),
        };

        if let Some(error) = &error
            && self.pruning_error.as_ref() != Some(error)
        {
            let warning = format!("cannot remove an old version: {error}");
            (self.follow.on_event)(FollowEvent::Warning(warning));
        }
        self.pruning_error = error;
    }

    fn retention(&self, orders: &FollowerOrders) -> VersionRetention {
        let record = &orders.record;
        let mut needed = Vec::new();
        if self.follow.keep.is_none() {
            let uploads = record.versions.iter().filter(|(_, it)| !it.is_committed);
            needed.extend(uploads.map(|(version, _)| *version));
        }
        let way_back = orders.rolled_out().and(orders.ledger.tracking.before);
        let named =
            [record.head, record.staged, orders.rolled_out(), way_back, self.target(orders)];
        needed.extend(named.into_iter().flatten());

        let unfinished = needed
            .iter()
            .filter_map(|version| Some(record.versions.get(version)?.content))
            .collect();
        needed.extend(self.command.as_ref().map(|command| command.version));
        VersionRetention { needed, previous: record.previous, unfinished, limit: self.follow.keep }
    }

    /// Makes sure that a version is here, verified and checked.
    async fn prepare(
        &mut self,
        step: FollowerStep,
        version: u64,
        orders: &FollowerOrders,
    ) -> Result<(), StepError> {
        let content = orders.record.versions[&version].content;
        let has_version = move |site: &DeploySite| site.repository.has(version);
        if !self.follow.transfers().blocking(&self.site, has_version).await {
            let is_urgent = step == FollowerStep::Switch || orders.rolled_out() == Some(version);
            self.prune(orders, Some(IncomingVersion { content, is_urgent })).await;
        }
        let obtaining = self.reporting(FollowerActivity::Download, self.obtain(version, content));
        let obtained = self.unless_overtaken(version, orders, obtaining).await?;
        let has_new_files = obtained.map_err(StepError::retried)?;
        if has_new_files {
            self.forget_hooks(version).await.map_err(StepError::retried)?;
        } else if self.is_way_back(version, orders) {
            self.passed.insert(version);
        }
        self.check(step, version, orders).await
    }

    /// Returns whether a rollback ends at `version`, and this follower has run it. Its check can
    /// need a service that the failed version has broken, so it must not block the rollback.
    fn is_way_back(&self, version: u64, orders: &FollowerOrders) -> bool {
        let was_good = [self.site.last_good(), self.site.good_before()].contains(&Some(version));
        let is_repaired = self.site.state().unchecked == Some(version);
        orders.rolls_back_to(version) && (was_good || self.site.has_served(version)) && !is_repaired
    }

    /// Makes both hooks due again. A repair has undone what they have changed, and a service can
    /// have read the damaged files.
    async fn forget_hooks(&mut self, version: u64) -> Result<(), ReleaseDiskError> {
        self.passed.remove(&version);
        let is_served = self.linked == Some(version);
        let forget = move |state: &mut DeploySiteState| {
            state.announced.take_if(|announced| *announced == version);
            if is_served {
                state.unchecked = Some(version);
            }
        };
        self.update(forget).await
    }

    /// Runs the check of a version that is to become current, or that was repaired while it was. A
    /// refusal is final until the next order.
    async fn check(
        &mut self,
        step: FollowerStep,
        version: u64,
        orders: &FollowerOrders,
    ) -> Result<(), StepError> {
        let is_repaired = self.site.state().unchecked == Some(version);
        let is_candidate = self.current != Some(version)
            && matches!(step, FollowerStep::Switch | FollowerStep::Stage);
        if (is_repaired || is_candidate) && !self.passed.contains(&version) {
            let checking = self
                .reporting(FollowerActivity::Check, (self.follow.check)(self.installed(version)));
            let checked = self.unless_overtaken(version, orders, checking).await?;
            checked.map_err(|why| StepError::Failed(FailedAttempt::of_hook("check", why, 1)))?;
            self.passed.insert(version);
        }
        if is_repaired {
            self.update(|state| state.unchecked = None).await.map_err(StepError::retried)?;
        }
        Ok(())
    }

    /// Moves the link to a checked version, if that is still wanted.
    async fn switch(&mut self, version: u64, orders: &FollowerOrders) -> Result<(), StepError> {
        if self.orders.borrow().as_ref().is_some_and(|now| self.target(now) != Some(version)) {
            return Err(StepError::Overtaken);
        }
        let head_revision = orders.record.moved.max(self.site.state().moved);
        // The link can have moved even after an error.
        let switching =
            move |site: &DeploySite| (site.switch(version, head_revision), site.current());
        let (switched, linked) = self.follow.transfers().blocking(&self.site, switching).await;
        self.note_link(linked);
        switched.map_err(StepError::retried)?;
        self.is_linked_by_hand = false;
        self.done.insert((FollowerStep::Repair, version));
        // A follower that starts at the right version runs no command, but names its version too.
        if !self.has_spoken && self.site.state().announced == linked {
            (self.follow.on_event)(FollowEvent::Current(self.installed(version)));
        }
        self.has_spoken = true;
        Ok(())
    }

    /// Returns whether the version has needed a transfer.
    async fn obtain(&self, version: u64, content: Content) -> Result<bool, Status> {
        let Releases { client, transfers, on_progress, .. } = self.follower_client.releases();
        let repository = &self.site.repository;
        let name = &self.follow.name;
        let on_progress = on_progress.as_ref();
        let wanted = WantedVersion {
            repository,
            name,
            version,
            content,
            depth: VerifyDepth::Quick,
            room: u64::MAX,
            on_progress,
        };
        Box::pin(client.obtain(&transfers, wanted)).await.map_err(|mut error| {
            if error.code == Code::ResourceExhausted && self.follow.keep.is_none() {
                error.message += ", or keep fewer versions with `octopii release follow --keep`";
            }
            error
        })
    }

    /// Drops `work` for a version when that has ended, or when a new order has put another one
    /// first.
    async fn unless_overtaken<T>(
        &self,
        version: u64,
        orders: &FollowerOrders,
        work: impl Future<Output = T>,
    ) -> Result<T, StepError> {
        let is_overtaken =
            |now: &FollowerOrders| now.overtakes(orders, version, self.keeps_link(orders));
        let mut latest = self.orders.clone();
        tokio::select! {
            biased;
            _ = latest.wait_for(|now| now.as_ref().is_some_and(is_overtaken)) => Err(StepError::Overtaken),
            outcome = work => Ok(outcome),
        }
    }
}

/// The state of a site after [`prune_site`].
struct PruneOutcome {
    /// The first error of a removal.
    error: Option<ReleaseDiskError>,
    leftover_bytes: u64,
    present: Vec<u64>,
}

/// Removes the versions outside the `retention`, and the leftovers if the disk needs their space.
/// Blocks.
fn prune_site(
    site: &DeploySite,
    transfers: &ReleaseTransfers,
    retention: VersionRetention,
    incoming: Option<IncomingVersion>,
) -> Result<PruneOutcome, ReleaseDiskError> {
    let repository = &site.repository;
    let pruned = site.prune(&retention);

    let needed = match &incoming {
        Some(incoming) => whole_size(&incoming.content),
        None => repository.leftover_bytes(&retention.unfinished)?,
    };
    let wanted = match incoming {
        Some(IncomingVersion { content, is_urgent: true }) => vec![content],
        _ => retention.unfinished,
    };
    let tidied = transfers.make_room(repository, &wanted, needed);

    let present = repository.versions()?;
    let leftover_bytes = repository.leftover_bytes(&wanted)?;
    Ok(PruneOutcome { error: pruned.and(tidied).err(), leftover_bytes, present })
}
