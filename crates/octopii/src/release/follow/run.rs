//! The steps that bring a follower's directory to the state of the latest record.
//!
//! After each record and each step, the follower lists the [`Step`]s that are left, and takes the most urgent one that is due. A new
//! head needs two of them. `Switch` fetches the version, runs the check and moves the link. `Exec` then runs the command after the
//! switch. The site records its success, so the command is due again after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use octopii_raft::internal::releases::{Record, Report};
use octopii_rpc::{Code, Status};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Follow, FollowEvent, RETRY};
use crate::release::exchange::call::is_transient;
use crate::release::handle::{Releases, find};
use crate::release::hook::Installed;
use crate::release::local::error::DiskError;
use crate::release::local::manifest::Depth;
use crate::release::local::site::{Site, State};
use crate::release::replicator::shortened;
use crate::release::requests::Wanted;

/// Pause after an error that needs an operator, such as a full disk. Also the interval of the removal of old versions.
const LONG_PAUSE: Duration = Duration::from_secs(60);

/// Number of attempts of the hook after a switch, and of every other step of a follower that runs once.
const ATTEMPTS: u32 = 5;
const ENDLESS: u32 = u32::MAX;

/// Number of failures before the follower reports an error that can pass, or takes long pauses after one that cannot.
const QUIET_FAILURES: u32 = 2;

/// Maximum number of long pauses between two repairs. Each failed repair makes a holder read the whole version.
const MAX_REPAIR_PAUSES: u32 = 60;

/// The steps for a version, in the order of their urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Makes the head the current version.
    Switch,
    /// Repairs the version of the link, while the follower cannot switch.
    Repair,
    /// Runs the command after the switch.
    Exec,
    /// Fetches and checks a version, and leaves the link alone.
    Stage,
    /// Joins the chain of a version before its commit.
    Prefetch,
}

/// Why a step is not done.
enum Setback {
    /// A newer record wants something else first.
    Overtaken,
    /// The follower gives the step up after this number of `attempts`.
    Failed { error: Status, attempts: u32 },
}

impl Setback {
    fn retried(error: impl Into<Status>) -> Self {
        Self::Failed { error: error.into(), attempts: ENDLESS }
    }

    fn of_hook(what: &str, why: impl Display, attempts: u32) -> Self {
        let error = Status::new(Code::FailedPrecondition, format!("the {what} has failed: {why}"));
        Self::Failed { error, attempts }
    }
}

/// The failures of one step.
struct Trouble {
    failures: u32,
    /// `None` if the follower has given the step up.
    retry: Option<Instant>,
    error: Status,
}

/// The state of a running follower.
pub(super) struct Run<'a> {
    follow: &'a Follow,
    site: Site,
    /// The latest record. `None` before the first contact.
    records: watch::Receiver<Option<Record>>,
    reports: watch::Sender<Report>,
    /// The version that programs can use. `None` without a link, or if the files behind it are missing.
    current: Option<u64>,
    /// The version of the link at the start, even if its files are missing.
    linked_at_start: Option<u64>,
    /// Whether a switch or its command has succeeded in this process.
    has_spoken: bool,
    /// Versions that have passed the check in this process.
    passed: BTreeSet<u64>,
    // A new order of the release empties these.
    done: BTreeSet<(Step, u64)>,
    troubles: BTreeMap<(Step, u64), Trouble>,
}

impl<'a> Run<'a> {
    /// `reports` begins with the current version.
    pub(super) fn new(
        follow: &'a Follow,
        site: Site,
        linked_at_start: Option<u64>,
        records: watch::Receiver<Option<Record>>,
        reports: watch::Sender<Report>,
    ) -> Self {
        let current = reports.borrow().current;
        Self {
            follow,
            site,
            records,
            reports,
            current,
            linked_at_start,
            has_spoken: false,
            passed: BTreeSet::new(),
            done: BTreeSet::new(),
            troubles: BTreeMap::new(),
        }
    }

    /// Returns `None` if the directory is gone.
    pub(super) async fn run(mut self) -> Result<Option<Installed>, Status> {
        let Follow { releases: Releases { transfers, client, .. }, runs_once, .. } = self.follow;
        let executor = client.executor();
        // Revision of the latest put, use or undo. `None` before the first contact.
        let mut ordered = None;
        loop {
            let current = self.current;
            if !runs_once && transfers.blocking(&self.site, move |site| site.is_gone(current)).await {
                return Ok(None);
            }
            let latest = self.records.borrow_and_update().clone();
            if let Some(record) = &latest
                && ordered != Some(record.ordered)
            {
                // The hook can have run before the first contact, and those attempts count.
                if ordered.is_some() {
                    self.done.clear();
                    self.troubles.clear();
                }
                ordered = Some(record.ordered);
                self.begin_order(record)?;
            }
            let record = latest.unwrap_or_default();
            let steps = self.steps(&record);
            self.troubles.retain(|step, _| steps.contains(step));
            self.update_report(&record);

            let due_at =
                |step: &(Step, u64)| self.troubles.get(step).map_or(Some(executor.now()), |it| it.retry);
            if let Some(&(step, version)) =
                steps.iter().find(|step| due_at(step).is_some_and(|at| at <= executor.now()))
            {
                match Box::pin(self.take(step, version, &record)).await {
                    Ok(()) => _ = self.done.insert((step, version)),
                    Err(Setback::Overtaken) => {}
                    Err(Setback::Failed { error, attempts }) => self.fail(step, version, error, attempts)?,
                }
                continue;
            }

            let pause = steps.iter().filter_map(due_at).min().map_or(LONG_PAUSE, |at| at - executor.now());
            // Without a record, the follower cannot know what it will need.
            if ordered.is_some() {
                self.prune(&record).await;
                if *runs_once
                    && steps.is_empty()
                    && let Some(version) = self.current
                {
                    return Ok(Some(self.installed(version)));
                }
            }
            executor.timeout(pause.min(LONG_PAUSE), self.records.changed()).await;
        }
    }

    /// Removes the versions that neither the record nor a running program can need.
    async fn prune(&mut self, record: &Record) {
        let is_named = |version: u64| [record.head, record.previous, record.staged].contains(&Some(version));
        let wanted = record.versions.iter().filter(|(version, it)| !it.is_committed || is_named(**version));
        let wanted: Vec<_> = wanted.map(|(version, it)| (*version, it.content)).collect();
        self.passed.retain(|version| record.versions.contains_key(version));
        if let Err(error) =
            self.follow.releases.transfers.blocking(&self.site, move |site| site.prune(&wanted)).await
        {
            (self.follow.on_event)(FollowEvent::Warning(format!("cannot remove an old version: {error}")));
        }
    }

    fn begin_order(&mut self, record: &Record) -> Result<(), Status> {
        match record.head {
            None if self.follow.runs_once => return find(record, None).map(drop),
            None => (self.follow.on_event)(FollowEvent::Waiting),
            Some(head) if record.moved < self.site.state().moved && self.current != Some(head) => {
                let message = format!(
                    "the cluster is restored from a backup before this follower's version: `octopii release use {} {head}` \
                     or the next put moves it",
                    record.name
                );
                self.fail(Step::Switch, head, Status::new(Code::FailedPrecondition, message), 1)?;
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Returns the steps that are still to take, the most urgent first.
    fn steps(&self, record: &Record) -> Vec<(Step, u64)> {
        let mut steps = Vec::new();
        if let Some(head) = record.head {
            steps.push((Step::Switch, head));
        }
        if let Some(served) = self.served()
            && record.head != Some(served)
            && record.versions.contains_key(&served)
        {
            steps.push((Step::Repair, served));
        }
        let State { announced, unchecked, .. } = self.site.state();
        if let Some(current) = self.current
            && announced != Some(current)
            && unchecked != Some(current)
        {
            steps.push((Step::Exec, current));
        }
        if !self.follow.runs_once {
            steps.extend(record.staged.map(|staged| (Step::Stage, staged)));
            let newest_upload =
                record.versions.iter().rfind(|(_, it)| !it.is_committed && !it.holders.is_empty());
            steps.extend(newest_upload.map(|(version, _)| (Step::Prefetch, *version)));
        }
        steps.retain(|step| !self.done.contains(step));
        steps
    }

    async fn take(&mut self, step: Step, version: u64, record: &Record) -> Result<(), Setback> {
        if step != Step::Exec {
            let obtained = self.unless_overtaken(version, record, self.obtain(version, record)).await?;
            let has_new_files = obtained.map_err(Setback::retried)?;
            if has_new_files {
                self.forget_hooks(version).await.map_err(Setback::retried)?;
            }
            self.check(step, version, record).await?;
        }
        match step {
            Step::Switch => self.switch(version, record).await?,
            Step::Repair => self.current = Some(version),
            Step::Exec => self.exec(version).await?,
            Step::Stage => (self.follow.on_event)(FollowEvent::Staged(self.installed(version))),
            Step::Prefetch => {}
        }
        Ok(())
    }

    /// Makes both hooks due again. A repair has undone what they have changed, and a service can have read the damaged files.
    async fn forget_hooks(&mut self, version: u64) -> Result<(), DiskError> {
        self.passed.remove(&version);
        self.done.remove(&(Step::Exec, version));
        let is_served = self.served() == Some(version);
        let forget = move |state: &mut State| {
            state.announced.take_if(|announced| *announced == version);
            if is_served {
                state.unchecked = Some(version);
            }
        };
        self.update(forget).await
    }

    /// Runs the check of a version that is to become current, or that was repaired while it was. A refusal is final
    /// until the next order.
    async fn check(&mut self, step: Step, version: u64, record: &Record) -> Result<(), Setback> {
        let is_repaired = self.site.state().unchecked == Some(version);
        let is_candidate = self.current != Some(version) && matches!(step, Step::Switch | Step::Stage);
        if (is_repaired || is_candidate) && !self.passed.contains(&version) {
            let checking = (self.follow.check)(self.installed(version));
            let checked = self.unless_overtaken(version, record, checking).await?;
            checked.map_err(|why| Setback::of_hook("check", why, 1))?;
            self.passed.insert(version);
        }
        if is_repaired {
            self.update(|state| state.unchecked = None).await.map_err(Setback::retried)?;
        }
        Ok(())
    }

    /// Moves the link to a checked version, if that is still the head.
    async fn switch(&mut self, version: u64, record: &Record) -> Result<(), Setback> {
        if self.records.borrow().as_ref().is_some_and(|now| now.head != Some(version)) {
            return Err(Setback::Overtaken);
        }
        let head_revision = record.moved.max(self.site.state().moved);
        // The link can have moved even after an error.
        let switching = move |site: &Site| (site.switch(version, head_revision), site.current());
        let (switched, current) = self.follow.releases.transfers.blocking(&self.site, switching).await;
        self.current = current;
        self.done.retain(|(step, _)| *step != Step::Exec);
        switched.map_err(Setback::retried)?;
        // A follower that starts at the right version runs no command, but names its version too.
        if !self.has_spoken && self.site.state().announced == current {
            (self.follow.on_event)(FollowEvent::Current(self.installed(version)));
        }
        self.has_spoken = true;
        Ok(())
    }

    /// Runs the command after the switch, and only then records that it has run.
    async fn exec(&mut self, version: u64) -> Result<(), Setback> {
        let executed = (self.follow.exec)(self.installed(version)).await;
        executed.map_err(|why| Setback::of_hook("command after the switch", why, ATTEMPTS))?;
        let recorded = self.update(move |state| state.announced = Some(version)).await;
        recorded.map_err(|error| Setback::Failed { error: error.into(), attempts: ATTEMPTS })?;
        (self.follow.on_event)(FollowEvent::Current(self.installed(version)));
        self.has_spoken = true;
        Ok(())
    }

    /// Returns the version of the link, even if its files are missing.
    fn served(&self) -> Option<u64> {
        self.current.or(self.linked_at_start)
    }

    fn installed(&self, version: u64) -> Installed {
        Installed::new(&self.site.repository, version)
    }

    async fn update(&self, change: impl FnOnce(&mut State) + Send + 'static) -> Result<(), DiskError> {
        self.follow.releases.transfers.blocking(&self.site, move |site| site.update(change)).await
    }

    /// Returns whether the version has needed a transfer.
    async fn obtain(&self, version: u64, record: &Record) -> Result<bool, Status> {
        let Releases { client, transfers, on_progress, .. } = &self.follow.releases;
        let repository = &self.site.repository;
        let name = &record.name;
        let content = record.versions[&version].content;
        let on_progress = on_progress.as_ref();
        let wanted =
            Wanted { repository, name, version, content, depth: Depth::Quick, room: u64::MAX, on_progress };
        Box::pin(client.obtain(transfers, wanted)).await
    }

    /// Drops `work` for a version when that has ended, or when a new order has put another one first.
    async fn unless_overtaken<T>(
        &self,
        version: u64,
        record: &Record,
        work: impl Future<Output = T>,
    ) -> Result<T, Setback> {
        let is_overtaken = |now: &Record| {
            !now.versions.contains_key(&version) || (now.moved != record.moved && now.head != Some(version))
        };
        let mut records = self.records.clone();
        tokio::select! {
            biased;
            _ = records.wait_for(|now| now.as_ref().is_some_and(is_overtaken)) => Err(Setback::Overtaken),
            outcome = work => Ok(outcome),
        }
    }

    /// Schedules the next attempt of a step. Returns the error if a follower that runs once gives up.
    fn fail(&mut self, step: Step, version: u64, error: Status, attempts: u32) -> Result<(), Status> {
        let Follow { releases, on_event, runs_once, .. } = self.follow;
        let earlier = self.troubles.remove(&(step, version));
        let failures = earlier.as_ref().map_or(1, |earlier| earlier.failures.saturating_add(1));
        let is_lasting = attempts == ENDLESS && !is_transient(&error);
        if *runs_once && (is_lasting || failures >= attempts.min(ATTEMPTS)) {
            return Err(error);
        }
        // A holder that restarts is not worth a message.
        let is_news = earlier.is_none_or(|earlier| earlier.error != error);
        if step != Step::Prefetch
            && (if is_transient(&error) { failures == QUIET_FAILURES + 1 } else { is_news })
        {
            on_event(FollowEvent::Failed(version, error.message.clone()));
        }
        let pause = retry_pause(&error, failures, is_lasting);
        let retry = (failures < attempts).then(|| releases.client.executor().deadline(pause));
        self.troubles.insert((step, version), Trouble { failures, retry, error });
        Ok(())
    }

    /// Updates the report from which the cluster knows the state of this follower.
    fn update_report(&self, record: &Record) {
        let refused = self.refused_versions(record).collect();
        let error = self
            .reported_troubles()
            .next()
            .map(|(version, it)| format!("version {version}: {}", it.error.message));
        // An order for the version of the link verifies its files again, so the link alone proves nothing.
        let switch = self.current.map(|current| (Step::Switch, current));
        let has_switched_to_head =
            self.current == record.head && switch.is_some_and(|step| self.done.contains(&step));
        let is_announced = switch.is_some_and(|step| !self.troubles.contains_key(&step))
            && self.site.state().announced == self.current;
        let staged = record.staged.filter(|staged| self.done.contains(&(Step::Stage, *staged)));
        // Only a result needs the order. Each further report would be an entry of the log.
        let has_result = (is_announced && has_switched_to_head) || staged.is_some() || error.is_some();
        self.reports.send_if_modified(|report| {
            let now = Report {
                current: self.current,
                is_announced,
                staged,
                ordered: if has_result { record.ordered } else { report.ordered },
                refused,
                error: error.map(|text| shortened(&text)),
                ..report.clone()
            };
            std::mem::replace(report, now) != *report
        });
    }

    /// Returns the failing steps with their versions. A prefetch is only an attempt to save time.
    fn reported_troubles(&self) -> impl Iterator<Item = (u64, &Trouble)> {
        let reported = self.troubles.iter().filter(|((step, _), _)| *step != Step::Prefetch);
        reported.map(|((_, version), trouble)| (*version, trouble))
    }

    /// Returns the versions for which the follower has given a step up.
    fn refused_versions(&self, record: &Record) -> impl Iterator<Item = u64> {
        let given_up = self.reported_troubles().filter(|(_, trouble)| trouble.retry.is_none());
        // A refusal of the head stands until its next attempt ends. Another order would otherwise make it the previous version.
        let is_open = |step| !self.done.contains(&step) && !self.troubles.contains_key(&step);
        let is_still_refused =
            |head: &u64| is_open((Step::Switch, *head)) && self.reports.borrow().refused.contains(head);
        given_up.map(|(version, _)| version).chain(record.head.filter(is_still_refused))
    }
}

/// Returns the pause after this number of `failures`. An error that `is_lasting` needs an operator.
fn retry_pause(error: &Status, failures: u32, is_lasting: bool) -> Duration {
    let skipped_steps = if is_transient(error) { 0 } else { 2 };
    let short = RETRY.jittered(failures + skipped_steps);
    if !is_lasting || failures <= QUIET_FAILURES {
        return short;
    }
    let most = if error.code == Code::DataLoss { MAX_REPAIR_PAUSES } else { 1 };
    LONG_PAUSE * (failures - QUIET_FAILURES).min(most)
}
