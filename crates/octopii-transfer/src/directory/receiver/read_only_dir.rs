//! View of a directory for dry runs.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use octopii_vfs::{
    Attributes, DirHandle, EntryKind, ExtendedAttributes, FileHandle, Names, OpenMode, Status,
    Timestamp, VfsDir,
};

use crate::{FailureCode, TransferError, display_path};

/// Reads a directory, but ignores all changes and reports them as successful.
///
/// A dry run uses it in place of the directory. It therefore has the outcomes of a real transfer.
#[derive(Debug)]
pub(crate) struct ReadOnlyDir {
    dir: DirHandle,
    /// A subdirectory whose content stays unknown without a change of its mode.
    unreadable: OnceLock<PathBuf>,
}

impl ReadOnlyDir {
    pub(crate) fn new(dir: DirHandle) -> Self {
        Self { dir, unreadable: OnceLock::new() }
    }

    /// Fails if the outcome of a real transfer cannot be predicted.
    pub(crate) fn check(&self) -> Result<(), TransferError> {
        let Some(path) = self.unreadable.get() else { return Ok(()) };
        let message = format!(
            "the mode of {} at the receiver does not let its owner read it, so a dry run cannot \
             predict the changes in that directory: correct the mode at the receiver",
            display_path(path)
        );
        Err(TransferError::unacceptable(FailureCode::Rejected, message))
    }

    fn is_unreadable(&self, dir: &Path) -> bool {
        let is_denied = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
        // If the directory cannot be searched, `attributes` fails for any name in it, even a
        // missing one.
        self.dir.list(dir).is_err_and(is_denied)
            || self.dir.attributes(&dir.join("x")).is_err_and(is_denied)
    }
}

impl VfsDir for ReadOnlyDir {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        self.dir.attributes(path)
    }

    fn status(&self, path: &Path) -> io::Result<Status> {
        self.dir.status(path)
    }

    fn extended_attributes(&self, path: &Path) -> io::Result<ExtendedAttributes> {
        self.dir.extended_attributes(path)
    }

    fn acl(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        self.dir.acl(path)
    }

    fn created(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        self.dir.created(path)
    }

    fn check_writable(&self, path: &Path) -> io::Result<()> {
        self.dir.check_writable(path)
    }

    fn crosses_mount(&self, path: &Path) -> io::Result<bool> {
        self.dir.crosses_mount(path)
    }

    fn enter_mount(&self, path: &Path) -> io::Result<bool> {
        // Opening it would change its mode for a moment.
        Ok(self.unreadable.get().is_none() && self.dir.enter_mount(path)?)
    }

    fn note(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        self.dir.note(path)
    }

    fn list(&self, path: &Path) -> io::Result<Names> {
        self.dir.list(path)
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        self.dir.names(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        match mode {
            OpenMode::Read => self.dir.open(path, mode),
            OpenMode::ReadWrite | OpenMode::CreateNew => {
                Err(io::ErrorKind::ReadOnlyFilesystem.into())
            }
        }
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        match self.dir.attributes(path) {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(e) => Err(e),
        }
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        self.dir.read_link(path)
    }

    fn create_link(&self, _: &Path, _: &OsStr) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, _: &Path, _: &Path, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn remove_file(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn set_attributes(&self, path: &Path, _: u32, _: Option<Timestamp>) -> io::Result<()> {
        // A real transfer makes the directory readable with this call.
        if self.dir.attributes(path)?.kind == EntryKind::Directory && self.is_unreadable(path) {
            // Only the first one is reported.
            let _ = self.unreadable.set(path.to_owned());
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_entry(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_file_system(&self) -> io::Result<()> {
        Ok(())
    }
}
