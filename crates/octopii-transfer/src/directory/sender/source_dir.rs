//! The source of a directory transfer.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Attributes, DirHandle, Vfs};

use super::pack::{FileRequest, Packer};
use super::source_id::{SourceId, typed_path};
use super::walk::{Rules, Walk, nanoseconds};
use crate::SourceError;
use crate::directory::options::{Links, TreeOptions, TreeRequest};
use crate::sender::source::DirFile;
use crate::shared::Shared;

/// An open directory to send. All walks read this directory, even if its path later refers to another one.
#[derive(Debug, Clone)]
pub(crate) struct SourceDir {
    root: DirHandle,
    name: Option<OsString>,
    /// Path without symbolic links.
    path: PathBuf,
    /// Absolute path with its symbolic links.
    typed: PathBuf,
    vfs: Arc<dyn Vfs>,
}

/// An open directory with the rules for reading it.
#[derive(Debug)]
pub(crate) struct Source {
    root: DirHandle,
    /// Name of the directory, or of the symbolic link that leads to it. `None` for the root of the file system.
    pub(crate) name: Option<OsString>,
    /// Path without symbolic links.
    pub(crate) path: PathBuf,
    pub(crate) id: SourceId,
    vfs: Arc<dyn Vfs>,
    rules: Rules,
    device: Option<u64>,
}

impl SourceDir {
    /// Opens the directory at `path`. Blocks.
    pub(crate) fn open(vfs: &Arc<dyn Vfs>, path: PathBuf) -> Result<Self, SourceError> {
        let unreadable = |error| unreadable(path.clone(), error);
        // Follows a link to the directory itself. Links inside it are never followed.
        let target = vfs.canonicalize(&path).map_err(unreadable)?;
        let root = vfs.open_dir(&target).map_err(unreadable)?;
        let name = path.file_name().or(target.file_name()).map(OsStr::to_owned);
        Ok(Self { root, name, path: target, typed: typed_path(&**vfs, &path), vfs: Arc::clone(vfs) })
    }

    /// Returns the handle of the directory.
    pub(crate) fn root(&self) -> &DirHandle {
        &self.root
    }

    /// Opens the directory at `path` below this one. Fails if another process redirects the path out of this
    /// directory meanwhile. Blocks.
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
        Ok(Self { root, name, path: full, typed: self.typed.join(path), vfs: Arc::clone(&self.vfs) })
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
        }
    }
}

impl Source {
    /// Blocks.
    pub(crate) fn new(shared: &Shared, dir: SourceDir, request: &TreeRequest) -> Self {
        let (SourceDir { root, name, path, typed, vfs }, options) = (dir, &request.options);
        let id = SourceId::new(shared, &*root, (&path, &typed), request);
        let TreeOptions { links, checksum, strict, delete, .. } = *options;
        let (exclude, changed) = (options.exclude.clone(), options.changed.clone());
        let archive = request.archive;
        let is_extended = links != Links::Skip || delete || archive || changed.has_replaced();
        let rules = Rules { links, checksum, strict, delete, archive, is_extended, exclude, changed };
        Self { root, name, path, id, vfs, rules, device: options.device }
    }

    /// Returns the source of a requested file.
    pub(crate) fn file(&self, request: &FileRequest) -> DirFile {
        request.source(&self.root, &self.path)
    }

    /// Returns the request for a file as it is now, if it has become longer for the first time. Blocks.
    pub(crate) fn grown(&self, request: &FileRequest) -> Option<FileRequest> {
        request.grown(&self.root)
    }

    /// Returns a packer for the requested small files.
    pub(crate) fn packer(&self) -> Packer {
        Packer::new(Arc::clone(&self.root))
    }

    /// Starts to read the directory from the beginning. Blocks.
    pub(crate) fn walk(&self) -> Result<Walk, SourceError> {
        let (vfs, root) = (Arc::clone(&self.vfs), Arc::clone(&self.root));
        let walk = Walk::new(vfs, self.path.clone(), root, self.rules.clone());
        let walk = walk.map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => SourceError::Replaced(self.path.clone()),
            _ => unreadable(self.path.clone(), error),
        })?;
        if self.device.is_some() && self.device != walk.device() {
            return Err(SourceError::OtherFileSystem(self.path.clone()));
        }
        Ok(walk)
    }
}

fn unreadable(path: PathBuf, error: std::io::Error) -> SourceError {
    match error.kind() {
        std::io::ErrorKind::NotFound => SourceError::NotFound(path),
        std::io::ErrorKind::NotADirectory => SourceError::NotADirectory(path),
        _ => SourceError::Unreadable { path, error: Arc::new(error) },
    }
}
