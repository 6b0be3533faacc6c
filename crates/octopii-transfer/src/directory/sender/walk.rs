//! Reads a directory for sending. The names in each directory are sorted by their bytes, and the
//! content of a subdirectory follows its name.
//!
//! The walk keeps only the names that it has not visited, in the current directory and those above.
//! Each takes 9 bytes and its length.

mod describe;
mod directories;
mod filter;
mod hard_links;
mod hidden_changes;
mod links;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Attributes, DirHandle, Names, Timestamp, Vfs};

use self::hard_links::HardLinkTable;
use self::hidden_changes::{DirMoves, HiddenChanges};
use super::entry_errors::{unreadable, vanished};
use super::visited::VisitedEntries;
use crate::directory::overlap::{UNKNOWN, leads_into_destination, mark};
use crate::directory::path::MAX_NAME;
use crate::directory::protocol::directory_mark;
use crate::directory::protocol::{ManifestEntry, SourceMessage, SourceStamp};
use crate::plan::RELEASE;
use crate::protocol::inode::Inode;
use crate::warnings::Warnings;
use crate::{EntryError, SourceError, TransferError, TransferPlan};

/// An entry of the manifest with its path.
#[derive(Debug)]
pub(crate) struct ListedEntry {
    pub(crate) entry: ManifestEntry,
    /// Path from the root.
    pub(crate) path: PathBuf,
    /// Reason if the entry is omitted.
    pub(crate) left_out: Option<EntryError>,
    /// Mark of a directory that begins.
    pub(crate) mark: u64,
}

/// A walk in progress. All methods block.
#[derive(Debug)]
pub(crate) struct SourceWalk {
    vfs: Arc<dyn Vfs>,
    /// Path of the root.
    at: PathBuf,
    root: DirHandle,
    pub(super) is_view: bool,
    levels: Vec<WalkLevel>,
    /// Path of the current directory, from the root.
    path: PathBuf,
    plan: Arc<TransferPlan>,
    /// Whether the receiver wants the order of rsync. Subdirectories then follow all other entries
    /// and begin with their metadata, and each name of a file is a full entry.
    pub(crate) has_directories_last: bool,
    /// The state of the source before the first listing.
    stamp: SourceStamp,
    /// Present if the receiver has got it. A directory then states its mode at its start.
    description: Option<SourceMessage>,
    /// Whether an ACL has narrowed the mode of a file.
    has_seen_acl: bool,
    /// `None` if the receiver compares no file by its size and time.
    hidden_changes: Option<HiddenChanges>,
    /// Failures without an entry in the manifest.
    unlisted: Vec<(PathBuf, EntryError)>,
    /// Number of the next entry.
    next: u64,
    hard_links: HardLinkTable,
    /// Entries that searches have found ahead of the walk. The directories above them need no
    /// further search.
    found: Vec<PathBuf>,
    /// Whether the manifest can have optional directories.
    pub(crate) has_optional: bool,
    /// Latest optional directory. The directories below it need no further search.
    optional: Option<PathBuf>,
    pub(crate) warnings: Warnings,
    /// Empty unless the receiver removes entries.
    pub(super) visited: Arc<VisitedEntries>,
    /// Mark of the destination, which must not be a part of its own copy.
    pub(super) destination: u64,
}

#[derive(Debug)]
struct WalkLevel {
    names: Names,
    /// Subdirectories that wait for the end of `names`, each with a slash at its end.
    later: BTreeSet<Vec<u8>>,
    attributes: Attributes,
    /// The mode for its copy, with the sticky bit.
    mode: u16,
    moves: DirMoves,
    inode: Option<Inode>,
    /// Whether the path of the directory has led elsewhere since it was listed.
    is_incomplete: bool,
}

impl SourceWalk {
    /// Starts a walk. `root` is the directory at the path `at`.
    pub(crate) fn new(
        vfs: Arc<dyn Vfs>,
        at: PathBuf,
        root: DirHandle,
        plan: Arc<TransferPlan>,
    ) -> io::Result<Self> {
        let mut walk = Self {
            stamp: SourceStamp::now(&*root, &at, &plan),
            description: None,
            has_seen_acl: false,
            hidden_changes: None,
            vfs,
            at,
            root,
            is_view: false,
            levels: Vec::new(),
            path: PathBuf::new(),
            has_directories_last: false,
            plan,
            unlisted: Vec::new(),
            next: 0,
            hard_links: HardLinkTable::default(),
            found: Vec::new(),
            has_optional: false,
            optional: None,
            warnings: Warnings::default(),
            visited: Arc::new(VisitedEntries::new()),
            destination: UNKNOWN,
        };
        walk.enter(Path::new(""), &walk.root.status(Path::new(""))?)?;
        Ok(walk)
    }

    /// Prepares the walk for a receiver that wants a description of the source, and returns that
    /// description. `copied` is from its welcome. Call it before the first entry.
    pub(crate) fn describe_source(&mut self, copied: Option<SourceStamp>) -> SourceMessage {
        self.hidden_changes = copied.map(|copied| HiddenChanges { now: self.stamp, copied });
        *self.description.insert(SourceMessage {
            mode: self.levels[0].mode,
            precedence: self.plan.precedence(),
            is_partial: self.plan.changed.as_ref().is_some_and(|dirs| !dirs.is_all()),
            stamp: self.stamp,
        })
    }

    /// Returns the description again after the last entry, if the next walk can learn more from it.
    pub(crate) fn final_description(&self) -> Option<SourceMessage> {
        // Without a mark, the next walk cannot tell this directory from another one at its path.
        let has_mark = directory_mark(&*self.root, Path::new("")).is_some();
        let lacks_acls = has_mark && !self.has_seen_acl && !self.plan.archive;
        let stamp = SourceStamp { lacks_acls, ..self.stamp };
        lacks_acls.then_some(SourceMessage { stamp, ..self.description? })
    }

    /// Prepares the walk for a receiver of version 0.1.6, which does not record its comparisons.
    pub(crate) fn assume_unknown_copy(&mut self) {
        if !self.has_directories_last && self.plan.purpose != RELEASE {
            let copied = SourceStamp::default();
            self.hidden_changes = Some(HiddenChanges { now: self.stamp, copied });
        }
    }

    /// Returns the device of the current directory's file system.
    pub(crate) fn device(&self) -> Option<u64> {
        self.levels.last().map(|level| level.attributes.id.0)
    }

    /// Returns failures since the last call that have no entry in the manifest. The name was too
    /// long, or the directory was replaced during the walk.
    pub(crate) fn take_unlisted(&mut self) -> Vec<(PathBuf, EntryError)> {
        std::mem::take(&mut self.unlisted)
    }

    /// Returns the next entry, or `None` after the end of the root. Calls `advance` for each step,
    /// and fails if it returns false.
    pub(crate) fn next(
        &mut self,
        advance: &dyn Fn() -> bool,
    ) -> Result<Option<ListedEntry>, TransferError> {
        let entry = self.find_next(advance)?;
        self.next += u64::from(entry.is_some());
        Ok(entry)
    }

    fn find_next(
        &mut self,
        advance: &dyn Fn() -> bool,
    ) -> Result<Option<ListedEntry>, TransferError> {
        loop {
            let Some(level) = self.levels.last_mut() else { return Ok(None) };
            if let Some(inode) = &level.inode
                && self.has_directories_last
                && self.next == 0
            {
                let entry = ManifestEntry::Begin { name: Vec::new(), inode: inode.clone() };
                return Ok(Some(ListedEntry {
                    entry,
                    path: PathBuf::new(),
                    left_out: None,
                    mark: UNKNOWN,
                }));
            }
            let first = level.names.next();
            let may_wait = self.has_directories_last && first.is_some();
            let later = || {
                level
                    .later
                    .pop_first()
                    .map(|name| OsString::from_vec(name[..name.len() - 1].to_vec()))
            };
            let Some(name) = first.or_else(later) else { return self.leave() };
            let path = self.path.join(&name);
            if !advance() {
                return Err(TransferError::Cancelled);
            }
            match self.entry(&path, name, may_wait, advance) {
                Ok(entry) => {
                    let is_begun = matches!(
                        entry,
                        ManifestEntry::Directory { .. } | ManifestEntry::Begin { .. }
                    );
                    let mark = match self.levels.last() {
                        Some(level) if is_begun => mark(&level.attributes),
                        _ => UNKNOWN,
                    };
                    return Ok(Some(ListedEntry { entry, path, left_out: None, mark }));
                }
                // The entry can have moved to a place that the walk has passed, so the receiver
                // keeps its copy.
                Err(WalkError::Vanished(name)) => {
                    self.check_current();
                    return Ok(Some(left_out(name, path, vanished())));
                }
                Err(WalkError::Excluded) => {}
                Err(WalkError::InDestination) => return Err(leads_into_destination(&path)),
                Err(WalkError::Unreadable(_, error)) if self.plan.strict => {
                    let path = self.at.join(&path);
                    return Err(SourceError::Unreadable { path, error: Arc::new(error) }.into());
                }
                Err(WalkError::Unreadable(name, error)) => {
                    return Ok(Some(left_out(name, path, unreadable(&error))));
                }
                Err(WalkError::LeftOut(name, why)) if name.len() > MAX_NAME => {
                    if self.plan.strict {
                        let error = io::Error::new(io::ErrorKind::InvalidInput, why.message);
                        let path = self.at.join(&path);
                        return Err(SourceError::Unreadable { path, error: Arc::new(error) }.into());
                    }
                    self.unlisted.push((path, why));
                }
                Err(WalkError::LeftOut(name, why)) => return Ok(Some(left_out(name, path, why))),
            }
        }
    }
}

enum WalkError {
    /// Removed after its directory was listed.
    Vanished(Vec<u8>),
    Excluded,
    /// A followed link leads into the destination, from which the transfer would remove its target.
    InDestination,
    Unreadable(Vec<u8>, io::Error),
    LeftOut(Vec<u8>, EntryError),
}

fn failed(name: &[u8], error: io::Error) -> WalkError {
    match error.kind() {
        io::ErrorKind::NotFound => WalkError::Vanished(name.to_owned()),
        _ => WalkError::Unreadable(name.to_owned(), error),
    }
}

fn left_out(name: Vec<u8>, path: PathBuf, why: EntryError) -> ListedEntry {
    ListedEntry {
        entry: ManifestEntry::LeftOut { name, why: why.reason },
        path,
        left_out: Some(why),
        mark: UNKNOWN,
    }
}

/// Converts a time to the format of a file version.
pub(crate) fn nanoseconds(time: Timestamp) -> i128 {
    i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanoseconds)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "changes the real thing from beside")]
mod tests {
    use std::fs;

    use octopii_vfs::RealVfs;

    use super::*;
    use crate::FailureReason;

    fn walk(at: &Path, delete: bool) -> SourceWalk {
        let plan = Arc::new(TransferPlan { delete, ..TransferPlan::push() });
        SourceWalk::new(RealVfs::shared(), at.to_owned(), RealVfs.open_dir(at).unwrap(), plan)
            .unwrap()
    }

    /// Describes the next entry.
    fn next(walk: &mut SourceWalk) -> String {
        let step = walk.next(&|| true).unwrap().unwrap();
        let path = step.path.display();
        match step.entry {
            ManifestEntry::Directory { .. } => format!("into {path}"),
            ManifestEntry::End { is_incomplete: true, .. } => format!("out of incomplete {path}"),
            ManifestEntry::End { .. } => format!("out of {path}"),
            ManifestEntry::LeftOut { why, .. } => format!("{path} left out: {why}"),
            _ => format!("{path}"),
        }
    }

    /// If a directory is replaced while it is read, names of the old directory are missing in the
    /// new one. Without a mark, the receiver would remove them.
    #[test]
    fn replaced_directory_is_incomplete() {
        for delete in [true, false] {
            let home = tempfile::tempdir().unwrap();
            let at = home.path().join("tree");
            fs::create_dir_all(at.join("d/sub")).unwrap();
            fs::write(at.join("d/a"), "").unwrap();
            fs::write(at.join("d/b"), "").unwrap();
            let mut walk = walk(&at, delete);
            assert_eq!(next(&mut walk), "into d");
            fs::rename(at.join("d"), at.join("old")).unwrap();
            fs::create_dir(at.join("d")).unwrap();
            fs::write(at.join("d/a"), "new").unwrap();
            assert_eq!(next(&mut walk), "d/a");
            assert_eq!(
                [(); 2].map(|()| next(&mut walk)),
                ["d/b left out: vanished", "d/sub left out: vanished"]
            );
            assert_eq!(next(&mut walk), if delete { "out of incomplete d" } else { "out of d" });
            let unlisted = walk.take_unlisted().into_iter().map(|(path, why)| (path, why.reason));
            let expected = (PathBuf::from("d"), FailureReason::Changed);
            assert_eq!(unlisted.collect::<Vec<_>>(), [expected][usize::from(!delete)..]);
            assert_eq!(next(&mut walk), "out of ");
        }
    }

    #[test]
    fn vanished_entries_are_left_out() {
        let home = tempfile::tempdir().unwrap();
        let at = home.path();
        fs::create_dir(at.join("d")).unwrap();
        ["d/a", "e", "f"].iter().for_each(|path| fs::write(at.join(path), "").unwrap());
        let mut walk = walk(at, true);
        assert_eq!(next(&mut walk), "into d");
        fs::remove_dir_all(at.join("d")).unwrap();
        fs::remove_file(at.join("e")).unwrap();
        let expected = [
            "d/a left out: vanished",
            "out of incomplete d",
            "e left out: vanished",
            "f",
            "out of ",
        ];
        assert_eq!([(); 5].map(|()| next(&mut walk)), expected);
        assert_eq!(walk.take_unlisted(), []);
    }

    /// Only the first reason stops all removals. A directory such as `lost+found` would stop them
    /// for ever.
    #[test]
    fn error_of_the_disk_differs_from_a_missing_permission() {
        let reasons = [5, 13].map(|code| unreadable(&io::Error::from_raw_os_error(code)).reason);
        assert_eq!(reasons, [FailureReason::Io, FailureReason::Unreadable]);
    }

    #[test]
    fn replaced_root_ends_the_walk_with_an_error() {
        for removed in [false, true] {
            let home = tempfile::tempdir().unwrap();
            let at = home.path().join("tree");
            fs::create_dir_all(at.join("d")).unwrap();
            let mut walk = walk(&at, false);
            assert_eq!(next(&mut walk), "into d");
            fs::rename(&at, home.path().join("old")).unwrap();
            if !removed {
                fs::create_dir_all(at.join("d")).unwrap();
            }
            assert_eq!(next(&mut walk), "out of d");
            let error = walk.next(&|| true).unwrap_err();
            assert!(matches!(error, TransferError::Source(SourceError::Replaced(_))), "{error}");
        }
    }
}
