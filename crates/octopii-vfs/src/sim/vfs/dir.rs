//! Open directories of the simulated disk.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::{SimFile, SimLock, SimVfs};
use crate::dir::UNFINISHED_DIR_MODE;
use crate::sim::faults::Operation;
use crate::sim::names::{Directory, Ino};
use crate::sim::state::{DiskState, LookupPath, SimInode};
use crate::{Attributes, EntryKind, FileHandle, LockGuard, OpenMode, Status, Timestamp, VfsDir};

#[derive(Debug)]
pub(super) struct SimDir {
    vfs: SimVfs,
    ino: Ino,
    /// The path at the time of opening, for the trace.
    path: PathBuf,
}

impl SimDir {
    pub(super) fn open(vfs: SimVfs, path: &Path) -> io::Result<Self> {
        let state = vfs.state()?;
        let ino = state.resolve(path.into())?;
        state.directory(ino)?;
        drop(state);
        Ok(Self { vfs, ino, path: path.to_owned() })
    }

    fn at<'a>(&'a self, path: &'a Path) -> LookupPath<'a> {
        LookupPath { dir: Some((self.ino, &self.path)), path }
    }

    /// Gives the new name `path` to the result of `node`.
    fn create(
        &self,
        (operation, what): (Operation, &str),
        path: &Path,
        node: impl FnOnce(&mut DiskState) -> io::Result<Ino>,
    ) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        let outcome = state.call(operation)?;
        let (directory, name) = state.locate(self.at(path))?;
        if state.lookup(directory, &name)?.is_some() {
            return Err(Errno::EXIST.into());
        }
        let ino = node(&mut state)?;
        state.add_name(directory, &name, ino)?;
        state.record(format_args!("create {what} {}", self.at(path)), &[]);
        outcome
    }
}

impl VfsDir for SimDir {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        let state = self.vfs.state()?;
        let ino = state.resolve(self.at(path))?;
        let node = state.node(ino)?;
        let (kind, len) = match node {
            SimInode::File(content) => (EntryKind::File, content.len()),
            SimInode::Directory(_) => (EntryKind::Directory, 0),
            SimInode::Link(_) => (EntryKind::Link, 0),
        };
        let (mode, modified) = node
            .stamp()
            .map_or((0o777, Timestamp::default()), |stamp| (stamp.mode, stamp.modified));
        Ok(Attributes { kind, len, mode, modified, id: (0, ino) })
    }

    fn status(&self, path: &Path) -> io::Result<Status> {
        let attributes = self.attributes(path)?;
        Ok(Status { links: self.vfs.state()?.links(attributes.id.1), ..attributes.into() })
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let state = self.vfs.state()?;
        let directory = state.directory(state.resolve(self.at(path))?)?;
        Ok(directory.names().keys().cloned().collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        self.vfs.open_at(self.at(path), mode)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let directory =
            |state: &mut DiskState| Ok(state.add_node(SimInode::Directory(Directory::default())));
        self.create((Operation::CreateDir, "directory"), path, directory)
    }

    fn create_unfinished_dir(&self, path: &Path) -> io::Result<()> {
        self.create((Operation::CreateDir, "directory"), path, |state| {
            let directory = SimInode::Directory(Directory::default());
            Ok(state.add_node_with_mode(directory, UNFINISHED_DIR_MODE))
        })
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        let state = self.vfs.state()?;
        match state.node(state.resolve(self.at(path))?)? {
            SimInode::Link(target) => Ok(target.clone()),
            _ => Err(Errno::INVAL.into()),
        }
    }

    fn create_link(&self, path: &Path, target: &OsStr) -> io::Result<()> {
        self.create((Operation::Create, "link"), path, |state| {
            Ok(state.add_node(SimInode::Link(target.into())))
        })
    }

    fn create_hard_link(&self, path: &Path, existing: &Path) -> io::Result<()> {
        self.create((Operation::Create, "hard link"), path, |state| {
            let ino = state.resolve(self.at(existing))?;
            if state.directory(ino).is_ok() { Err(Errno::PERM.into()) } else { Ok(ino) }
        })
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        self.vfs.rename_at(self.at(from), self.at(to), replace)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.vfs.remove_at(self.at(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        let outcome = state.call(Operation::Remove)?;
        state.remove_directory(self.at(path))?;
        state.record(format_args!("remove directory {}", self.at(path)), &[]);
        outcome
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        let mut state = self.vfs.state()?;
        let ino = state.resolve(self.at(path))?;
        state.try_lock(ino)?;
        state.open_handle(ino);
        Ok(Some(Box::new(SimLock(SimFile { vfs: self.vfs.clone(), ino, writable: false }))))
    }

    fn set_attributes(
        &self,
        path: &Path,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        let ino = state.resolve(self.at(path))?;
        state.set_attributes(ino, mode, modified)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.vfs.sync_dir_at(self.at(path))
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        !self.vfs.disk.state.lock().has_unreliable_syncfs
    }

    fn sync_file_system(&self) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        let outcome = state.call(Operation::SyncFileSystem).inspect_err(|_| {
            // If the boot ended at this call, the end of the boot has already decided which changes
            // remain.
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
