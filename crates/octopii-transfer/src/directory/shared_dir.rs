//! Directories from which peers can select what to receive.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Attributes, EntryKind, FileHandle, OpenMode, Vfs};

use super::hash::hash_file;
use super::path::check_entry_name;
use super::sender::source_dir::SourceDir;
use crate::plan::copy_links::CopyLinks;
use crate::sender::source::DirFile;
use crate::{Digest, SourceError};

/// An open directory whose files and subdirectories peers can select.
///
/// Paths are relative to the directory. No path leads out of it: lookups follow no symbolic links,
/// even if another process creates one meanwhile. Octopii's own hidden files do not appear. All
/// methods block.
#[derive(Debug, Clone)]
pub struct SharedDir(pub(crate) SourceDir);

impl SharedDir {
    /// Opens the directory at `path`. Follows a link to the directory itself.
    pub fn open(vfs: &Arc<dyn Vfs>, path: impl Into<PathBuf>) -> Result<Self, SourceError> {
        SourceDir::open(vfs, path.into()).map(Self)
    }

    /// Returns the directory at `path` as a transfer sees it that copies these `links`. They can
    /// lead anywhere.
    #[doc(hidden)]
    pub fn as_sent(&self, path: &Path, links: CopyLinks) -> Result<Self, SourceError> {
        check(path).map_err(|_| SourceError::NotFound(path.to_owned()))?;
        self.0.open_beneath(path)?.copying(links).map(Self)
    }

    /// Returns the metadata of a file, a directory or a link. The empty path is this directory.
    pub fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        check(path)?;
        self.0.root.attributes(path)
    }

    /// Returns the names in a directory, sorted by their bytes.
    pub fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        check(path)?;
        let mut names = self.0.root.names(path)?;
        names.retain(|name| check_entry_name(name.as_bytes()).is_ok());
        Ok(names)
    }

    /// Opens a regular file for reading.
    pub fn open_file(&self, path: &Path) -> io::Result<FileHandle> {
        check(path)?;
        self.0.root.open(path, OpenMode::Read)
    }

    /// Reads a file of `len` bytes and returns its SHA-256. Calls `advance` for each 1 MiB, and
    /// fails if it returns false.
    pub fn digest(&self, path: &Path, len: u64, advance: &dyn Fn() -> bool) -> io::Result<Digest> {
        check(path)?;
        hash_file(&self.0.root, path, len, advance)
    }

    pub(crate) fn can_send(path: &Path) -> bool {
        check(path).is_ok()
    }

    /// Returns the regular file at `path` for a transfer, or `None` for a directory.
    pub(crate) fn file(&self, path: &Path) -> Result<Option<DirFile>, SourceError> {
        let found = self.attributes(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                SourceError::NotFound(path.to_owned())
            }
            _ => SourceError::Unreadable { path: path.to_owned(), error: Arc::new(error) },
        })?;
        match found.kind {
            EntryKind::File => Ok(Some(self.0.file(path.to_owned(), &found))),
            EntryKind::Directory => Ok(None),
            EntryKind::Link | EntryKind::Special => Err(SourceError::NotAFile(path.to_owned())),
        }
    }
}

/// Checks that a path consists of names that can be sent.
fn check(path: &Path) -> io::Result<()> {
    let sendable =
        |part| matches!(part, Component::Normal(name) if check_entry_name(name.as_bytes()).is_ok());
    match path.components().all(sendable) {
        true => Ok(()),
        false => Err(io::ErrorKind::NotFound.into()),
    }
}
