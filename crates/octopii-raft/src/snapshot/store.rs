//! Manages the directory of the snapshots.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_vfs::internal::create_dir_all_durable;
use octopii_vfs::{FileKind, Vfs};
use parking_lot::Mutex;

use crate::error::SnapshotError;
use crate::protocol::types::{LeaderId, LogId, SnapshotMeta};
use crate::snapshot::checkpoint::{Checkpoint, StagingGuard};
use crate::snapshot::file;
use crate::snapshot::header::SnapshotHeader;
use crate::state_machine::SnapshotSource;
use crate::store::descriptors::DescriptorWait;

/// Subdirectory for received snapshots that are not installed yet.
const INCOMING: &str = "incoming";
const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".snap";

/// Below this number of free inodes, each counts as [`BYTES_PER_INODE`] of free space. The store
/// then stops growing at about 256.
const FEW_INODES: u64 = 2048;
const BYTES_PER_INODE: u64 = 256 << 10;

/// Location of a snapshot. openraft passes it around as the data of the snapshot.
pub(crate) enum SnapshotData {
    File(PathBuf),
    Checkpoint(Box<Checkpoint>),
    /// In the store, but not its content yet.
    Staged(StagingGuard),
}

/// The current snapshot and its files.
#[derive(Debug)]
pub(crate) struct SnapshotStore {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    files: Mutex<SnapshotFiles>,
    /// Held while a snapshot is written. Two snapshots of the same position would use the same
    /// temporary file.
    writing: Mutex<()>,
    is_closed: AtomicBool,
    pub(crate) wait: DescriptorWait,
}

#[derive(Debug, Default)]
struct SnapshotFiles {
    current: Option<(SnapshotMeta, PathBuf)>,
    /// The previous snapshot. Its file is kept, because a transfer to another member may still read
    /// it.
    previous: Option<PathBuf>,
}

impl SnapshotStore {
    /// Opens the directory and verifies the newest snapshot. Creates a missing directory, and
    /// removes the remains of interrupted writes and transfers.
    ///
    /// The log can replace a damaged snapshot if it still contains the entries since an older one.
    /// `is_logged(after, last)` returns whether the log contains every entry after `after`, up to
    /// and including `last`. If it does not, this function returns the damage as an error: without
    /// the snapshot, the node would lack entries that it has acknowledged.
    pub(crate) fn open(
        vfs: Arc<dyn Vfs>,
        dir: &Path,
        is_logged: impl FnOnce(Option<LogId>, LogId) -> io::Result<bool>,
    ) -> Result<Self, SnapshotError> {
        let io = |source| SnapshotError::Io { path: dir.to_owned(), source };
        let incoming = incoming(dir);
        create_dir_all_durable(&*vfs, &incoming).map_err(io)?;
        for entry in vfs.read_dir(&incoming).map_err(io)? {
            vfs.remove_file(&incoming.join(entry.name)).map_err(io)?;
        }
        let mut snapshots = Vec::new();
        for entry in vfs.read_dir(dir).map_err(io)? {
            let name = entry.name.to_string_lossy();
            if entry.metadata.kind != FileKind::File || !name.starts_with(PREFIX) {
                continue;
            }
            if name.ends_with(SUFFIX) {
                snapshots.push(dir.join(&entry.name));
            } else {
                vfs.remove_file(&dir.join(&entry.name)).map_err(io)?;
            }
        }
        let mut current = None;
        let mut damaged = Vec::new();
        // The names sort by log position.
        while let Some(path) = snapshots.pop() {
            match read_meta(&*vfs, &path) {
                Ok(meta) => {
                    current = Some((meta, path));
                    break;
                }
                Err(error @ SnapshotError::Damaged { .. }) => damaged.push((path, error)),
                Err(error) => return Err(error),
            }
        }
        // The newest snapshot contains the state of the others.
        if let Some((path, _)) = damaged.first() {
            let after = current.as_ref().and_then(|(meta, _)| meta.last_log_id);
            let is_replaceable = position(path).map_or(Ok(false), |last| is_logged(after, last));
            if !is_replaceable.map_err(io)? {
                return Err(damaged.swap_remove(0).1);
            }
        }
        for (path, error) in damaged {
            tracing::warn!("{error}; restoring the state from an older snapshot and the Raft log");
            snapshots.push(path);
        }
        for unneeded in snapshots {
            vfs.remove_file(&unneeded).map_err(io)?;
        }
        let files = Mutex::new(SnapshotFiles { current, previous: None });
        Ok(Self {
            vfs,
            dir: dir.to_owned(),
            files,
            writing: Mutex::default(),
            is_closed: AtomicBool::new(false),
            wait: DescriptorWait::default(),
        })
    }

    pub(crate) fn vfs(&self) -> &Arc<dyn Vfs> {
        &self.vfs
    }

    /// Returns the free space in bytes. With few free inodes, it returns only as much as the files
    /// of a node would hold, so that the reserve of space includes one of inodes.
    pub(crate) fn free_space(&self) -> io::Result<u64> {
        let bytes = self.vfs.free_space(&self.dir)?;
        let inodes = self.vfs.free_inodes(&self.dir)?;
        Ok(if inodes < FEW_INODES { bytes.min(inodes * BYTES_PER_INODE) } else { bytes })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the directory for received snapshots.
    pub(crate) fn incoming(&self) -> PathBuf {
        incoming(&self.dir)
    }

    pub(crate) fn current(&self) -> Option<(SnapshotMeta, PathBuf)> {
        let files = self.files.lock();
        files.current.clone()
    }

    /// Writes a captured state and makes it the current snapshot. Returns its size. After an error,
    /// the previous snapshot remains the current one.
    pub(crate) fn write(
        &self,
        header: &SnapshotHeader,
        source: Box<dyn SnapshotSource>,
    ) -> io::Result<u64> {
        let _writing = self.writing.lock();
        if self.is_closed() {
            return Err(io::Error::other("consensus has been shut down"));
        }
        let path = path_of(&self.dir, &header.meta);
        file::write(&*self.vfs, &path, header, source, &self.is_closed)?;
        let size = self.vfs.metadata(&path)?.len;
        self.adopt(&header.meta, path);
        Ok(size)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Removes the current snapshot, after a checkpoint has replaced it.
    pub(crate) fn remove_current(&self) {
        let current = self.files.lock().current.take();
        if let Some((_, path)) = current {
            self.remove(&path);
        }
    }

    /// Interrupts the write of a snapshot and prevents later ones. On return, nothing is being
    /// written.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.wait.set_running(false);
        drop(self.writing.lock());
    }

    /// Moves a complete and synced file to the final name of snapshot `meta`. The name is durable
    /// on return.
    pub(crate) fn install_file(&self, meta: &SnapshotMeta, from: &Path) -> io::Result<()> {
        let path = path_of(&self.dir, meta);
        if from != path {
            self.vfs.rename(from, &path)?;
            self.wait.retry(|| self.vfs.sync_dir(&self.dir))?;
        }
        self.adopt(meta, path);
        Ok(())
    }

    /// Makes the durable file at `path` the current snapshot, unless a newer one exists. Removes
    /// the file that is no longer needed.
    fn adopt(&self, meta: &SnapshotMeta, path: PathBuf) {
        let mut files = self.files.lock();
        let unneeded = match &mut files.current {
            Some((current, _)) if current.last_log_id > meta.last_log_id => Some(path),
            Some((current, held)) if *held == path => {
                *current = meta.clone();
                None
            }
            current => {
                let replaced = current.replace((meta.clone(), path)).map(|(_, path)| path);
                std::mem::replace(&mut files.previous, replaced)
            }
        };
        // Workers take this lock, and a large file takes long to remove.
        drop(files);
        if let Some(path) = unneeded {
            self.remove(&path);
        }
    }

    /// Removes a file that is not needed. If this fails, the next start removes the file.
    pub(crate) fn remove(&self, path: &Path) {
        match self.vfs.remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "cannot remove an unneeded snapshot");
            }
            _ => {}
        }
    }
}

/// Returns the directory for received snapshots below the snapshot directory `dir`.
pub(crate) fn incoming(dir: &Path) -> PathBuf {
    dir.join(INCOMING)
}

/// Returns the final path of a snapshot.
pub(crate) fn path_of(dir: &Path, meta: &SnapshotMeta) -> PathBuf {
    let (next, term, node) = meta.last_log_id.map_or((0, 0, 0), |id| {
        (id.index.saturating_add(1), id.leader_id.term, id.leader_id.node_id)
    });
    dir.join(format!("{PREFIX}{next:020}-{term:020}-{node:020}{SUFFIX}"))
}

/// Returns the last entry in a snapshot, from a name that [`path_of`] created.
pub(crate) fn position(path: &Path) -> Option<LogId> {
    let name = path.file_name()?.to_str()?;
    let mut numbers =
        name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split('-').map(str::parse::<u64>);
    let (Some(Ok(next)), Some(Ok(term)), Some(Ok(node_id)), None) =
        (numbers.next(), numbers.next(), numbers.next(), numbers.next())
    else {
        return None;
    };
    Some(LogId { leader_id: LeaderId { term, node_id }, index: next.checked_sub(1)? })
}

/// Verifies a snapshot and returns its position and membership.
pub(crate) fn read_meta(vfs: &dyn Vfs, path: &Path) -> Result<SnapshotMeta, SnapshotError> {
    Ok(file::open(vfs, path)?.header.meta)
}
