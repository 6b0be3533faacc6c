//! Changes of a watched directory that a peer has not received.

use std::convert::Infallible;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_transfer::Exclude;
use octopii_transfer::internal::CopyLinks;
use octopii_transport::{Backoff, Executor};
use octopii_vfs::{ChangedDirs, DirWatcher};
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
/// Time between two checks that the path still leads to the watched directory.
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
    /// Path without symbolic links.
    pub(crate) path: PathBuf,
    exclude: Exclude,
    links: CopyLinks,
    executor: Executor,
    /// All changes before this time were passed on.
    read_until: watch::Sender<Option<Instant>>,
    /// Asks for the events of the system at once.
    asked: Notify,
}

impl WatchedDir {
    pub(crate) fn new(
        path: PathBuf,
        exclude: Exclude,
        links: CopyLinks,
        executor: Executor,
    ) -> Self {
        Self {
            path,
            exclude,
            links,
            executor,
            read_until: watch::Sender::default(),
            asked: Notify::new(),
        }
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
        let path = self.path.clone();
        let exclude = self.exclude.clone();
        let open = move || {
            // Read first, so that the check below detects a replacement in between.
            let id = id_of(&path)?;
            let ignored = move |path: &Path, is_directory| exclude.matches(path, is_directory);
            Ok::<_, io::Error>((id, DirWatcher::new(&path, ignored)?))
        };
        let (id, mut watcher) = self.executor.blocking(open).await?;
        let mut targets = self.scan_links().await?;
        let mut checked = Instant::now();
        *failures = 0;
        unsent.iter().for_each(|unsent| unsent.as_ref().add(missed));
        loop {
            let _ = timeout(BETWEEN_READS, self.asked.notified()).await;
            // The system reports neither a mount on the directory nor a directory above it that has
            // moved.
            if checked.elapsed() >= BETWEEN_CHECKS {
                let path = self.path.clone();
                if self.executor.blocking(move || id_of(&path)).await.ok() != Some(id) {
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
            let now = Some(Instant::now());
            if !watcher.has_events()? {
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

    /// Returns what lies behind the followed links, or `None` if the transfers follow none.
    async fn scan_links(&self) -> io::Result<Option<LinkTargets>> {
        if !self.links.is_on() {
            return Ok(None);
        }
        let path = self.path.clone();
        let exclude = self.exclude.clone();
        let links = self.links;
        self.executor.blocking(move || LinkTargets::scan(&path, &exclude, links)).await.map(Some)
    }
}

/// Returns the device and inode of a directory.
fn id_of(path: &Path) -> io::Result<(u64, u64)> {
    let metadata = path.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A transfer can end between two checks for events, and must not count as the last one then.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn caught_up_watch_has_the_latest_change() {
        let (home, unsent) =
            (tempfile::tempdir().unwrap(), [std::sync::Arc::<UnsentChanges>::default()]);
        let dir = WatchedDir::new(
            home.path().to_owned(),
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
