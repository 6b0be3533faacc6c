//! Looks names up again before the receiver removes their copies.
//!
//! A listing is no snapshot. On btrfs, it can miss a name that a rename replaces. On any file system, it misses a file
//! that an editor has moved away to write it anew.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use octopii_vfs::{Attributes, DirHandle, EntryKind};

use super::walk::unreadable;
use crate::{EntryError, Exclude, FailureReason};

/// Returns for each path the reason why its copy must stay, or `None` if the source lacks it. Blocks.
///
/// An excluded entry counts as absent, so that a peer learns nothing about it. The receiver has the patterns itself.
pub(super) fn look_up(root: &DirHandle, exclude: &Exclude, paths: &[PathBuf]) -> Vec<Option<EntryError>> {
    let mut answers = Vec::new();
    for siblings in paths.chunk_by(|a, b| a.parent() == b.parent()) {
        let dir = siblings[0].parent().unwrap_or(Path::new(""));
        let is_hidden = dir.ancestors().any(|dir| dir != Path::new("") && exclude.matches(dir, true));
        let find = |path: &Path| if is_hidden { Ok(None) } else { find(root, exclude, path) };
        let found: Vec<_> = siblings.iter().map(|path| find(path)).collect();
        let mut names = None;
        // A file system that ignores case also finds the old spelling of a renamed file. Its listing lacks that
        // name, although no rename has replaced the file meanwhile.
        let mut is_alias = |path: &Path, before| {
            let names = names.get_or_insert_with(|| root.list(dir).map(BTreeSet::from_iter));
            names.as_ref().is_ok_and(|names| !names.contains(path.file_name().unwrap_or_default()))
                && root.attributes(path).ok() == Some(before)
        };
        answers.extend(siblings.iter().zip(found).map(|(path, found)| match found {
            Ok(found) => found.filter(|found| !is_alias(path, *found)).map(|_| {
                let why = "was missing for a moment, so it was neither sent nor removed";
                EntryError::new(FailureReason::Vanished, why)
            }),
            Err(error) => Some(unreadable(&error)),
        }));
    }
    answers
}

/// Returns the entry at `path`, if a walk would list it.
fn find(root: &DirHandle, exclude: &Exclude, path: &Path) -> io::Result<Option<Attributes>> {
    use ErrorKind::{InvalidFilename, InvalidInput, NotADirectory, NotFound};
    let is_left_out = |found: &Attributes| match found.kind {
        EntryKind::Directory => {
            exclude.matches(path, true)
                || (exclude.is_searched(path) && exclude.find_content(root, path, None, &|| true).is_none())
        }
        _ => exclude.matches(path, false),
    };
    match root.attributes(path) {
        Err(e) if matches!(e.kind(), NotFound | NotADirectory | InvalidFilename | InvalidInput) => Ok(None),
        Err(_) if exclude.matches(path, false) && exclude.matches(path, true) => Ok(None),
        found => Ok(Some(found?).filter(|found| !is_left_out(found))),
    }
}
