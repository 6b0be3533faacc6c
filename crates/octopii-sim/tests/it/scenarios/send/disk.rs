//! The real file system, as one simulated process sees it.

use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};

use octopii_vfs::{
    DirHandle, DirLayer, FileHandle, FileLayer, LockGuard, OpenMode, RealVfs, Vfs, VfsDir, VfsFile,
    VfsLayer,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::files::PRIVATE;

/// Smaller writes are those of journals and records.
const CONTENT: usize = 4096;

/// Counts the writes of a process, and frees its locks at its exit.
#[derive(Debug, Clone, Default)]
pub(super) struct ProcessDisk {
    is_full: bool,
    pub(super) writes: watch::Sender<Writes>,
    locks: Arc<Mutex<Vec<Weak<LockSlot>>>>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Writes {
    pub(super) content_bytes: u64,
    pub(super) latest: Option<Instant>,
    pub(super) latest_content: Option<Instant>,
    /// Whether it has created a file in the copy of a private directory while that was open.
    pub(super) has_exposed: bool,
}

type LockSlot = Mutex<Option<Box<dyn LockGuard>>>;

#[derive(Debug)]
struct ProcessLock {
    _slot: Arc<LockSlot>,
}

#[derive(Debug)]
struct OnDisk<T>(T, ProcessDisk);

impl ProcessDisk {
    pub(super) fn new(is_full: bool) -> Self {
        Self { is_full, ..Self::default() }
    }

    /// Frees the locks that the process has not dropped, as the kernel does.
    pub(super) fn release_locks(&self) {
        for slot in self.locks.lock().drain(..).filter_map(|slot| slot.upgrade()) {
            slot.lock().take();
        }
    }

    fn own(&self, lock: Box<dyn LockGuard>) -> Box<dyn LockGuard> {
        let slot = Arc::new(Mutex::new(Some(lock)));
        self.locks.lock().push(Arc::downgrade(&slot));
        Box::new(ProcessLock { _slot: slot })
    }

    fn note_write(&self, len: usize) -> io::Result<()> {
        let is_content = len >= CONTENT;
        if self.is_full && is_content {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.writes.send_modify(|writes| {
            writes.latest = Some(Instant::now());
            if is_content {
                writes.content_bytes += len as u64;
                writes.latest_content = writes.latest;
            }
        });
        Ok(())
    }
}

impl LockGuard for ProcessLock {}

impl VfsLayer for ProcessDisk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(OnDisk(RealVfs.open(path, mode)?, self.clone())))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        Ok(self.own(RealVfs.lock(path)?))
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(OnDisk(RealVfs.open_dir(path)?, self.clone())))
    }
}

impl DirLayer for OnDisk<DirHandle> {
    fn inner(&self) -> &dyn VfsDir {
        &*self.0
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        if mode == OpenMode::CreateNew
            && let Some(dir) = path.parent().filter(|dir| dir.ends_with(PRIVATE))
            && self.0.attributes(dir)?.mode & 0o077 != 0
        {
            self.1.writes.send_modify(|writes| writes.has_exposed = true);
        }
        Ok(Arc::new(OnDisk(self.0.open(path, mode)?, self.1.clone())))
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        Ok(self.0.lock_dir(path)?.map(|lock| self.1.own(lock)))
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        self.1.note_write(0)?;
        self.0.rename(from, to, replace)
    }

    /// Other tests write to the same file system.
    fn sync_file_system(&self) -> io::Result<()> {
        Ok(())
    }
}

impl FileLayer for OnDisk<FileHandle> {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.1.note_write(data.len())?;
        self.0.write_all_at(data, offset)
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        FileLayer::write_all_at(self, data, offset)
    }
}
