//! Makes thousands of files durable together.
//!
//! The receiver first writes files under hidden names. Then it syncs the whole file system, renames
//! the files, and syncs again. The second sync makes the new names durable, including those of new
//! directories. Only then does the receiver report the files.
//!
//! On a virtual machine with two cores, this takes 0.08 s for 10,000 files of 4 KiB. Separate syncs
//! take 0.5 to 1.7 s, with up to 32 in parallel.
//!
//! A sync of the whole file system is not reliable everywhere. The receiver then syncs each file
//! before its rename, and each directory above it afterwards.
//!
//! Large files share the syncs of small ones. A sync of their own would wait for the journal of all
//! files beside them.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_sha256::internal::HashCache;
use octopii_vfs::{DirHandle, OpenMode};

use super::page::{
    ContentlessEntry, ContentlessSource, DeferredWork, PendingDirMetadata, SettledEntry,
};
use super::parallel::in_parallel;
use super::requests::{SmallContent, UnpackedFile};
use crate::directory::protocol::chunk::is_small;
use crate::directory::receiver::failure::{EntryFailure, failed};
use crate::directory::receiver::hidden_files::staging::StagingArea;
use crate::directory::receiver::metadata::Metadata;
use crate::directory::receiver::publisher::Publisher;
use crate::directory::receiver::requested::{RequestedFile, RequestedFiles};
use crate::directory::receiver::rules::LinkOrSpecial;
use crate::directory::receiver::target_dir::TargetDir;
use crate::protocol::framing::Malformed;
use crate::protocol::transfer_activity::TransferActivity;
use crate::warnings::Warnings;
use crate::{Digest, EntryOutcome, FailureReason, TransferError};

/// A written and verified file or link before its rename.
#[derive(Debug)]
pub(crate) struct StagedEntry {
    pub(crate) entry: u64,
    /// Hidden path, below the base.
    pub(crate) at: PathBuf,
    /// Final path, below the base.
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    /// `None` if it is set already.
    pub(crate) metadata: Option<Metadata>,
    /// Whether it is a link or a special file, which cannot be synced itself.
    pub(crate) is_link: bool,
}

impl StagedEntry {
    /// Returns a regular file that has all its metadata.
    pub(crate) fn new(entry: u64, at: PathBuf, path: PathBuf, bytes: u64) -> Self {
        Self { entry, at, path, bytes, metadata: None, is_link: false }
    }

    /// Gives up the entry of a transfer that has ended. A file in a staging directory stays for
    /// [`StagingArea::abandon`], which can keep it for resuming.
    pub(crate) fn give_up(self, staging: &StagingArea) {
        if self.at.parent() == self.path.parent() {
            staging.discard(&self.at);
        }
    }
}

/// Verifies the files of a pack and writes them under hidden names, on up to `threads` threads.
/// `entry_count` is the number of entries so far. Blocks.
pub(crate) fn stage(
    root: &TargetDir,
    awaited: &RequestedFiles,
    entry_count: u64,
    pack: Vec<UnpackedFile>,
    hash_cache: &HashCache,
    threads: usize,
    staged: &mut Vec<StagedEntry>,
) -> Result<Vec<SettledEntry>, TransferError> {
    let mut files = Vec::with_capacity(pack.len());
    for UnpackedFile { entry, content } in pack {
        match awaited.take(entry) {
            Some(wanted) => files.push((entry, wanted, content)),
            // The sender has given up a large file that had in fact arrived. This is not an error.
            None if content.is_err() && entry < entry_count => {}
            None => return Err(Malformed("a file was not requested").into()),
        }
    }
    let write =
        |(_, wanted, content): &(u64, RequestedFile, Result<SmallContent, EntryFailure>)| {
            let content = content.as_ref().map_err(EntryFailure::clone)?;
            verify(wanted, content, hash_cache)?;
            write(root, wanted, &content.bytes)
        };
    let mut settled = Vec::new();
    for (done, (entry, wanted, _)) in in_parallel(&files, threads, write).into_iter().zip(files) {
        match done {
            Ok(at) => staged.push(StagedEntry::new(entry, at, wanted.path, wanted.size)),
            Err(why) => settled.push(SettledEntry::failed(entry, wanted.path, why)),
        }
    }
    Ok(settled)
}

fn verify(
    wanted: &RequestedFile,
    content: &SmallContent,
    hash_cache: &HashCache,
) -> Result<(), EntryFailure> {
    if !is_small(wanted.size) {
        return Err(EntryFailure::new(FailureReason::Limit, "too large for a pack"));
    }
    let has_other_digest =
        wanted.digest.zip(content.digest).is_some_and(|(listed, sent)| listed != sent);
    if content.bytes.len() as u64 != wanted.size || has_other_digest {
        let why = "differs from what the sender announced";
        return Err(EntryFailure::new(FailureReason::Changed, why));
    }
    if content.digest.is_some_and(|sent| sent != Digest(hash_cache.digest(&content.bytes))) {
        return Err(EntryFailure::new(FailureReason::DigestMismatch, "was damaged in transit"));
    }
    Ok(())
}

fn write(
    root: &TargetDir,
    wanted: &RequestedFile,
    content: &[u8],
) -> Result<PathBuf, EntryFailure> {
    let at = root.staging.beside(&wanted.path);
    let file = root.base.open(&at, OpenMode::CreateNew).map_err(failed("creating a file"))?;
    // The mode is set last. Until then, no other user can read the file.
    let fill = || {
        file.write_all_at(content, 0).map_err(failed("writing"))?;
        wanted.metadata.set_on_file(&*file, &wanted.path, &root.warnings)?;
        // Through this handle, because some file systems report a failed write to no other one.
        if root.syncs_each() { file.sync_all().map_err(failed("writing")) } else { Ok(()) }
    };
    let written = fill();
    drop(file);
    written.inspect_err(|_| root.staging.discard(&at))?;
    Ok(at)
}

/// Creates a symbolic link or a special file under a hidden name. Blocks.
pub(crate) fn stage_node(
    root: &TargetDir,
    ContentlessEntry { entry, path, source, metadata }: ContentlessEntry,
) -> Result<StagedEntry, SettledEntry> {
    let hidden = match source {
        ContentlessSource::Staged(at) => Ok(at),
        ContentlessSource::Manifest(node) => create_node(root, &path, &node),
    };
    match hidden {
        Ok(at) => {
            Ok(StagedEntry { is_link: true, metadata, ..StagedEntry::new(entry, at, path, 0) })
        }
        Err(why) => Err(SettledEntry::failed(entry, path, why)),
    }
}

fn create_node(
    root: &TargetDir,
    path: &Path,
    node: &LinkOrSpecial,
) -> Result<PathBuf, EntryFailure> {
    let at = root.staging.beside(path);
    match node {
        LinkOrSpecial::Link(target) => {
            root.base
                .create_link(&at, OsStr::from_bytes(target))
                .map_err(failed("making a link"))?;
        }
        LinkOrSpecial::Special(kind) => {
            root.base.create_special(&at, *kind).map_err(failed("making a special file"))?;
        }
    }
    Ok(at)
}

/// One commit. It runs while the receiver writes further files, so it has its own handles to the
/// root.
pub(crate) struct CommitBatch {
    base: DirHandle,
    base_path: PathBuf,
    syncs_each: bool,
    staging: Arc<StagingArea>,
    warnings: Arc<Warnings>,
    publisher: Publisher,
    activity: Arc<TransferActivity>,
    settled: Vec<SettledEntry>,
}

impl CommitBatch {
    pub(crate) fn new(root: &TargetDir, activity: Arc<TransferActivity>) -> Self {
        Self {
            base: Arc::clone(&root.base),
            base_path: root.base_path.clone(),
            syncs_each: root.syncs_each(),
            staging: Arc::clone(&root.staging),
            warnings: Arc::clone(&root.warnings),
            publisher: root.publisher.clone(),
            activity,
            settled: Vec::new(),
        }
    }

    /// Renames the files in `staged`, and then does the `deferred` work. Durable when this returns.
    /// Blocks.
    ///
    /// After an error, the state of all these entries is unknown, and the caller must not write to
    /// the directory again. If the transfer ends meanwhile, no further entry is replaced, and only
    /// the others have an outcome.
    pub(crate) fn run(
        mut self,
        staged: Vec<StagedEntry>,
        deferred: Vec<DeferredWork>,
    ) -> Result<Vec<SettledEntry>, TransferError> {
        self.steps(staged, deferred)
            .map_err(|e| TransferError::store("syncing", &self.base_path, e))?;
        Ok(self.settled)
    }

    /// Fails only if a sync does.
    fn steps(&mut self, staged: Vec<StagedEntry>, deferred: Vec<DeferredWork>) -> io::Result<()> {
        let ready: Vec<_> = staged.into_iter().filter_map(|file| self.set_metadata(file)).collect();
        self.sync_content(&ready)?;
        if !self.syncs_each {
            self.base.begin_renames()?;
        }
        for file in ready {
            if self.activity.has_ended() {
                file.give_up(&self.staging);
            } else {
                self.rename(file);
            }
        }
        self.base.finish_renames()?;
        let closing = self.create_hard_links(deferred);
        let synced = self.close_directories(closing)?;
        self.sync_names(&synced)
    }

    /// Returns `None` if the file has failed.
    fn set_metadata(&mut self, file: StagedEntry) -> Option<StagedEntry> {
        let Some(metadata) = &file.metadata else { return Some(file) };
        if file.is_link {
            metadata.set_inode(|| self.base.open_inode(&file.at), &file.path);
        } else if let Err(failure) =
            metadata.set_on_hidden(&*self.base, &file.at, &file.path, &self.warnings)
        {
            self.fail(file, failure);
            return None;
        }
        Some(file)
    }

    fn sync_content(&self, files: &[StagedEntry]) -> io::Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        // A link cannot be opened, so the sync of its directory covers it. Small files are synced
        // with their metadata.
        let unsynced = files.iter().filter_map(|file| match file.is_link {
            true => file.at.parent(),
            false => file.metadata.is_some().then_some(file.at.as_path()),
        });
        self.sync(&unsynced.collect())
            .inspect_err(|_| files.iter().for_each(|file| self.staging.discard(&file.at)))
    }

    fn rename(&mut self, file: StagedEntry) {
        match self.publisher.publish(&self.base, &file.at, &file.path) {
            // The stop can be the cause, and the next transfer can still use the file.
            Err(_) if self.activity.has_ended() => return file.give_up(&self.staging),
            Err(failure) => return self.fail(file, failure),
            Ok(()) => {}
        }
        self.staging.finish_file(&file.at);
        let outcome = Ok(EntryOutcome::Stored { bytes: file.bytes });
        self.settled.push(SettledEntry { entry: file.entry, path: file.path, outcome });
    }

    /// Creates the hard links in `deferred`. Returns the directories, or none if the transfer has
    /// ended.
    fn create_hard_links(&mut self, deferred: Vec<DeferredWork>) -> Vec<PendingDirMetadata> {
        let base = &self.base;
        let mut closing = Vec::new();
        let mut recorded = 0;
        for work in deferred {
            if self.activity.has_ended() {
                return Vec::new();
            }
            let (link, at) = match work {
                DeferredWork::Close(dir) => {
                    closing.push(dir);
                    continue;
                }
                DeferredWork::HardLink(link, at) => (link, at),
            };
            for SettledEntry { entry, outcome, .. } in &self.settled[recorded..] {
                if outcome.is_err() {
                    link.link_targets.set_failed(*entry);
                }
            }
            recorded = self.settled.len();
            let staged = link.stage(base, &at);
            let renamed = staged.and_then(|()| self.publisher.publish(base, &at, &link.path));
            let outcome = renamed.inspect_err(|_| self.staging.discard(&at));
            let outcome = outcome.map(|()| EntryOutcome::Stored { bytes: 0 });
            self.settled.push(SettledEntry { entry: link.entry, path: link.path, outcome });
        }
        closing
    }

    /// Gives the directories their metadata. Returns those that it has synced.
    fn close_directories(
        &mut self,
        closing: Vec<PendingDirMetadata>,
    ) -> io::Result<BTreeSet<PathBuf>> {
        let mut synced = BTreeSet::new();
        for PendingDirMetadata { entry, path, metadata, is_existing } in closing {
            self.staging.release(&path);
            let set = metadata.map_or(Ok(()), |metadata| {
                metadata.set_in_place(&*self.base, &path, is_existing, &self.warnings)
            });
            // At once, because the mode of the directory above can forbid access later.
            if self.syncs_each && set.is_ok() {
                self.base.sync_entry(&path)?;
                synced.insert(path.clone());
            }
            let outcome =
                set.map(|()| EntryOutcome::Directory).map_err(failed("setting mode and time"));
            self.settled.push(SettledEntry { entry, path, outcome });
        }
        Ok(synced)
    }

    /// Syncs all directories above the stored entries, because each can be new.
    fn sync_names(&self, synced: &BTreeSet<PathBuf>) -> io::Result<()> {
        if !self.syncs_each {
            return self.base.sync_file_system();
        }
        let mut above = BTreeSet::new();
        for entry in self.settled.iter().filter(|entry| entry.outcome.is_ok()) {
            // The name of the root is durable already.
            let mut dirs =
                entry.path.ancestors().skip(1).filter(|dir| dir.starts_with(&self.staging.root));
            while dirs.next().is_some_and(|dir| above.insert(dir)) {}
        }
        above.retain(|dir| !synced.contains(*dir));
        self.sync(&above)
    }

    fn sync(&self, entries: &BTreeSet<&Path>) -> io::Result<()> {
        match self.syncs_each {
            true => entries.iter().rev().try_for_each(|path| self.base.sync_entry(path)),
            false => self.base.sync_file_system(),
        }
    }

    fn fail(&mut self, file: StagedEntry, why: EntryFailure) {
        self.staging.discard(&file.at);
        self.settled.push(SettledEntry::failed(file.entry, file.path, why));
    }
}
