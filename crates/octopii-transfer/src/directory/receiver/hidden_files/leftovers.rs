//! Finds and removes the hidden files of interrupted transfers. All functions block.
//!
//! If the partial file of a renamed or removed entry fills the disk, the receiver deletes it at the
//! end of the directory. Over ssh and locally, a retry then sends what did not fit. Between peers,
//! the user must run the command again. `octopii rsync` also needs a second run, and `--delete`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::internal::{STAGING_PREFIX, staging_name};
use octopii_vfs::{EntryKind, VfsDir};

use super::locations;
use super::write_access::with_write_access;
use crate::directory::path::{MAX_DIRECTORY_PATH, MAX_NAME};
use crate::protocol::name::is_own_name;
use crate::receiver::partial::retention::if_present;
use crate::receiver::partial::sweep::PartialFileSweeper;
use crate::receiver::partial::unused_dir::is_locked;

const LOG: &str = "octopii_transfer::directory::receiver::place::leftovers";

/// End of the name of a small file or link before its rename.
pub(super) const TEMPORARY_SUFFIX: &str = ".new";

impl PartialFileSweeper {
    /// Cleans up the interrupted directories in `dir`, and the records of deleted ones. Keeps the
    /// partial files that can be resumed.
    pub(crate) fn sweep_trees(&self, dir: &Path) {
        use io::ErrorKind::{NotFound, PermissionDenied, Unsupported};
        // Without directory handles, the file system cannot receive directories. There is nothing
        // to remove.
        if let Err(e) = self.try_sweep_trees(dir)
            && !matches!(e.kind(), NotFound | PermissionDenied | Unsupported)
        {
            tracing::warn!(
                target: LOG, dir = %dir.display(),
                "cannot clean up unfinished directories: {e}"
            );
        }
    }

    /// Records the location of a received directory in `parent`, and lets the next sweep look for
    /// deleted ones on its file system.
    pub(crate) fn note_tree(&self, parent: &dyn VfsDir, real_path: &Path) -> io::Result<()> {
        let (device, _) = parent.attributes(Path::new(""))?.id;
        let inbox = real_path.with_file_name("");
        self.note_receipt(device, Box::new(move |sweeper| sweeper.prune_records(device, &inbox)));

        let Some(state_dir) = &self.service.options.state_dir else { return Ok(()) };
        locations::note(&*self.service.vfs, state_dir, device, parent, real_path)
    }

    fn prune_records(&self, device: u64, inbox: &Path) {
        if let Some(state_dir) = &self.service.options.state_dir {
            let pruned = locations::prune(&*self.service.vfs, state_dir, device, inbox);
            report(state_dir, if_present(pruned));
        }
    }

    fn try_sweep_trees(&self, dir: &Path) -> io::Result<()> {
        let vfs = &self.service.vfs;
        let own = staging_name();
        let dir = vfs.canonicalize(dir)?;
        let base = &*vfs.open_dir(&dir)?;

        for root in base.list(Path::new(""))?.map(PathBuf::from) {
            let is_interrupted = base.attributes(&root.join(&own)).is_ok();
            if is_interrupted {
                let swept = self.sweep_tree(base, &dir, &root);
                report(&dir.join(root), swept);
            }
        }
        self.prune_records(base.attributes(Path::new(""))?.id.0, &dir);
        Ok(())
    }

    /// Cleans up the received directory `root`. Sweeps only the staging directories with this
    /// user's plain name.
    fn sweep_tree(&self, base: &dyn VfsDir, base_path: &Path, root: &Path) -> io::Result<()> {
        let opening_lock = self.opening_lock(&base_path.join(root));
        search(base, root, |parent, found| {
            let _held = opening_lock.lock();
            let _lock = base.lock_dir(root)?;

            if !found.files.is_empty() {
                with_write_access(base, parent, || remove_files(base, &found.files))?;
            }
            for staging in found.dirs.iter().filter(|dir| dir.ends_with(staging_name())) {
                remove_complete_files(base, staging)?;
                self.sweep(&base_path.join(staging), &[]);
            }
            Ok(())
        })
    }
}

/// Only logs the error of a sweep, because one directory must not affect the others. A lock means
/// that a transfer is running there.
fn report(dir: &Path, swept: io::Result<()>) {
    if let Err(e) = swept
        && e.kind() != io::ErrorKind::WouldBlock
    {
        tracing::warn!(
            target: LOG, dir = %dir.display(),
            "cannot clean up after an earlier transfer: {e}"
        );
    }
}

/// The hidden files in one directory.
#[derive(Debug, Default)]
pub(crate) struct LeftoverFiles {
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
    mut found: impl FnMut(&Path, LeftoverFiles) -> io::Result<()>,
) -> io::Result<()> {
    let mut todo = vec![root.to_owned()];
    while let Some(dir) = todo.pop() {
        let Ok(names) = base.list(&dir) else { continue };
        let mut hidden = LeftoverFiles::default();
        let mut below = Vec::new();
        for name in names {
            let path = dir.join(&name);
            let name = name.as_bytes();
            let is_directory =
                base.attributes(&path).is_ok_and(|found| found.kind == EntryKind::Directory);
            if !is_own_name(name) {
                let can_be_received = path.as_os_str().len() <= MAX_NAME + 1 + MAX_DIRECTORY_PATH;
                if is_directory && can_be_received {
                    below.push(path);
                }
            } else if is_directory && name.starts_with(STAGING_PREFIX.as_bytes()) {
                hidden.dirs.push(path);
            } else if !is_directory && name.ends_with(TEMPORARY_SUFFIX.as_bytes()) {
                hidden.files.push(path);
            }
        }

        // Another transfer can have this directory as its root.
        if dir != root && !hidden.dirs.is_empty() && is_locked(base, &dir) {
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

pub(crate) fn remove_files(base: &dyn VfsDir, files: &[PathBuf]) -> io::Result<()> {
    files.iter().try_for_each(|file| if_present(base.remove_file(file)))
}

/// Removes the complete files in a staging directory, but not the partial ones, which can be
/// resumed.
pub(crate) fn remove_complete_files(base: &dyn VfsDir, dir: &Path) -> io::Result<()> {
    for name in if_present(base.list(dir))? {
        if is_complete(&name) {
            if_present(base.remove_file(&dir.join(name)))?;
        }
    }
    Ok(())
}

/// Returns whether a name in a staging directory is that of a large file or a chunk of packs.
fn is_complete(name: &OsStr) -> bool {
    matches!(name.as_bytes().first(), Some(b'l' | b'p'))
}
