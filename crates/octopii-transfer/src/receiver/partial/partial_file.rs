//! Partial files.
//!
//! A partial file has a hidden name during the transfer. It gets its final name when the content is
//! complete, and is removed if the transfer fails. If the transfer can be resumed, the file and its
//! journal are kept for some time.
//!
//! A partial file has one descriptor. Locks on SMB are mandatory. Writes that bypass the cache set
//! `O_DIRECT` on that descriptor.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use octopii_vfs::internal::create_dir_all_durable;
use octopii_vfs::{FileHandle, FileKind, LockGuard, Status, Vfs};

use crate::protocol::abort::AbortFlag;
use crate::protocol::name::check_file_name;
use crate::receiver::partial::identity::{PartialIdentity, PartialNaming};
use crate::receiver::partial::journal::{Journal, ResumedContent};
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::shared_syncs::{SharedSync, sync_with};
use crate::receiver::policy::file_name::{LatestNumbers, numbered, unsupported_name};
use crate::{Existing, FailureCode, TransferError};

/// Maximum number of numbered names that other transfers can take first.
const NAME_ATTEMPTS: u32 = 1000;

/// A partial file in its destination directory. Dropping it removes the file, unless it is kept for
/// resuming. All functions block the thread.
///
/// The file is locked as long as this value exists. Therefore, a sweep removes only files of dead
/// processes, even if it runs in another process.
#[derive(Debug)]
pub(crate) struct PartialFile {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    path: PathBuf,
    file: FileHandle,
    journal: Option<PathBuf>,
    named: bool,
    fate: PartialRetention,
    lock: Arc<dyn LockGuard>,
    /// The files with which it can share its syncs.
    pub(crate) group: Option<SharedSync>,
    /// Once this is set, the file no longer gets its final name.
    pub(crate) abort: AbortFlag,
    naming: PartialNaming,
}

/// The user who owns a file, and the number of its names. A planted file differs from a new one.
#[derive(PartialEq, Eq)]
pub(super) struct Ownership {
    pub(super) user: Option<u32>,
    links: u64,
}

impl Ownership {
    pub(super) fn of(status: &Status) -> Self {
        Self { user: status.owner.map(|(user, _)| user), links: status.links }
    }

    fn of_file(file: &FileHandle) -> io::Result<Self> {
        Ok(Self::of(&file.inode()?.status()?))
    }

    /// Returns that of a new file in `dir`. It takes a probe, because network file systems map
    /// users.
    pub(super) fn of_new_file(vfs: &Arc<dyn Vfs>, dir: &Path) -> Result<Self, TransferError> {
        let probe = PartialFile::create(vfs, dir)?;
        Self::of_file(&probe.file).map_err(|e| TransferError::store("creating a file in", dir, e))
    }
}

/// Whether a partial file is kept when no transfer uses it. The decision to remove it is final.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartialRetention(Arc<AtomicU8>);

const UNDECIDED: u8 = 0;
const KEPT: u8 = 1;
const REMOVED: u8 = 2;

impl PartialRetention {
    /// Keeps the file, unless it was decided to remove it.
    pub(crate) fn keep(&self) {
        // An error means that the decision was made before.
        let _ = self.0.compare_exchange(UNDECIDED, KEPT, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn remove(&self) {
        self.0.store(REMOVED, Ordering::Relaxed);
    }

    fn is_kept(&self) -> bool {
        self.0.load(Ordering::Relaxed) == KEPT
    }
}

impl PartialFile {
    /// Creates a partial file, and its directory if that is missing.
    pub(crate) fn create(vfs: &Arc<dyn Vfs>, dir: &Path) -> Result<Self, TransferError> {
        let mut attempts = 0;
        loop {
            create_missing_dir(&**vfs, dir)?;
            let path = PartialName::random().file_in(dir);
            match Self::open(vfs, dir, &path, None) {
                Ok(created) => return Ok(created),
                // A sweep was faster than the lock. Try another name.
                Err(e)
                    if attempts < 3
                        && matches!(
                            e.kind(),
                            io::ErrorKind::WouldBlock | io::ErrorKind::NotFound
                        ) =>
                {
                    attempts += 1;
                }
                Err(e) => {
                    // Remove an incomplete file. If that fails too, the next sweep removes it.
                    let _ = vfs.remove_file(&path);
                    return Err(TransferError::store("creating a file in", dir, e));
                }
            }
        }
    }

    /// Replaces the handle with the one that `cover` returns for it.
    pub(crate) fn behind(
        mut self,
        cover: impl FnOnce(FileHandle) -> io::Result<FileHandle>,
    ) -> Result<Self, TransferError> {
        self.file = cover(Arc::clone(&self.file))
            .map_err(|e| TransferError::store("writing", &self.path, e))?;
        Ok(self)
    }

    /// Opens the partial file of resumable content with its journal, or creates both.
    ///
    /// Also returns the content that an earlier transfer has left. Returns `None` if the caller
    /// must try again, for example because the file is in use.
    pub(crate) fn open_resumable(
        vfs: &Arc<dyn Vfs>,
        dir: &Path,
        identity: &PartialIdentity,
        cover: impl FnOnce(FileHandle) -> io::Result<FileHandle>,
    ) -> Result<Option<(Self, Journal, ResumedContent)>, TransferError> {
        let Some((temporary, journal)) = Self::open_with_journal(vfs, dir, identity)? else {
            return Ok(None);
        };
        let failed = |e| TransferError::store("creating a file in", dir, e);
        let is_new = temporary.file.is_empty().map_err(failed)?;
        if !is_new && identity.is_for_any_sender && temporary.reset_metadata().is_err() {
            // The drop removes the file.
            return Ok(None);
        }
        let temporary = temporary.behind(cover)?;

        let stored = temporary.file.len().map_err(failed)?;
        // The end of a longer version must not remain behind the new content.
        if identity.header.size.is_none_or(|size| stored <= size) {
            match Journal::resume(identity.header, FileHandle::clone(&journal), stored) {
                Ok(Some((journal, prefix))) => {
                    temporary.fate.keep();
                    return Ok(Some((temporary, journal.in_dir(vfs, dir), prefix)));
                }
                Ok(None) => {}
                Err(e) => tracing::warn!(dir = %dir.display(), "cannot read a journal: {e}"),
            }
        }

        if !is_new {
            // The content is useless, and the file can have the metadata of another version. The
            // drop removes it.
            return Ok(None);
        }
        let journal = Journal::begin(identity.header, journal).map_err(failed)?;
        Ok(Some((temporary, journal.in_dir(vfs, dir), ResumedContent::default())))
    }

    /// Opens or creates a partial file and its journal. Returns `None` if they are not available.
    fn open_with_journal(
        vfs: &Arc<dyn Vfs>,
        dir: &Path,
        identity: &PartialIdentity,
    ) -> Result<Option<(Self, FileHandle)>, TransferError> {
        create_missing_dir(&**vfs, dir)?;
        let path = identity.name.file_in(dir);
        let journal_path = identity.name.journal_in(dir);
        let is_unavailable = |e: &io::Error, path: &Path| match e.kind() {
            // Another transfer has the lock, or has just removed the file.
            io::ErrorKind::WouldBlock | io::ErrorKind::NotFound => true,
            // A process has ended after it had given the file a mode that forbids reading.
            io::ErrorKind::PermissionDenied => vfs.metadata(path).is_ok(),
            // Another user has put a symlink or a directory there.
            _ => vfs.metadata(path).is_ok_and(|found| found.kind != FileKind::File),
        };
        let failed = |e| TransferError::store("creating a file in", dir, e);

        let mut temporary = match Self::open(vfs, dir, &path, Some(journal_path.clone())) {
            Err(e) if is_unavailable(&e, &path) => return Ok(None),
            other => other.map_err(failed)?,
        };
        temporary.naming = identity.naming;
        // The lock is not needed, but this call follows no symlink.
        let (journal, _) = match vfs.open_locked(&journal_path) {
            Err(e) if is_unavailable(&e, &journal_path) => return Ok(None),
            other => other.map_err(failed)?,
        };

        if identity.naming == PartialNaming::Destination {
            let own = Ownership::of_new_file(vfs, dir)?;
            let is_own = |file| Ownership::of_file(file).is_ok_and(|found| found == own);
            if !is_own(&temporary.file) || !is_own(&journal) {
                temporary.discard_foreign();
                return Ok(None);
            }
        }
        Ok(Some((temporary, journal)))
    }

    /// Removes the names of a file that another user can have planted. A sticky directory refuses
    /// that, and the transfer then does without this file.
    fn discard_foreign(mut self) {
        self.named = false;
        for path in self.journal.iter().chain([&self.path]) {
            if let Err(e) = self.vfs.remove_file(path) {
                tracing::debug!(path = %path.display(), "cannot remove a foreign file: {e}");
            }
        }
    }

    /// Gives the file the owner, mode and extended attributes of a new one. It can have those of
    /// its earlier source, if it was complete.
    fn reset_metadata(&self) -> io::Result<()> {
        let new = Self::create(&self.vfs, &self.dir).map_err(io::Error::other)?;
        let new = new.file.inode()?;
        let own = self.file.inode()?;

        let wanted = new.status()?;
        if let Some((user, group)) = wanted.owner
            && own.status()?.owner != wanted.owner
        {
            own.set_owner(user, group)?;
        }

        let found = own.extended_attributes()?;
        let inherited = new.extended_attributes()?;
        for (name, _) in found.iter().filter(|it| !inherited.iter().any(|other| other.0 == it.0)) {
            own.set_extended_attribute(name, None)?;
        }
        for (name, value) in inherited.iter().filter(|it| !found.contains(it)) {
            own.set_extended_attribute(name, Some(value))?;
        }

        if own.status()?.attributes.mode != wanted.attributes.mode {
            own.set_mode(wanted.attributes.mode)?;
        }
        Ok(())
    }

    fn open(
        vfs: &Arc<dyn Vfs>,
        dir: &Path,
        path: &Path,
        journal: Option<PathBuf>,
    ) -> io::Result<Self> {
        let (file, lock) = vfs.open_locked(path)?;
        Ok(Self {
            vfs: Arc::clone(vfs),
            dir: dir.to_owned(),
            path: path.to_owned(),
            file,
            journal,
            named: true,
            fate: PartialRetention::default(),
            lock: lock.into(),
            group: None,
            abort: AbortFlag::default(),
            naming: PartialNaming::Secret,
        })
    }

    /// Sets whether the file is kept for resuming when this value is dropped.
    pub(crate) fn set_keep(&mut self, keep: bool) {
        match keep {
            true => self.fate.keep(),
            false => self.fate.remove(),
        }
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.fate.is_kept()
    }

    /// Returns a handle with which another thread can keep the file.
    pub(crate) fn fate(&self) -> PartialRetention {
        self.fate.clone()
    }

    pub(crate) fn is_resumable(&self) -> bool {
        self.journal.is_some()
    }

    /// Returns the lock. The file is locked until the last clone is dropped.
    pub(crate) fn lock(&self) -> &Arc<dyn LockGuard> {
        &self.lock
    }

    pub(crate) fn vfs(&self) -> &Arc<dyn Vfs> {
        &self.vfs
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn file(&self) -> &FileHandle {
        &self.file
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the free space on the file system, in bytes.
    pub(crate) fn free_space(&self) -> Result<u64, TransferError> {
        let failed = |e| TransferError::store("reading the free space of", &self.dir, e);
        self.vfs.free_space(&self.dir).map_err(failed)
    }

    /// Gives the file its final name, and returns its path. If the name is taken and `find_equal`
    /// returns another file, removes this one instead.
    ///
    /// With `durable`, syncs content and metadata before the rename, and the directory after it.
    /// If the directory cannot be synced, the file keeps its name, and is passed to `on_unsynced`.
    pub(crate) fn publish(
        mut self,
        name: &OsStr,
        existing: Existing,
        latest: &LatestNumbers,
        durable: bool,
        find_equal: &dyn Fn() -> Option<PathBuf>,
        on_unsynced: &dyn Fn(&FileHandle),
    ) -> Result<PathBuf, TransferError> {
        if durable {
            self.sync(|| self.file.sync_all())
                .map_err(|e| TransferError::store("syncing", &self.path, e))?;
        }
        if self.abort.is_set() {
            self.fate = PartialRetention::default();
            // The next transfer would take a file with the owner of its source for a planted one.
            let is_reusable =
                self.naming != PartialNaming::Destination || self.reset_metadata().is_ok();
            self.set_keep(self.is_resumable() && is_reusable);
            return Err(TransferError::ShuttingDown);
        }
        let placement = match existing {
            Existing::Replace => Placement::Renamed(self.replace(name)?),
            _ => self.rename_to_free_name(name, existing, latest, find_equal)?,
        };
        let path = match placement {
            Placement::Renamed(path) => path,
            Placement::Redundant(equal) => return Ok(equal),
        };
        self.named = false;
        if self.naming != PartialNaming::Staging {
            self.remove_journal();
        }
        if durable && let Err(e) = self.sync(|| sync_dir_and_name(&*self.vfs, &self.dir)) {
            // Another transfer of the same content can have found the file, and acknowledged it.
            on_unsynced(&self.file);
            return Err(TransferError::store("syncing the directory", &self.dir, e));
        }
        Ok(path)
    }

    fn sync(&self, own: impl Fn() -> io::Result<()>) -> io::Result<()> {
        sync_with(self.group.as_ref(), own)
    }

    fn remove_journal(&self) {
        if let Some(journal) = &self.journal
            && let Err(e) = self.vfs.remove_file(journal)
        {
            tracing::warn!(path = %journal.display(), "cannot remove a journal: {e}");
        }
    }

    fn replace(&self, name: &OsStr) -> Result<PathBuf, TransferError> {
        let path = self.dir.join(name);
        // The entry can have changed during the transfer.
        check_name_is_free(&*self.vfs, &path, Existing::Replace)?;
        self.vfs.rename(&self.path, &path).map_err(|e| rename_error(name, &path, e))?;
        Ok(path)
    }

    /// Truncates the file to `len` bytes, and releases the space that was reserved behind them.
    pub(crate) fn cut(&self, len: u64) -> Result<(), TransferError> {
        self.file.set_len(len).map_err(|e| TransferError::store("truncating", &self.path, e))
    }

    /// Returns the disk space of the file, in bytes.
    pub(crate) fn stored(&self) -> Result<u64, TransferError> {
        self.file.allocated_bytes().map_err(|e| TransferError::store("looking at", &self.path, e))
    }

    /// Renames the file, and replaces no other. If the name exists and the policy keeps both files,
    /// tries the next number. Each attempt is atomic.
    fn rename_to_free_name(
        &self,
        name: &OsStr,
        existing: Existing,
        latest: &LatestNumbers,
        find_equal: &dyn Fn() -> Option<PathBuf>,
    ) -> Result<Placement, TransferError> {
        let path = |n| self.dir.join(numbered(name, n));
        let mut attempts = NAME_ATTEMPTS;
        let mut n = 0;
        loop {
            match self.vfs.rename_no_replace(&self.path, &path(n)) {
                Ok(()) => {
                    latest.set(path(0), n);
                    return Ok(Placement::Renamed(path(n)));
                }
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists && attempts > 0 => attempts -= 1,
                Err(e) => return Err(rename_error(name, &path(n), e)),
            }
            if existing != Existing::KeepBoth {
                return find_equal().map(Placement::Redundant).ok_or_else(|| existing.refusal());
            }

            // The number is chosen before the search. So an equal file that the search misses takes
            // that number, and the next round finds it, even if another process has stored it.
            let taken = latest.taken(&path(0), |n| self.vfs.metadata(&path(n)).is_ok());
            n = taken.last().map_or(n, |last| n.max(*last)) + 1;
            if let Some(equal) = find_equal() {
                return Ok(Placement::Redundant(equal));
            }
        }
    }
}

/// What has become of a complete partial file.
enum Placement {
    Renamed(PathBuf),
    /// The file at this path has the same content.
    Redundant(PathBuf),
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.named {
            return;
        }
        if self.fate.is_kept() {
            if let Err(e) = release_reserved_space(&self.file) {
                tracing::warn!(path = %self.path.display(), "cannot release reserved space: {e}");
            }
            return;
        }
        if let Err(e) = self.vfs.remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), "cannot remove a temporary file: {e}");
        }
        self.remove_journal();
    }
}

/// Releases the space that is reserved behind the end of a file. Setting the same length again has
/// this effect.
pub(super) fn release_reserved_space(file: &FileHandle) -> io::Result<()> {
    file.set_len(file.len()?)
}

/// Syncs a directory, and its name in its parent. Another transfer, or a process that was killed,
/// can have created it without that sync.
pub(crate) fn sync_dir_and_name(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    vfs.sync_dir(dir)?;
    create_dir_all_durable(vfs, dir)
}

/// Creates a missing directory durably. An existing one costs no sync until a file in it must be
/// durable.
fn create_missing_dir(vfs: &dyn Vfs, dir: &Path) -> Result<(), TransferError> {
    match vfs.metadata(dir) {
        Ok(found) if found.kind != FileKind::File => vfs.create_dir_all(dir),
        _ => create_dir_all_durable(vfs, dir),
    }
    .map_err(|e| TransferError::store("creating the directory", dir, e))
}

/// Checks that a name from a policy stays within its directory.
pub(crate) fn check_destination_name(name: &str) -> Result<(), TransferError> {
    check_file_name(name).map_err(|reason| {
        let message = format!("{reason}; send the file under another name");
        TransferError::unacceptable(FailureCode::BadName, message)
    })
}

/// Refuses an existing name if the policy does. A file replaces only a regular file: other programs
/// depend on links, devices, pipes and sockets, and the sender expects that the content reaches
/// their target.
pub(crate) fn check_name_is_free(
    vfs: &dyn Vfs,
    path: &Path,
    existing: Existing,
) -> Result<(), TransferError> {
    // Without the directory, or without access to it, opening the destination decides.
    let Ok(found) = vfs.metadata(path) else { return Ok(()) };
    let what = match (existing, found.kind) {
        (Existing::KeepBoth, _) | (Existing::Replace, FileKind::File) => return Ok(()),
        (Existing::Skip | Existing::Refuse, _) => return Err(existing.refusal()),
        (Existing::Replace, FileKind::Directory) => "a directory",
        (Existing::Replace, FileKind::Other) => "a symlink, a device, a pipe or a socket",
    };
    let message = format!(
        "{what} has this name at the receiver, and only regular files are replaced: remove it there, or use another name"
    );
    Err(TransferError::unacceptable(FailureCode::Exists, message))
}

/// Converts an error of renaming a file to the name from the policy.
fn rename_error(name: &OsStr, path: &Path, error: io::Error) -> TransferError {
    match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::InvalidFilename => {
            TransferError::unacceptable(FailureCode::BadName, unsupported_name(name))
        }
        _ => TransferError::store("renaming the file to", path, error),
    }
}

#[cfg(test)]
mod tests;
