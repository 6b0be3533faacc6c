//! Checks each entry of a manifest against the rules of the policy and the disk of the receiver.

mod existing;
mod files;
mod judged;
mod link_dest;
mod links;
mod open_dir;
mod page;

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, EntryKind};

use self::open_dir::{DirState, OpenDir};
pub(crate) use self::page::{Closing, Deferred, Node, PageResult, Replaced};
use super::hard_link::Originals;
use super::requested::{RequestedFile, RequestedFiles};
use super::target_dir::Root;
use super::unlisted::UnlistedPaths;
use crate::directory::overlap::Overlap;
use crate::directory::path::{MAX_DEPTH, MAX_DIRECTORY_PATH, check_entry_name};
use crate::directory::policy::{TreeDestination, TreeTerms};
use crate::directory::protocol::{Entry, Open, Verdict};
use crate::directory::report::failed;
use crate::protocol::framing::Malformed;
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::state::ReceiverState;
use crate::receiver::write::archived::ArchiveRules;
use crate::{EntryError, EntryOutcome, Exclude, FailureCode, FailureReason, TransferError};

const SET_GROUP_ID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

const FOLDED: &str =
    "the receiver's file system treats this name as equal to an earlier one: rename one of them";
const ALIAS: &str =
    "the file system treats this name as equal to an existing one, or another program has just created it";

/// Checks the pages of a manifest in order. All methods block.
pub(crate) struct Checker {
    service: Arc<ReceiverState>,
    /// The options of the sender. In a dry run, wanted entries count as stored, because nothing follows.
    pub(crate) open: Arc<Open>,
    to: TreeDestination,
    levels: Vec<OpenDir>,
    next: u64,
    wanted_bytes: u64,
    /// For each mount, the bytes that remain when all requested files have replaced their older versions.
    rooms: BTreeMap<Option<PathBuf>, u64>,
    pub(crate) awaited: Arc<RequestedFiles>,
    pub(crate) rules: Arc<ArchiveRules>,
    pub(crate) originals: Arc<Originals>,
    pub(crate) extras: UnlistedPaths,
    pub(crate) overlap: Arc<Overlap>,
    /// Rules of the receiver. A sender that lists an excluded entry ignores the request.
    pub(crate) terms: TreeTerms,
    /// Whether the check of the current entry has changed its metadata.
    is_corrected: Cell<bool>,
    /// Patterns of the sender.
    pub(crate) protected: Exclude,
    /// Activity of the transfer.
    pub(crate) pulse: Arc<TransferActivity>,
    /// The older snapshots, as paths from `top`.
    snapshots: Vec<PathBuf>,
    /// The first of them, for the search for moved files.
    pub(crate) first_snapshot: Option<DirHandle>,
    top: OnceCell<DirHandle>,
    /// Whether a requested file has had a basis in an older snapshot.
    pub(crate) has_bases: bool,
}

impl Checker {
    /// The last argument has the answers of the policy.
    pub(crate) fn new(
        service: Arc<ReceiverState>,
        root: &Root,
        open: Arc<Open>,
        to: TreeDestination,
        terms: TreeTerms,
        is_privileged: bool,
    ) -> Result<Self, TransferError> {
        let state = if root.fresh { DirState::Fresh } else { DirState::Existing };
        let present = (open.delete && !root.fresh && root.judge.is_none())
            .then(|| root.base.list(&root.path))
            .transpose();
        let present = present.map_err(|e| TransferError::store("listing", &root.base_path, e))?;
        // In a dry run, a new root does not exist.
        let found = root.base.attributes(&root.path).ok();
        let (found_mode, found_time) = found.map(|found| (found.mode, found.modified)).unzip();
        let special = found_mode.map_or(0, |mode| mode & (SET_GROUP_ID | STICKY));
        let found_mode = found_mode.filter(|_| !root.fresh);
        let extras = UnlistedPaths::default();
        let levels = vec![OpenDir {
            special,
            found_mode,
            found_time,
            ..OpenDir::new(root.path.clone(), state, present, &extras)
        }];
        Ok(Self {
            rules: ArchiveRules::new(is_privileged, to.mode_mask, Arc::clone(&root.warnings)),
            to,
            levels,
            next: 0,
            wanted_bytes: 0,
            overlap: Arc::new(Overlap::of_origin(open.origin)),
            service,
            open,
            terms,
            protected: Exclude::default(),
            awaited: Arc::new(RequestedFiles::new()),
            rooms: BTreeMap::new(),
            originals: Arc::default(),
            extras,
            is_corrected: Cell::new(false),
            pulse: Arc::default(),
            snapshots: Vec::new(),
            first_snapshot: None,
            top: OnceCell::new(),
            has_bases: false,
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
        for entry in entries {
            if !self.pulse.work() {
                return Err(TransferError::Cancelled);
            }
            let verdict = match &root.judge {
                Some(judge) => self.judged_entry(root, &**judge, entry, &mut checked)?,
                None => self.entry(root, entry, &mut checked)?,
            };
            match verdict {
                _ if self.next >= self.to.limits.entries => {}
                Verdict::Wanted | Verdict::Similar | Verdict::Linked => self.originals.set_wanted(self.next),
                Verdict::Refused(_) => self.originals.set_failed(self.next),
                Verdict::Noted | Verdict::Unchanged => {}
            }
            checked.verdicts.push(verdict);
            self.next += 1;
        }
        Ok(checked)
    }

    fn entry(
        &mut self,
        root: &Root,
        entry: Entry,
        checked: &mut PageResult,
    ) -> Result<Verdict, TransferError> {
        if self.terms.refuses_archive && entry.is_archived() {
            return Err(Malformed("the sender sends an archive, which the receiver has not requested").into());
        }
        let number = self.next;
        let Some(level) = self.levels.last_mut() else {
            return Err(Malformed("entries follow the end of the directory").into());
        };
        let name = match &entry {
            Entry::End { mode, modified, is_incomplete, inode } => {
                let mut level = self.levels.pop().ok_or(Malformed("more ends than directories"))?;
                level.collect_unlisted(None, &mut self.extras)?;
                level.found_time.take_if(|_| self.extras.groups() != level.earlier_extras);
                // The source can have these entries.
                if *is_incomplete || level.has_alias {
                    let stays = |dir: &Path| *is_incomplete || dir == level.path;
                    self.extras.spare(level.earlier_extras, stays);
                }
                if level.state == DirState::Refused {
                    return Ok(Verdict::Noted);
                }
                let own = if self.terms.is_release { 0o700 } else { 0 };
                let mode = (u32::from(*mode) & self.to.mode_mask) | level.special | own;
                let archived = inode.clone().map(|inode| self.rules.admit(inode, &level.path));
                if level.is_corrected(root, mode, *modified, archived.as_deref()) {
                    checked.corrected.push((number, root.within(&level.path).to_owned()));
                }
                if self.open.dry_run {
                    let path = root.within(&level.path).to_owned();
                    checked.settled.push((path, EntryOutcome::Directory));
                    return Ok(Verdict::Wanted);
                }
                let is_existing = level.state == DirState::Existing;
                let closing = Closing {
                    entry: number,
                    path: level.path,
                    mode,
                    modified: *modified,
                    archived,
                    is_existing,
                };
                checked.deferred.push(Deferred::Close(closing));
                return Ok(Verdict::Wanted);
            }
            Entry::File { name, .. }
            | Entry::Directory { name, .. }
            | Entry::Link { name, .. }
            | Entry::HardLink { name, .. }
            | Entry::Special { name, .. }
            | Entry::Kept { name }
            | Entry::LeftOut { name, .. } => name,
            Entry::Begin { .. } => return Err(Malformed("the receiver has no judge").into()),
        };
        // Names must be in strictly ascending order. A comparison with the last name therefore detects
        // duplicates.
        if *name <= level.last {
            return Err(Malformed("names in a directory are not in order").into());
        }
        level.last.clone_from(name);
        let is_listed = level.collect_unlisted(Some(name), &mut self.extras)?;
        let path = level.path.join(OsStr::from_bytes(name));
        let is_folded = root.probe.is_folded(&path, level.similar.add(name));
        let parent = level.state;
        let is_directory = matches!(entry, Entry::Directory { .. });
        // A correct sender omits such a directory. The limit also applies to refused directories, because
        // they take memory too.
        if is_directory
            && (self.levels.len() > MAX_DEPTH || root.within(&path).as_os_str().len() > MAX_DIRECTORY_PATH)
        {
            return Err(Malformed("directories are nested too deeply").into());
        }
        let is_written = !matches!(entry, Entry::Kept { .. } | Entry::LeftOut { .. });
        if is_written && self.terms.exclude.matches(root.within(&path), is_directory) {
            return Err(Malformed("the sender lists an entry that the receiver has excluded").into());
        }
        if is_directory {
            self.overlap.check_listed(root.within(&path))?;
        }
        // Without a search, the sender cannot know whether a searched directory had anything to send.
        let is_kept = matches!(entry, Entry::Kept { .. });
        let is_optional = matches!(entry, Entry::Directory { is_optional: true, .. })
            || (is_kept && self.protected.is_searched(root.within(&path)));
        if is_optional && check_entry_name(name).is_ok() {
            if parent == DirState::Refused || !has_directory(root, &path)? {
                self.levels
                    .extend(is_directory.then(|| OpenDir::new(path, DirState::Refused, None, &self.extras)));
                return Ok(Verdict::Noted);
            }
        } else if is_kept && parent != DirState::Refused && !has_directory(root, &path)? {
            let message = "an unchanged directory is missing at the receiver: send all directories";
            return Err(TransferError::unacceptable(FailureCode::Rejected, message));
        }
        let bytes = if let Entry::File { size, .. } = &entry { *size } else { 0 };
        let is_alias = !is_listed && check_entry_name(name).is_ok() && is_alias(root, &path);
        let outcome = self.allowed(parent, name).and_then(|()| match is_alias {
            _ if is_folded => Err(EntryError::new(FailureReason::NameConflict, FOLDED)),
            true => Err(EntryError::new(FailureReason::NameConflict, ALIAS)),
            false => Ok(()),
        });
        if let Some(level) = self.levels.last_mut() {
            level.has_alias |= is_alias;
        }
        let outcome = outcome.and_then(|()| match entry {
            Entry::File { name: _, size, mode, modified, digest, inode } => {
                let mode = u32::from(mode) & self.to.mode_mask;
                let mode = if self.terms.is_release { (mode & 0o555) | 0o400 } else { mode };
                let archived = inode.map(|inode| self.rules.admit(inode, &path));
                let wanted = RequestedFile {
                    path: path.clone(),
                    size,
                    mode,
                    modified,
                    digest,
                    archived,
                    has_grown: false,
                    basis: None,
                };
                self.file(root, wanted, checked)
            }
            Entry::Directory { .. } => self.directory(root, &path),
            Entry::Link { name: _, target, is_direct, inode } => {
                let link = self.admit_link(&path, target, is_direct)?;
                self.node(root, &path, link, inode.map(|inode| self.rules.admit(inode, &path)), checked)
            }
            Entry::Special { name: _, kind, inode } => {
                let special = self.admit_special(kind)?;
                self.node(root, &path, special, Some(self.rules.admit(inode, &path)), checked)
            }
            Entry::HardLink { name: _, first, first_path } => {
                self.hard_link(root, &path, first, &first_path, checked)
            }
            Entry::LeftOut { why, .. } => Err(EntryError::new(why, "omitted by the sender")),
            Entry::End { .. } | Entry::Begin { .. } | Entry::Kept { .. } => Ok(Verdict::Noted),
        });
        // A directory is the last level by now, and changes its parent only if it is new.
        let mut levels = self.levels.iter_mut().rev();
        let has_changed = match &outcome {
            Ok(_) if is_directory => levels.next().is_some_and(|level| level.state == DirState::Fresh),
            outcome => !matches!(outcome, Ok(Verdict::Unchanged | Verdict::Noted) | Err(_)),
        };
        levels.take(usize::from(has_changed)).for_each(|parent| parent.found_time = None);
        if self.is_corrected.take() && outcome == Ok(Verdict::Unchanged) {
            checked.corrected.push((number, root.within(&path).to_owned()));
        }
        match outcome {
            Ok(Verdict::Unchanged) => {
                checked.settled.push((root.within(&path).to_owned(), EntryOutcome::Unchanged));
                Ok(Verdict::Unchanged)
            }
            Ok(Verdict::Wanted) if self.open.dry_run => {
                checked.settled.push((root.within(&path).to_owned(), EntryOutcome::Stored { bytes }));
                Ok(Verdict::Wanted)
            }
            Ok(verdict) => Ok(verdict),
            Err(why) => {
                checked.in_the_way.pop_if(|(entry, _)| *entry == number);
                if is_directory {
                    self.levels.push(OpenDir::new(path.clone(), DirState::Refused, None, &self.extras));
                }
                checked.settled.push((root.within(&path).to_owned(), EntryOutcome::Failed(why.clone())));
                Ok(Verdict::Refused(why))
            }
        }
    }

    fn allowed(&self, parent: DirState, name: &[u8]) -> Result<(), EntryError> {
        check_entry_name(name).map_err(|why| EntryError::new(FailureReason::BadName, why))?;
        if parent == DirState::Refused {
            return Err(EntryError::new(FailureReason::InRefusedDirectory, "its directory was refused"));
        }
        if self.next >= self.to.limits.entries {
            let why = format!("the receiver accepts at most {} entries", self.to.limits.entries);
            return Err(EntryError::new(FailureReason::Limit, why));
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
        // A new directory inherits this bit.
        let mut special = self.levels.last().map_or(0, |parent| parent.special & SET_GROUP_ID);
        let mut found_mode = None;
        let mut found_time = None;
        // In a dry run, a file can still have the name of the directory above.
        let created =
            if self.open.dry_run && self.is_parent_fresh() { Ok(()) } else { root.base.create_dir(path) };
        let state = match created {
            Ok(()) => DirState::Fresh,
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => 'existing: {
                let found = root.base.attributes(path).map_err(failed("looking at it"))?;
                if found.kind != EntryKind::Directory {
                    self.replace_with_directory(root, path)?;
                    break 'existing DirState::Fresh;
                }
                if self.overlap.is_source(&*root.base, path, &found) {
                    let why =
                        "at the receiver, this directory is the source itself: choose another destination";
                    return Err(EntryError::new(FailureReason::NameConflict, why));
                }
                root.enter(path, &found).map_err(failed("opening it"))?;
                special = found.mode & (SET_GROUP_ID | STICKY);
                found_mode = Some(found.mode);
                found_time = Some(found.modified);
                DirState::Existing
            }
            Err(e) => return Err(failed("creating the directory")(e)),
        };
        let present = match state {
            DirState::Existing if self.open.delete && root.judge.is_none() => {
                Some(root.base.list(path).map_err(failed("listing it"))?)
            }
            _ => None,
        };
        self.levels.push(OpenDir {
            special,
            found_mode,
            found_time,
            ..OpenDir::new(path.to_owned(), state, present, &self.extras)
        });
        Ok(Verdict::Noted)
    }
}

fn has_directory(root: &Root, path: &Path) -> Result<bool, TransferError> {
    match root.base.attributes(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(TransferError::store("looking at", path, e)),
        found => Ok(found.is_ok_and(|found| found.kind == EntryKind::Directory)),
    }
}

/// Returns whether something can exist under a name that the listing of the directory lacks.
///
/// Some file systems treat different names as equal. The listing then contains the file under the other name.
/// Removing that name would delete the new file.
fn is_alias(root: &Root, path: &Path) -> bool {
    use io::ErrorKind::{InvalidFilename, InvalidInput, NotFound};
    !root.base.attributes(path).is_err_and(|e| matches!(e.kind(), NotFound | InvalidFilename | InvalidInput))
}
