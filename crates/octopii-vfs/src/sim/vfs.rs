//! Implementation of [`Vfs`] on a simulated disk.

mod dir;

use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use parking_lot::MutexGuard;

use rustix::io::Errno;

use super::SimDisk;
use super::faults::Operation;
use super::names::{Ino, ROOT};
use super::power::Power;
use super::state::{DiskState, LookupPath, SimInode};
use crate::{
    DirEntry, DirHandle, FileHandle, FileKind, FileVersion, LockGuard, Metadata, OpenMode,
    Timestamp, Vfs, VfsFile,
};
use dir::SimDir;

#[derive(Debug, Clone)]
pub(super) struct SimVfs {
    disk: SimDisk,
    power: Power,
}

#[derive(Debug)]
struct SimFile {
    vfs: SimVfs,
    ino: Ino,
    writable: bool,
}

#[derive(Debug)]
struct SimLock(SimFile);

impl SimVfs {
    pub(super) fn new(disk: SimDisk, power: Power) -> Self {
        Self { disk, power }
    }

    pub(super) fn is_on(&self) -> bool {
        self.power.is_on()
    }

    /// Locks the state of the disk. Fails if the boot of this handle has ended.
    pub(super) fn state(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.disk.state.lock();
        self.power.check().map(|()| state)
    }

    /// Like [`state`](Self::state), and counts a call that changes no data.
    fn read(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.state()?;
        state.call(Operation::Read)?.map(|()| state)
    }

    fn handle(&self, state: &mut DiskState, ino: Ino, writable: bool) -> FileHandle {
        state.open_handle(ino);
        Arc::new(SimFile { vfs: self.clone(), ino, writable })
    }

    fn open_at(&self, path: LookupPath<'_>, mode: OpenMode) -> io::Result<FileHandle> {
        let mut state = self.state()?;
        state.check_handle_limit()?;
        if mode == OpenMode::CreateNew {
            let outcome = state.call(Operation::Create)?;
            let (directory, name) = state.locate(path)?;
            if state.lookup(directory, &name)?.is_some() {
                return Err(Errno::EXIST.into());
            }
            let ino = state.create_file(directory, &name)?;
            state.record(format_args!("create {path} as {ino}"), &[]);
            return outcome.map(|()| self.handle(&mut state, ino, true));
        }
        state.call(Operation::Read)??;
        let ino = state.resolve(path)?;
        let writable = mode == OpenMode::ReadWrite;
        if writable || path.dir.is_some() {
            state.file(ino)?;
        }
        Ok(self.handle(&mut state, ino, writable))
    }

    fn remove_at(&self, path: LookupPath<'_>) -> io::Result<()> {
        let mut state = self.state()?;
        let outcome = state.call(Operation::Remove)?;
        state.remove(path)?;
        state.record(format_args!("remove {path}"), &[]);
        outcome
    }

    fn sync_dir_at(&self, path: LookupPath<'_>) -> io::Result<()> {
        let mut state = self.state()?;
        let ino = state.resolve(path)?;
        state.directory(ino)?;
        // A failed sync of a directory leaves its changes unsynced.
        let outcome = state.call(Operation::SyncDir)?;
        state.sync_directory(ino)?;
        state.record(format_args!("sync directory {path}"), &[]);
        outcome
    }

    fn rename_at(&self, from: LookupPath<'_>, to: LookupPath<'_>, replace: bool) -> io::Result<()> {
        let mut state = self.state()?;
        let outcome = state.call(Operation::Rename)?;
        state.rename(from, to, replace)?;
        state.record(format_args!("rename {from} to {to}"), &[]);
        outcome
    }
}

impl Vfs for SimVfs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        self.open_at(path.into(), mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.rename_at(from.into(), to.into(), true)
    }

    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.rename_at(from.into(), to.into(), false)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.remove_at(path.into())
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state()?;
        let outcome = state.call(Operation::CreateDir)?;
        let mut at = PathBuf::from("/");
        let mut here = ROOT;
        for component in path.components() {
            at.push(component);
            let Component::Normal(name) = component else {
                here = state.resolve(at.as_path().into())?;
                continue;
            };
            here = match state.lookup(here, name)? {
                Some(_) => state.resolve(at.as_path().into())?,
                None => {
                    let ino = state.create_directory(here, name)?;
                    state.record(format_args!("create directory {}", at.display()), &[]);
                    ino
                }
            };
        }
        match state.node(here)? {
            SimInode::Directory(_) => outcome,
            _ => Err(Errno::EXIST.into()),
        }
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.sync_dir_at(path.into())
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        let state = self.read()?;
        let directory = state.directory(state.resolve(path.into())?)?;
        let entry = |(name, ino): (&std::ffi::OsString, &Ino)| {
            Ok(DirEntry { name: name.clone(), metadata: metadata_of(state.node(*ino)?) })
        };
        directory.names().iter().map(entry).collect()
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        let state = self.read()?;
        let ino = match state.locate(path.into()) {
            Ok((directory, name)) => state.lookup(directory, &name)?.ok_or(Errno::NOENT)?,
            Err(_) => state.resolve(path.into())?,
        };
        Ok(metadata_of(state.node(ino)?))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        let mut state = self.read()?;
        state.check_handle_limit()?;
        let (directory, name) = state.locate(path.into())?;
        let ino = match state.lookup(directory, &name)? {
            Some(ino) => ino,
            None => {
                let ino = state.create_file(directory, &name)?;
                state.record(format_args!("create {} as {ino}", path.display()), &[]);
                ino
            }
        };
        state.file(ino)?;
        state.try_lock(ino)?;
        state.open_handle(ino);
        Ok(Box::new(SimLock(SimFile { vfs: self.clone(), ino, writable: false })))
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        let state = self.read()?;
        state.resolve(path.into())?;
        Ok(state.free_space())
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(SimDir::open(self.clone(), path)?))
    }

    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        self.read()?.canonicalize(path)
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

impl SimFile {
    fn check_writable(&self, otherwise: Errno) -> io::Result<()> {
        if self.writable { Ok(()) } else { Err(otherwise.into()) }
    }

    fn sync(&self, with_attributes: bool) -> io::Result<()> {
        self.vfs.disk.pass_gate();
        let mut state = self.vfs.state()?;
        let outcome = state.call(Operation::SyncData).inspect_err(|_| {
            // If the boot ended at this call, the end of the boot has already decided which changes
            // remain.
            if self.vfs.is_on() {
                state.sync_failed(self.ino);
                state.record(format_args!("sync of {} failed", self.ino), &[]);
            }
        })?;
        state.sync_file(self.ino, with_attributes)?;
        state.record(format_args!("sync {}", self.ino), &[]);
        outcome
    }
}

impl VfsFile for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let callback = self.vfs.state()?.faults.on_next_read.take();
        if let Some(callback) = callback {
            callback();
        }
        Ok(self.vfs.read()?.file(self.ino)?.read(buf, offset))
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        self.check_writable(Errno::BADF)?;
        let outcome = state.call(Operation::Write)?;
        let data = if outcome.is_ok() { data } else { &data[..data.len() / 2] };
        let wanted = state.file(self.ino)?.used_after_write(data.len(), offset);
        state.check_space(self.ino, wanted)?;
        state.modify(self.ino)?.write(data, offset);
        state.record(format_args!("write {} at {offset}", self.ino), data);
        outcome
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.vfs.read()?.file(self.ino)?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        self.check_writable(Errno::INVAL)?;
        let outcome = state.call(Operation::SetLen)?;
        state.modify(self.ino)?.set_len(len);
        state.record(format_args!("set length of {} to {len}", self.ino), &[]);
        outcome
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        self.check_writable(Errno::BADF)?;
        if len == 0 {
            return Err(Errno::INVAL.into());
        }
        let outcome = state.call(Operation::Allocate)?;
        let wanted = state.file(self.ino)?.used_after_allocate(len);
        state.check_space(self.ino, wanted)?;
        state.file_mut(self.ino)?.allocate(len);
        outcome
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.vfs.read()?.file(self.ino)?.used())
    }

    fn next_data_range(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        Ok(self.vfs.read()?.file(self.ino)?.next_data_range(offset))
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        let mut state = self.vfs.state()?;
        self.check_writable(Errno::BADF)?;
        let outcome = state.call(Operation::PunchHole)?;
        state.modify(self.ino)?.punch_hole(offset, len);
        state.record(format_args!("punch a hole of {len} into {} at {offset}", self.ino), &[]);
        outcome
    }

    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        self.vfs.state()?.set_attributes(self.ino, mode, modified)
    }

    fn mode(&self) -> io::Result<Option<u32>> {
        Ok(self.vfs.state()?.node(self.ino)?.stamp().map(|stamp| stamp.mode))
    }

    fn version(&self) -> io::Result<FileVersion> {
        let state = self.vfs.read()?;
        let content = state.file(self.ino)?;
        let nanos = |time: Timestamp| {
            i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanoseconds)
        };
        let (modified_ns, changed_ns) =
            (nanos(content.stamp.modified), nanos(content.stamp.changed));
        Ok(FileVersion { device: 0, inode: self.ino, len: content.len(), modified_ns, changed_ns })
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync(false)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync(true)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        // The end of a boot clears the handle counts. Do not change those of the next boot.
        if let Ok(mut state) = self.vfs.state() {
            state.close_handle(self.ino);
        }
    }
}

impl LockGuard for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        if let Ok(mut state) = self.0.vfs.state() {
            state.unlock(self.0.ino);
        }
    }
}

fn metadata_of(node: &SimInode) -> Metadata {
    match node {
        SimInode::File(content) => Metadata { kind: FileKind::File, len: content.len() },
        SimInode::Directory(_) => Metadata { kind: FileKind::Directory, len: 0 },
        SimInode::Link(_) => Metadata { kind: FileKind::Other, len: 0 },
    }
}
