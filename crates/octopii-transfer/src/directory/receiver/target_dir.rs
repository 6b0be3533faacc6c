//! Root of a received directory: the directory itself, without its content.
//!
//! This module selects the name of the root, locks it and records its owner. Only a new root needs
//! a right to its parent.
//!
//! The lock is on the directory itself. It excludes other users too, and leaves no file.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_vfs::{Attributes, DirHandle, EntryKind, LockGuard, create_dir_all_durable};

use super::destination::TreeDestination;
use super::place::kind::RootKind;
use super::place::numbers::Numbers;
use super::place::owner::{Owner, WriteRequest};
use super::place::probe::Probe;
use super::place::record::Record;
use super::place::staging::Staging;
use super::read_only_dir::ReadOnlyDir;
use crate::directory::path::{check_entry_name, is_own_name};
use crate::receiver::policy::file_name::number_at;
use crate::shared::Shared;
use crate::warnings::{Warnings, is_refusal};
use crate::{Existing, FailureCode, TransferError, display_path};

/// An open root. Its lock excludes other transfers to the same directory, also those of other
/// users.
#[derive(Debug)]
pub(crate) struct Root {
    pub(crate) base: DirHandle,
    /// Path of `base`, for functions that require a path. It comes from the policy and is trusted.
    pub(crate) base_path: PathBuf,
    /// Path of the root, below `base`.
    pub(crate) path: PathBuf,
    /// Whether this transfer has created the root.
    pub(crate) fresh: bool,
    pub(crate) staging: Arc<Staging>,
    pub(crate) probe: Probe,
    pub(crate) warnings: Arc<Warnings>,
    /// Shared with the policy for large files.
    pub(crate) syncs_each: Arc<AtomicBool>,
    record: Record,
    /// `None` if another program has created the root, and in a dry run.
    owner: Option<Owner>,
    /// Empty in a dry run.
    locks: Arc<Vec<Box<dyn LockGuard>>>,
    /// The same directory as `base` in a dry run.
    read_only: Option<Arc<ReadOnlyDir>>,
}

/// The search for a name that the sender may write to.
struct Opening<'a> {
    shared: &'a Shared,
    to: &'a TreeDestination,
    claim: &'a WriteRequest,
    base: DirHandle,
    /// Path of `base`, without symbolic links.
    real_path: PathBuf,
    kind: RootKind,
}

/// The root of the transfer, or the reason why the name belongs to something else.
type Tried<T> = Result<Result<T, &'static str>, TransferError>;

impl Root {
    /// Selects the name of the root, creates the root if necessary, and locks it. Blocks.
    ///
    /// In a dry run, this changes and locks nothing.
    pub(crate) fn open(
        shared: &Shared,
        to: &TreeDestination,
        claim: &WriteRequest,
        kind: RootKind,
    ) -> Result<Self, TransferError> {
        let vfs = &*shared.vfs;
        let wanted = to.name.as_os_str();
        if let Err(why) = check_entry_name(wanted.as_bytes()) {
            let message =
                format!("the directory's name cannot be used: {why}; send it under another name");
            return Err(TransferError::unacceptable(FailureCode::BadName, message));
        }
        let store = |doing, e| TransferError::store(doing, &to.dir, e);
        if !claim.dry_run {
            create_dir_all_durable(vfs, &to.dir).map_err(|e| store("creating directory", e))?;
        }
        let opened = vfs.canonicalize(&to.dir).and_then(|path| Ok((vfs.open_dir(&path)?, path)));
        let (base, real_path) = opened.map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => {
                let message =
                    "the receiver has no directory for received directories yet: everything would be sent";
                TransferError::unacceptable(FailureCode::Rejected, message)
            }
            _ => store("opening directory", e),
        })?;
        let base = match &kind {
            RootKind::Shared(root) => {
                root.open(base, &real_path).map_err(|e| store("opening directory", e))?
            }
            RootKind::Recorded | RootKind::Unrecorded => base,
        };
        let read_only = claim.dry_run.then(|| Arc::new(ReadOnlyDir::new(Arc::clone(&base))));
        let base = read_only.clone().map_or(base, |dir| dir as DirHandle);
        let opening = Opening { shared, to, claim, base, real_path, kind };
        let root = match &opening.kind {
            RootKind::Shared(root) => opening.share(root.is_new())?,
            RootKind::Recorded | RootKind::Unrecorded => opening.claim_name()?,
        };
        Ok(Self { read_only, ..root })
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

    /// Returns a handle to the lock, for work that can continue after the transfer has ended.
    pub(crate) fn lock(&self) -> impl Send + use<> {
        Arc::clone(&self.locks)
    }

    /// Fails if this is a dry run and its outcome cannot be predicted.
    pub(crate) fn check_predictable(&self) -> Result<(), TransferError> {
        self.read_only.as_ref().map_or(Ok(()), |dir| dir.check())
    }

    /// In a dry run, fails if a real transfer could not create `path` in its directory, which must
    /// exist. Blocks.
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

    /// Records that the transfer is complete, and removes all hidden files. Durable when this
    /// returns. Blocks.
    pub(crate) fn complete(&mut self) -> io::Result<()> {
        if let Some(owner) = &mut self.owner {
            owner.complete = true;
        }
        Arc::clone(&self.staging).finish(|| self.write_owner())?;
        self.remove_beside();
        Ok(())
    }

    /// Removes the hidden files of a failed transfer, except partial files. If all entries are
    /// settled, nothing is left to resume, and the files of earlier transfers go too. Blocks.
    pub(crate) fn abandon(&self, is_settled: bool) -> io::Result<()> {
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

    fn remove_beside(&mut self) {
        // An open lock file would keep its directory on a network file system.
        if let Some(locks) = Arc::get_mut(&mut self.locks) {
            locks.truncate(1);
        }
        if let Err(e) = self.record.remove_beside() {
            tracing::warn!(dir = %self.base_path.display(), "cannot remove hidden files: {e}");
        }
    }

    fn write_owner(&mut self) -> io::Result<()> {
        let Some(owner) = &mut self.owner else { return Ok(()) };
        owner.observe(&*self.base, &self.path)?;
        self.record.write(owner)
    }
}

impl Opening<'_> {
    /// Uses the base itself as the root.
    fn share(&self, is_new: bool) -> Result<Root, TransferError> {
        let path = Path::new("");
        let record = Record::new(&self.shared.vfs, None, &self.base, &self.real_path, path);
        let root = self.root(path, is_new, record, None, Vec::new());
        let is_entered = match root.staging.enter(path) {
            Ok(_) => true,
            // A directory that cannot be listed can be writable all the same.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => false,
            Err(e) => return Err(TransferError::store("opening", &self.to.dir, e)),
        };
        root.syncs_each
            .store(!is_entered || !root.base.is_file_system_sync_reliable(), Ordering::Relaxed);
        Ok(root)
    }

    /// Locks the first name that the sender may write to: the wanted one, or one with a number.
    fn claim_name(&self) -> Result<Root, TransferError> {
        let Self { shared, to, claim, .. } = self;
        let wanted = to.name.as_os_str();
        let numbers = Numbers::new(
            &*shared.vfs,
            shared.options.state_dir.as_deref(),
            &self.real_path.join(wanted),
        );
        let mut mismatch = None;
        for n in numbers.candidates(claim) {
            // The user expects a mirror under the name. A copy beside it would leave the old
            // content in use.
            let refusal = if claim.delete && !claim.is_fresh { mismatch } else { None };
            match self.try_name(Path::new(&number_at(wanted, wanted.len(), n)), refusal)? {
                Ok(root) => {
                    root.owner.iter().for_each(|owner| numbers.note(n, owner));
                    return Ok(root);
                }
                Err(why) => mismatch = mismatch.or(Some(why)),
            }
        }
        let message = "all numbered names of the directory exist; send it under another name";
        Err(TransferError::unacceptable(FailureCode::Rejected, message))
    }

    /// `refusal` is set if the root must not be created.
    fn try_name(&self, path: &Path, refusal: Option<&'static str>) -> Tried<Root> {
        let Self { shared, to, claim, base, real_path, .. } = self;
        let store = |doing, e| TransferError::store(doing, to.dir.join(path), e);
        let mut record =
            Record::new(&shared.vfs, shared.options.state_dir.as_deref(), base, real_path, path);
        let is_recorded = matches!(self.kind, RootKind::Recorded);
        let mut is_created = false;
        match (base.attributes(path).map(|found| found.kind), refusal) {
            // The directory of another sender is not even locked.
            (Ok(EntryKind::Directory), _) => {
                if let Err(why) = self.check_owner(path, &mut record)? {
                    return Ok(Err(why));
                }
            }
            (Ok(EntryKind::Link), _) if to.existing == Existing::Replace => {
                let message = "the name exists at the receiver as a symbolic link, which is never followed; send it \
                               under the name of the link's target";
                return Err(TransferError::unacceptable(FailureCode::Exists, message));
            }
            (Ok(_), _) if to.existing != Existing::KeepBoth => return Err(to.existing.refusal()),
            (Ok(_), _) => return Ok(Err("it is not a directory")),
            (Err(e), _) if e.kind() != io::ErrorKind::NotFound => {
                return Err(store("looking at", e));
            }
            (Err(_), Some(why)) => return Err(not_mirrored(&to.name, why)),
            (Err(_), None) if claim.dry_run => {
                return Ok(Ok(self.root(path, true, record, None, Vec::new())));
            }
            (Err(_), None) => {
                if is_recorded {
                    record.announce();
                }
                match base.create_dir(path) {
                    Err(e) if e.kind() == io::ErrorKind::AlreadyExists => return Err(busy()),
                    created => created.map_err(|e| store("creating", e))?,
                }
                is_created = true;
            }
        }
        let locks = match self.lock(path, &record) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Err(busy()),
            locks => locks.map_err(|e| store("locking", e))?,
        };
        // Another transfer can have come before the lock.
        let fresh = is_created && is_empty(base, path);
        let owner = match fresh {
            true => is_recorded.then(|| Owner::new(claim)),
            false => match self.check_owner(path, &mut record)? {
                Ok(owner) => owner,
                Err(why) => return Ok(Err(why)),
            },
        };
        let mut root = self.root(path, fresh, record, owner, locks);
        let is_mount = root.staging.enter(path).map_err(|e| store("opening", e))?;
        root.syncs_each.store(!base.is_file_system_sync_reliable(), Ordering::Relaxed);
        let found = base.attributes(path).map_err(|e| store("looking at", e))?;
        root.enter(path, &found).map_err(|e| store("opening", e))?;
        if claim.dry_run {
            return Ok(Ok(root));
        }
        root.write_owner().map_err(|e| store("storing the owner of", e))?;
        if !root.staging.continues_earlier() {
            root.remove_beside();
        }
        match base.sync_dir(Path::new("")) {
            // The parent has no news for a mount point. Without the right to read it, it cannot be
            // synced.
            Err(e) if !is_mount && e.kind() != io::ErrorKind::PermissionDenied => {
                return Err(store("syncing the directory of", e));
            }
            _ => {}
        }
        if root.needs_staging_dir() {
            root.staging.begin();
        }
        Ok(Ok(root))
    }

    fn root(
        &self,
        path: &Path,
        fresh: bool,
        record: Record,
        owner: Option<Owner>,
        locks: Vec<Box<dyn LockGuard>>,
    ) -> Root {
        let Self { shared, base, claim, .. } = self;
        let has_partial_files = |dir: &PathBuf| {
            base.list(dir).is_ok_and(|mut names| names.any(|name| is_own_name(name.as_bytes())))
        };
        let earlier = Some(record.beside()).filter(has_partial_files);
        let is_incomplete = owner.map(|owner| !fresh && !owner.complete);
        let started = |owner| Owner { complete: false, transfer: Some(claim.transfer), ..owner };
        let kind = self.kind.clone();
        let staging =
            Staging::new(shared, base, &self.real_path, path, is_incomplete, kind, claim.delete);
        let staging = Arc::new(staging.continuing_in(earlier));
        Root {
            base: Arc::clone(base),
            base_path: self.to.dir.clone(),
            path: path.to_owned(),
            fresh,
            probe: Probe::new(base, &staging, claim.dry_run),
            staging,
            warnings: Arc::default(),
            syncs_each: Arc::default(),
            record,
            owner: if claim.dry_run { None } else { owner.map(started) },
            locks: Arc::new(locks),
            read_only: None,
        }
    }

    /// Locks the directory. Also takes the lock of version 0.1.0, if that has received the
    /// directory.
    fn lock(&self, path: &Path, record: &Record) -> io::Result<Vec<Box<dyn LockGuard>>> {
        if self.claim.dry_run {
            return Ok(Vec::new());
        }
        let mut locks = Vec::from_iter(self.base.lock_dir(path)?);
        let earlier = record.beside().join("lock");
        if self.base.attributes(&earlier).is_ok() {
            match self.shared.vfs.lock(&self.real_path.join(earlier)) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Err(e),
                // Without a right to the parent, the lock of the directory has to do.
                lock => locks.extend(lock),
            }
        }
        Ok(locks)
    }

    /// Checks that the sender may update the existing directory. Returns its record, if Octopii has
    /// created it.
    fn check_owner(&self, path: &Path, record: &mut Record) -> Tried<Option<Owner>> {
        let Self { to, claim, base, .. } = self;
        let found =
            record.find().map_err(|e| TransferError::store("looking at", to.dir.join(path), e))?;
        let ours = found.ok_or("the receiver has no record that it received it");
        let ours = ours.and_then(|owner| owner.check_sender(claim).map(|()| owner));
        let owner = match (to.existing, ours) {
            (Existing::Replace, Ok(owner)) => owner,
            (Existing::KeepBoth, Ok(owner)) if !claim.is_fresh => owner,
            // The sender continues an incomplete transfer. Or it repeats a complete one, because it
            // has lost the acknowledgement.
            (_, Ok(owner)) if !owner.complete || owner.transfer == Some(claim.transfer) => owner,
            // A transfer crashed directly after it had created the root. An empty directory is also
            // safe to use if another program created it.
            _ if (claim.uses_empty || found.is_none() && record.is_announced())
                && is_empty(base, path) =>
            {
                Owner::new(claim)
            }
            // Another node has sent the same named source, which stays with its first node.
            (Existing::Replace, Err(_))
                if found.is_some_and(|it| {
                    it.source == claim.source && it.node != claim.peer.node_id
                }) =>
            {
                return Ok(Ok(found));
            }
            // The earlier source loses the directory. Otherwise, it could remove the new content
            // under another policy.
            (Existing::Replace, Err(_)) => {
                let source = claim.source;
                let origin = claim.origin;
                let node = claim.peer.node_id;
                return Ok(Ok(found.map(|earlier| Owner { source, origin, node, ..earlier })));
            }
            (Existing::Skip | Existing::Refuse, _) => return Err(to.existing.refusal()),
            (Existing::KeepBoth, ours) => return Ok(Err(ours.err().unwrap_or("it is complete"))),
        };
        if owner.is_doubtful && claim.delete && to.existing != Existing::Replace {
            let message = "the receiver's file system has no creation times, and the directory has changed, so it may \
                be a new one: nothing is removed from it, unless the receiver uses `--existing replace`";
            return Err(TransferError::unacceptable(FailureCode::Rejected, message));
        }
        let origin = if claim.origin.is_known() { claim.origin } else { owner.origin };
        Ok(Ok(Some(Owner { source: claim.source, origin, ..owner })))
    }
}

fn busy() -> TransferError {
    let message = "this directory is being received by another transfer; try again later";
    TransferError::unacceptable(FailureCode::Busy, message)
}

fn not_mirrored(name: &Path, why: &str) -> TransferError {
    let message = format!(
        "{} exists at the receiver, but {why}, so nothing was changed: send it under another name, or have the \
         receiver use `--existing replace`",
        display_path(name)
    );
    TransferError::unacceptable(FailureCode::Exists, message)
}

fn is_empty(base: &DirHandle, dir: &Path) -> bool {
    base.list(dir).is_ok_and(|mut names| names.next().is_none())
}
