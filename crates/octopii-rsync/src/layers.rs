//! What the destination keeps: backups, its old versions until the end, its inodes, its space for
//! zeroes, and its links to directories.
//!
//! Each is a layer over the open destination, so the receiver renames and removes as always.

mod backups;
mod changed_pieces;
mod delayed;
pub(super) mod in_place;
mod private_dir;
mod real_paths;
mod redirect;
pub(super) mod running_writes;
mod sparse;

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::internal::is_own_name;
use octopii_vfs::{DirHandle, VfsDir};

use self::backups::BackupLayer;
use self::delayed::DelayedUpdates;
use self::in_place::{InPlaceLayer, PartialWriteReporter};
use self::real_paths::RealPaths;
use self::redirect::StagingRedirect;
use self::sparse::SparseLayer;
use super::change::ChangeCallback;
use super::options::Options;

/// Start of the names of Octopii's own files, which are neither sent, backed up nor removed.
const HIDDEN: &str = ".octopii-";

/// The layers of one attempt. All methods block.
#[derive(Debug, Default)]
pub(super) struct DestinationLayers {
    paths: Option<Arc<RealPaths>>,
    backups: Option<Arc<BackupLayer>>,
    delayed: Option<Arc<DelayedUpdates>>,
    redirect: Option<Arc<StagingRedirect>>,
    pub(super) in_place: Option<Arc<InPlaceLayer>>,
}

impl DestinationLayers {
    /// Also returns the view of `base`, which has the real path `dir`.
    pub(super) fn open(
        options: &Options,
        base: DirHandle,
        dir: &Path,
        report: &ChangeCallback,
    ) -> io::Result<(Self, DirHandle)> {
        let mut keep = Self::default();
        let mut view = base;
        if options.backup || options.keep_dirlinks || !options.implied_dirs {
            let paths = keep.paths.insert(Arc::new(RealPaths::new(view, dir)?));
            view = Arc::clone(paths) as _;
            if options.backup {
                let backups = BackupLayer::new(Arc::clone(paths), options)?;
                view = Arc::clone(keep.backups.insert(Arc::new(backups))) as _;
            }
        }
        if options.delay_updates && !options.dry_run {
            view = Arc::clone(keep.delayed.insert(Arc::new(DelayedUpdates::new(view)))) as _;
        }
        if options.inplace && !options.dry_run {
            view = Arc::clone(keep.redirect.insert(Arc::new(StagingRedirect::new(view, dir)))) as _;
            let layer = InPlaceLayer::new(
                view,
                keep.backups.clone(),
                options.sparse,
                PartialWriteReporter(Arc::clone(report)),
            );
            view = Arc::clone(keep.in_place.insert(Arc::new(layer))) as _;
        }
        if options.sparse {
            view = Arc::new(SparseLayer(view));
        }
        Ok((keep, view))
    }

    /// Prepares for an entry of the source, before the receiver looks at its name. A directory that
    /// `follows` can be a symbolic link at the destination.
    pub(super) fn prepare(&self, path: &Path, is_directory: bool, follows: bool) {
        if let Some(backups) = &self.backups {
            backups.reserve(path);
        }
        if !is_directory {
            return;
        }

        if let Some(paths) = &self.paths {
            paths.add_dir(path, follows);
        }
        if let Some(delayed) = &self.delayed {
            delayed.sweep(path);
        }
    }

    /// Returns the absolute path of an entry, if a followed link leads to it, or if it is a hidden
    /// file in the private directory.
    pub(super) fn behind_link(&self, path: &Path) -> Option<PathBuf> {
        if let Some(diverted) = self.redirect.as_ref().and_then(|redirect| redirect.absolute(path))
        {
            return Some(diverted);
        }
        Some(Path::new("/").join(self.paths.as_ref()?.behind_link(path)?))
    }

    /// Fails if `--inplace` would stage a new entry elsewhere, from where it could not get its
    /// name.
    pub(super) fn check_creatable(&self, path: &Path) -> io::Result<()> {
        match self.redirect.as_ref().zip(path.parent()) {
            Some((redirect, dir)) => redirect.check_writable(dir),
            None => Ok(()),
        }
    }

    /// Removes the expired hidden files outside the destination. Call it after the copy, which
    /// could continue them.
    pub(super) fn sweep(&self) {
        if let Some(redirect) = &self.redirect {
            redirect.release();
        }
        private_dir::sweep();
    }

    /// Returns whether an entry must stay, although the source lacks it.
    pub(super) fn spares(&self, path: &Path) -> bool {
        self.paths.as_ref().is_some_and(|paths| paths.spares(path))
            || self.backups.as_ref().is_some_and(|backups| backups.spares(path))
    }

    pub(super) fn is_backup(&self, path: &Path) -> bool {
        self.backups.as_ref().is_some_and(|backups| backups.is_backup(path))
    }

    /// Gives the versions that wait their names, or removes them once the transfer `is_stopped`.
    pub(super) fn finish(&self, is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        self.delayed.as_ref().map_or(Ok(()), |delayed| delayed.finish(is_stopped))
    }
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| is_own_name(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use octopii_vfs::{RealVfs, Vfs};

    use super::*;

    /// A unit test, because the outcome of a run depends on whether the new link has its name yet.
    #[test]
    fn link_of_this_run_is_not_followed_in_any_attempt() {
        let (dir, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, mut options) = (dir.path().canonicalize().unwrap(), Options::default());
        options.keep_dirlinks = true;
        let report: ChangeCallback = Arc::new(drop);
        let open = || {
            DestinationLayers::open(&options, RealVfs.open_dir(&path).unwrap(), &path, &report)
                .unwrap()
        };
        symlink(outside.path(), path.join("old")).unwrap();
        symlink("new", path.join("indirect")).unwrap();
        let (_, view) = open();
        view.create_link("hidden".as_ref(), outside.path().as_os_str()).unwrap();
        view.rename("hidden".as_ref(), "new".as_ref(), true).unwrap();
        let (keep, view) = open();
        let is_followed = |name: &str| {
            keep.prepare(name.as_ref(), true, true);
            view.create_dir(&Path::new(name).join(name)).is_ok()
        };
        assert_eq!(["old", "new", "indirect"].map(is_followed), [true, false, false]);
        assert_eq!(outside.path().read_dir().unwrap().count(), 1);
    }
}
