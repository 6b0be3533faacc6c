//! Selects the name of a root, creates and locks it, and checks who owns it.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_vfs::internal::create_dir_all_durable;
use octopii_vfs::{DirHandle, EntryKind, LockGuard};
use parking_lot::Mutex;

use super::TargetDir;
use crate::directory::path::check_entry_name;
use crate::directory::receiver::destination::TreeDestination;
use crate::directory::receiver::hidden_files::kind::RootKind;
use crate::directory::receiver::hidden_files::name_suffixes::NameSuffixIndex;
use crate::directory::receiver::hidden_files::owner::{OwnerRecord, WriteRequest};
use crate::directory::receiver::hidden_files::owner_store::OwnerRecordStore;
use crate::directory::receiver::hidden_files::probe::FileSystemProbe;
use crate::directory::receiver::hidden_files::staging::StagingArea;
use crate::directory::receiver::publisher::Publisher;
use crate::directory::receiver::read_only_dir::ReadOnlyDir;
use crate::receiver::partial::shared_syncs::{SharedSyncDir, SyncMember};
use crate::receiver::policy::file_name::number_at;
use crate::receiver::state::ReceiverState;
use crate::{Existing, FailureCode, TransferError, display_path};

impl TargetDir {
    /// Selects the name of the root, creates the root if necessary, and locks it. Blocks.
    ///
    /// In a dry run, this changes and locks nothing.
    pub(crate) fn open(
        shared: &ReceiverState,
        to: &TreeDestination,
        claim: &WriteRequest,
        kind: RootKind,
        sync_member: Option<Arc<SyncMember>>,
    ) -> Result<Self, TransferError> {
        if let Err(why) = check_entry_name(to.name.as_os_str().as_bytes()) {
            let message =
                format!("the directory's name cannot be used: {why}; send it under another name");
            return Err(TransferError::unacceptable(FailureCode::BadName, message));
        }

        let vfs = &*shared.vfs;
        let store = |doing, e| TransferError::store(doing, &to.dir, e);
        let open = || vfs.canonicalize(&to.dir).and_then(|path| Ok((vfs.open_dir(&path)?, path)));
        let mut opened = open();
        // For any other root, `begin` makes the name of an existing base durable.
        if !claim.dry_run && (opened.is_err() || kind.is_shared()) {
            create_dir_all_durable(vfs, &to.dir).map_err(|e| store("creating directory", e))?;
            opened = opened.or_else(|_| open());
        }
        let (base, real_path) = opened.map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => {
                let message =
                    "the receiver's destination directory does not exist yet, so everything would \
                     be sent";
                TransferError::unacceptable(FailureCode::Rejected, message)
            }
            _ => store("opening directory", e),
        })?;

        let base = match &kind {
            RootKind::Shared(root) => {
                root.open(base, &real_path).map_err(|e| store("opening directory", e))?
            }
            RootKind::Recorded | RootKind::Unrecorded => {
                let reopen = || vfs.open_dir(&real_path);
                match sync_member.as_ref().and_then(|member| member.join_open(&*base, reopen)) {
                    Some(shared) => Arc::new(SharedSyncDir { dir: base, shared }),
                    None => base,
                }
            }
        };
        let read_only = claim.dry_run.then(|| Arc::new(ReadOnlyDir::new(Arc::clone(&base))));
        let base = read_only.clone().map_or(base, |dir| dir as DirHandle);

        let opening = TargetDirOpener { shared, to, claim, base, real_path, kind, sync_member };
        let root = match &opening.kind {
            RootKind::Shared(root) => opening.share(root.is_new())?,
            RootKind::Recorded | RootKind::Unrecorded => opening.claim_name()?,
        };
        Ok(Self { read_only, ..root })
    }
}

/// The search for a name that the sender may write to.
struct TargetDirOpener<'a> {
    shared: &'a ReceiverState,
    to: &'a TreeDestination,
    claim: &'a WriteRequest,
    base: DirHandle,
    /// Path of `base`, without symbolic links.
    real_path: PathBuf,
    kind: RootKind,
    sync_member: Option<Arc<SyncMember>>,
}

/// Whether the sender may write to a name.
enum WriteAccess<T> {
    Granted(T),
    /// Contains the reason why the name belongs to something else.
    Denied(&'static str),
}

/// What has a name in the base.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExistingTarget {
    Nothing,
    Directory,
    Other,
}

impl TargetDirOpener<'_> {
    /// Uses the base itself as the root.
    fn share(&self, is_new: bool) -> Result<TargetDir, TransferError> {
        let path = Path::new("");
        let record =
            OwnerRecordStore::new(&self.shared.vfs, None, &self.base, &self.real_path, path, None);
        let root = self.root(path, is_new, record, None, None);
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
    fn claim_name(&self) -> Result<TargetDir, TransferError> {
        let Self { shared, to, claim, .. } = self;
        let wanted = to.name.as_os_str();
        let numbers = NameSuffixIndex::new(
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
                WriteAccess::Granted(root) => {
                    if let Some(owner) = &root.owner {
                        numbers.note(n, owner);
                    }
                    return Ok(root);
                }
                WriteAccess::Denied(why) if claim.needs_exact_name => {
                    return Err(not_mirrored(&to.name, why));
                }
                WriteAccess::Denied(why) => mismatch = mismatch.or(Some(why)),
            }
        }

        let message = "the directory's name is taken at the receiver, and so is every alternative \
             with a suffix such as (1); send it under another name";
        Err(TransferError::unacceptable(FailureCode::Rejected, message))
    }

    /// Opens the root under one name, and creates it if the name is free. `refusal` is set if the
    /// root must not be created.
    fn try_name(
        &self,
        path: &Path,
        refusal: Option<&'static str>,
    ) -> Result<WriteAccess<TargetDir>, TransferError> {
        let Self { shared, claim, base, real_path, .. } = self;
        let opening_lock = shared.sweeper.opening_lock(&real_path.join(path));
        let _held = opening_lock.lock();

        let state_dir = shared.options.state_dir.as_deref();
        let member = self.sync_member.as_ref();
        let mut record =
            OwnerRecordStore::new(&shared.vfs, state_dir, base, real_path, path, member);
        let needs_record = self.to.existing != Existing::Replace || claim.needs_exact_name;
        record.notes_unfinished = claim.is_own_user && needs_record;

        let found = self.inspect(path)?;
        match found {
            ExistingTarget::Other => return Ok(WriteAccess::Denied("it is not a directory")),
            ExistingTarget::Directory if self.to.existing == Existing::Replace => {}
            ExistingTarget::Directory => {
                // The directory of another sender is not even locked.
                if let WriteAccess::Denied(why) = self.check_owner(path, &mut record)? {
                    return Ok(WriteAccess::Denied(why));
                }
            }
            ExistingTarget::Nothing => {
                if let Some(why) = refusal {
                    return Err(not_mirrored(&self.to.name, why));
                }
                if claim.dry_run {
                    return Ok(WriteAccess::Granted(self.root(path, true, record, None, None)));
                }
                self.create(path, &mut record)?;
            }
        }

        let lock = match self.lock(path) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Err(busy()),
            lock => lock.map_err(|e| self.failure("locking", path, e))?,
        };

        // Another transfer can have come before the lock, so the owner is checked again.
        let fresh = found == ExistingTarget::Nothing && is_empty(base, path);
        let owner = if fresh {
            self.is_recorded().then(|| OwnerRecord::new(claim))
        } else {
            match self.check_owner(path, &mut record)? {
                WriteAccess::Granted(owner) => owner,
                WriteAccess::Denied(why) => return Ok(WriteAccess::Denied(why)),
            }
        };

        let mut root = self.root(path, fresh, record, owner, lock);
        self.begin(&mut root, path)?;
        Ok(WriteAccess::Granted(root))
    }

    /// Returns what has the name. Fails if that is no directory, and the policy allows no other
    /// name.
    fn inspect(&self, path: &Path) -> Result<ExistingTarget, TransferError> {
        let kind = match self.base.attributes(path) {
            Ok(found) => found.kind,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(ExistingTarget::Nothing),
            Err(e) => return Err(self.failure("looking at", path, e)),
        };

        match (kind, self.to.existing) {
            (EntryKind::Directory, _) => Ok(ExistingTarget::Directory),
            (_, Existing::KeepBoth) => Ok(ExistingTarget::Other),
            (EntryKind::Link, Existing::Replace) => {
                let message = "the name exists at the receiver as a symbolic link, which is never \
                    followed; send the directory under the name of the link's target";
                Err(TransferError::unacceptable(FailureCode::Exists, message))
            }
            (_, existing) => Err(existing.refusal()),
        }
    }

    fn create(&self, path: &Path, record: &mut OwnerRecordStore) -> Result<(), TransferError> {
        if self.is_recorded() {
            record.announce();
        }
        match self.base.create_unfinished_dir(path) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Err(busy()),
            created => created.map_err(|e| self.failure("creating", path, e)),
        }
    }

    /// Prepares a locked root for its entries, and makes its owner durable.
    fn begin(&self, root: &mut TargetDir, path: &Path) -> Result<(), TransferError> {
        let base = &self.base;
        let is_mount = root.staging.enter(path).map_err(|e| self.failure("opening", path, e))?;
        root.syncs_each.store(!base.is_file_system_sync_reliable(), Ordering::Relaxed);
        let found = base.attributes(path).map_err(|e| self.failure("looking at", path, e))?;
        root.enter(path, &found).map_err(|e| self.failure("opening", path, e))?;
        if self.claim.dry_run {
            return Ok(());
        }

        if self.is_recorded()
            && let Err(e) = self.shared.sweeper.note_tree(&**base, &self.real_path.join(path))
        {
            // The record of the owner is in the same state directory, and warns of it.
            tracing::debug!(dir = %self.to.dir.display(), "cannot record a location: {e}");
        }
        root.write_first_owner().map_err(|e| self.failure("storing the owner of", path, e))?;
        root.remove_beside();

        // Otherwise, the first commit makes both names durable.
        if is_mount || root.syncs_each() {
            create_dir_all_durable(&*self.shared.vfs, &self.to.dir)
                .map_err(|e| TransferError::store("creating directory", &self.to.dir, e))?;
            // The parent has no news for a mount point. Without the right to read it, it cannot be
            // synced.
            if let Err(e) = base.sync_dir(Path::new(""))
                && !is_mount
                && e.kind() != io::ErrorKind::PermissionDenied
            {
                return Err(self.failure("syncing the directory of", path, e));
            }
        }

        if root.needs_staging_dir() {
            root.staging.begin();
        }
        Ok(())
    }

    fn root(
        &self,
        path: &Path,
        fresh: bool,
        record: OwnerRecordStore,
        owner: Option<OwnerRecord>,
        lock: Option<Box<dyn LockGuard>>,
    ) -> TargetDir {
        let Self { shared, base, claim, .. } = self;
        let is_record_kept = owner.is_some_and(|owner| self.can_keep(path, &record, &owner));
        // A kept record shows no interruption, so the staging directory must.
        let is_incomplete =
            owner.filter(|_| !is_record_kept).map(|owner| !fresh && !owner.complete);
        let kind = self.kind.clone();
        let staging = StagingArea::new(
            shared,
            base,
            &self.real_path,
            path,
            is_incomplete,
            kind,
            claim.delete,
        );
        let staging = Arc::new(staging);

        let started =
            |owner| OwnerRecord { complete: false, transfer: Some(claim.transfer), ..owner };
        TargetDir {
            base: Arc::clone(base),
            base_path: self.to.dir.clone(),
            path: path.to_owned(),
            fresh,
            probe: FileSystemProbe::new(base, &staging, claim.dry_run),
            staging,
            warnings: Arc::default(),
            publisher: Publisher::default(),
            precedence: None,
            history: None,
            syncs_each: Arc::default(),
            sync_member: self.sync_member.clone(),
            record: Mutex::new(record),
            is_record_kept: AtomicBool::new(is_record_kept),
            is_never_updated: claim.is_fresh,
            owner: if claim.dry_run { None } else { owner.map(started) },
            lock: lock.map(Arc::from),
            read_only: None,
        }
    }

    /// Returns whether a transfer that changes no file would leave the record as it is, except for
    /// its own id.
    fn can_keep(&self, path: &Path, record: &OwnerRecordStore, owner: &OwnerRecord) -> bool {
        // Without a creation time, each transfer takes new samples.
        if !owner.complete || !owner.has_creation_time() || record.stored() != Some(*owner) {
            return false;
        }
        let mut observed = *owner;
        observed.observe(&*self.base, path).is_ok() && observed == *owner
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        if self.claim.dry_run { Ok(None) } else { self.base.lock_dir(path) }
    }

    /// Checks that the sender may update the existing directory. Returns its record, if Octopii has
    /// created it.
    fn check_owner(
        &self,
        path: &Path,
        record: &mut OwnerRecordStore,
    ) -> Result<WriteAccess<Option<OwnerRecord>>, TransferError> {
        let Self { to, claim, base, .. } = self;
        let found = record.find().map_err(|e| self.failure("looking at", path, e))?;
        let own = match found {
            Some(owner) => owner.check_sender(claim).map(|()| owner),
            None => Err("the receiver has no record of receiving it"),
        };
        if let Ok(owner) = own
            && self.may_update(&owner)
        {
            return self.keep_owner(owner);
        }

        // A transfer can have crashed directly after it had created the root. An empty directory is
        // also safe to use if another program created it.
        let may_use_empty = claim.uses_empty || (found.is_none() && record.is_announced());
        if may_use_empty && is_empty(base, path) {
            return self.keep_owner(OwnerRecord::new(claim));
        }

        match to.existing {
            Existing::Replace => {
                Ok(WriteAccess::Granted(found.map(|earlier| self.take_over(earlier))))
            }
            Existing::KeepBoth => Ok(WriteAccess::Denied(
                own.err().unwrap_or("the receiver is set never to update a completed copy"),
            )),
            Existing::Skip | Existing::Refuse => Err(to.existing.refusal()),
        }
    }

    /// Returns whether the policy lets the sender write to a directory that it has sent itself.
    fn may_update(&self, owner: &OwnerRecord) -> bool {
        let allows_updates = match self.to.existing {
            Existing::Replace => true,
            Existing::KeepBoth => !self.claim.is_fresh,
            Existing::Skip | Existing::Refuse => false,
        };
        // The sender repeats a complete transfer if it has lost the acknowledgement.
        let is_repeated = owner.transfer == Some(self.claim.transfer);
        allows_updates || !owner.complete || is_repeated
    }

    /// Returns the record of a directory that stays with the sender.
    fn keep_owner(
        &self,
        owner: OwnerRecord,
    ) -> Result<WriteAccess<Option<OwnerRecord>>, TransferError> {
        let Self { to, claim, .. } = self;
        if owner.is_doubtful && claim.delete && to.existing != Existing::Replace {
            let message = "the receiver refuses to delete files in this directory, because the \
                 directory may have been replaced since the last transfer. The receiver cannot \
                 check that, because its file system records no creation times. To delete anyway, \
                 have the receiver use `--existing replace`";
            return Err(TransferError::unacceptable(FailureCode::Rejected, message));
        }

        let origin = if claim.origin.is_known() { claim.origin } else { owner.origin };
        let node = if claim.is_own_user { claim.peer.node_id } else { owner.node };
        Ok(WriteAccess::Granted(Some(OwnerRecord { source: claim.source, origin, node, ..owner })))
    }

    /// Returns the record of another sender's directory, which this transfer replaces.
    fn take_over(&self, earlier: OwnerRecord) -> OwnerRecord {
        let claim = self.claim;
        let node = claim.peer.node_id;
        // Another node has sent the same named source, which stays with its first node.
        if earlier.source == claim.source && earlier.node != node {
            return earlier;
        }
        // The earlier source loses the directory. Otherwise, it could remove the new content under
        // another policy.
        OwnerRecord { source: claim.source, origin: claim.origin, node, ..earlier }
    }

    fn is_recorded(&self) -> bool {
        matches!(self.kind, RootKind::Recorded)
    }

    fn failure(&self, doing: &'static str, path: &Path, error: io::Error) -> TransferError {
        TransferError::store(doing, self.to.dir.join(path), error)
    }
}

fn busy() -> TransferError {
    let message = "this directory is being received by another transfer; try again later";
    TransferError::unacceptable(FailureCode::Busy, message)
}

fn not_mirrored(name: &Path, why: &str) -> TransferError {
    let message = format!(
        "{} exists at the receiver, but {why}, so nothing was changed: send your directory under \
         another name, or have the receiver use `--existing replace`",
        display_path(name)
    );
    TransferError::unacceptable(FailureCode::Exists, message)
}

pub(crate) fn is_empty(base: &DirHandle, dir: &Path) -> bool {
    base.list(dir).is_ok_and(|mut names| names.next().is_none())
}
