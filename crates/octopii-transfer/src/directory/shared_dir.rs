//! Directories from which peers can select what to receive.

use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Attributes, EntryKind, FileHandle, OpenMode, Vfs};

use super::hash::hash_file;
use super::options::TreeRequest;
use super::path::check_entry_name;
use super::sender::send_opened;
use super::sender::source_dir::SourceDir;
use crate::sender::block_source::SendSource;
use crate::shared::Shared;
use crate::{Digest, Receipt, SourceError, TransferError, sender};

/// An open directory whose files and subdirectories peers can select.
///
/// Paths are relative to the directory. No path leads out of it: lookups follow no symbolic links, even if
/// another process creates one meanwhile. Octopii's own hidden files do not appear. All methods block.
#[derive(Debug, Clone)]
pub struct SharedDir(SourceDir);

impl SharedDir {
    /// Opens the directory at `path`. Follows a link to the directory itself.
    pub fn open(vfs: &Arc<dyn Vfs>, path: impl Into<PathBuf>) -> Result<Self, SourceError> {
        SourceDir::open(vfs, path.into()).map(Self)
    }

    /// Returns the metadata of a file, a directory or a link. The empty path is this directory.
    pub fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        check(path)?;
        self.0.root().attributes(path)
    }

    /// Returns the names in a directory, sorted by their bytes.
    pub fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        check(path)?;
        let mut names = self.0.root().names(path)?;
        names.retain(|name| check_entry_name(name.as_bytes()).is_ok());
        Ok(names)
    }

    /// Opens a regular file for reading.
    pub fn open_file(&self, path: &Path) -> io::Result<FileHandle> {
        check(path)?;
        self.0.root().open(path, OpenMode::Read)
    }

    /// Reads a file of `len` bytes and returns its SHA-256. Calls `advance` for each 1 MiB, and fails if it
    /// returns false.
    pub fn digest(&self, path: &Path, len: u64, advance: &dyn Fn() -> bool) -> io::Result<Digest> {
        check(path)?;
        hash_file(self.0.root(), path, len, advance)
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

/// Content of a [`SharedDir`] that a peer has selected.
enum Selected {
    File(SendSource),
    Directory(SourceDir),
}

/// Sends the file or directory at `path` to `addr`. Runs on the executor of the service.
pub(crate) async fn send_shared(
    shared: Arc<Shared>,
    addr: SocketAddr,
    dir: SharedDir,
    path: PathBuf,
    request: TreeRequest,
) -> Result<Receipt, TransferError> {
    let selecting = shared.executor.blocking(move || {
        let unreadable = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => SourceError::NotFound(path.clone()),
            _ => SourceError::Unreadable { path: path.clone(), error: Arc::new(error) },
        };
        let found = dir.attributes(&path).map_err(unreadable)?;
        match found.kind {
            EntryKind::File => Ok(Selected::File(SendSource::DirFile(dir.0.file(path, &found)))),
            EntryKind::Directory => dir.0.open_beneath(&path).map(Selected::Directory),
            EntryKind::Link | EntryKind::Special => Err(SourceError::NotAFile(path)),
        }
    });
    match selecting.await? {
        Selected::File(source) => {
            let source = if request.archive { SendSource::Archive(Box::new(source)) } else { source };
            sender::send(shared, addr, source, request.options.send).await.result
        }
        Selected::Directory(opened) => {
            Box::pin(send_opened(shared, addr, opened, request, None)).await.map(Receipt::from)
        }
    }
}
