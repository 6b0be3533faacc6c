//! Changes of a watched directory that a peer has not received.

use std::convert::Infallible;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii_transfer::Exclude;
use octopii_transfer::internal::CopyLinks;
use octopii_transport::Executor;
use octopii_transport::internal::Backoff;
use octopii_vfs::internal::{ChangedDirs, DirWatcher, Mount, MountHistory};
use octopii_vfs::{RealVfs, Vfs};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::link_targets::LinkTargets;

/// A transfer starts when nothing has changed for this time.
const QUIET: Duration = Duration::from_millis(200);
/// A transfer starts after this time even if changes continue.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
/// Time between two checks for events of the system.
const BETWEEN_READS: Duration = Duration::from_millis(100);
/// Longest time between two checks of the path and of the mounts.
const BETWEEN_CHECKS: Duration = Duration::from_secs(1);
/// Pauses between attempts to watch a missing directory.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

/// Changed directories that one peer has not received.
#[derive(Debug, Default)]
pub(crate) struct UnsentChanges {
    dirs: Mutex<ChangedDirs>,
    added: Notify,
}

impl UnsentChanges {
    fn add(&self, changed: &ChangedDirs) {
        if !changed.is_empty() {
            self.dirs.lock().merge(changed);
            self.added.notify_one();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.dirs.lock().is_empty()
    }

    pub(crate) fn take(&self) -> ChangedDirs {
        std::mem::take(&mut self.dirs.lock())
    }

    /// Waits for a change. Cancel-safe.
    pub(crate) async fn changed(&self) {
        while self.is_empty() {
            self.added.notified().await;
        }
    }

    /// Waits for a change, and then until the changes pause. Cancel-safe.
    pub(crate) async fn settled(&self) {
        self.changed().await;
        let started = Instant::now();
        while started.elapsed() < LONGEST_WAIT
            && timeout(QUIET, self.added.notified()).await.is_ok()
        {}
    }
}

/// A local directory that is watched.
pub(crate) struct WatchedDir {
    /// Resolves the path, and can refuse a symlink in it.
    vfs: Arc<dyn Vfs>,
    /// Absolute path. The watch follows when a symbolic link in it gets another target.
    path: PathBuf,
    target: Mutex<WatchTarget>,
    /// Gets the mounts that the watch sees.
    mounts: Arc<MountHistory>,
    exclude: Exclude,
    links: CopyLinks,
    executor: Executor,
    /// All changes before this time were passed on.
    read_until: watch::Sender<Option<Instant>>,
    /// Asks for the events of the system at once.
    asked: Notify,
}

/// Where the path of a [`WatchedDir`] has led most recently.
#[derive(Debug, Clone)]
pub(crate) struct WatchTarget {
    /// Has no symbolic links, once the directory is watched.
    pub(crate) path: PathBuf,
    /// The device that the watch has first found at this path.
    pub(crate) device: Option<u64>,
}

/// The directory that a path leads to at one time.
#[derive(Debug, PartialEq, Eq)]
struct DirIdentity {
    real_path: PathBuf,
    device: u64,
    inode: u64,
}

impl WatchedDir {
    pub(crate) fn new(
        vfs: Arc<dyn Vfs>,
        path: PathBuf,
        mounts: Arc<MountHistory>,
        exclude: Exclude,
        links: CopyLinks,
        executor: Executor,
    ) -> Self {
        Self {
            target: Mutex::new(WatchTarget { path: path.clone(), device: None }),
            vfs,
            path,
            mounts,
            exclude,
            links,
            executor,
            read_until: watch::Sender::default(),
            asked: Notify::new(),
        }
    }

    /// Returns the directory whose changes are reported.
    pub(crate) fn target(&self) -> WatchTarget {
        self.target.lock().clone()
    }

    /// Waits until all changes so far were passed on. While the directory cannot be watched, they
    /// are unknown. Cancel-safe.
    pub(crate) async fn caught_up(&self) {
        let now = Some(Instant::now());
        self.asked.notify_one();
        // Cannot fail, because this value holds the sender.
        let _ = self.read_until.subscribe().wait_for(|until| *until >= now).await;
    }

    /// Returns whether the directory was ever watched.
    pub(crate) fn has_started(&self) -> bool {
        self.read_until.borrow().is_some()
    }

    /// Adds the changes in the directory to all `unsent`. Reports errors with `fail`, and continues
    /// when the directory can be watched again. Everything counts as changed then.
    pub(crate) async fn watch(
        &self,
        unsent: &[impl AsRef<UnsentChanges>],
        fail: impl Fn(io::Error),
    ) -> Infallible {
        let mut failures = 0;
        let mut missed = ChangedDirs::all();
        loop {
            let watched = self.watch_until_lost(unsent, &missed, &mut failures).await;
            // Without events, only the content shows whether a file was replaced.
            missed.add_replaced(Path::new(""));
            if let Err(error) = watched {
                if failures == 0 {
                    fail(error);
                }
                failures += 1;
                sleep(BACKOFF.jittered(failures)).await;
            }
        }
    }

    /// Starts with the changes in `missed`. Returns `Ok` when changes are unknown.
    async fn watch_until_lost(
        &self,
        unsent: &[impl AsRef<UnsentChanges>],
        missed: &ChangedDirs,
        failures: &mut u32,
    ) -> io::Result<()> {
        // Read first, so that the checks below detect a change in between.
        let identity = self.identify().await?;
        let mounts = self.observe_mounts(&identity.real_path).await?;
        let path = identity.real_path.clone();
        let exclude = self.exclude.clone();
        let ignored = move |path: &Path, is_directory| exclude.matches(path, is_directory);
        let mut watcher = self.executor.blocking(move || DirWatcher::new(&path, ignored)).await?;
        self.retarget(&identity);
        let mut targets = self.scan_links().await?;
        let mut checked = Instant::now();
        *failures = 0;
        unsent.iter().for_each(|unsent| unsent.as_ref().add(missed));
        loop {
            let is_asked = timeout(BETWEEN_READS, self.asked.notified()).await.is_ok();
            let now = Some(Instant::now());
            let has_events = watcher.has_events()?;

            // The system reports no new mount, no new target of a link, and no directory above that
            // has moved. The events of an earlier target, which a deployment may be deleting, must
            // not reach the copy.
            let is_due = is_asked || checked.elapsed() >= BETWEEN_CHECKS;
            if (is_due || has_events) && !self.identify().await.is_ok_and(|it| it == identity) {
                return Ok(());
            }
            if is_due {
                if self.observe_mounts(&identity.real_path).await? != mounts {
                    return Ok(());
                }
                checked = Instant::now();
            }

            if let Some(earlier) = targets.as_mut().filter(|targets| targets.is_due())
                && let Some(latest) = self.scan_links().await?
            {
                let changed = latest.changes_since(earlier);
                unsent.iter().for_each(|unsent| unsent.as_ref().add(&changed));
                *earlier = latest;
            }
            if !has_events {
                self.read_until.send_replace(now);
                continue;
            }
            let changed;
            (watcher, changed) = self
                .executor
                .blocking(move || {
                    let changed = watcher.changes();
                    (watcher, changed)
                })
                .await;
            let Some(changed) = changed? else { return Ok(()) };
            unsent.iter().for_each(|unsent| unsent.as_ref().add(&changed));
            self.read_until.send_replace(now);
        }
    }

    async fn identify(&self) -> io::Result<DirIdentity> {
        let path = self.path.clone();
        let vfs = Arc::clone(&self.vfs);
        let identifying = move || {
            let real_path = vfs.canonicalize(&path)?;
            let found = real_path.metadata()?;
            Ok(DirIdentity { real_path, device: found.dev(), inode: found.ino() })
        };
        self.executor.blocking(identifying).await
    }

    /// Another device at the same path is no new target, but the sign of a missing disk.
    fn retarget(&self, now: &DirIdentity) {
        let mut target = self.target.lock();
        if target.device.is_none() || target.path != now.real_path {
            *target = WatchTarget { path: now.real_path.clone(), device: Some(now.device) };
        }
    }

    /// Returns the mounts in and above `dir`, except those in excluded directories.
    async fn observe_mounts(&self, dir: &Path) -> io::Result<Vec<Mount>> {
        let history = Arc::clone(&self.mounts);
        let path = dir.to_owned();
        let mut mounts = self.executor.blocking(move || history.observe(&RealVfs, &path)).await?;

        let is_excluded = |path: &Path| path != Path::new("") && self.exclude.matches(path, true);
        mounts.retain(|mount| {
            !mount.point().strip_prefix(dir).is_ok_and(|below| below.ancestors().any(is_excluded))
        });
        Ok(mounts)
    }

    /// Returns what lies behind the followed links, or `None` if the transfers follow none.
    async fn scan_links(&self) -> io::Result<Option<LinkTargets>> {
        if !self.links.is_on() {
            return Ok(None);
        }
        let path = self.target().path;
        let exclude = self.exclude.clone();
        let links = self.links;
        self.executor.blocking(move || LinkTargets::scan(&path, &exclude, links)).await.map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A transfer can end between two checks for events, and must not count as the last one then.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn caught_up_watch_has_the_latest_change() {
        let (home, unsent) = (tempfile::tempdir().unwrap(), [Arc::<UnsentChanges>::default()]);
        let dir = WatchedDir::new(
            RealVfs::shared(),
            home.path().to_owned(),
            Arc::default(),
            Exclude::default(),
            CopyLinks::Off,
            Executor::new(tokio::runtime::Handle::current()),
        );
        let changing = async {
            dir.caught_up().await;
            assert!(unsent[0].take().is_all());
            std::fs::create_dir(home.path().join("new")).unwrap();
            dir.caught_up().await;
            assert!(unsent[0].take().affects(Path::new("new")));
        };
        tokio::select! {
            () = changing => {}
            never = dir.watch(&unsent, |error| panic!("{error}")) => match never {},
        }
    }

    #[tokio::test(start_paused = true)]
    async fn changes_are_combined_until_they_pause() {
        let (unsent, mut changed) = (UnsentChanges::default(), ChangedDirs::default());
        changed.add(Path::new("a"));
        let started = Instant::now();
        unsent.add(&changed);
        unsent.settled().await;
        assert!((QUIET..QUIET * 2).contains(&started.elapsed()), "{:?}", started.elapsed());
        // Without a pause, the wait is limited.
        let writing = async {
            loop {
                unsent.add(&changed);
                sleep(QUIET / 2).await;
            }
        };
        let started = Instant::now();
        tokio::select! {
            () = unsent.settled() => {}
            () = writing => {}
        }
        assert!(
            (LONGEST_WAIT..LONGEST_WAIT + QUIET).contains(&started.elapsed()),
            "{:?}",
            started.elapsed()
        );
        assert_eq!(unsent.take(), changed);
        assert!(unsent.is_empty());
    }
}
