//! A follower: keeps a directory at the current version of a release, and reports its state.

mod run;

use std::fmt;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_raft::internal::releases::{Change, Record, Report};
use octopii_rpc::{Code, Status};
use octopii_transfer::{Digest, display_path};
use octopii_transport::Backoff;
use tokio::sync::watch;

use self::run::Run;
use super::handle::{RENEWAL, Releases};
use super::hook::{Hook, Installed, hook};
use super::local::error::Cause;
use crate::client::deny_if_revoked;
use crate::release::exchange::call::is_transient;
use crate::release::exchange::transfers::LOCK_PAUSE;
use crate::release::local::site::Site;
use crate::release::replicator::shortened;

const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// Time limit for the last message of a follower.
const LEAVING: Duration = Duration::from_secs(5);

/// Time limit for the lock of the directory.
const LOCK_WAIT: Duration = Duration::from_secs(3);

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
    runs_once: bool,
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

impl Releases {
    /// Keeps the link `current` in `dir` at the current version of the release `name`. `dir` must be new or empty, or come
    /// from an earlier follower of this release.
    ///
    /// The follower verifies a version, runs the [check](Follow::check), replaces the link in one step, and runs the
    /// [hook](Follow::exec). While it cannot reach the cluster, it keeps its version. It keeps the last three current versions,
    /// and every one for ten minutes.
    ///
    /// The future ends only with an error that needs an operator, such as a missing right, or when its node stops or is
    /// removed. It can be dropped at any time.
    pub fn follow(&self, name: impl Into<String>, dir: impl Into<PathBuf>) -> Follow {
        let check = hook(|_| ready(Ok(())));
        let exec = hook(|_| ready(Ok(())));
        let on_event = Arc::new(drop);
        let releases = self.clone();
        let name = name.into();
        let dir = dir.into();
        Follow { releases, name, dir, label: None, check, exec, on_event, runs_once: false }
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

    /// Like [`check`](Self::check), for an async closure that uses its variables. Each run gets a clone of them.
    pub fn check_with<F>(self, check: impl FnOnce(Installed) -> F + Clone + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.check(move |installed| check.clone()(installed))
    }

    /// Like [`exec`](Self::exec), for an async closure that uses its variables. Each run gets a clone of them.
    pub fn exec_with<F>(self, exec: impl FnOnce(Installed) -> F + Clone + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.exec(move |installed| exec.clone()(installed))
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
        Self { runs_once: true, ..self }
    }

    /// Runs the follower until `stop` completes, and then removes it from the status, so that [`Releases::wait`] does not
    /// wait for it. A follower that is only dropped, or that gets no answer within 5 s, stays there for up to 30 s.
    pub async fn until(self, stop: impl Future<Output = ()>) -> Result<(), Status> {
        let client = &self.releases.client;
        let mut last = None;
        tokio::select! {
            biased;
            () = stop => {}
            ended = Box::pin(self.run(&mut last)) => return ended.map(drop),
        }
        if let Some(last) = last.filter(|_| !self.runs_once) {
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
        let Self { releases: Releases { transfers, client, .. }, name, .. } = self;
        octopii_raft::internal::releases::check_name(name)
            .map_err(|why| Status::new(Code::InvalidArgument, why))?;
        client.rights().check_release(name, !self.runs_once)?;
        let is_reopened = last.is_some();
        let site = self.open_site(is_reopened).await?;
        let label = shortened(&self.label.clone().unwrap_or_else(|| display_path(&site.repository.path)));
        // Machines from one image have the same state, but other labels.
        let mark = Digest::of(label.as_bytes()).0.first_chunk().map_or(0, |it| u64::from_le_bytes(*it));
        let id = last.as_ref().map_or(mark ^ site.state().id, |last| last.borrow().id);
        // A first report without the version would let the cluster remove it.
        let (current, linked_at_start) = transfers
            .blocking(&site, move |site| site.resume(is_reopened).map(|it| (it, site.current())))
            .await?;
        let reports = watch::Sender::new(Report { id, label, current, ..Report::default() });
        *last = Some(reports.subscribe());
        let records = watch::Sender::default();
        let reporting = self.report(reports.subscribe());
        let watching = self.watch(&site, &records);
        let run = Run::new(self, site.clone(), linked_at_start, records.subscribe(), reports);
        tokio::select! {
            biased;
            ended = Box::pin(run.run()) => ended,
            error = Box::pin(watching) => Err(error),
            error = Box::pin(reporting), if !self.runs_once => Err(error),
            error = self.releases.ended() => Err(error),
        }
    }

    /// Waits a moment for the lock, because a follower that has just been dropped keeps it until its last write ends.
    async fn open_site(&self, is_reopened: bool) -> Result<Site, Status> {
        let transfers = &self.releases.transfers;
        let executor = self.releases.client.executor();
        let end = executor.deadline(LOCK_WAIT);
        loop {
            let name = self.name.clone();
            let dir = self.dir.clone();
            match transfers
                .blocking(&transfers.vfs, move |vfs| Site::open(vfs, &dir, &name, is_reopened))
                .await
            {
                Err(busy) if busy.cause == Cause::Busy && executor.now() < end => {
                    executor.sleep(LOCK_PAUSE).await;
                }
                // `Unavailable` would point to the cluster, but a rival has the directory.
                Err(busy) if busy.cause == Cause::Busy => {
                    return Err(Status::new(Code::FailedPrecondition, busy.message));
                }
                opened => return Ok(opened?),
            }
        }
    }

    async fn watch(&self, site: &Site, records: &watch::Sender<Option<Record>>) -> Status {
        let Releases { transfers, client, .. } = &self.releases;
        let mut failures = 0;
        loop {
            let known = records.borrow().as_ref().map(|record| record.changed);
            let (record, formation) =
                match self.releases.read(&self.name, known, false).await.map_err(deny_if_revoked) {
                    Ok((record, view)) => (record, view.formation),
                    Err(error) if is_fatal(&error) || (self.runs_once && known.is_none()) => return error,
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
                    transfers.blocking(site, move |site| site.update(|it| it.formation = formation)).await
                {
                    return error.into();
                }
            }
            records.send_if_modified(|latest| latest.replace(record.clone()) != Some(record));
        }
    }

    /// Each report also renews the lease of this follower, and repairs the effect of a late copy.
    async fn report(&self, mut reports: watch::Receiver<Report>) -> Status {
        let client = &self.releases.client;
        let mut failures = 0;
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
