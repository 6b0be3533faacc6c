//! The real file system, with a record of operations and with simulated errors.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{eventually_blocking, world};
use octopii_vfs::{
    DirHandle, FileHandle, FileLayer, LockGuard, OpenMode, RealVfs, Vfs, VfsFile, VfsLayer,
};
use tokio::sync::Notify;

use crate::tree::recording::RecordingDir;

/// An operation that can be recorded and can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    Allocate,
    PunchHole,
    /// Not recorded.
    Read,
    Write,
    SyncData,
    Rename,
    SyncDir,
    /// Writes to a file, or creates a link, through an open directory.
    TreeWrite,
    /// Renames an entry through an open directory.
    TreeRename,
    /// Syncs the file system through an open directory.
    TreeSync,
    /// Syncs one file or directory through an open directory.
    TreeSyncEntry,
    /// Removes a directory through an open directory.
    TreeRemove,
    /// Removes a file through an open directory. Not recorded.
    TreeUnlink,
    /// Sets modes and times through an open directory. Not recorded.
    TreeAttributes,
    /// Lists a directory through an open directory. Not recorded.
    TreeList,
    /// Not an operation: tests record calls of the policy.
    Received,
    /// Not an operation: tests record the acknowledgement.
    Acknowledged,
}

#[derive(Debug, Default)]
struct State {
    record: Vec<Op>,
    // The operation fails after this number of successes, and this number of times.
    fault: Option<(Op, usize, usize, io::ErrorKind)>,
    free: Option<u64>,
    delay: Duration,
    read_delay: Duration,
    // The operation that hangs, the number of calls that hang, and the number of calls so far.
    hanging: Option<(Op, usize, usize)>,
    call_hangs: Arc<Notify>,
    // Directories have a name of 300 bytes, and links have a target of 5,000 bytes.
    odd: bool,
    // Names in open directories are not case-sensitive.
    folding: bool,
    // The modes of directories also apply to a privileged process.
    unprivileged: bool,
    // Files and directories have no creation time.
    ageless: bool,
    // Everything below this path appears to be on another file system.
    mounted: Option<PathBuf>,
    // Set if a sync of the file system does nothing. Contains the files and directories with
    // unsynced changes.
    unsynced: Option<BTreeSet<PathBuf>>,
    rotten: Option<Rot>,
    // Lowest offset of all reads of content.
    lowest_read: Option<u64>,
    // Reads of content from this offset on hang.
    readable_below: Option<u64>,
    lies: usize,
    // Number of locks in force, and number of failed attempts to lock.
    held: usize,
    locked_out: usize,
    unlock_delay: Duration,
}

/// Makes reads of one byte wrong: after `after` correct reads, for `times` reads.
#[derive(Debug)]
struct Rot {
    offset: u64,
    after: usize,
    times: usize,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct RecordingVfs(Arc<Mutex<State>>);

#[derive(Debug)]
struct RecordingFile(FileHandle, RecordingVfs);

#[derive(Debug)]
struct RecordingLock(Option<Box<dyn LockGuard>>, RecordingVfs);

impl RecordingVfs {
    pub(crate) fn shared(&self) -> Arc<dyn Vfs> {
        Arc::new(self.clone())
    }

    /// Makes `op` fail: after `after` successes, for `times` calls.
    pub(crate) fn fail(&self, op: Op, after: usize, times: usize, kind: io::ErrorKind) {
        self.0.lock().unwrap().fault = Some((op, after, times, kind));
    }

    pub(crate) fn set_free(&self, bytes: u64) {
        self.0.lock().unwrap().free = Some(bytes);
    }

    /// Slows down every recorded operation, so that a wrong order becomes visible.
    pub(crate) fn set_delay(&self, delay: Duration) {
        self.0.lock().unwrap().delay = delay;
    }

    /// Makes `op` hang until [`release`](Self::release).
    pub(crate) fn hang(&self, op: Op) {
        self.0.lock().unwrap().hanging = Some((op, usize::MAX, 0));
    }

    /// Makes only the next call of `op` hang, until [`release`](Self::release).
    pub(crate) fn hang_once(&self, op: Op) {
        self.0.lock().unwrap().hanging = Some((op, 1, 0));
    }

    /// Returns whether a call hangs.
    pub(crate) fn hangs(&self) -> bool {
        self.0.lock().unwrap().hanging.is_some_and(|(_, _, calls)| calls > 0)
    }

    /// Waits until a call hangs. Needs no clock.
    pub(crate) async fn hanging_call(&self) {
        let call_hangs = Arc::clone(&self.0.lock().unwrap().call_hangs);
        call_hangs.notified().await;
    }

    pub(crate) fn release(&self) {
        self.0.lock().unwrap().hanging = None;
    }

    /// Simulates names that cannot be created here: one of 300 bytes in every directory, and
    /// link targets of 5,000 bytes.
    pub(crate) fn set_odd(&self) {
        self.0.lock().unwrap().odd = true;
    }

    pub(crate) fn is_odd(&self) -> bool {
        self.0.lock().unwrap().odd
    }

    /// Makes names in open directories case-insensitive, as some file systems do.
    pub(crate) fn set_folding(&self) {
        self.0.lock().unwrap().folding = true;
    }

    pub(crate) fn is_folding(&self) -> bool {
        self.0.lock().unwrap().folding
    }

    /// Enforces modes that do not apply to a privileged process.
    pub(crate) fn set_unprivileged(&self) {
        self.0.lock().unwrap().unprivileged = true;
    }

    pub(crate) fn is_unprivileged(&self) -> bool {
        self.0.lock().unwrap().unprivileged
    }

    /// Hides all creation times.
    pub(crate) fn set_ageless(&self) {
        self.0.lock().unwrap().ageless = true;
    }

    pub(crate) fn is_ageless(&self) -> bool {
        self.0.lock().unwrap().ageless
    }

    /// Makes everything below `path` in an open directory appear to be on another file system.
    pub(crate) fn mount(&self, path: &str) {
        self.0.lock().unwrap().mounted = Some(path.into());
    }

    pub(crate) fn is_mounted(&self, path: &Path) -> bool {
        self.0.lock().unwrap().mounted.as_ref().is_some_and(|mounted| path.starts_with(mounted))
    }

    /// Makes syncs of the whole file system do nothing, as on FUSE.
    pub(crate) fn ignore_file_system_syncs(&self) {
        self.0.lock().unwrap().unsynced = Some(BTreeSet::new());
    }

    /// Returns the paths in open directories whose content, names or attributes are not synced.
    /// `None` if syncs of the file system work.
    pub(crate) fn unsynced(&self) -> Option<BTreeSet<PathBuf>> {
        self.0.lock().unwrap().unsynced.clone()
    }

    /// Records whether a path in an open directory is synced. Returns whether it was.
    pub(crate) fn set_synced(&self, path: &Path, is_synced: bool) -> bool {
        match &mut self.0.lock().unwrap().unsynced {
            Some(unsynced) if is_synced => !unsynced.remove(path),
            Some(unsynced) => unsynced.insert(path.to_owned()),
            None => true,
        }
    }

    /// Slows down every read.
    pub(crate) fn set_read_delay(&self, delay: Duration) {
        self.0.lock().unwrap().read_delay = delay;
    }

    /// Makes reads of one byte wrong: after `after` correct reads, for `times` reads.
    pub(crate) fn rot(&self, offset: u64, after: usize, times: usize) {
        self.0.lock().unwrap().rotten = Some(Rot { offset, after, times });
    }

    /// Returns the lowest offset at which content was read, in any file.
    pub(crate) fn lowest_read(&self) -> Option<u64> {
        self.0.lock().unwrap().lowest_read
    }

    /// Makes reads of content from this offset on hang, until a call with `None`.
    pub(crate) fn hang_reads_from(&self, offset: Option<u64>) {
        self.0.lock().unwrap().readable_below = offset;
    }

    /// Returns the number of wrong reads.
    pub(crate) fn lies(&self) -> usize {
        self.0.lock().unwrap().lies
    }

    /// Slows down the release of every lock.
    pub(crate) fn set_unlock_delay(&self, delay: Duration) {
        self.0.lock().unwrap().unlock_delay = delay;
    }

    /// Returns the number of locks in force.
    pub(crate) fn held(&self) -> usize {
        self.0.lock().unwrap().held
    }

    /// Returns the number of failed attempts to lock.
    pub(crate) fn locked_out(&self) -> usize {
        self.0.lock().unwrap().locked_out
    }

    pub(crate) fn note(&self, op: Op) {
        self.0.lock().unwrap().record.push(op);
    }

    /// Returns the record so far. Consecutive equal operations count as one.
    pub(crate) fn record(&self) -> Vec<Op> {
        let mut record = self.0.lock().unwrap().record.clone();
        record.dedup();
        record
    }

    /// Returns an error if `op` is due to fail.
    pub(crate) fn perhaps_fail(&self, op: Op) -> io::Result<()> {
        if let Some((at, after, times, kind)) = &mut self.0.lock().unwrap().fault
            && *at == op
        {
            if *after > 0 {
                *after -= 1;
            } else if *times > 0 {
                *times -= 1;
                return Err((*kind).into());
            }
        }
        Ok(())
    }

    /// Runs an operation, and records it when it has ended.
    pub(crate) fn run<T>(&self, op: Op, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.perhaps_fail(op)?;
        let delay = self.0.lock().unwrap().delay;
        if !delay.is_zero() {
            // Simulates a slow disk. There is no event to wait for.
            std::thread::park_timeout(delay);
        }
        let hangs = match &mut self.0.lock().unwrap().hanging {
            Some((at, most, calls)) if *at == op => {
                *calls += 1;
                calls <= most
            }
            _ => false,
        };
        if hangs {
            assert!(!world::is_entered(), "this call would block the only thread of the test");
            self.0.lock().unwrap().call_hangs.notify_one();
            eventually_blocking("the release of the disk", || {
                self.0.lock().unwrap().hanging.is_none_or(|(at, ..)| at != op)
            });
        }
        let result = work();
        self.note(op);
        result
    }
}

impl RecordingVfs {
    /// Counts an attempt to lock.
    pub(crate) fn count_lock(
        &self,
        lock: io::Result<Box<dyn LockGuard>>,
    ) -> io::Result<Box<dyn LockGuard>> {
        let mut state = self.0.lock().unwrap();
        match lock {
            Ok(lock) => {
                state.held += 1;
                Ok(Box::new(RecordingLock(Some(lock), self.clone())))
            }
            Err(e) => {
                state.locked_out += 1;
                Err(e)
            }
        }
    }

    /// Applies the simulated errors and delays to the result of a read.
    pub(crate) fn read(&self, read: &mut [u8], offset: u64) {
        if read.len() >= 64 << 10 {
            eventually_blocking("the release of the disk", || {
                self.0.lock().unwrap().readable_below.is_none_or(|end| offset < end)
            });
        }
        let mut state = self.0.lock().unwrap();
        // Shorter reads are not blocks of content.
        if read.len() >= 64 << 10 {
            state.lowest_read = Some(state.lowest_read.map_or(offset, |lowest| lowest.min(offset)));
        }
        if let Some(Rot { offset: rotten, after, times }) = &mut state.rotten
            && (offset..offset + read.len() as u64).contains(rotten)
        {
            if *after > 0 {
                *after -= 1;
            } else if *times > 0 {
                *times -= 1;
                read[(*rotten - offset) as usize] ^= 1;
                state.lies += 1;
            }
        }
        let delay = state.read_delay;
        drop(state);
        if !delay.is_zero() {
            std::thread::park_timeout(delay);
        }
    }
}

impl VfsLayer for RecordingVfs {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(RecordingFile(RealVfs.open(path, mode)?, self.clone())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run(Op::Rename, || RealVfs.rename(from, to))
    }

    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run(Op::Rename, || RealVfs.rename_no_replace(from, to))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.run(Op::SyncDir, || RealVfs.sync_dir(path))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>> {
        self.count_lock(RealVfs.lock(path))
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        let free = self.0.lock().unwrap().free;
        free.map_or_else(|| RealVfs.free_space(path), Ok)
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(RecordingDir(RealVfs.open_dir(path)?, self.clone())))
    }
}

impl LockGuard for RecordingLock {}

impl Drop for RecordingLock {
    fn drop(&mut self) {
        let delay = self.1.0.lock().unwrap().unlock_delay;
        if !delay.is_zero() {
            std::thread::park_timeout(delay);
        }
        drop(self.0.take());
        self.1.0.lock().unwrap().held -= 1;
    }
}

impl FileLayer for RecordingFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.1.perhaps_fail(Op::Read)?;
        let n = self.0.read_at(buf, offset)?;
        self.1.read(&mut buf[..n], offset);
        Ok(n)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.1.run(Op::Write, || self.0.write_all_at(data, offset))
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.1.run(Op::Write, || self.0.write_all_at_uncached(data, offset))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.1.run(Op::Allocate, || self.0.allocate(len))
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        self.1.run(Op::PunchHole, || self.0.punch_hole(offset, len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.run(Op::SyncData, || self.0.sync_data())
    }
}
