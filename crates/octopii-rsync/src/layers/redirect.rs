//! `--inplace` in a directory that this user cannot write to. Its hidden files go into a
//! [`PrivateDir`].
//!
//! Each read-only directory has a *stand-in* there, in which the hidden files have their usual
//! names.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use octopii_transfer::Digest;
use octopii_vfs::{DirHandle, DirLayer, Names, VfsDir};
use rustix::io::Errno;

use super::is_hidden;
use super::private_dir::PrivateDir;

#[derive(Debug)]
pub(super) struct StagingRedirect {
    dir: DirHandle,
    /// Real path of `dir`.
    path: PathBuf,
    /// Opened when the first hidden file needs it. `None` if the machine has no safe place.
    private: OnceLock<Option<PrivateDir>>,
}

/// A path in the private directory.
struct RedirectedPath<'a> {
    private: &'a PrivateDir,
    path: PathBuf,
}

impl StagingRedirect {
    pub(super) fn new(dir: DirHandle, path: &Path) -> Self {
        Self { dir, path: path.to_owned(), private: OnceLock::new() }
    }

    /// Returns the absolute path of a hidden file, if it is in the private directory.
    pub(super) fn absolute(&self, path: &Path) -> Option<PathBuf> {
        self.divert(path).map(|diverted| diverted.private.path.join(diverted.path))
    }

    /// Ends the use of the private directory.
    pub(super) fn release(&self) {
        if let Some(Some(private)) = self.private.get() {
            private.release();
        }
    }

    fn divert(&self, path: &Path) -> Option<RedirectedPath<'_>> {
        // A staging directory, or a small file beside its destination.
        let hidden = path.ancestors().filter(|it| is_hidden(it)).last()?;
        let dir = hidden.parent()?;
        // The receiver opens its user's own directory for a moment to create a staging directory.
        if !self.is_read_only(dir) || self.dir.attributes(hidden).is_ok() {
            return None;
        }

        let RedirectedPath { private, path: stand_in } = self.stand_in(dir)?;
        match private.handle.create_dir(&stand_in) {
            // The access then fails in the read-only directory.
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => None,
            _ => {
                Some(RedirectedPath { private, path: stand_in.join(path.strip_prefix(dir).ok()?) })
            }
        }
    }

    fn is_read_only(&self, dir: &Path) -> bool {
        self.dir.check_writable(dir).is_err_and(|e| {
            matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
        })
    }

    fn stand_in(&self, dir: &Path) -> Option<RedirectedPath<'_>> {
        let private = self.private.get_or_init(PrivateDir::open).as_ref()?;
        let real: PathBuf = self.path.join(dir).components().collect();
        let name = Digest::of(real.as_os_str().as_bytes()).to_string();
        Some(RedirectedPath { private, path: name[..32].into() })
    }
}

impl DirLayer for StagingRedirect {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        match self.divert(path) {
            Some(diverted) => (&*diverted.private.handle, diverted.path.into()),
            None => (&*self.dir, path.into()),
        }
    }

    /// Includes the hidden files in the stand-in, so that the receiver finds those of earlier runs.
    fn list(&self, path: &Path) -> io::Result<Names> {
        if let Some(diverted) = self.divert(path) {
            return diverted.private.handle.list(&diverted.path);
        }
        let own = self.dir.list(path)?;
        if !self.is_read_only(path) {
            return Ok(own);
        }
        let hidden = self.stand_in(path).and_then(|it| it.private.handle.list(&it.path).ok());
        let Some(hidden) = hidden else { return Ok(own) };
        Ok(BTreeSet::from_iter(own.chain(hidden)).into_iter().collect())
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        if self.divert(from).is_some() {
            return Err(Errno::ACCESS.into());
        }
        self.dir.rename(from, to, replace)
    }
}
