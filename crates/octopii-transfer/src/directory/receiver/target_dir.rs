//! Root of a received directory: the directory itself, without its content.
//!
//! `opening` selects the name of the root, locks it and records its owner. Only a new root needs
//! a right to its parent.
//!
//! The lock is on the directory itself. It excludes other users too, and leaves no file.

mod earlier_copy;
pub(super) mod opening;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_vfs::{Attributes, DirHandle, LockGuard};
use parking_lot::Mutex;

pub(super) use self::earlier_copy::confirm_earlier_copy;
use super::hidden_files::history::CopyHistory;
use super::hidden_files::owner::OwnerRecord;
use super::hidden_files::owner_store::OwnerRecordStore;
use super::hidden_files::probe::FileSystemProbe;
use super::hidden_files::staging::StagingArea;
use super::publisher::Publisher;
use super::read_only_dir::ReadOnlyDir;
use crate::TransferError;
use crate::plan::precedence::Precedence;
use crate::receiver::partial::shared_syncs::SyncMember;
use crate::warnings::{Warnings, is_refusal};

/// An open root. Its lock excludes other transfers to the same directory, also those of other
/// users.
#[derive(Debug)]
pub(crate) struct TargetDir {
    pub(crate) base: DirHandle,
    /// Path of `base`, for functions that require a path. It comes from the policy and is trusted.
    pub(crate) base_path: PathBuf,
    /// Path of the root, below `base`.
    pub(crate) path: PathBuf,
    /// Whether this transfer has created the root.
    pub(crate) fresh: bool,
    pub(crate) staging: Arc<StagingArea>,
    pub(crate) probe: FileSystemProbe,
    pub(crate) warnings: Arc<Warnings>,
    pub(super) publisher: Publisher,
    /// `None` for releases and for `octopii rsync`, where an existing entry keeps nothing.
    pub(super) precedence: Option<Precedence>,
    /// `None` if the rules compare no times.
    pub(super) history: Option<CopyHistory>,
    /// Shared with the policy for large files.
    pub(crate) syncs_each: Arc<AtomicBool>,
    sync_member: Option<Arc<SyncMember>>,
    record: Mutex<OwnerRecordStore>,
    /// Whether the stored record is still that of the last transfer, which was complete. It stays
    /// if no file changes.
    is_record_kept: AtomicBool,
    /// Whether the policy gives the next transfer a new directory.
    is_never_updated: bool,
    /// `None` if another program has created the root, and in a dry run.
    owner: Option<OwnerRecord>,
    /// `None` in a dry run.
    lock: Option<Arc<dyn LockGuard>>,
    /// The same directory as `base` in a dry run.
    read_only: Option<Arc<ReadOnlyDir>>,
}

impl TargetDir {
    /// See [`TransferPlan::only_compares`](crate::TransferPlan::only_compares).
    pub(crate) fn only_compares(&self) -> bool {
        self.precedence.is_some_and(|precedence| precedence.only_compares)
    }

    /// Returns whether other transfers and programs can write to the root at the same time.
    pub(crate) fn is_shared(&self) -> bool {
        self.staging.kind.is_shared()
    }

    /// Returns the part of a path behind the root. Compares bytes, because it runs for each entry.
    pub(crate) fn within<'a>(&self, path: &'a Path) -> &'a Path {
        match path.as_os_str().as_bytes().strip_prefix(self.path.as_os_str().as_bytes()) {
            Some(rest @ [] | [b'/', rest @ ..]) => Path::new(OsStr::from_bytes(rest)),
            _ => path,
        }
    }

    /// Returns whether each file and directory needs a sync of its own.
    pub(crate) fn syncs_each(&self) -> bool {
        self.syncs_each.load(Ordering::Relaxed)
    }

    /// Prepares an existing directory for its entries: makes it writable, and enters its mount.
    /// Blocks.
    pub(crate) fn enter(&self, dir: &Path, found: &Attributes) -> io::Result<()> {
        if found.mode & 0o700 != 0o700 {
            match self.base.set_attributes(dir, found.mode | 0o700, None) {
                // The directory of another user can be writable all the same.
                Err(e) if !is_refusal(&e) => return Err(e),
                _ => {}
            }
        }
        if self.staging.enter(dir)?
            && !self.base.is_file_system_sync_reliable()
            && !self.syncs_each()
        {
            // The files so far rely on this sync.
            self.base.sync_file_system()?;
            self.syncs_each.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Records that the directory is unfinished, unless that is recorded. Call it before a file
    /// changes. Blocks.
    pub(crate) fn prepare_change(&self) -> io::Result<()> {
        if let Some(owner) = &self.owner
            && self.is_record_kept.load(Ordering::Relaxed)
        {
            self.record.lock().write(owner)?;
            self.is_record_kept.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Keeps other transfers from waiting for this one at their syncs.
    pub(crate) fn stop_sharing_syncs(&self) {
        if let Some(member) = &self.sync_member {
            member.leave();
        }
    }

    /// Returns a handle to the lock, for work that can continue after the transfer has ended.
    pub(crate) fn lock(&self) -> impl Send + use<> {
        self.lock.clone()
    }

    /// Fails if this is a dry run and its outcome cannot be predicted.
    pub(crate) fn check_predictable(&self) -> Result<(), TransferError> {
        self.read_only.as_ref().map_or(Ok(()), |dir| dir.check())
    }

    /// In a dry run, fails if a real transfer could not create `path` in its directory, which must
    /// exist. A dry run does not check the permission to delete. Blocks.
    pub(crate) fn predict_creation(&self, path: &Path) -> io::Result<()> {
        // A dry run of rsync does not look at permissions.
        if self.read_only.is_none() || self.is_shared() {
            return Ok(());
        }
        let dir = path.parent().unwrap_or(Path::new(""));
        let Err(error) = self.base.check_writable(dir) else { return Ok(()) };
        let user = rustix::process::geteuid().as_raw();
        let is_own = self.base.status(dir)?.owner.is_some_and(|(owner, _)| owner == user);
        // `enter` makes such a directory writable, except the one above the root.
        let is_opened =
            is_own && path != self.path && error.kind() == io::ErrorKind::PermissionDenied;
        if is_opened { Ok(()) } else { Err(error) }
    }

    /// Records that the transfer has ended, and removes all hidden files. Durable when this
    /// returns. Blocks.
    ///
    /// A directory that `has_gaps` stays unfinished, so that the next transfer can fill them under
    /// every policy.
    pub(crate) fn complete(&mut self, has_gaps: bool) -> io::Result<()> {
        if let Some(history) = &mut self.history {
            history.end(has_gaps);
        }
        if let Some(owner) = &mut self.owner {
            owner.complete = !has_gaps || self.is_never_updated;
        }
        Arc::clone(&self.staging).finish(|| self.write_last_owner())?;
        self.remove_beside();
        self.stop_sharing_syncs();
        Ok(())
    }

    /// Removes the hidden files of a failed transfer, except partial files. If all entries are
    /// settled, nothing is left to resume, and the files of earlier transfers go too. Blocks.
    pub(crate) fn abandon(&self, is_settled: bool) -> io::Result<()> {
        self.stop_sharing_syncs();
        if is_settled && !self.needs_staging_dir() {
            return self.staging.finish(|| Ok(()));
        }
        self.staging.abandon(self.needs_staging_dir())
    }

    /// Without a creation time, only the staging directory shows after an interruption that this is
    /// still the same directory.
    fn needs_staging_dir(&self) -> bool {
        self.owner.is_some_and(|owner| !owner.has_creation_time())
    }

    fn remove_beside(&self) {
        if let Err(e) = self.record.lock().remove_beside() {
            tracing::warn!(dir = %self.base_path.display(), "cannot remove hidden files: {e}");
        }
    }

    fn write_first_owner(&mut self) -> io::Result<()> {
        let Some(owner) = &mut self.owner else { return Ok(()) };
        if *self.is_record_kept.get_mut() {
            return Ok(());
        }
        owner.observe(&*self.base, &self.path)?;
        self.record.get_mut().write(owner)
    }

    fn write_last_owner(&mut self) -> io::Result<()> {
        let Some(owner) = &mut self.owner else { return Ok(()) };
        if *self.is_record_kept.get_mut() && owner.complete {
            return Ok(());
        }
        owner.observe(&*self.base, &self.path)?;
        owner.take_samples(&*self.base, &self.path);
        self.record.get_mut().write(owner)
    }
}
