//! A follower: keeps a directory at the current version of a release, and reports its state.

mod command;
mod follower_client;
mod orders;
mod retries;
mod run;

use std::fmt;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_files::internal::releases::{
    DeploySite, DiskErrorCause, Installed, LOCK_PAUSE, ReleaseHook, ReleaseTransfers, hook,
    short_digest,
};
use octopii_macros::compile_once;
use octopii_raft::internal::releases::{FollowerProgress, FollowerReport};
use octopii_rpc::{Code, Status};
use octopii_transfer::{Digest, display_path};
use octopii_transport::Executor;
use octopii_transport::internal::Backoff;
use tokio::sync::watch;

use self::follower_client::{FollowerClient, FollowerStatus};
use self::run::FollowerLoop;
use super::handle::Releases;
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
    check: ReleaseHook,
    exec: ReleaseHook,
    on_event: Arc<dyn Fn(FollowEvent) + Send + Sync>,
    keep: Option<usize>,
    runs_once: bool,
}

/// What a follower has done.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum FollowEvent {
    /// The release has no current version yet, or no longer has one.
    Waiting,
    /// The symlink points to this version, and the hook has succeeded.
    Current(Installed),
    /// This version is staged or being rolled out, and has passed the check.
    Staged(Installed),
    /// A step for the version with this number has failed. The symlink is unchanged, unless the
    /// error comes from the hook.
    Failed(u64, String),
    /// The cluster cannot be reached, old versions cannot be removed, the directory is gone, or a
    /// switch or rollback has cancelled a hook. The follower keeps running.
    Warning(String),
}

impl Releases {
    /// Keeps the symlink `current` in `dir` pointing to the current version of the release `name`.
    /// `dir` must be new or empty, or come from an earlier follower of this release.
    ///
    /// The follower verifies a version, runs the [check](Follow::check), replaces the symlink
    /// atomically, and runs the [hook](Follow::exec). While it cannot reach the cluster, it keeps
    /// its version. On disk, it retains the last three versions that were current, any version that
    /// was current within the last ten minutes, and the last version for which the hook has
    /// succeeded.
    ///
    /// The future completes only with an error that needs an operator, such as a missing
    /// permission, or when its node stops or is removed. It can be dropped at any time.
    pub fn follow(&self, name: impl Into<String>, dir: impl Into<PathBuf>) -> Follow {
        let check = hook(|_| ready(Ok(())));
        let exec = hook(|_| ready(Ok(())));
        let on_event = Arc::new(drop);
        let releases = self.clone();
        let name = name.into();
        let dir = dir.into();
        Follow {
            releases,
            name,
            dir,
            label: None,
            check,
            exec,
            on_event,
            keep: None,
            runs_once: false,
        }
    }
}

impl fmt::Debug for Follow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follow")
            .field("name", &self.name)
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl IntoFuture for Follow {
    type Output = Result<Installed, Status>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.run(&FollowerClient::new(&self), &mut None).await })
    }
}

impl Follow {
    /// Sets the check that runs before a switch, and for a staged version. If the check fails, the
    /// follower stays on the old version until the next publish, switch or rollback. The check must
    /// enforce its own timeout. It is dropped when another version becomes the current one.
    pub fn check<F>(self, check: impl Fn(Installed) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        Self { check: hook(check), ..self }
    }

    /// Sets the hook that runs after a switch. It runs at least once, even across a crash, and up
    /// to five times if it fails, but only once in a rollout. It must enforce its own timeout.
    ///
    /// Two hooks never run at the same time, but the follower can roll the symlink back to an
    /// earlier version while a hook runs. Only a switch or rollback that
    /// [interrupts](super::SwitchOptions::interrupt) drops the hook, and a rollback in batches
    /// first waits for 10 s. Below cluster version 7, every rollback of a rollout interrupts.
    pub fn exec<F>(self, exec: impl Fn(Installed) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        Self { exec: hook(exec), ..self }
    }

    /// Like [`check`](Self::check), for an async closure that borrows its captured variables. Each
    /// run gets a clone of them.
    pub fn check_with<F>(
        self,
        check: impl FnOnce(Installed) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.check(move |installed| check.clone()(installed))
    }

    /// Like [`exec`](Self::exec), for an async closure that borrows its captured variables. Each
    /// run gets a clone of them.
    pub fn exec_with<F>(
        self,
        exec: impl FnOnce(Installed) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.exec(move |installed| exec.clone()(installed))
    }

    /// Limits the number of versions on disk, including a version that is being downloaded. The
    /// follower deletes older versions at once, even if a program still runs from them. It always
    /// keeps the version that the symlink points to, the last good version, and the versions that
    /// the cluster has told it to install. With a limit of 2, a rollback needs no transfer.
    pub fn keep(self, versions: usize) -> Self {
        Self { keep: Some(versions), ..self }
    }

    /// Sets the name of this follower in the status of the release. Default: its directory.
    pub fn label(self, label: impl Into<String>) -> Self {
        Self { label: Some(label.into()), ..self }
    }

    /// Sets the callback for events. It must return quickly.
    pub fn on_event(self, callback: impl Fn(FollowEvent) + Send + Sync + 'static) -> Self {
        Self { on_event: Arc::new(callback), ..self }
    }

    /// Stops the follower when it has reached the current version, or has failed to. It then does
    /// not appear in the status.
    ///
    /// If the cluster is unreachable, or the release has no current version, the follower fails
    /// instead of waiting.
    pub fn once(self) -> Self {
        Self { runs_once: true, ..self }
    }

    /// Runs the follower until `stop` completes, and then removes it from the status, so that
    /// [`Releases::wait`] does not wait for it. A follower that is only dropped, or that gets no
    /// answer within 5 s, stays there for up to 30 s.
    pub async fn until(self, stop: impl Future<Output = ()>) -> Result<(), Status> {
        let follower_client = FollowerClient::new(&self);
        let mut last = None;
        tokio::select! {
            biased;
            () = stop => {}
            ended = self.run(&follower_client, &mut last) => return ended.map(drop),
        }
        if let Some(last) = last
            && !self.runs_once
        {
            let mut status = last.borrow().clone();
            status.report.has_stopped = true;
            let client = follower_client.releases().client;
            let leaving = client.change_release(&self.name, status.into_change(None));
            if !matches!(client.executor().timeout(LEAVING, leaving).await, Some(Ok(_))) {
                let warning = "the cluster did not confirm that this release follower has stopped, \
                    so a rollout with `--wait` may wait up to 30 s for it";
                (self.on_event)(FollowEvent::Warning(warning.to_owned()));
            }
        }
        Ok(())
    }

    #[compile_once]
    async fn run(
        &self,
        follower_client: &FollowerClient<'_>,
        last: &mut Option<watch::Receiver<FollowerStatus>>,
    ) -> Result<Installed, Status> {
        octopii_raft::internal::releases::check_name(&self.name)
            .map_err(|why| Status::new(Code::InvalidArgument, why))?;
        self.releases.client.rights().check_release(&self.name, !self.runs_once)?;
        if self.keep == Some(0) {
            return Err(Status::new(
                Code::InvalidArgument,
                "the number of release versions to keep must be at least 1",
            ));
        }
        let mut losses = 0_u32;
        loop {
            if let Some(installed) = self.run_on_site(follower_client, last).await? {
                return Ok(installed);
            }
            let dir = display_path(&self.dir);
            (self.on_event)(FollowEvent::Warning(format!(
                "{dir} or a part of it was removed, so this process is setting the release \
                 directory up again"
            )));
            losses = losses.saturating_add(1);
            self.releases.client.executor().sleep(RETRY.jittered(losses.saturating_add(2))).await;
        }
    }

    /// Returns `None` if the directory is gone. The follower keeps the id of its `last` report.
    async fn run_on_site(
        &self,
        follower_client: &FollowerClient<'_>,
        last: &mut Option<watch::Receiver<FollowerStatus>>,
    ) -> Result<Option<Installed>, Status> {
        let transfers = &self.releases.transfers;
        let is_reopened = last.is_some();
        let site = self.open_site(is_reopened).await?;
        let label =
            shortened(&self.label.clone().unwrap_or_else(|| display_path(&site.repository.path)));
        let own_id = last.as_ref().map(|last| last.borrow().report.id);
        let (id, replaces) = self.take_id(&site, own_id).await;
        // A first report without the version would let the cluster remove it.
        let (current, linked) = transfers
            .blocking(&site, move |site| site.resume(is_reopened).map(|it| (it, site.current())))
            .await?;
        let report = FollowerReport { id, label, current, ..FollowerReport::default() };
        let progress = FollowerProgress { good: site.last_good(), ..FollowerProgress::default() };
        let statuses =
            watch::Sender::new(FollowerStatus { report, progress, ..FollowerStatus::default() });
        *last = Some(statuses.subscribe());
        let orders = watch::Sender::default();
        let reporting = follower_client.report(statuses.subscribe(), replaces);
        let watching = follower_client.watch(&site, id, &orders);
        let run = FollowerLoop::new(
            self,
            follower_client,
            site.clone(),
            linked,
            orders.subscribe(),
            statuses,
        );
        tokio::select! {
            biased;
            ended = Box::pin(run.run()) => ended,
            error = Box::pin(watching) => Err(error),
            error = Box::pin(reporting), if !self.runs_once => Err(error),
            error = self.releases.ended() => Err(error),
        }
    }

    /// Returns the id of this process, which is `own` or a new one, and the id of the process that
    /// had the site before.
    ///
    /// Nothing on a disk tells the machines from one image apart. The site keeps the id only so
    /// that the next process can take this one out of the status. It is mixed with the instance of
    /// the directory, so a clone gets an id that nobody has, and leaves its original alone.
    async fn take_id(&self, site: &DeploySite, own: Option<u64>) -> (u64, Option<u64>) {
        let instance = self.releases.transfers.blocking(site, DeploySite::instance).await;
        let mark = short_digest(&Digest::of(&instance).0);
        let id = own.unwrap_or_else(rand::random);
        let earlier =
            Some(site.state().id).filter(|stored| *stored != 0).map(|stored| mark ^ stored);
        let store = move |site: &DeploySite| site.update(|state| state.id = mark ^ id);
        if !self.runs_once
            && let Err(error) = self.releases.transfers.blocking(site, store).await
        {
            (self.on_event)(FollowEvent::Warning(error.message));
        }
        (id, earlier.filter(|earlier| *earlier != id))
    }

    /// Waits a moment for the lock, because a follower that has just been dropped keeps it until
    /// its last write ends.
    async fn open_site(&self, is_reopened: bool) -> Result<DeploySite, Status> {
        let transfers = &self.releases.transfers;
        let executor = self.releases.client.executor();
        let end = executor.deadline(LOCK_WAIT);
        loop {
            let name = self.name.clone();
            let dir = self.dir.clone();
            match transfers
                .blocking(&transfers.vfs, move |vfs| {
                    DeploySite::open(vfs, &dir, &name, is_reopened)
                })
                .await
            {
                Err(busy) if busy.cause == DiskErrorCause::Busy && executor.now() < end => {
                    executor.sleep(LOCK_PAUSE).await;
                }
                // `Unavailable` would point to the cluster, but a rival has the directory.
                Err(busy) if busy.cause == DiskErrorCause::Busy => {
                    return Err(Status::new(Code::FailedPrecondition, busy.message));
                }
                opened => return Ok(opened?),
            }
        }
    }

    fn executor(&self) -> &Executor {
        self.releases.client.executor()
    }

    fn transfers(&self) -> &ReleaseTransfers {
        &self.releases.transfers
    }
}
