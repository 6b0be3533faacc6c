//! Directories with nothing but the partial files of interrupted transfers. If the source has
//! become a file since, that file replaces the directory. All functions block.

use std::io;
use std::path::{Path, PathBuf};

use octopii_vfs::{FileKind, Vfs, VfsDir};

use super::name::{PartialName, is_staging_name};
use super::retention::if_present;

/// A directory that is empty, or has only staging directories that this user has abandoned.
pub(crate) struct UnusedDir<'a> {
    base: &'a dyn VfsDir,
    path: &'a Path,
    staging_dirs: Vec<PathBuf>,
}

impl<'a> UnusedDir<'a> {
    /// Returns `None` if the directory has any other entry. A hidden small file has no lock, so it
    /// can belong to a running transfer.
    pub(crate) fn inspect(
        base: &'a dyn VfsDir,
        path: &'a Path,
        is_file_in_use: &dyn Fn(&Path) -> bool,
    ) -> Option<Self> {
        let mut staging_dirs = Vec::new();
        for name in base.list(path).ok()? {
            let staging = path.join(&name);
            if !is_staging_name(&name) || is_locked(base, path) || is_locked(base, &staging) {
                return None;
            }
            if base.list(&staging).ok()?.any(|name| is_file_in_use(&staging.join(name))) {
                return None;
            }
            staging_dirs.push(staging);
        }
        Some(Self { base, path, staging_dirs })
    }

    pub(crate) fn remove(self) -> io::Result<()> {
        for staging in &self.staging_dirs {
            remove_hidden_dir(self.base, staging)?;
        }
        self.base.remove_dir(self.path)
    }
}

/// Returns whether the entry `name` of `dir` is a directory that only an interrupted transfer has
/// filled. Unless this `is_dry_run`, removes it. An empty directory is the user's, and stays.
pub(crate) fn remove_if_abandoned(
    vfs: &dyn Vfs,
    dir: &Path,
    name: &Path,
    is_dry_run: bool,
) -> io::Result<bool> {
    if !vfs.metadata(&dir.join(name)).is_ok_and(|found| found.kind == FileKind::Directory) {
        return Ok(false);
    }

    let base = vfs.open_dir(dir)?;
    let is_file_in_use = |path: &Path| PartialName::is_in_use_at(vfs, &dir.join(path));
    let unused = UnusedDir::inspect(&*base, name, &is_file_in_use);
    let Some(abandoned) = unused.filter(|unused| !unused.staging_dirs.is_empty()) else {
        return Ok(false);
    };
    if !is_dry_run {
        abandoned.remove()?;
    }
    Ok(true)
}

/// Returns whether a transfer holds the lock of `dir`.
pub(crate) fn is_locked(base: &dyn VfsDir, dir: &Path) -> bool {
    base.lock_dir(dir).is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock)
}

/// Removes a directory that contains only files.
pub(crate) fn remove_hidden_dir(base: &dyn VfsDir, dir: &Path) -> io::Result<()> {
    match if_present(base.remove_dir(dir)) {
        Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => {
            for name in base.list(dir)? {
                if_present(base.remove_file(&dir.join(name)))?;
            }
            base.remove_dir(dir)
        }
        other => other,
    }
}
