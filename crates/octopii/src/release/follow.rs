//! A follower: keeps a directory at the current version of a release, and reports its state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_raft::releases::{Change, Record, Report};
use octopii_rpc::{Code, Status};
use octopii_transfer::{Digest, display_path};
use octopii_transport::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;

use super::handle::{RENEWAL, Releases, find};
use super::hook::{Hook, Installed, hook};
use crate::client::deny_if_revoked;
use crate::client::releases::Wanted;
use crate::keeper::shortened;
use crate::versions::call::is_transient;
use crate::versions::desk::LOCK_PAUSE;
use crate::versions::manifest::Depth;
use crate::versions::site::Site;

const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// Pause after an error that needs an operator, such as a full disk. Also the interval of the removal of old versions.
const LONG_PAUSE: Duration = Duration::from_secs(60);

/// Time limit for the last message of a follower.
const LEAVING: Duration = Duration::from_secs(5);

/// Time limit for the lock of the directory.
const LOCK_WAIT: Duration = Duration::from_secs(3);

/// Number of attempts of the hook after a switch, and of every other step of a follower that ends.
const ATTEMPTS: u32 = 5;

/// A follower, from [`Releases::follow`]. Set its options, then await it.
#[must_use = "nothing is followed until this is awaited"]
pub struct Follow {
    releases: Releases,
    name: String,
    dir: PathBuf,
    label: Option<String>,
    check: Hook,
    exec: Hook,
    on_event: Arc<dyn Fn(FollowEvent) + Send + Sync>,
    ends: bool,
}

/// What a follower has done.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum FollowEvent {
    /// The release has no current version yet, or no longer.
    Waiting,
    /// The link leads to this version, and the hook has succeeded.
    Current(Installed),
    /// This staged version has passed the check.
    Staged(Installed),
    /// A step for the version with this number has failed. The link has stayed, unless the error is that of the hook.
    Failed(u64, String),
    /// The cluster cannot be reached, old versions cannot be removed, or the directory is gone. The follower tries again.
    Warning(String),
}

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
struct Run<'a> {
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

impl Releases {
    /// Keeps the link `current` in `dir` at the current version of the release `name`. `dir` must be new or empty, or come
    /// from an earlier follower of this release.
    ///
    /// The follower verifies a version, runs the [check](Follow::check), replaces the link in one step, and runs the
    /// [hook](Follow::exec). While it cannot reach the cluster, it keeps its version. It keeps the last three current versions,
    /// and every one for ten minutes.
    ///
    /// The future ends only with an error that needs an operator, such as a missing right. It can be dropped at any time.
    pub fn follow(&self, name: impl Into<String>, dir: impl Into<PathBuf>) -> Follow {
        let (check, exec, on_event) = (hook(|_| ready(Ok(()))), hook(|_| ready(Ok(()))), Arc::new(drop));
        let (releases, name, dir) = (self.clone(), name.into(), dir.into());
        Follow { releases, name, dir, label: None, check, exec, on_event, ends: false }
    }
}

impl fmt::Debug for Follow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follow").field("name", &self.name).field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl IntoFuture for Follow {
    type Output = Result<Installed, Status>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.run(&mut None).await })
    }
}

impl Follow {
    /// Sets the check before a switch, and for a staged version. After an error, the old version stays until the next order.
    /// The check must limit its own time. It is dropped when another version becomes the current one.
    pub fn check<F>(self, check: impl Fn(Installed) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        Self { check: hook(check), ..self }
    }

    /// Sets the hook after a switch. It runs at least once, also across a crash, and up to five times if it fails. It must
    /// limit its own time.
    pub fn exec<F>(self, exec: impl Fn(Installed) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        Self { exec: hook(exec), ..self }
    }

    /// Sets the name of this follower in the status of the release. Default: its directory.
    pub fn label(self, label: impl Into<String>) -> Self {
        Self { label: Some(label.into()), ..self }
    }

    /// Sets the callback for events. It must return quickly.
    pub fn on_event(self, callback: impl Fn(FollowEvent) + Send + Sync + 'static) -> Self {
        Self { on_event: Arc::new(callback), ..self }
    }

    /// Ends the follower when it has reached the current version, or has failed to. It then does not appear in the status.
    pub fn once(self) -> Self {
        Self { ends: true, ..self }
    }

    /// Runs the follower until `stop` completes, and then removes it from the status, so that [`Releases::wait`] does not
    /// wait for it. A follower that is only dropped, or that gets no answer within 5 s, stays there for up to 30 s.
    pub async fn until(self, stop: impl Future<Output = ()>) -> Result<(), Status> {
        let (client, mut last) = (&self.releases.client, None);
        tokio::select! {
            biased;
            () = stop => {}
            ended = Box::pin(self.run(&mut last)) => return ended.map(drop),
        }
        if let Some(last) = last.filter(|_| !self.ends) {
            let report = Report { has_stopped: true, ..last.borrow().clone() };
            let leaving = Box::pin(client.change_release(&self.name, Change::Report(report)));
            if !matches!(client.executor().timeout(LEAVING, leaving).await, Some(Ok(_))) {
                let warning =
                    "the cluster has not confirmed the stop, so `--wait` can wait 30 s for this follower";
                (self.on_event)(FollowEvent::Warning(warning.to_owned()));
            }
        }
        Ok(())
    }

    async fn run(&self, last: &mut Option<watch::Receiver<Report>>) -> Result<Installed, Status> {
        let mut losses = 0_u32;
        loop {
            if let Some(installed) = self.run_on_site(last).await? {
                return Ok(installed);
            }
            let dir = display_path(&self.dir);
            (self.on_event)(FollowEvent::Warning(format!(
                "{dir} or a part of it was removed, so it is set up again"
            )));
            losses = losses.saturating_add(1);
            self.releases.client.executor().sleep(RETRY.jittered(losses.saturating_add(2))).await;
        }
    }

    /// Returns `None` if the directory is gone. The follower keeps the id of its `last` report.
    async fn run_on_site(
        &self,
        last: &mut Option<watch::Receiver<Report>>,
    ) -> Result<Option<Installed>, Status> {
        let Self { releases: Releases { desk, client, .. }, name, .. } = self;
        octopii_raft::releases::check_name(name).map_err(|why| Status::new(Code::InvalidArgument, why))?;
        client.rights().check_release(name, !self.ends)?;
        let was_own = last.is_some();
        let site = self.open_site(was_own).await?;
        let label = shortened(&self.label.clone().unwrap_or_else(|| display_path(&site.shelf.path)));
        // Machines from one image have the same state, but other labels.
        let mark = Digest::of(label.as_bytes()).0.first_chunk().map_or(0, |it| u64::from_le_bytes(*it));
        let id = last.as_ref().map_or(mark ^ site.state().id, |last| last.borrow().id);
        // A first report without the version would let the cluster remove it.
        let (current, linked) =
            desk.on(&site, move |site| site.resume(was_own).map(|it| (it, site.current()))).await?;
        let reports = watch::Sender::new(Report { id, label, current, ..Report::default() });
        *last = Some(reports.subscribe());
        let (records, passed, done, troubles) = <(watch::Sender<_>, _, _, _)>::default();
        let (reporting, watching) = (self.report(reports.subscribe()), self.watch(&site, &records));
        let records = records.subscribe();
        let run = Run {
            follow: self,
            site: site.clone(),
            records,
            reports,
            current,
            linked,
            has_spoken: false,
            passed,
            done,
            troubles,
        };
        tokio::select! {
            biased;
            ended = Box::pin(run.run()) => ended,
            error = Box::pin(watching) => Err(error),
            error = Box::pin(reporting), if !self.ends => Err(error),
            () = client.closed() => Err(Status::new(Code::Unavailable, "the client is closed").nested()),
        }
    }

    /// Waits a moment for the lock, because a follower that has just been dropped keeps it until its last write ends.
    async fn open_site(&self, was_own: bool) -> Result<Site, Status> {
        let (desk, executor) = (&self.releases.desk, self.releases.client.executor());
        let end = executor.deadline(LOCK_WAIT);
        loop {
            let (name, dir) = (self.name.clone(), self.dir.clone());
            match desk.on(&desk.vfs, move |vfs| Site::open(vfs, &dir, &name, was_own)).await {
                Err(busy) if is_transient(&busy) && executor.now() < end => executor.sleep(LOCK_PAUSE).await,
                // `Unavailable` would point to the cluster, but a rival has the directory.
                Err(busy) if is_transient(&busy) => {
                    return Err(Status::new(Code::FailedPrecondition, busy.message));
                }
                opened => return opened,
            }
        }
    }

    async fn watch(&self, site: &Site, records: &watch::Sender<Option<Record>>) -> Status {
        let (Releases { desk, client, .. }, mut failures) = (&self.releases, 0);
        loop {
            let known = records.borrow().as_ref().map(|record| record.changed);
            let (record, formation) =
                match self.releases.read(&self.name, known, false).await.map_err(deny_if_revoked) {
                    Ok((record, view)) => (record, view.formation),
                    Err(error) if is_fatal(&error) || (self.ends && known.is_none()) => return error,
                    Err(error) => {
                        failures += 1;
                        if failures == 2 {
                            (self.on_event)(FollowEvent::Warning(format!(
                                "the cluster does not answer: {}",
                                error.message
                            )));
                        }
                        client.executor().sleep(RETRY.jittered(failures)).await;
                        continue;
                    }
                };
            failures = 0;
            // Another cluster has the same numbers for other versions.
            if !record.versions.is_empty() && site.state().formation != formation {
                if site.state().formation != 0 {
                    let dir = display_path(&self.dir);
                    let message = format!("{dir} has followed another cluster: choose a new directory");
                    return Status::new(Code::FailedPrecondition, message);
                }
                if let Err(error) =
                    desk.on(site, move |site| site.update(|it| it.formation = formation)).await
                {
                    return error;
                }
            }
            records.send_if_modified(|latest| latest.replace(record.clone()) != Some(record));
        }
    }

    /// Each report also renews the lease of this follower, and repairs the effect of a late copy.
    async fn report(&self, mut reports: watch::Receiver<Report>) -> Status {
        let (client, mut failures) = (&self.releases.client, 0);
        loop {
            let report = reports.borrow_and_update().clone();
            match client.change_release(&self.name, Change::Report(report)).await {
                Ok(_) => failures = 0,
                Err(error) if error.code == Code::PermissionDenied => return error,
                Err(error) => {
                    failures += 1;
                    if failures == 2 && !is_transient(&error) {
                        (self.on_event)(FollowEvent::Warning(format!(
                            "the status lacks this follower: {}",
                            error.message
                        )));
                    }
                }
            }
            let pause = if failures == 0 { RENEWAL } else { RETRY.jittered(failures) };
            client.executor().timeout(pause, reports.changed()).await;
        }
    }
}

fn is_fatal(error: &Status) -> bool {
    !is_transient(error) && error.code != Code::ResourceExhausted
}

impl Run<'_> {
    async fn run(mut self) -> Result<Option<Installed>, Status> {
        let Follow { releases: Releases { desk, client, .. }, on_event, ends, .. } = self.follow;
        let (mut ordered, executor) = (None, client.executor());
        loop {
            let current = self.current;
            if !ends && desk.on(&self.site, move |site| site.is_gone(current)).await {
                return Ok(None);
            }
            let latest = self.records.borrow_and_update().clone();
            if let Some(record) = latest.as_ref().filter(|it| ordered != Some(it.ordered)) {
                // The hook can have run before the first contact, and those attempts count.
                if ordered.replace(record.ordered).is_some() {
                    (self.done, self.troubles) = Default::default();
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
        steps.extend(self.current.map(|current| (Step::Announce, current)));
        if !self.follow.ends {
            steps.extend(record.staged.map(|staged| (Step::Stage, staged)));
            let mut sealed =
                record.versions.iter().filter(|(_, it)| !it.is_committed && !it.holders.is_empty());
            steps.extend(sealed.next_back().map(|(version, _)| (Step::Prefetch, *version)));
        }
        let announced = self.site.state().announced.map(|version| (Step::Announce, version));
        steps.retain(|step| !self.done.contains(step) && Some(*step) != announced);
        steps
    }

    /// Returns false if a newer record has overtaken the step. An error comes with the number of attempts that it allows.
    async fn take(&mut self, (step, version): (Step, u64), record: &Record) -> Result<bool, (Status, u32)> {
        let Follow { releases: Releases { desk, .. }, check, exec, on_event, .. } = self.follow;
        let (installed, endless) = (Installed::new(&self.site.shelf, version), |error| (error, u32::MAX));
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
        let has_changed = obtained.map_err(endless)?;
        if has_changed {
            self.passed.remove(&version);
            self.done.remove(&(Step::Announce, version));
            let forget =
                move |site: &Site| site.update(|it| it.announced = it.announced.filter(|it| *it != version));
            desk.on(&self.site, forget).await.map_err(endless)?;
        }
        let needs_check = match self.current == Some(version) {
            true => has_changed,
            false => matches!(step, Step::Switch | Step::Stage),
        };
        if needs_check && !self.passed.contains(&version) {
            let Some(checked) = self.unless_overtaken(version, record, check(installed.clone())).await else {
                return Ok(false);
            };
            checked.map_err(|why| (failed("check", why), 1))?;
            self.passed.insert(version);
        }
        match step {
            Step::Switch if self.records.borrow().as_ref().is_some_and(|now| now.head != Some(version)) => {
                return Ok(false);
            }
            Step::Switch => {
                let (moved, is_first) = (record.moved.max(self.site.state().moved), !self.has_spoken);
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
        let (shelf, name, content) = (&self.site.shelf, &record.name, record.versions[&version].content);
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
        let pause = if is_lasting && failures > 2 { LONG_PAUSE } else { pause };
        let retry = (failures < attempts).then(|| releases.client.executor().deadline(pause));
        self.troubles.insert(step, Trouble { failures, retry, error });
        Ok(())
    }

    fn publish(&self, record: &Record) {
        let mut troubles = self.troubles.iter().filter(|((step, _), _)| *step != Step::Prefetch);
        let refused =
            troubles.clone().filter(|(_, it)| it.retry.is_none()).map(|((_, version), _)| *version).collect();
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
