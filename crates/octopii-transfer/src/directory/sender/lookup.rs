//! Looks names up again before the receiver removes their copies.
//!
//! A listing is no snapshot. On btrfs, it can miss a name that a rename replaces. On any file
//! system, it misses a file that an editor has moved away to write it anew.
//!
//! In any doubt, the sender lists the name as omitted, which protects the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::{Attributes, DirHandle, EntryKind, Vfs};

use super::entry_errors::{missing_disk, unreadable};
use super::followed_links::BrokenLink;
use super::view_error::ViewError;
use super::visited::VisitedEntries;
use crate::directory::LOST_AND_FOUND;
use crate::protocol::name::is_own_name;
use crate::{EntryError, Exclude, FailureReason, TransferPlan};

/// Returns for each path the reason why its copy must stay, or `None` if the source lacks it. Calls
/// `advance` for each step, and ends early if it returns false. Blocks. A reason without a message
/// needs no report.
///
/// An excluded entry counts as absent, so that a peer learns nothing about it. The receiver has the
/// patterns itself.
pub(super) fn look_up(
    root: &DirHandle,
    plan: &TransferPlan,
    paths: &[PathBuf],
    visited: &VisitedEntries,
    advance: &dyn Fn() -> bool,
) -> Vec<Option<EntryError>> {
    let exclude = &plan.exclude;
    let mut answers = Vec::new();
    let vanished = |why| EntryError::new(FailureReason::Vanished, why);
    for siblings in paths.chunk_by(|a, b| a.parent() == b.parent()).take_while(|_| advance()) {
        let dir = siblings[0].parent().unwrap_or(Path::new(""));
        if dir
            .ancestors()
            .any(|dir| dir != Path::new("") && (is_own(dir) || exclude.matches(dir, true)))
        {
            answers.extend(siblings.iter().map(|_| None));
            continue;
        }
        let found: Vec<_> =
            siblings.iter().map(|path| find(root, exclude, path, advance)).collect();
        let may_have_moved = visited.may_have_left(dir, root, plan, advance);
        let mut names = None;
        // A file system that ignores case also finds the old spelling of a renamed file. Its
        // listing lacks that name, although no rename has replaced the file meanwhile.
        let mut is_alias = |path: &Path, before| {
            let names = names.get_or_insert_with(|| root.list(dir).map(BTreeSet::from_iter));
            names.as_ref().is_ok_and(|names| !names.contains(path.file_name().unwrap_or_default()))
                && root.attributes(path).ok() == Some(before)
        };
        answers.extend(siblings.iter().zip(found).map(|(path, found)| match found {
            Ok(Some(found)) if !is_alias(path, found) => Some(vanished(
                "was briefly missing from the source, so it was neither sent nor removed at \
                     the receiver",
            )),
            Ok(_) => may_have_moved.then(|| {
                vanished(
                    "was not removed at the receiver, because it may have moved in the source \
                     during the transfer: send again",
                )
            }),
            Err(error) if ViewError::Incomplete.is_cause_of(&error) => Some(vanished("")),
            Err(error) => Some(unreadable(&error)),
        }));
    }
    answers
}

/// Gives a reason to stay to each path that is absent only because a disk is missing. Returns one
/// failure for each such disk. Blocks.
pub(super) fn spare_missing_disks(
    vfs: &dyn Vfs,
    source: &Path,
    plan: &TransferPlan,
    paths: &[PathBuf],
    reasons: &mut [Option<EntryError>],
) -> Vec<(PathBuf, EntryError)> {
    let (mut points, failure) = match plan.missing_disks.find(vfs, source) {
        Ok(points) => (points, missing_disk()),
        // Any disk can be missing then.
        Err(error) => (vec![PathBuf::new()], unreadable(&error)),
    };
    let exclude = &plan.exclude;
    points.retain(|point| {
        !point.ancestors().any(|dir| dir != Path::new("") && exclude.matches(dir, true))
    });

    let mut failures = BTreeMap::new();
    for (path, reason) in paths.iter().zip(reasons) {
        // A desktop removes the mount point together with the disk.
        let holds = |point: &&PathBuf| path.starts_with(point) || point.starts_with(path);
        let Some(point) = points.iter().find(holds) else { continue };
        let is_excluded = exclude.matches(path, false) && exclude.matches(path, true);
        if reason.is_none() && !is_excluded {
            *reason = Some(EntryError::new(failure.reason, ""));
            failures.insert(point.clone(), failure.clone());
        }
    }
    failures.into_iter().collect()
}

/// Returns whether a walk would list no more entries than a new file system has. Blocks.
pub(super) fn is_empty(root: &DirHandle, plan: &TransferPlan) -> bool {
    // The walk reports the error, and then removes nothing.
    let Ok(names) = root.list(Path::new("")) else { return false };
    let exclude = &plan.exclude;
    let is_partial = plan.changed.as_ref().is_some_and(|dirs| !dirs.is_all());
    !names.filter(|name| name != LOST_AND_FOUND).any(|name| {
        let path = Path::new(&name);
        // A watch must not search the whole source after each change.
        let is_unsearched = is_partial
            && exclude.is_searched(path)
            && root.attributes(path).is_ok_and(|found| found.kind == EntryKind::Directory);
        is_unsearched || !matches!(find(root, exclude, path, &|| true), Ok(None))
    })
}

fn is_own(path: &Path) -> bool {
    path.file_name().is_some_and(|name| is_own_name(name.as_bytes()))
}

/// Returns the entry at `path`, if a walk would list it.
fn find(
    root: &DirHandle,
    exclude: &Exclude,
    path: &Path,
    advance: &dyn Fn() -> bool,
) -> io::Result<Option<Attributes>> {
    use ErrorKind::{InvalidFilename, InvalidInput, NotADirectory, NotFound};
    let is_left_out = |found: &Attributes| match found.kind {
        EntryKind::Directory => {
            exclude.matches(path, true)
                || (exclude.is_searched(path)
                    && exclude.find_content(root, path, None, advance).is_none())
        }
        _ => exclude.matches(path, false),
    };
    match root.attributes(path) {
        _ if is_own(path) => Ok(None),
        Err(e) if matches!(e.kind(), NotFound | NotADirectory | InvalidFilename | InvalidInput) => {
            Ok(None)
        }
        Err(e) if ViewError::Hidden.is_cause_of(&e) => Ok(None),
        Err(e) if BrokenLink::is_directory(&e) && exclude.matches(path, true) => Ok(None),
        Err(_) if exclude.matches(path, false) && exclude.matches(path, true) => Ok(None),
        found => Ok(Some(found?).filter(|found| !is_left_out(found))),
    }
}
