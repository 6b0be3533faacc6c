//! Questions about the file system that only a trial answers. Each one removes its hidden entry
//! again, and blocks.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use octopii_vfs::{EntryKind, OpenMode, Status};

use crate::directory::receiver::metadata::StoredMetadata;
use crate::directory::receiver::target_dir::TargetDir;
use crate::receiver::write::archived::ArchivedMetadata;

/// Returns whether a new entry would get the same metadata as `found`. That differs from the
/// manifest if this user or this file system cannot set all of it, which only an attempt with a
/// hidden entry shows.
pub(super) fn is_like_new(
    root: &TargetDir,
    path: &Path,
    found: &Status,
    archived: &ArchivedMetadata,
) -> io::Result<bool> {
    let base = &root.base;
    let at = root.staging.beside(path);
    match (found.attributes.kind, found.special) {
        (EntryKind::Link, _) => base.create_link(&at, OsStr::new("."))?,
        (_, Some(kind)) => base.create_special(&at, kind)?,
        _ => drop(base.open(&at, OpenMode::CreateNew)?),
    }

    let is_applied = archived.apply(base.open_inode(&at), path);
    let is_like = is_applied && has_same_metadata(root, &at, path);
    root.staging.discard(&at);
    Ok(is_like)
}

/// Returns whether the file at `path` has the metadata of its first name, and the file system
/// refuses a hard link.
pub(super) fn is_needed_copy(root: &TargetDir, path: &Path, first_path: &Path) -> bool {
    let at = root.staging.beside(path);
    if !has_same_metadata(root, path, first_path) {
        return false;
    }

    let linked = root.base.create_hard_link(&at, first_path);
    root.staging.discard(&at);
    linked.is_err()
}

fn has_same_metadata(root: &TargetDir, a: &Path, b: &Path) -> bool {
    let Ok(of_a) = StoredMetadata::read(&*root.base, a) else { return false };
    StoredMetadata::read(&*root.base, b).is_ok_and(|of_b| of_a == of_b)
}
