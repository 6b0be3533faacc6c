//! Reports changes in a shared directory. The caller fetches them with calls of its own.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::unfold;
use octopii_rpc::{Code, Status};
use octopii_transfer::internal::SharedDir;
use octopii_transport::Executor;
use octopii_vfs::internal::{ChangedDirs, MountHistory};
use octopii_vfs::{EntryKind, Vfs};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::shares::{OpenedShare, Share, io_status, source_status};
use crate::fetch::pull::{Changes, WatchRequest, parse_patterns};
use crate::fetch::watched_dir::{UnsentChanges, WatchedDir};
use crate::slots::RequestSlot;

/// Time between two responses without changes. The caller waits for one before it counts as in
/// sync.
const HEARTBEAT: Duration = Duration::from_millis(250);
/// Maximum wait for the watcher, because the responses also show that this node is alive.
const PATIENCE: Duration = Duration::from_secs(1);

/// A directory below a share.
struct WatchedShareDir {
    vfs: Arc<dyn Vfs>,
    share: Share,
    below: PathBuf,
    /// Path as requested, for messages.
    requested: String,
}

/// Returns the changes in the directory `below` a share. The first change is that of all
/// directories. The stream fails when the path leads to another directory.
pub(super) async fn watch(
    executor: Executor,
    vfs: Arc<dyn Vfs>,
    mounts: Arc<MountHistory>,
    share: Share,
    below: PathBuf,
    request: WatchRequest,
    slot: RequestSlot,
) -> Result<impl Stream<Item = Result<Changes, Status>> + Send + 'static, Status> {
    let exclude = parse_patterns(&request.exclude)?;
    let watched = Arc::new(WatchedShareDir { vfs, share, below, requested: request.path });
    let opening = Arc::clone(&watched);
    let (path, id) = executor.blocking(move || opening.locate()).await?;
    let links = watched.share.copy_links;
    let dir = Arc::new(WatchedDir::new(
        Arc::clone(&watched.vfs),
        path,
        mounts,
        exclude,
        links,
        executor.clone(),
    ));
    let unsent = Arc::<UnsentChanges>::default();
    let source = Arc::clone(&dir);
    let collected = [Arc::clone(&unsent)];
    let requested = watched.requested.clone();
    let watching: Pin<Box<dyn Future<Output = Status> + Send>> = Box::pin(async move {
        let _slot = slot;
        let (fail, mut failed) = mpsc::channel(1);
        // The first error ends the stream, so a full queue loses nothing.
        let fail = |error| drop(fail.try_send(error));
        tokio::select! {
            never = source.watch(&collected, fail) => match never {},
            Some(error) = failed.recv() => io_status(&error, &requested),
        }
    });
    Ok(unfold(Some(watching), move |watching| {
        let executor = executor.clone();
        let watched = Arc::clone(&watched);
        let unsent = Arc::clone(&unsent);
        let dir = Arc::clone(&dir);
        async move {
            let mut watching = watching?;
            let settled = async {
                let is_behind = timeout(HEARTBEAT, unsent.changed()).await.is_err()
                    && timeout(PATIENCE, dir.caught_up()).await.is_err();
                if !unsent.is_empty() {
                    unsent.settled().await;
                }
                let mut changed = unsent.take();
                // An empty response would say that nothing has changed.
                if is_behind && dir.has_started() {
                    changed.add(Path::new(""));
                }
                changed
            };
            let changes = tokio::select! {
                status = &mut watching => Err(status),
                changed = settled => executor.blocking(move || watched.visible(id, &changed)).await,
            };
            let watching = changes.is_ok().then_some(watching);
            Some((changes, watching))
        }
    }))
}

impl WatchedShareDir {
    /// Returns the open share, and the device and inode of the directory. Blocks.
    fn open(&self) -> Result<(SharedDir, (u64, u64)), Status> {
        let opened = self.share.open(&self.vfs, self.below.clone());
        if let OpenedShare::Directory(dir, below) =
            opened.map_err(|e| source_status(&e, &self.requested))?
        {
            let found = dir.attributes(&below).map_err(|e| io_status(&e, &self.requested))?;
            if found.kind == EntryKind::Directory {
                return Ok((dir, found.id));
            }
        }
        let message = format!(
            "{:?} is not a directory: watch the directory that contains it",
            self.requested
        );
        Err(Status::new(Code::FailedPrecondition, message))
    }

    /// Returns the path of the directory, with its device and inode. Blocks.
    fn locate(&self) -> Result<(PathBuf, (u64, u64)), Status> {
        let (_, id) = self.open()?;
        let root =
            self.vfs.canonicalize(&self.share.path).map_err(|e| io_status(&e, &self.requested))?;
        Ok((root.join(&self.below), id))
    }

    /// Replaces each directory that the caller cannot list by one above it. The system watches by
    /// path, so a new link could make it report names outside the share. Blocks.
    fn visible(&self, id: (u64, u64), changed: &ChangedDirs) -> Result<Changes, Status> {
        let (dir, now) = self.open()?;
        if now != id {
            return Err(Status::new(
                Code::Unavailable,
                format!("{:?} was replaced", self.requested),
            ));
        }
        let dir = dir.as_sent(&self.below, self.share.copy_links);
        let dir = dir.map_err(|e| source_status(&e, &self.requested))?;
        let exists = |path: &&Path| dir.attributes(path).is_ok();
        let mut visible = ChangedDirs::default();
        for (path, has_all_below) in changed.iter() {
            match path.ancestors().find(exists).unwrap_or(Path::new("")) {
                found if found == path && has_all_below => visible.add_all_below(found),
                found => visible.add(found),
            }
        }
        changed.replaced().filter(exists).for_each(|path| visible.add_replaced(path));
        Ok(Changes::of(&visible))
    }
}
