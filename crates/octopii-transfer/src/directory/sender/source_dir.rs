//! The source of a directory transfer.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Attributes, DirHandle, RealVfs, Vfs};

use super::followed_links::FollowedLinks;
use super::source_id::typed_path;
use super::walk::{SourceWalk, nanoseconds};
use crate::plan::copy_links::CopyLinks;
use crate::sender::changing::OnChange;
use crate::sender::source::DirFile;
use crate::{SourceError, TransferPlan};

/// An open directory to send. All walks read this directory, even if its path later refers to
/// another one.
#[derive(Debug, Clone)]
pub(crate) struct SourceDir {
    pub(crate) root: DirHandle,
    /// Name of the directory, or of the symbolic link that leads to it. `None` for the root of the
    /// file system.
    pub(crate) name: Option<OsString>,
    /// Path without symbolic links.
    pub(crate) path: PathBuf,
    /// Absolute path with its symbolic links.
    pub(crate) typed: PathBuf,
    vfs: Arc<dyn Vfs>,
    /// Whether `root` is a [view](crate::Source::view), which `path` does not lead to.
    is_view: bool,
}

impl SourceDir {
    /// Opens the directory at `path`. Blocks.
    pub(crate) fn open(vfs: &Arc<dyn Vfs>, path: PathBuf) -> Result<Self, SourceError> {
        let unreadable = |error| unreadable(path.clone(), error);
        // Follows a link to the directory itself. Only `copying` follows links inside it.
        let target = vfs.canonicalize(&path).map_err(unreadable)?;
        let root = vfs.open_dir(&target).map_err(unreadable)?;
        let name = path.file_name().or(target.file_name()).map(OsStr::to_owned);
        let typed = typed_path(&**vfs, &path);
        Ok(Self { root, name, path: target, typed, vfs: Arc::clone(vfs), is_view: false })
    }

    pub(crate) fn view(root: DirHandle, path: PathBuf) -> Self {
        Self { root, name: None, typed: path.clone(), path, vfs: RealVfs::shared(), is_view: true }
    }

    /// Opens the directory at `path` below this one. Fails if another process redirects the path
    /// out of this directory meanwhile. Blocks.
    pub(crate) fn open_beneath(&self, path: &Path) -> Result<Self, SourceError> {
        if path.as_os_str().is_empty() {
            return Ok(self.clone());
        }
        let full = self.path.join(path);
        let unreadable = |error| unreadable(full.clone(), error);
        let root = self.vfs.open_dir(&full).map_err(unreadable)?;
        // The full path may lead through a new link. This lookup follows none.
        let inside = self.root.attributes(path).map_err(unreadable)?;
        if root.attributes(Path::new("")).map_err(unreadable)?.id != inside.id {
            return Err(SourceError::Replaced(full));
        }
        let name = path.file_name().map(OsStr::to_owned);
        Ok(Self { root, name, path: full, typed: self.typed.join(path), ..self.clone() })
    }

    /// Returns this directory with the content of these `links` in their place. A view follows its
    /// own links. Blocks.
    pub(crate) fn copying(self, links: CopyLinks) -> Result<Self, SourceError> {
        if self.is_view {
            return Ok(self);
        }
        let root =
            FollowedLinks::for_transfer(&self.vfs, Arc::clone(&self.root), &self.path, links);
        Ok(Self { root: root.map_err(|error| unreadable(self.path.clone(), error))?, ..self })
    }

    /// Returns the file at `path` below this directory.
    pub(crate) fn file(&self, path: PathBuf, attributes: &Attributes) -> DirFile {
        DirFile {
            root: Arc::clone(&self.root),
            root_path: self.path.clone(),
            path,
            len: attributes.len,
            modified_ns: nanoseconds(attributes.modified),
            sample: None,
            is_listed: false,
            opened: None,
            on_change: OnChange::Fail,
        }
    }

    /// Starts to read the directory from the beginning. Blocks.
    pub(crate) fn walk(&self, plan: &Arc<TransferPlan>) -> Result<SourceWalk, SourceError> {
        let vfs = Arc::clone(&self.vfs);
        let root = Arc::clone(&self.root);
        let walk = SourceWalk::new(vfs, self.path.clone(), root, Arc::clone(plan));
        let mut walk = walk.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => SourceError::Replaced(self.path.clone()),
            _ => unreadable(self.path.clone(), error),
        })?;
        walk.is_view = self.is_view;
        if plan.device.is_some() && plan.device != walk.device() {
            return Err(SourceError::OtherFileSystem(self.path.clone()));
        }
        Ok(walk)
    }
}

fn unreadable(path: PathBuf, error: io::Error) -> SourceError {
    match error.kind() {
        io::ErrorKind::NotFound => SourceError::NotFound(path),
        io::ErrorKind::NotADirectory => SourceError::NotADirectory(path),
        _ => SourceError::Unreadable { path, error: Arc::new(error) },
    }
}
