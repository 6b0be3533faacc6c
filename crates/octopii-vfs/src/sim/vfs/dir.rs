//! Open directories of the simulated disk.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::{SimFile, SimLock, SimVfs};
use crate::sim::faults::Operation;
use crate::sim::state::Node;
use crate::{Attributes, EntryKind, FileHandle, LockGuard, OpenMode, Timestamp, Vfs, VfsDir};

/// An open directory, identified by its path: the disk has no links that could redirect the path. Permission
/// bits and times are not stored.
#[derive(Debug)]
pub(super) struct SimDir {
    vfs: SimVfs,
    path: PathBuf,
}

impl SimDir {
    pub(super) fn open(vfs: SimVfs, path: &Path) -> io::Result<Self> {
        let state = vfs.state()?;
        state.directory(state.resolve(path)?)?;
        drop(state);
        Ok(Self { vfs, path: path.to_owned() })
    }
}

impl VfsDir for SimDir {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        let state = self.vfs.state()?;
        let ino = state.resolve(&self.path.join(path))?;
        let (kind, len, mode) = match state.node(ino)? {
            Node::File(content) => (EntryKind::File, content.len(), 0o600),
            Node::Directory(_) => (EntryKind::Directory, 0, 0o700),
        };
        Ok(Attributes { kind, len, mode, modified: Timestamp::default(), id: (0, ino) })
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let state = self.vfs.state()?;
        let directory = state.directory(state.resolve(&self.path.join(path))?)?;
        Ok(directory.names().keys().cloned().collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        self.vfs.open(&self.path.join(path), mode)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let path = self.path.join(path);
        let mut state = self.vfs.state()?;
        let outcome = state.call(Operation::CreateDir)?;
        let (directory, name) = state.locate(&path)?;
        if state.lookup(directory, &name)?.is_some() {
            return Err(Errno::EXIST.into());
        }
        state.create_directory(directory, &name)?;
        state.record(format_args!("create directory {}", path.display()), &[]);
        outcome
    }

    fn read_link(&self, _: &Path) -> io::Result<OsString> {
        Err(Errno::INVAL.into())
    }

    fn create_link(&self, _: &Path, _: &OsStr) -> io::Result<()> {
        Err(Errno::PERM.into())
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        let (from, to) = (self.path.join(from), self.path.join(to));
        if replace { self.vfs.rename(&from, &to) } else { self.vfs.rename_no_replace(&from, &to) }
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.vfs.remove_file(&self.path.join(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let path = self.path.join(path);
        let mut state = self.vfs.state()?;
        let outcome = state.call(Operation::Remove)?;
        state.remove_directory(&path)?;
        state.record(format_args!("remove directory {}", path.display()), &[]);
        outcome
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        let mut state = self.vfs.state()?;
        let ino = state.resolve(&self.path.join(path))?;
        state.try_lock(ino)?;
        state.open_handle(ino);
        Ok(Some(Box::new(SimLock(SimFile { vfs: self.vfs.clone(), ino, writable: false }))))
    }

    fn set_attributes(&self, path: &Path, _: u32, _: Option<Timestamp>) -> io::Result<()> {
        let state = self.vfs.state()?;
        state.resolve(&self.path.join(path)).map(|_| ())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.vfs.sync_dir(&self.path.join(path))
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        true
    }

    fn sync_file_system(&self) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        let outcome = state.call(Operation::SyncFileSystem).inspect_err(|_| {
            // If the boot ended at this call, the end of the boot has already decided which changes remain.
            if self.vfs.is_on() {
                state.file_system_sync_failed();
                state.record(format_args!("sync of everything failed"), &[]);
            }
        })?;
        state.sync_everything()?;
        state.record(format_args!("sync everything"), &[]);
        outcome
    }
}
