//! Root of a received directory: the directory itself, without its content.
//!
//! This module selects the name of the root, locks it and records its owner.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use octopii_vfs::{Attributes, DirHandle, EntryKind, LockGuard, Timestamp, Vfs, create_dir_all_durable};

use octopii_transport::NodeId;

use super::owner::{Owner, WriteRequest};
use super::read_only_dir::ReadOnlyDir;
use super::requested::RequestedFile;
use super::warnings::Warnings;
use crate::directory::path::check_entry_name;
use crate::directory::policy::TreeDestination;
use crate::{Digest, Existing, FailureCode, TransferError};

/// Directory for incomplete files and records, in the destination directory. It has a subdirectory for each
/// name of a received directory.
const HIDDEN: &str = ".octopii-trees";
/// Lock file in each of these subdirectories. The receiver holds its lock during a transfer.
const LOCK: &str = "lock";

/// Maximum length of the root's name in bytes. It leaves room for a suffix such as ` (1)`.
const MAX_ROOT_NAME: usize = 240;
/// Highest number in a suffix.
const MAX_NUMBER: u32 = 999;

/// An open root. Its lock excludes other transfers to the same directory, also those of other processes.
#[derive(Debug)]
pub(crate) struct Root {
    pub(crate) base: DirHandle,
    /// Path of `base`, for functions that require a path. It comes from the policy and is trusted.
    pub(crate) base_path: PathBuf,
    /// Path of the root, below `base`.
    pub(crate) path: PathBuf,
    /// Whether this transfer has created the root.
    pub(crate) fresh: bool,
    /// Whether each file and directory needs a sync of its own.
    pub(crate) syncs_each: bool,
    pub(crate) warnings: Arc<Warnings>,
    vfs: Arc<dyn Vfs>,
    hidden: PathBuf,
    /// `None` if another program has created the root, and in a dry run.
    owner: Option<Owner>,
    staged: u64,
    /// `None` in a dry run.
    lock: Option<Arc<dyn LockGuard>>,
    /// The same directory as `base` in a dry run.
    read_only: Option<Arc<ReadOnlyDir>>,
}

impl Root {
    /// Selects the name of the root, creates the root if necessary, and locks it. Blocks.
    ///
    /// In a dry run, this changes and locks nothing.
    pub(crate) fn open(
        vfs: &Arc<dyn Vfs>,
        to: &TreeDestination,
        claim: &WriteRequest,
    ) -> Result<Self, TransferError> {
        let wanted = to.name.as_os_str();
        check_name(wanted)?;
        let store = |doing, e| TransferError::store(doing, &to.dir, e);
        if !claim.dry_run {
            create_dir_all_durable(&**vfs, &to.dir).map_err(|e| store("creating directory", e))?;
        }
        let mut base = vfs.open_dir(&to.dir).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => {
                let message =
                    "the receiver has no directory for received directories yet: everything would be sent";
                TransferError::unacceptable(FailureCode::Rejected, message)
            }
            _ => store("opening directory", e),
        })?;
        let read_only = claim.dry_run.then(|| Arc::new(ReadOnlyDir::new(Arc::clone(&base))));
        if let Some(read_only) = &read_only {
            base = Arc::clone(read_only) as DirHandle;
        }
        make_dir(&base, Path::new(HIDDEN)).map_err(|e| store("creating a directory in", e))?;
        for n in 0..=MAX_NUMBER {
            let name = numbered(wanted, n);
            match Self::try_name(vfs, &base, to, Path::new(&name), claim)? {
                Tried::Taken => {}
                Tried::Ours(root) => return Ok(Self { read_only, ..*root }),
            }
        }
        let message = "all numbered names of the directory exist; send it under another name";
        Err(TransferError::unacceptable(FailureCode::Rejected, message))
    }

    fn try_name(
        vfs: &Arc<dyn Vfs>,
        base: &DirHandle,
        to: &TreeDestination,
        path: &Path,
        claim: &WriteRequest,
    ) -> Result<Tried, TransferError> {
        let store = |doing, e| TransferError::store(doing, to.dir.join(path), e);
        let found = present(base, path).map_err(|e| store("looking at", e))?;
        match found.map(|attributes| attributes.kind) {
            None | Some(EntryKind::Directory) => {}
            Some(_) if to.existing != Existing::KeepBoth => return Err(to.existing.refusal()),
            Some(_) => return Ok(Tried::Taken),
        }
        let hidden = hidden(path);
        let known = present(base, &hidden).map_err(|e| store("looking beside", e))?.is_some();
        let is_usable = claim.uses_empty && base.names(path).is_ok_and(|names| names.is_empty());
        if found.is_some() && !known && !is_usable {
            match to.existing {
                Existing::Replace => {}
                Existing::KeepBoth => return Ok(Tried::Taken),
                Existing::Skip | Existing::Refuse => return Err(to.existing.refusal()),
            }
        }
        make_dir(base, &hidden).map_err(|e| store("creating a directory beside", e))?;
        let locked = match claim.dry_run {
            true => Ok(None),
            false => vfs.lock(&to.dir.join(hidden.join(LOCK))).map(|lock| Some(lock.into())),
        };
        let lock = match locked {
            Ok(lock) => lock,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                // The owner can be read without the lock.
                let theirs =
                    Owner::read(&**vfs, &to.dir.join(&hidden)).is_some_and(|owner| !owner.may_write(claim));
                if theirs && to.existing == Existing::KeepBoth {
                    return Ok(Tried::Taken);
                }
                let message = "this directory is being received by another transfer; try again later";
                return Err(TransferError::unacceptable(FailureCode::Busy, message));
            }
            Err(e) => return Err(store("locking", e)),
        };
        // The directory can have changed before this transfer got the lock.
        let found = present(base, path).map_err(|e| store("looking at", e))?;
        let owner = Owner::read(&**vfs, &to.dir.join(&hidden));
        let maker = match found {
            None => Some((claim.source, claim.peer.node_id)),
            Some(found) => match check_owner(base, to, path, (found, known), owner, claim)? {
                Some(maker) => maker,
                None => return Ok(Tried::Taken),
            },
        };
        let fresh = found.is_none();
        if fresh {
            // Sync the hidden directory before the root exists. After a crash, it shows that Octopii has
            // created the root.
            for path in [Path::new(HIDDEN), Path::new("")] {
                base.sync_dir(path).map_err(|e| store("syncing the directory of", e))?;
            }
            base.create_dir(path).map_err(|e| store("creating", e))?;
        }
        let owner = match maker {
            Some((source, node)) if !claim.dry_run => {
                let inode = base.attributes(path).map_err(|e| store("looking at", e))?.id.1;
                let created = created(base, path).map_err(|e| store("looking at", e))?;
                let transfer = Some(claim.transfer);
                Some(Owner { inode, created, source, node, complete: false, transfer })
            }
            _ => None,
        };
        let root = Self {
            base: Arc::clone(base),
            base_path: to.dir.clone(),
            path: path.to_owned(),
            fresh,
            syncs_each: !base.is_file_system_sync_reliable(),
            warnings: Arc::default(),
            vfs: Arc::clone(vfs),
            hidden,
            owner,
            staged: 0,
            lock,
            read_only: None,
        };
        // After this, a crash cannot leave the root without a record of its owner.
        root.write_owner().map_err(|e| store("storing the owner of", e))?;
        root.remove_staged().map_err(|e| store("cleaning up beside", e))?;
        Ok(Tried::Ours(Box::new(root)))
    }

    /// Returns a path for the next small file or link, below `base`.
    pub(crate) fn next_staged(&mut self) -> PathBuf {
        self.staged += 1;
        self.hidden.join(format!("s{}", self.staged))
    }

    /// Returns the path of a received large file before its rename, below `base`.
    pub(crate) fn staged_large(&self, file: &RequestedFile) -> PathBuf {
        self.hidden.join(file.hidden_name())
    }

    /// Returns the path of the chunk of packs with this number, below `base`.
    pub(crate) fn staged_packs(&self, number: u64) -> PathBuf {
        self.hidden.join(packs_name(number))
    }

    /// Returns a handle to the lock, for work that can continue after the transfer has ended.
    pub(crate) fn lock(&self) -> Option<Arc<dyn LockGuard>> {
        self.lock.clone()
    }

    /// Fails if this is a dry run and its outcome cannot be predicted.
    pub(crate) fn check_predictable(&self) -> Result<(), TransferError> {
        self.read_only.as_ref().map_or(Ok(()), |dir| dir.check())
    }

    /// Returns the directory for partial files.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.base_path.join(&self.hidden)
    }

    /// Records that the transfer is complete. Durable when this returns.
    pub(crate) fn complete(&mut self) -> io::Result<()> {
        if let Some(owner) = &mut self.owner {
            owner.complete = true;
        }
        self.write_owner()
    }

    fn write_owner(&self) -> io::Result<()> {
        let Some(owner) = &self.owner else { return Ok(()) };
        owner.write(&*self.vfs, &self.staging_dir())?;
        // Sync the directories above, which can be new. This costs little if they are already synced.
        for path in [Path::new(HIDDEN), Path::new("")] {
            self.base.sync_dir(path)?;
        }
        Ok(())
    }

    /// Removes files of earlier transfers to this directory, except partial files that can be resumed.
    pub(crate) fn remove_staged(&self) -> io::Result<()> {
        remove_staged(&self.base, &self.hidden)
    }
}

/// Source and node that created a directory. `None`: it was another program.
type Maker = Option<([u8; 32], NodeId)>;

/// Returns the maker of the existing root, if the sender may update it. `known` is whether the hidden
/// directory existed before.
fn check_owner(
    base: &DirHandle,
    to: &TreeDestination,
    path: &Path,
    (found, known): (Attributes, bool),
    owner: Option<Owner>,
    claim: &WriteRequest,
) -> Result<Option<Maker>, TransferError> {
    let created =
        created(base, path).map_err(|e| TransferError::store("looking at", to.dir.join(path), e))?;
    let same = owner.filter(|owner| owner.inode == found.id.1 && owner.created == created);
    let ours = same.filter(|owner| owner.may_write(claim));
    let may_update = match (to.existing, ours) {
        (Existing::Replace, _) => true,
        (Existing::KeepBoth, Some(_)) if !claim.is_fresh => true,
        // The sender continues an incomplete transfer. Or it repeats a complete one, because it has lost the
        // acknowledgement.
        (_, Some(owner)) if !owner.complete || owner.transfer == Some(claim.transfer) => true,
        // An empty directory without a record: a transfer crashed directly after it had created the root. It
        // is also safe to use if another program created it.
        _ if (claim.uses_empty || known && owner.is_none())
            && base.names(path).is_ok_and(|names| names.is_empty()) =>
        {
            return Ok(Some(Some((claim.source, claim.peer.node_id))));
        }
        (Existing::Skip | Existing::Refuse, _) => return Err(to.existing.refusal()),
        _ => false,
    };
    if let Some(owner) = ours.filter(|_| claim.delete && to.existing != Existing::Replace) {
        owner.check_removal()?;
    }
    Ok(may_update.then(|| same.map(|owner| (owner.source, owner.node))))
}

enum Tried {
    Taken,
    Ours(Box<Root>),
}

/// Removes files of crashed transfers in `dir`, but keeps the records of owners. Calls `large` for each
/// directory that can contain partial files. Blocks.
pub(crate) fn sweep(
    vfs: &Arc<dyn Vfs>,
    dir: &Path,
    opening: &Mutex<()>,
    large: &dyn Fn(&Path),
) -> io::Result<()> {
    let base = match vfs.open_dir(dir) {
        Ok(base) => base,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    let names = match base.names(Path::new(HIDDEN)) {
        Ok(names) => names,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    for name in names {
        let hidden = Path::new(HIDDEN).join(name);
        // Without this, a new transfer could fail because this function holds the lock of its directory.
        let _held = opening.lock().unwrap_or_else(PoisonError::into_inner);
        let at = dir.join(&hidden);
        let swept = vfs.lock(&at.join(LOCK)).and_then(|lock| {
            remove_staged(&base, &hidden)?;
            large(&at);
            drop(lock);
            Ok(())
        });
        match swept {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            // Continue with the other directories.
            Err(e) => tracing::warn!(dir = %at.display(), "cannot clean up after an earlier transfer: {e}"),
        }
    }
    Ok(())
}

/// Removes staged files, but not the lock, the record of the owner, and partial files.
fn remove_staged(base: &DirHandle, hidden: &Path) -> io::Result<()> {
    let names = match base.names(hidden) {
        // A dry run does not create the directory.
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        names => names?,
    };
    for name in names {
        if name != LOCK && matches!(name.as_bytes().first(), Some(b's' | b'l' | b'p')) {
            base.remove_file(&hidden.join(name))?;
        }
    }
    Ok(())
}

fn hidden(path: &Path) -> PathBuf {
    let digest = Digest::of(path.as_os_str().as_bytes()).to_string();
    Path::new(HIDDEN).join(&digest[..32])
}

/// Returns the hidden name of a chunk of packs.
pub(crate) fn packs_name(number: u64) -> String {
    format!("p{number:016x}")
}

fn numbered(name: &std::ffi::OsStr, n: u32) -> OsString {
    let mut name = name.to_owned();
    if n > 0 {
        name.push(format!(" ({n})"));
    }
    name
}

fn present(base: &DirHandle, path: &Path) -> io::Result<Option<Attributes>> {
    match base.attributes(path) {
        Ok(attributes) => Ok(Some(attributes)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

fn created(base: &DirHandle, path: &Path) -> io::Result<Timestamp> {
    Ok(base.created(path)?.unwrap_or_default())
}

fn make_dir(base: &DirHandle, path: &Path) -> io::Result<()> {
    match base.create_dir(path) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

fn check_name(wanted: &std::ffi::OsStr) -> Result<(), TransferError> {
    if let Err(why) = check_entry_name(wanted.as_bytes()) {
        let message = format!("the directory's name cannot be used: {why}; send it under another name");
        return Err(TransferError::unacceptable(FailureCode::BadName, message));
    }
    if wanted.len() > MAX_ROOT_NAME {
        return Err(TransferError::unacceptable(
            FailureCode::BadName,
            "the directory's name is longer than 240 bytes",
        ));
    }
    Ok(())
}
