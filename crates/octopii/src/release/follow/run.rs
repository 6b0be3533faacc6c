//! The steps that bring a follower's directory to the state of the latest record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use octopii_raft::internal::releases::{Record, Report};
use octopii_rpc::{Code, Status};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Follow, FollowEvent, RETRY};
use crate::client::releases::Wanted;
use crate::keeper::shortened;
use crate::release::handle::{Releases, find};
use crate::release::hook::Installed;
use crate::versions::call::is_transient;
use crate::versions::manifest::Depth;
use crate::versions::site::{Site, State};

/// Pause after an error that needs an operator, such as a full disk. Also the interval of the removal of old versions.
const LONG_PAUSE: Duration = Duration::from_secs(60);

/// Number of attempts of the hook after a switch, and of every other step of a follower that ends.
const ATTEMPTS: u32 = 5;

/// The steps for a version, in the order of their urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Switch,
    /// Repairs the version of the link, while the follower cannot switch.
    Restore,
    Announce,
    Stage,
    /// Joins the chain of a version before its commit.
    Prefetch,
}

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
    current: Option<u64>,
    /// The version of the link at the start, even if its files are missing.
    linked: Option<u64>,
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
        linked: Option<u64>,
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
            linked,
            has_spoken: false,
            passed: BTreeSet::new(),
            done: BTreeSet::new(),
            troubles: BTreeMap::new(),
        }
    }

    /// Returns `None` if the directory is gone.
    pub(super) async fn run(mut self) -> Result<Option<Installed>, Status> {
        let Follow { releases: Releases { desk, client, .. }, on_event, ends, .. } = self.follow;
        let mut ordered = None;
        let executor = client.executor();
        loop {
            let current = self.current;
            if !ends && desk.on(&self.site, move |site| site.is_gone(current)).await {
                return Ok(None);
            }
            let latest = self.records.borrow_and_update().clone();
            if let Some(record) = latest.as_ref().filter(|it| ordered != Some(it.ordered)) {
                // The hook can have run before the first contact, and those attempts count.
                if ordered.replace(record.ordered).is_some() {
                    self.done = BTreeSet::new();
                    self.troubles = BTreeMap::new();
                }
                self.begin_order(record)?;
            }
            let record = latest.unwrap_or_default();
            let steps = self.steps(&record);
            self.troubles.retain(|step, _| steps.contains(step));
            self.publish(&record);
            let due =
                |step: &&(Step, u64)| self.troubles.get(step).map_or(Some(executor.now()), |it| it.retry);
            if let Some(&step) = steps.iter().find(|step| due(step).is_some_and(|at| at <= executor.now())) {
                match Box::pin(self.take(step, &record)).await {
                    Ok(false) => {}
                    Ok(true) => _ = self.done.insert(step),
                    Err((error, attempts)) => self.fail(step, error, attempts)?,
                }
                continue;
            }
            let pause =
                steps.iter().filter_map(|step| due(&step)).min().map_or(LONG_PAUSE, |at| at - executor.now());
            // Without a record, the follower cannot know what it will need.
            if ordered.is_some() {
                let is_wanted =
                    |version: u64| [record.head, record.previous, record.staged].contains(&Some(version));
                let wanted =
                    record.versions.iter().filter(|(version, it)| !it.is_committed || is_wanted(**version));
                let wanted: Vec<_> = wanted.map(|(version, it)| (*version, it.content)).collect();
                self.passed.retain(|version| record.versions.contains_key(version));
                if let Err(error) = desk.on(&self.site, move |site| site.prune(&wanted)).await {
                    on_event(FollowEvent::Warning(format!(
                        "cannot remove an old version: {}",
                        error.message
                    )));
                }
            }
            if let Some(version) = self.current.filter(|_| *ends && ordered.is_some() && steps.is_empty()) {
                return Ok(Some(Installed::new(&self.site.shelf, version)));
            }
            executor.timeout(pause.min(LONG_PAUSE), self.records.changed()).await;
        }
    }

    fn begin_order(&mut self, record: &Record) -> Result<(), Status> {
        match record.head {
            None if self.follow.ends => return find(record, None).map(drop),
            None => (self.follow.on_event)(FollowEvent::Waiting),
            Some(head) if record.moved < self.site.state().moved && self.current != Some(head) => {
                let message = format!(
                    "the cluster is restored from a backup before this follower's version: `octopii release use {} {head}` \
                     or the next put moves it",
                    record.name
                );
                self.fail((Step::Switch, head), Status::new(Code::FailedPrecondition, message), 1)?;
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Returns the steps that are still to take, the most urgent first.
    fn steps(&self, record: &Record) -> Vec<(Step, u64)> {
        let mut steps = Vec::from_iter(record.head.map(|head| (Step::Switch, head)));
        let is_behind = |it: &u64| record.head != Some(*it) && record.versions.contains_key(it);
        steps.extend(self.current.or(self.linked).filter(is_behind).map(|served| (Step::Restore, served)));
        let State { announced, unchecked, .. } = self.site.state();
        let is_due = |current: &u64| ![announced, unchecked].contains(&Some(*current));
        steps.extend(self.current.filter(is_due).map(|current| (Step::Announce, current)));
        if !self.follow.ends {
            steps.extend(record.staged.map(|staged| (Step::Stage, staged)));
            let mut sealed =
                record.versions.iter().filter(|(_, it)| !it.is_committed && !it.holders.is_empty());
            steps.extend(sealed.next_back().map(|(version, _)| (Step::Prefetch, *version)));
        }
        steps.retain(|step| !self.done.contains(step));
        steps
    }

    /// Returns false if a newer record has overtaken the step. An error comes with the number of attempts that it allows.
    async fn take(&mut self, (step, version): (Step, u64), record: &Record) -> Result<bool, (Status, u32)> {
        let Follow { releases: Releases { desk, .. }, check, exec, on_event, .. } = self.follow;
        let installed = Installed::new(&self.site.shelf, version);
        let endless = |error| (error, u32::MAX);
        let failed =
            |what, why| Status::new(Code::FailedPrecondition, format!("the {what} has failed: {why}"));
        if step == Step::Announce {
            exec(installed.clone())
                .await
                .map_err(|why| (failed("command after the switch", why), ATTEMPTS))?;
            desk.on(&self.site, move |site| site.update(|it| it.announced = Some(version)))
                .await
                .map_err(|e| (e, ATTEMPTS))?;
            on_event(FollowEvent::Current(installed));
            self.has_spoken = true;
            return Ok(true);
        }
        let Some(obtained) = self.unless_overtaken(version, record, self.obtain(version, record)).await
        else {
            return Ok(false);
        };
        // A repair has undone what the commands have changed, and a service can have read the damaged files.
        let is_linked = self.current.or(self.linked) == Some(version);
        if obtained.map_err(endless)? {
            self.passed.remove(&version);
            self.done.remove(&(Step::Announce, version));
            let forget = move |state: &mut State| {
                state.announced.take_if(|announced| *announced == version);
                state.unchecked = is_linked.then_some(version).or(state.unchecked);
            };
            desk.on(&self.site, move |site| site.update(forget)).await.map_err(endless)?;
        }
        let is_repaired = self.site.state().unchecked == Some(version);
        let needs_check =
            is_repaired || (self.current != Some(version) && matches!(step, Step::Switch | Step::Stage));
        if needs_check && !self.passed.contains(&version) {
            let Some(checked) = self.unless_overtaken(version, record, check(installed.clone())).await else {
                return Ok(false);
            };
            checked.map_err(|why| (failed("check", why), 1))?;
            self.passed.insert(version);
        }
        if is_repaired {
            desk.on(&self.site, |site| site.update(|it| it.unchecked = None)).await.map_err(endless)?;
        }
        match step {
            Step::Switch if self.records.borrow().as_ref().is_some_and(|now| now.head != Some(version)) => {
                return Ok(false);
            }
            Step::Switch => {
                let moved = record.moved.max(self.site.state().moved);
                let is_first = !self.has_spoken;
                let (switched, current) =
                    desk.on(&self.site, move |it| (it.switch(version, moved), it.current())).await;
                self.current = current;
                self.done.retain(|(step, _)| *step != Step::Announce);
                switched.map_err(endless)?;
                // A follower that starts at the right version says so too.
                if is_first && self.site.state().announced == current {
                    on_event(FollowEvent::Current(installed));
                }
                self.has_spoken = true;
            }
            Step::Restore => self.current = Some(version),
            Step::Stage => on_event(FollowEvent::Staged(installed)),
            Step::Announce | Step::Prefetch => {}
        }
        Ok(true)
    }

    async fn obtain(&self, version: u64, record: &Record) -> Result<bool, Status> {
        let Releases { client, desk, on_progress, .. } = &self.follow.releases;
        let shelf = &self.site.shelf;
        let name = &record.name;
        let content = record.versions[&version].content;
        let on_progress = on_progress.as_ref();
        let wanted =
            Wanted { shelf, name, version, content, depth: Depth::Quick, room: u64::MAX, on_progress };
        Box::pin(client.obtain(desk, wanted)).await
    }

    /// Drops `work` for a version when that has ended, or when a new order has put another one first.
    async fn unless_overtaken<T>(
        &self,
        version: u64,
        record: &Record,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let is_overtaken = |now: &Record| {
            !now.versions.contains_key(&version) || (now.moved != record.moved && now.head != Some(version))
        };
        let mut records = self.records.clone();
        tokio::select! {
            biased;
            _ = records.wait_for(|now| now.as_ref().is_some_and(is_overtaken)) => None,
            outcome = work => Some(outcome),
        }
    }

    fn fail(&mut self, step: (Step, u64), error: Status, attempts: u32) -> Result<(), Status> {
        let Follow { releases, on_event, ends, .. } = self.follow;
        let earlier = self.troubles.remove(&step);
        let failures = earlier.as_ref().map_or(1, |earlier| earlier.failures.saturating_add(1));
        let is_lasting = attempts == u32::MAX && !is_transient(&error);
        if *ends && (is_lasting || failures >= attempts.min(ATTEMPTS)) {
            return Err(error);
        }
        // A holder that restarts is not worth a message.
        let is_news = earlier.is_none_or(|earlier| earlier.error != error);
        if step.0 != Step::Prefetch && (if is_transient(&error) { failures == 3 } else { is_news }) {
            on_event(FollowEvent::Failed(step.1, error.message.clone()));
        }
        let pause = RETRY.jittered(failures + if is_transient(&error) { 0 } else { 2 });
        // Each failed repair makes a holder read the whole version.
        let longest = if error.code == Code::DataLoss { 60 } else { 1 };
        let pause = if is_lasting && failures > 2 { LONG_PAUSE * (failures - 2).min(longest) } else { pause };
        let retry = (failures < attempts).then(|| releases.client.executor().deadline(pause));
        self.troubles.insert(step, Trouble { failures, retry, error });
        Ok(())
    }

    fn publish(&self, record: &Record) {
        let mut troubles = self.troubles.iter().filter(|((step, _), _)| *step != Step::Prefetch);
        let refused = troubles.clone().filter(|(_, it)| it.retry.is_none()).map(|((_, version), _)| *version);
        // A refusal of the head stands until its next attempt ends. Another order would otherwise make it the previous version.
        let is_open = |step| !self.done.contains(&step) && !self.troubles.contains_key(&step);
        let is_refused =
            |head: &u64| is_open((Step::Switch, *head)) && self.reports.borrow().refused.contains(head);
        let refused = refused.chain(record.head.filter(is_refused)).collect();
        let error =
            troubles.next().map(|((_, version), it)| format!("version {version}: {}", it.error.message));
        // An order for the version of the link checks its files again.
        let switch = self.current.map(|current| (Step::Switch, current));
        let is_checked = self.current == record.head && switch.is_some_and(|step| self.done.contains(&step));
        let is_announced = switch.is_some_and(|step| !self.troubles.contains_key(&step))
            && self.site.state().announced == self.current;
        let staged = record.staged.filter(|staged| self.done.contains(&(Step::Stage, *staged)));
        // Only a result needs the order. Each further report would be an entry of the log.
        let has_result = (is_announced && is_checked) || staged.is_some() || error.is_some();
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
}
