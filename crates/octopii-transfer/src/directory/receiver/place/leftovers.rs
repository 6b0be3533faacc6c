//! Finds and removes the hidden files of interrupted transfers. All functions block.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::{EntryKind, STAGING_PREFIX, VfsDir, staging_name};

use crate::directory::path::{MAX_DIRECTORY_PATH, MAX_NAME, is_own_name};
use crate::receiver::partial::sweep::{Sweeper, if_present};
use crate::warnings::is_refusal;

/// End of the name of a small file or link before its rename.
pub(super) const TEMPORARY_SUFFIX: &str = ".new";

/// Directory beside the received ones, with a subdirectory for each of their names.
pub(crate) const BESIDE: &str = ".octopii-trees";

impl Sweeper {
    /// Cleans up the interrupted directories in `dir`. Keeps the partial files that can be resumed.
    pub(crate) fn sweep_trees(&self, dir: &Path) {
        use io::ErrorKind::{NotFound, PermissionDenied, Unsupported};
        // Without directory handles, the file system cannot receive directories. There is nothing
        // to remove.
        if let Err(e) = self.try_sweep_trees(dir)
            && !matches!(e.kind(), NotFound | PermissionDenied | Unsupported)
        {
            tracing::warn!(dir = %dir.display(), "cannot clean up unfinished directories: {e}");
        }
    }

    fn try_sweep_trees(&self, dir: &Path) -> io::Result<()> {
        let vfs = &self.service.vfs;
        let own = staging_name();
        let dir = vfs.canonicalize(dir)?;
        let base = &*vfs.open_dir(&dir)?;
        let sweep_staging = |staging: &PathBuf| {
            remove_complete_files(base, staging).map(|()| self.sweep(&dir.join(staging), &[]))
        };
        // An error in one directory must not affect the others.
        let report = |path: &Path, swept: io::Result<()>| match swept {
            Err(e) if e.kind() != io::ErrorKind::WouldBlock => {
                tracing::warn!(dir = %dir.join(path).display(), "cannot clean up after an earlier transfer: {e}");
            }
            _ => {}
        };
        for root in base
            .list(Path::new(""))?
            .map(PathBuf::from)
            .filter(|root| base.attributes(&root.join(&own)).is_ok())
        {
            let swept = search(base, &root, |parent, found| {
                let _held = self.opening.lock();
                let _lock = base.lock_dir(&root)?;
                if !found.files.is_empty() {
                    with_write_access(base, parent, || remove_files(base, &found.files))?;
                }
                found
                    .dirs
                    .iter()
                    .filter(|staging| staging.ends_with(&own))
                    .try_for_each(sweep_staging)
            });
            report(&root, swept);
        }
        // Version 0.1.0 has its files beside the directories.
        for name in base.list(Path::new(BESIDE)).unwrap_or_default() {
            let hidden = Path::new(BESIDE).join(name);
            let lock = hidden.join("lock");
            let _held = self.opening.lock();
            if base.attributes(&lock).is_ok() {
                report(&hidden, vfs.lock(&dir.join(lock)).and_then(|_lock| sweep_staging(&hidden)));
            }
        }
        Ok(())
    }
}

/// The hidden files in one directory.
#[derive(Debug, Default)]
pub(crate) struct Leftovers {
    /// Small files and links.
    pub(crate) files: Vec<PathBuf>,
    /// Staging directories.
    pub(crate) dirs: Vec<PathBuf>,
}

/// Calls `found` for each directory below `root` that has hidden files. Skips directories that it
/// cannot read, and those that another transfer is receiving.
pub(crate) fn search(
    base: &dyn VfsDir,
    root: &Path,
    mut found: impl FnMut(&Path, Leftovers) -> io::Result<()>,
) -> io::Result<()> {
    let mut todo = vec![root.to_owned()];
    while let Some(dir) = todo.pop() {
        let Ok(names) = base.list(&dir) else { continue };
        let mut hidden = Leftovers::default();
        let mut below = Vec::new();
        for name in names {
            let path = dir.join(&name);
            let name = name.as_bytes();
            let is_directory =
                base.attributes(&path).is_ok_and(|found| found.kind == EntryKind::Directory);
            match (is_own_name(name), is_directory) {
                (true, true) if name.starts_with(STAGING_PREFIX.as_bytes()) => {
                    hidden.dirs.push(path);
                }
                (true, false) if name.ends_with(TEMPORARY_SUFFIX.as_bytes()) => {
                    hidden.files.push(path);
                }
                (false, true) if path.as_os_str().len() <= MAX_NAME + 1 + MAX_DIRECTORY_PATH => {
                    below.push(path);
                }
                _ => {}
            }
        }
        let is_locked =
            |dir| base.lock_dir(dir).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock);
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
        base.set_attributes(dir, mode, time)
            .or_else(|e| if is_refusal(&e) { Ok(()) } else { Err(e) })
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

pub(crate) fn remove_files(base: &dyn VfsDir, files: &[PathBuf]) -> io::Result<()> {
    files.iter().try_for_each(|file| if_present(base.remove_file(file)))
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

/// Removes the complete files in a staging directory, but not the partial ones, which can be
/// resumed.
pub(crate) fn remove_complete_files(base: &dyn VfsDir, dir: &Path) -> io::Result<()> {
    let is_complete = |name: &OsStr| {
        name != "lock" && matches!(name.as_bytes().first(), Some(b's' | b'l' | b'p'))
    };
    let mut complete = if_present(base.list(dir))?.filter(|name| is_complete(name));
    complete.try_for_each(|name| if_present(base.remove_file(&dir.join(name))))
}
