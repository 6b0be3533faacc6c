//! Makes thousands of files durable together.
//!
//! The receiver first writes files under hidden names. Then it syncs the whole file system, renames the
//! files, and syncs again. The second sync makes the new names durable, including those of new directories.
//! Only then does the receiver report the files.
//!
//! On the machine of `docs/reference/benchmarks.md`, this takes 0.08 s for 10,000 files of 4 KiB. Separate syncs take
//! 0.5 to 1.7 s, with up to 32 in parallel.
//!
//! A sync of the whole file system is not reliable everywhere. The receiver then syncs each file before its
//! rename, and each directory above it afterwards.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::{DirHandle, OpenMode, Timestamp};

use super::compare::{Closing, Deferred, Node};
use super::parallel::in_parallel;
use super::place::staging::Staging;
use super::requested::{RequestedFile, RequestedFiles};
use super::target_dir::Root;
use crate::directory::protocol::chunk::is_small;
use crate::directory::protocol::{EntryResult, Packed};
use crate::directory::report::failed;
use crate::protocol::framing::Malformed;
use crate::receiver::write::archived::Archived;
use crate::warnings::Warnings;
use crate::{Digest, EntryError, EntryOutcome, FailureReason, TransferError};

/// A written and verified file or link before its rename.
#[derive(Debug)]
pub(crate) struct Staged {
    pub(crate) entry: u64,
    /// Hidden path, below the base.
    pub(crate) at: PathBuf,
    /// Final path, below the base.
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    /// Mode and time, if they are not set yet.
    pub(crate) attributes: Option<(u32, Timestamp)>,
    /// Whether it is a link or a special file, which cannot be synced itself.
    pub(crate) is_link: bool,
    /// Further metadata, if it is not set yet.
    pub(crate) archived: Option<Arc<Archived>>,
}

impl Staged {
    /// Returns a regular file that has all its metadata.
    pub(crate) fn new(entry: u64, at: PathBuf, path: PathBuf, bytes: u64) -> Self {
        Self { entry, at, path, bytes, attributes: None, is_link: false, archived: None }
    }
}

/// An entry with its outcome.
#[derive(Debug)]
pub(crate) struct Settled {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) outcome: EntryOutcome,
}

impl Settled {
    pub(crate) fn failed(entry: u64, path: PathBuf, why: EntryError) -> Self {
        Self { entry, path, outcome: EntryOutcome::Failed(why) }
    }

    /// Converts the outcome for the sender.
    pub(crate) fn to_wire(&self) -> EntryResult {
        let result = match &self.outcome {
            EntryOutcome::Failed(why) => Err(why.clone()),
            _ => Ok(()),
        };
        EntryResult { entry: self.entry, result }
    }
}

/// Verifies the files of a pack and writes them under hidden names, on up to `threads` threads. `entry_count` is the
/// number of entries so far. Blocks.
pub(crate) fn stage(
    root: &Root,
    awaited: &RequestedFiles,
    entry_count: u64,
    pack: Vec<Packed>,
    threads: usize,
    staged: &mut Vec<Staged>,
) -> Result<Vec<Settled>, TransferError> {
    let mut files = Vec::with_capacity(pack.len());
    for Packed { entry, content } in pack {
        match awaited.take(entry) {
            Some(wanted) => files.push((entry, wanted, content)),
            // The sender has given up a large file that had in fact arrived. This is not an error.
            None if content.is_err() && entry < entry_count => {}
            None => return Err(Malformed("a file was not requested").into()),
        }
    }
    let write = |(_, wanted, content): &(u64, RequestedFile, Result<(Digest, Bytes), EntryError>)| {
        let (digest, content) = content.as_ref().map_err(EntryError::clone)?;
        if !is_small(wanted.size) {
            return Err(EntryError::new(FailureReason::Limit, "too large for a pack"));
        }
        if content.len() as u64 != wanted.size || wanted.digest.is_some_and(|told| told != *digest) {
            return Err(EntryError::new(FailureReason::Changed, "does not match its announcement"));
        }
        if Digest::of(content) != *digest {
            return Err(EntryError::new(FailureReason::DigestMismatch, "was damaged in transit"));
        }
        write(root, wanted, content)
    };
    let mut settled = Vec::new();
    for (done, (entry, wanted, _)) in in_parallel(&files, threads, write).into_iter().zip(files) {
        match done {
            Ok(at) => staged.push(Staged::new(entry, at, wanted.path, wanted.size)),
            Err(why) => settled.push(Settled::failed(entry, wanted.path, why)),
        }
    }
    Ok(settled)
}

fn write(root: &Root, wanted: &RequestedFile, content: &[u8]) -> Result<PathBuf, EntryError> {
    let at = root.staging.beside(&wanted.path);
    let file = root.base.open(&at, OpenMode::CreateNew).map_err(failed("creating a file"))?;
    // The mode is set last. Until then, no other user can read the file.
    let written = file.write_all_at(content, 0).and_then(|()| {
        if wanted.archived.as_ref().is_some_and(|archived| archived.apply(file.inode(), &wanted.path)) {
            return Ok(());
        }
        let set = |time| file.set_attributes(wanted.mode, time);
        root.warnings.set_attributes(&wanted.path, Some(wanted.modified), set)
    });
    // Through this handle, because some file systems report a failed write to no other one.
    let written = written.and_then(|()| if root.syncs_each() { file.sync_all() } else { Ok(()) });
    drop(file);
    if let Err(e) = written {
        discard(&root.base, &at);
        return Err(failed("writing")(e));
    }
    Ok(at)
}

/// Creates a symbolic link or a special file under a hidden name. Blocks.
pub(crate) fn stage_node(root: &Root, path: &Path, node: &Node) -> Result<PathBuf, EntryError> {
    let at = root.staging.beside(path);
    let created = match node {
        Node::Staged(at) => return Ok(at.clone()),
        Node::Link(target) => {
            root.base.create_link(&at, OsStr::from_bytes(target)).map_err(failed("making a link"))
        }
        Node::Special(kind) => root.base.create_special(&at, *kind).map_err(failed("making a special file")),
    };
    created.map(|()| at)
}

/// Renames the files in `staged`, and then does the `deferred` work. Durable when this returns. Blocks.
///
/// After an error, the state of all these entries is unknown, and the caller must not write to the directory
/// again.
pub(crate) fn commit(
    base: &Arc<dyn octopii_vfs::VfsDir>,
    base_path: &Path,
    syncs_each: bool,
    staging: &Staging,
    warnings: &Warnings,
    staged: Vec<Staged>,
    deferred: Vec<Deferred>,
) -> Result<Vec<Settled>, TransferError> {
    let not_synced = |e| TransferError::store("syncing", base_path, e);
    let sync = |entries: BTreeSet<&Path>| match syncs_each {
        true => entries.iter().rev().try_for_each(|path| base.sync_entry(path)).map_err(not_synced),
        false => base.sync_file_system().map_err(not_synced),
    };
    let mut settled = Vec::with_capacity(staged.len() + deferred.len());
    let mut ready = Vec::with_capacity(staged.len());
    for file in staged {
        let set = match file.attributes {
            _ if set_archived(base, file.archived.as_deref(), &file.at, &file.path) => Ok(()),
            Some((mode, modified)) => warnings
                .set_attributes(&file.path, Some(modified), |time| base.set_attributes(&file.at, mode, time)),
            None => Ok(()),
        };
        match set {
            Ok(()) => ready.push(file),
            Err(e) => {
                discard(base, &file.at);
                settled.push(Settled::failed(file.entry, file.path, failed("setting mode and time")(e)));
            }
        }
    }
    // Small files are already synced. A link cannot be opened, so the sync of its directory covers it.
    let unsynced = ready.iter().filter_map(|file| match file.attributes {
        Some(_) => Some(file.at.as_path()),
        None => file.at.parent().filter(|_| file.is_link),
    });
    if !ready.is_empty()
        && let Err(error) = sync(unsynced.collect())
    {
        ready.iter().for_each(|file| discard(base, &file.at));
        return Err(error);
    }
    for Staged { entry, at, path, bytes, .. } in ready {
        match base.rename(&at, &path, true) {
            Ok(()) => settled.push(Settled { entry, path, outcome: EntryOutcome::Stored { bytes } }),
            Err(e) => {
                discard(base, &at);
                settled.push(Settled::failed(entry, path, failed("renaming")(e)));
            }
        }
    }
    let mut synced = BTreeSet::new();
    let closing = create_hard_links(base, deferred, &mut settled);
    for Closing { entry, path, mode, modified, archived, is_existing } in closing {
        staging.release(&path);
        let set = match set_archived(base, archived.as_deref(), &path, &path) {
            true => Ok(()),
            // A change would give the sync something to write.
            false
                if is_existing
                    && base.attributes(&path).is_ok_and(|it| (it.mode, it.modified) == (mode, modified)) =>
            {
                Ok(())
            }
            false => warnings.set_attributes_at(&**base, &path, mode, modified),
        };
        // At once, because the mode of the directory above can forbid access later.
        if syncs_each && set.is_ok() {
            base.sync_entry(&path).map_err(not_synced)?;
            synced.insert(path.clone());
        }
        match set {
            Ok(()) => settled.push(Settled { entry, path, outcome: EntryOutcome::Directory }),
            Err(e) => settled.push(Settled::failed(entry, path, failed("setting mode and time")(e))),
        }
    }
    // All directories above an entry can be new.
    let stored = settled.iter().filter(|entry| !matches!(entry.outcome, EntryOutcome::Failed(_)));
    let mut above = BTreeSet::new();
    for entry in stored.filter(|_| syncs_each) {
        // The name of the root is durable already.
        let mut dirs = entry.path.ancestors().skip(1).filter(|dir| dir.starts_with(&staging.root));
        while dirs.next().is_some_and(|dir| above.insert(dir)) {}
    }
    above.retain(|dir| !synced.contains(*dir));
    sync(above)?;
    Ok(settled)
}

/// Sets the metadata of an archive transfer at `at`. Returns false if mode and time are still missing.
fn set_archived(base: &DirHandle, archived: Option<&Archived>, at: &Path, path: &Path) -> bool {
    archived.is_some_and(|archived| archived.apply(base.open_inode(at), path))
}

/// Creates the hard links in `deferred`, and adds their outcomes to `settled`. Returns the directories.
fn create_hard_links(base: &DirHandle, deferred: Vec<Deferred>, settled: &mut Vec<Settled>) -> Vec<Closing> {
    let mut closing = Vec::new();
    let mut recorded = 0;
    for work in deferred {
        let (link, at) = match work {
            Deferred::Close(dir) => {
                closing.push(dir);
                continue;
            }
            Deferred::HardLink(link, at) => (link, at),
        };
        for Settled { entry, outcome, .. } in &settled[recorded..] {
            if matches!(outcome, EntryOutcome::Failed(_)) {
                link.originals.set_failed(*entry);
            }
        }
        recorded = settled.len();
        let renamed = link
            .stage(base, &at)
            .and_then(|()| base.rename(&at, &link.path, true).map_err(failed("renaming")));
        let outcome = renamed.inspect_err(|_| discard(base, &at));
        let outcome = outcome.map_or_else(EntryOutcome::Failed, |()| EntryOutcome::Stored { bytes: 0 });
        settled.push(Settled { entry: link.entry, path: link.path, outcome });
    }
    closing
}

/// Removes a file that will not be renamed. If this fails, the next transfer to the same directory removes
/// it.
pub(crate) fn discard(base: &DirHandle, at: &Path) {
    if let Err(e) = base.remove_file(at) {
        tracing::debug!(path = %at.display(), "cannot remove a temporary file: {e}");
    }
}
