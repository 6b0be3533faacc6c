//! Checks each entry of a manifest against the rules of the policy and the disk of the receiver.

use std::ffi::{OsStr, OsString};
use std::io;
use std::iter::Peekable;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::vec;

use octopii_vfs::{EntryKind, Timestamp, Vfs};

use super::removal::UnlistedPaths;
use super::requested::{RequestedFile, RequestedFiles};
use super::target_dir::Root;
use crate::directory::hash::hash_file;
use crate::directory::path::{MAX_DEPTH, MAX_DIRECTORY_PATH};
use crate::directory::path::{MAX_NAME, check_entry_name, stays_inside};
use crate::directory::policy::TreeDestination;
use crate::directory::protocol::{Entry, Verdict};
use crate::directory::report::failed;
use crate::protocol::framing::Malformed;
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::policy::file_name::TEMPORARY_PREFIX;
use crate::{EntryError, EntryOutcome, FailureCode, FailureReason, TransferError};

/// Maximum length of a path below the destination, in bytes. The limit of the kernel is 4,095.
const MAX_PATH: usize = 3500;

/// An open directory. Its end has not arrived yet.
#[derive(Debug)]
struct OpenDir {
    path: PathBuf,
    /// Latest name received for it.
    last: Vec<u8>,
    state: DirState,
    /// Remaining names of the existing directory, in order. Only set if unlisted files are removed.
    present: Option<Peekable<vec::IntoIter<OsString>>>,
}

impl OpenDir {
    /// Adds all existing names before `listed` to `extras`, because the source does not have them. Without
    /// `listed`, adds all remaining names.
    ///
    /// Returns whether `listed` exists. Without a list of names, returns true.
    fn collect_unlisted(
        &mut self,
        listed: Option<&[u8]>,
        extras: &mut UnlistedPaths,
    ) -> Result<bool, TransferError> {
        let Some(present) = &mut self.present else { return Ok(true) };
        while let Some(name) = present.next_if(|name| listed.is_none_or(|listed| name.as_bytes() < listed)) {
            // The manifest cannot contain names of this length, so the source may have the file.
            let untold = name.len() > MAX_NAME;
            if !untold && !name.as_bytes().starts_with(TEMPORARY_PREFIX.as_bytes()) {
                extras.add(self.path.join(name))?;
            }
        }
        Ok(listed.is_some_and(|listed| present.next_if(|name| name.as_bytes() == listed).is_some()))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirState {
    /// Created by this transfer, so it contains no other files.
    Fresh,
    Existing,
    Refused,
}

/// A directory that gets its mode and time when all its entries have an outcome.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) mode: u32,
    pub(crate) modified: Timestamp,
}

/// Work for an entry after its verdict.
#[derive(Debug)]
pub(crate) enum Task {
    /// Create a symbolic link.
    Link { entry: u64, path: PathBuf, target: Vec<u8> },
    /// Set mode and time of a directory, when all entries before its end have an outcome.
    Close(Closing),
}

/// Result for one page.
#[derive(Debug, Default)]
pub(crate) struct PageResult {
    pub(crate) first: u64,
    pub(crate) verdicts: Vec<Verdict>,
    pub(crate) tasks: Vec<Task>,
    /// Numbers of the directory ends in the page.
    pub(crate) closing: Vec<u64>,
    /// Entries that already have an outcome.
    pub(crate) settled: Vec<(PathBuf, EntryOutcome)>,
}

/// Checks the pages of a manifest in order. All methods block.
#[derive(Debug)]
pub(crate) struct Checker {
    to: TreeDestination,
    levels: Vec<OpenDir>,
    next: u64,
    wanted_bytes: u64,
    awaited: Arc<RequestedFiles>,
    min_free_space: u64,
    vfs: Arc<dyn Vfs>,
    delete: bool,
    /// Whether wanted entries count as stored, because nothing follows.
    dry_run: bool,
    pub(crate) extras: UnlistedPaths,
    /// Activity of the transfer.
    pub(crate) pulse: Arc<TransferActivity>,
}

impl Checker {
    pub(crate) fn new(
        root: &Root,
        to: TreeDestination,
        awaited: Arc<RequestedFiles>,
        vfs: Arc<dyn Vfs>,
        min_free_space: u64,
        (delete, dry_run): (bool, bool),
    ) -> Result<Self, TransferError> {
        let state = if root.fresh { DirState::Fresh } else { DirState::Existing };
        let present = match state {
            DirState::Existing if delete => {
                let names = root.base.names(&root.path);
                Some(names.map_err(|e| TransferError::store("listing", &root.base_path, e))?)
            }
            _ => None,
        };
        let present = present.map(|names| names.into_iter().peekable());
        let levels = vec![OpenDir { path: root.path.clone(), last: Vec::new(), state, present }];
        Ok(Self {
            to,
            levels,
            next: 0,
            wanted_bytes: 0,
            awaited,
            min_free_space,
            vfs,
            delete,
            dry_run,
            extras: UnlistedPaths::default(),
            pulse: Arc::default(),
        })
    }

    /// Returns the number of entries so far.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Returns whether the end of the root has arrived.
    pub(crate) fn is_complete(&self) -> bool {
        self.levels.is_empty()
    }

    /// Checks a page. If checksums are compared, it reads all existing files. Fails with
    /// [`TransferError::Cancelled`] if the result is no longer needed.
    pub(crate) fn page(&mut self, root: &Root, entries: Vec<Entry>) -> Result<PageResult, TransferError> {
        let mut checked = PageResult { first: self.next, ..PageResult::default() };
        let mut free = None;
        for entry in entries {
            if !self.pulse.work() {
                return Err(TransferError::Cancelled);
            }
            let verdict = self.entry(root, entry, &mut free, &mut checked)?;
            checked.verdicts.push(verdict);
            self.next += 1;
        }
        Ok(checked)
    }

    fn entry(
        &mut self,
        root: &Root,
        entry: Entry,
        free: &mut Option<u64>,
        checked: &mut PageResult,
    ) -> Result<Verdict, TransferError> {
        let number = self.next;
        let Some(level) = self.levels.last_mut() else {
            return Err(Malformed("entries follow the end of the directory").into());
        };
        let name = match &entry {
            Entry::End { mode, modified } => {
                let mut level = self.levels.pop().ok_or(Malformed("more ends than directories"))?;
                level.collect_unlisted(None, &mut self.extras)?;
                if level.state == DirState::Refused {
                    return Ok(Verdict::Noted);
                }
                if self.dry_run {
                    let path = self.shown(root, &level.path);
                    checked.settled.push((path, EntryOutcome::Directory));
                    return Ok(Verdict::Wanted);
                }
                let mode = u32::from(*mode) & self.to.mode_mask;
                let closing = Closing { entry: number, path: level.path, mode, modified: *modified };
                checked.tasks.push(Task::Close(closing));
                return Ok(Verdict::Wanted);
            }
            Entry::File { name, .. }
            | Entry::Directory { name }
            | Entry::Link { name, .. }
            | Entry::Kept { name }
            | Entry::LeftOut { name, .. } => name,
        };
        // Names must be in strictly ascending order. A comparison with the last name therefore detects
        // duplicates.
        if *name <= level.last {
            return Err(Malformed("names in a directory are not in order").into());
        }
        level.last.clone_from(name);
        let is_listed = level.collect_unlisted(Some(name), &mut self.extras)?;
        let path = level.path.join(OsStr::from_bytes(&name.clone()));
        let (parent, is_directory) = (level.state, matches!(entry, Entry::Directory { .. }));
        // A correct sender omits such a directory. The limit also applies to refused directories, because
        // they take memory too.
        if is_directory
            && (self.levels.len() > MAX_DEPTH
                || self.shown(root, &path).as_os_str().len() > MAX_DIRECTORY_PATH)
        {
            return Err(Malformed("directories are nested too deeply").into());
        }
        if matches!(entry, Entry::Kept { .. }) && parent != DirState::Refused {
            check_kept(root, &path)?;
        }
        let bytes = if let Entry::File { size, .. } = &entry { *size } else { 0 };
        let outcome = self.allowed(parent, name, &path).and_then(|()| match is_listed {
            true => Ok(()),
            false => check_no_alias(root, &path),
        });
        let outcome = outcome.and_then(|()| match entry {
            Entry::File { name: _, size, mode, modified, digest } => {
                let mode = u32::from(mode) & self.to.mode_mask;
                let wanted = RequestedFile { path: path.clone(), size, mode, modified, digest };
                self.file(root, parent, wanted, free)
            }
            Entry::Directory { .. } => self.directory(root, &path),
            Entry::Link { target, .. } => self.link(root, parent, &path, target, checked),
            Entry::LeftOut { why, .. } => Err(EntryError::new(why, "omitted by the sender")),
            Entry::End { .. } | Entry::Kept { .. } => Ok(Verdict::Noted),
        });
        match outcome {
            Ok(Verdict::Unchanged) => {
                checked.settled.push((self.shown(root, &path), EntryOutcome::Unchanged));
                Ok(Verdict::Unchanged)
            }
            Ok(Verdict::Wanted) if self.dry_run => {
                checked.settled.push((self.shown(root, &path), EntryOutcome::Stored { bytes }));
                Ok(Verdict::Wanted)
            }
            Ok(verdict) => Ok(verdict),
            Err(why) => {
                if is_directory {
                    self.levels.push(OpenDir {
                        path: path.clone(),
                        last: Vec::new(),
                        state: DirState::Refused,
                        present: None,
                    });
                }
                checked.settled.push((self.shown(root, &path), EntryOutcome::Failed(why.clone())));
                Ok(Verdict::Refused(why))
            }
        }
    }

    /// Returns the path inside the root, for reports.
    fn shown(&self, root: &Root, path: &Path) -> PathBuf {
        path.strip_prefix(&root.path).unwrap_or(path).to_owned()
    }

    fn allowed(&self, parent: DirState, name: &[u8], path: &Path) -> Result<(), EntryError> {
        check_entry_name(name).map_err(|why| EntryError::new(FailureReason::BadName, why))?;
        if parent == DirState::Refused {
            return Err(EntryError::new(FailureReason::InRefusedDirectory, "its directory was refused"));
        }
        if self.next >= self.to.limits.entries {
            let why = format!("the receiver accepts at most {} entries", self.to.limits.entries);
            return Err(EntryError::new(FailureReason::Limit, why));
        }
        if path.as_os_str().len() > MAX_PATH {
            return Err(EntryError::new(FailureReason::Limit, "the path is too long"));
        }
        Ok(())
    }

    fn directory(&mut self, root: &Root, path: &Path) -> Result<Verdict, EntryError> {
        let depth = self.to.limits.depth.min(MAX_DEPTH);
        if self.levels.len() > depth {
            return Err(EntryError::new(
                FailureReason::Limit,
                format!("the receiver accepts at most {depth} nested directories"),
            ));
        }
        let state = match root.base.create_dir(path) {
            Ok(()) => DirState::Fresh,
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                let found = root.base.attributes(path).map_err(failed("looking at it"))?;
                if found.kind != EntryKind::Directory {
                    return Err(EntryError::new(
                        FailureReason::NameConflict,
                        "the name exists and is not a directory",
                    ));
                }
                if found.mode & 0o700 != 0o700 {
                    let mode = (found.mode | 0o700) & 0o777;
                    root.base.set_attributes(path, mode, None).map_err(failed("changing its mode"))?;
                }
                DirState::Existing
            }
            Err(e) => return Err(failed("creating the directory")(e)),
        };
        let present = match state {
            DirState::Existing if self.delete => {
                Some(root.base.names(path).map_err(failed("listing it"))?.into_iter().peekable())
            }
            _ => None,
        };
        self.levels.push(OpenDir { path: path.to_owned(), last: Vec::new(), state, present });
        Ok(Verdict::Noted)
    }

    fn file(
        &mut self,
        root: &Root,
        parent: DirState,
        wanted: RequestedFile,
        free: &mut Option<u64>,
    ) -> Result<Verdict, EntryError> {
        if parent == DirState::Existing && self.is_unchanged(root, &wanted)? {
            return Ok(Verdict::Unchanged);
        }
        let total = self.wanted_bytes.checked_add(wanted.size).filter(|sum| *sum <= self.to.limits.bytes);
        let Some(total) = total else {
            let why = format!("the receiver accepts at most {} bytes", self.to.limits.bytes);
            return Err(EntryError::new(FailureReason::Limit, why));
        };
        let free = match *free {
            Some(free) => free,
            None => {
                let now = self.vfs.free_space(&root.base_path).map_err(failed("asking the free space"))?;
                *free.insert(now)
            }
        };
        let requested_bytes = self.awaited.requested_bytes.load(Ordering::Relaxed);
        let room = free.saturating_sub(self.min_free_space).saturating_sub(requested_bytes);
        if wanted.size > room {
            let why = crate::error::lack_of_space(wanted.size, room, self.min_free_space);
            return Err(EntryError::new(FailureReason::StorageFull, why));
        }
        self.wanted_bytes = total;
        match self.dry_run {
            true => drop(self.awaited.requested_bytes.fetch_add(wanted.size, Ordering::Relaxed)),
            false => self.awaited.add(self.next, wanted),
        }
        Ok(Verdict::Wanted)
    }

    /// Returns whether the receiver already has the file. If so, corrects its mode and time.
    fn is_unchanged(&self, root: &Root, wanted: &RequestedFile) -> Result<bool, EntryError> {
        let found = match root.base.attributes(&wanted.path) {
            Ok(found) => found,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(failed("looking at it")(e)),
        };
        match found.kind {
            EntryKind::File => {}
            // Links are never followed. The file replaces the link.
            EntryKind::Link => return Ok(false),
            EntryKind::Directory => {
                return Err(EntryError::new(
                    FailureReason::NameConflict,
                    "a directory with this name exists",
                ));
            }
            EntryKind::Special => {
                return Err(EntryError::new(
                    FailureReason::NameConflict,
                    "a device, a pipe or a socket with this name exists",
                ));
            }
        }
        let same = found.len == wanted.size
            && match wanted.digest {
                Some(digest) => {
                    let own = hash_file(&root.base, &wanted.path, wanted.size, &|| self.pulse.work());
                    own.is_ok_and(|own| own == digest)
                }
                None => found.modified == wanted.modified,
            };
        if same && (found.mode != wanted.mode || found.modified != wanted.modified) {
            let set =
                root.warnings.set_attributes_at(&*root.base, &wanted.path, wanted.mode, wanted.modified);
            set.map_err(failed("setting its mode and time"))?;
        }
        // Another program can have written the file just now. If its sync fails, a new copy replaces it.
        Ok(same && (!root.syncs_each || root.base.sync_entry(&wanted.path).is_ok()))
    }

    fn link(
        &self,
        root: &Root,
        parent: DirState,
        path: &Path,
        target: Vec<u8>,
        checked: &mut PageResult,
    ) -> Result<Verdict, EntryError> {
        if !self.to.links {
            return Err(EntryError::new(FailureReason::Link, "the receiver does not accept symbolic links"));
        }
        if !stays_inside(&target, self.levels.len() - 1) {
            return Err(EntryError::new(FailureReason::Link, "the link may lead out of the directory"));
        }
        if parent == DirState::Existing {
            match root.base.attributes(path).map(|found| found.kind) {
                Ok(EntryKind::Link) => {
                    let found = root.base.read_link(path).map_err(failed("reading the link"))?;
                    if found.as_bytes() == target {
                        return Ok(Verdict::Unchanged);
                    }
                }
                Ok(EntryKind::File) => {}
                Ok(_) => {
                    return Err(EntryError::new(FailureReason::NameConflict, "something else has this name"));
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(failed("looking at it")(e)),
            }
        }
        if self.dry_run {
            return Ok(Verdict::Wanted);
        }
        checked.tasks.push(Task::Link { entry: self.next, path: path.to_owned(), target });
        Ok(Verdict::Wanted)
    }
}

/// Checks that a directory exists. The sender has not read it, because an earlier transfer has sent it.
fn check_kept(root: &Root, path: &Path) -> Result<(), TransferError> {
    match root.base.attributes(path).map(|found| found.kind) {
        Ok(EntryKind::Directory) => Ok(()),
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(TransferError::store("looking at", path, e)),
        Ok(_) | Err(_) => {
            let message = "an unchanged directory is missing at the receiver: send all directories";
            Err(TransferError::unacceptable(FailureCode::Rejected, message))
        }
    }
}

/// Checks that nothing exists under a name that the listing of the directory lacks.
///
/// Some file systems treat different names as equal. The listing then contains the file under the other name.
/// Removing that name would delete the new file.
fn check_no_alias(root: &Root, path: &Path) -> Result<(), EntryError> {
    match root.base.attributes(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(_) => {
            let why = "the file system treats this name as equal to an existing one, or another program has just created it";
            Err(EntryError::new(FailureReason::NameConflict, why))
        }
        Err(e) => Err(failed("looking at it")(e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A unit test, because many file systems do not support names over 255 bytes.
    #[test]
    fn names_over_the_limit_are_not_removed() {
        let names =
            ["a".repeat(MAX_NAME + 1), "a".repeat(MAX_NAME), "b".into(), format!("{TEMPORARY_PREFIX}x")];
        let mut present: Vec<_> = names.iter().map(OsString::from).collect();
        present.sort();
        let mut level = OpenDir {
            path: PathBuf::from("t"),
            last: Vec::new(),
            state: DirState::Existing,
            present: Some(present.into_iter().peekable()),
        };
        let mut extras = UnlistedPaths::default();
        level.collect_unlisted(None, &mut extras).unwrap();
        assert_eq!(extras.paths(), [PathBuf::from("t").join(&names[1]), "t/b".into()]);
    }
}
