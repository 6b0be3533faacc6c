//! Finds and removes the hidden files of interrupted transfers. All functions block.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::{EntryKind, STAGING_PREFIX, VfsDir};

use crate::directory::path::{MAX_DIRECTORY_PATH, MAX_NAME, is_own_name};
use crate::warnings::is_refusal;

/// End of the name of a small file or link before its rename.
pub(super) const TEMPORARY_SUFFIX: &str = ".new";

/// The hidden files in one directory.
#[derive(Debug, Default)]
pub(crate) struct Leftovers {
    /// Small files and links.
    pub(crate) files: Vec<PathBuf>,
    /// Staging directories.
    pub(crate) dirs: Vec<PathBuf>,
}

/// Calls `found` for each directory below `root` that has hidden files. Skips directories that it cannot read,
/// and those that another transfer is receiving.
pub(crate) fn search(
    base: &dyn VfsDir,
    root: &Path,
    mut found: impl FnMut(&Path, Leftovers) -> io::Result<()>,
) -> io::Result<()> {
    let mut todo = vec![root.to_owned()];
    while let Some(dir) = todo.pop() {
        let Ok(names) = base.list(&dir) else { continue };
        let (mut hidden, mut below) = (Leftovers::default(), Vec::new());
        for name in names {
            let (path, name) = (dir.join(&name), name.as_bytes());
            let is_directory = base.attributes(&path).is_ok_and(|found| found.kind == EntryKind::Directory);
            match (is_own_name(name), is_directory) {
                (true, true) if name.starts_with(STAGING_PREFIX.as_bytes()) => hidden.dirs.push(path),
                (true, false) if name.ends_with(TEMPORARY_SUFFIX.as_bytes()) => hidden.files.push(path),
                (false, true) if path.as_os_str().len() <= MAX_NAME + 1 + MAX_DIRECTORY_PATH => {
                    below.push(path);
                }
                _ => {}
            }
        }
        let is_locked = |dir| base.lock_dir(dir).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock);
        if dir != root && !hidden.dirs.is_empty() && is_locked(&dir) {
            continue;
        }
        todo.append(&mut below);
        if !hidden.files.is_empty() || !hidden.dirs.is_empty() {
            base.enter_mount(&dir)?;
            found(&dir, hidden)?;
        }
    }
    Ok(())
}

/// Runs `change` while the owner can write to `dir`. Then restores its mode and time, and syncs it.
pub(crate) fn with_write_access(
    base: &dyn VfsDir,
    dir: &Path,
    change: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    // The transfer has reported attributes that the file system refuses.
    let set = |mode, time| {
        base.set_attributes(dir, mode, time).or_else(|e| if is_refusal(&e) { Ok(()) } else { Err(e) })
    };
    let before = base.attributes(dir)?;
    if before.mode & 0o700 != 0o700 {
        set(before.mode | 0o700, None)?;
    }
    let changed = change();
    let now = base.attributes(dir)?;
    if (now.mode, now.modified) != (before.mode, before.modified) {
        set(before.mode, Some(before.modified))?;
    }
    changed.and_then(|()| base.sync_dir(dir))
}

/// Removes a directory that contains only files.
pub(crate) fn remove_hidden_dir(base: &dyn VfsDir, dir: &Path) -> io::Result<()> {
    match if_present(base.remove_dir(dir)) {
        Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {
            base.list(dir)?.try_for_each(|name| if_present(base.remove_file(&dir.join(name))))?;
            base.remove_dir(dir)
        }
        other => other,
    }
}

/// Removes the complete files in a staging directory, but not the partial ones, which can be resumed.
pub(crate) fn remove_complete_files(base: &dyn VfsDir, dir: &Path) -> io::Result<()> {
    let is_complete =
        |name: &OsStr| name != "lock" && matches!(name.as_bytes().first(), Some(b's' | b'l' | b'p'));
    if_present(base.list(dir).and_then(|names| {
        names
            .filter(|name| is_complete(name))
            .try_for_each(|name| if_present(base.remove_file(&dir.join(name))))
    }))
}

/// Treats a missing file as removed.
pub(crate) fn if_present(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
