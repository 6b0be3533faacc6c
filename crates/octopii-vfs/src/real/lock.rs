//! Locks, and the files that hold them.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_getfl, fcntl_setfl, flock};
use rustix::io::Errno;

use super::errno::common_code;
use super::file::{RealFile, write_uncached};
use super::no_links::open_without_links;
use super::system::CAUTIOUS;
use super::system::system;
use crate::staging::{is_partial, is_staged};
use crate::{FileHandle, FileLayer, LockGuard, VfsFile};

/// Implements [`Vfs::lock`](crate::Vfs::lock).
pub(super) fn lock(path: &Path) -> io::Result<Box<dyn LockGuard>> {
    Ok(Box::new(RealLock::take(&open(path)?)?))
}

/// Implements [`Vfs::open_locked`](crate::Vfs::open_locked).
pub(super) fn open_locked(path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
    let file = match open(path) {
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => match make_writable(path) {
            Err(held) if held.kind() == io::ErrorKind::WouldBlock => Err(held),
            // If the file is still not writable, this call reports the reason.
            _ => open(path),
        },
        other => other,
    }?;
    let own = id(&file.0.metadata()?);
    let lock: Box<dyn LockGuard> = match RealLock::take(&file).map_err(common_code) {
        Err(Errno::NOLCK | Errno::NOSYS | Errno::OPNOTSUPP) => Box::new(LocalLock::take(own)?),
        other => Box::new(other?),
    };
    if id(&fs::metadata(path)?) != own {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok((Arc::new(LockedFile { file, direct: Mutex::default() }), lock))
}

/// Makes a read-only file writable, unless it is locked. A received file gets its mode before its
/// name, and its process can end in between.
fn make_writable(path: &Path) -> io::Result<()> {
    let file = Arc::new(RealFile(match is_staged(path) {
        true => open_without_links(path, OFlags::RDONLY)?,
        false => rustix::fs::open(path, OFlags::RDONLY | CAUTIOUS, Mode::empty())?.into(),
    }));
    let _lock = RealLock::take(&file)?;
    let found = file.0.metadata()?;
    // The holder can have renamed the file before it released the lock.
    let is_left = found.is_file() && found.nlink() == 1 && id(&fs::metadata(path)?) == id(&found);
    if is_left { file.set_attributes(0o600, None) } else { Ok(()) }
}

fn id(found: &fs::Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

/// Implements [`VfsDir::lock_dir`](crate::VfsDir::lock_dir).
pub(super) fn lock_dir(dir: RealFile) -> io::Result<Box<dyn LockGuard>> {
    let dir = Arc::new(dir);
    match RealLock::take(&dir).map_err(common_code) {
        // Some network file systems lock only what is open for writing, or nothing.
        Err(Errno::BADF | Errno::NOLCK | Errno::NOSYS | Errno::OPNOTSUPP) => {
            Ok(Box::new(LocalLock::take(id(&dir.0.metadata()?))?))
        }
        other => Ok(Box::new(other?)),
    }
}

fn open(path: &Path) -> io::Result<Arc<RealFile>> {
    if is_staged(path) {
        return Ok(Arc::new(RealFile(open_without_links(path, OFlags::RDWR | OFlags::CREATE)?)));
    }
    // Another user can put a link in the place of a partial file, and the open would create its
    // target.
    if is_partial(path) {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        return Ok(Arc::new(RealFile(
            rustix::fs::open(path, flags, Mode::from_raw_mode(0o600))?.into(),
        )));
    }
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    Ok(Arc::new(RealFile(file)))
}

#[derive(Debug)]
struct RealLock {
    file: Arc<RealFile>,
    /// Id of the process that has taken the lock.
    owner: u32,
}

impl RealLock {
    fn take(file: &Arc<RealFile>) -> Result<Self, Errno> {
        // `flock` locks the open file description, so a second open in this process fails too.
        flock(&file.0, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Self { file: Arc::clone(file), owner: std::process::id() })
    }
}

impl Drop for RealLock {
    fn drop(&mut self) {
        // The kernel binds the lock to the open file description. A child process shares it from
        // `fork` until `exec`, so closing the file may not release the lock. The child must not
        // release it either.
        if self.owner == std::process::id() {
            // After an error, the lock ends with the last descriptor.
            let _ = flock(&self.file.0, FlockOperation::Unlock);
        }
    }
}

impl LockGuard for RealLock {}

/// A lock of device and inode within this process, for file systems without locks.
#[derive(Debug)]
struct LocalLock((u64, u64));

impl LocalLock {
    fn take(id: (u64, u64)) -> io::Result<Self> {
        if Self::held().insert(id) { Ok(Self(id)) } else { Err(io::ErrorKind::WouldBlock.into()) }
    }

    fn held() -> MutexGuard<'static, BTreeSet<(u64, u64)>> {
        static HELD: Mutex<BTreeSet<(u64, u64)>> = Mutex::new(BTreeSet::new());
        HELD.lock()
    }
}

impl Drop for LocalLock {
    fn drop(&mut self) {
        Self::held().remove(&self.0);
    }
}

impl LockGuard for LocalLock {}

/// A file that makes all its I/O through the descriptor with the lock.
#[derive(Debug)]
struct LockedFile {
    file: Arc<RealFile>,
    /// Held while the descriptor has the flag `O_DIRECT`.
    direct: Mutex<()>,
}

impl LockedFile {
    /// Repeats a call that has failed because another thread had set `O_DIRECT`.
    fn unaligned<T>(&self, mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match call() {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                let _cached = self.direct.lock();
                call()
            }
            other => other,
        }
    }
}

impl FileLayer for LockedFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.file
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.unaligned(|| self.file.read_at(buf, offset))
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.unaligned(|| self.file.write_all_at(data, offset))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if system().is_reservation_costly(&self.file.0, len) {
            Ok(())
        } else {
            self.file.allocate(len)
        }
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        self.unaligned(|| self.file.punch_hole(offset, len))
    }

    /// One sync is enough, because this layer holds no data.
    fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let Some(direct) = system().uncached_flag() else {
            return self.file.write_cached(data, offset, 0);
        };
        let _direct = self.direct.lock();
        let file = &self.file.0;
        let flags = fcntl_getfl(file)?;
        // An error means that the file system does not support the flag.
        let written =
            fcntl_setfl(file, flags | direct).map(|()| write_uncached(file, data, offset));
        fcntl_setfl(file, flags)?;
        self.file.write_cached(data, offset, written.unwrap_or(Ok(0))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_lock_excludes_until_it_is_dropped() {
        let held = LocalLock::take((u64::MAX, 1)).unwrap();
        assert_eq!(LocalLock::take((u64::MAX, 1)).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        LocalLock::take((u64::MAX, 2)).unwrap();
        drop(held);
        LocalLock::take((u64::MAX, 1)).unwrap();
    }

    /// Calls the function directly, because root can open every file.
    #[test]
    fn only_an_abandoned_file_is_made_writable() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("f"), dir.path().join("link"));
        let (file, lock) = open_locked(&path).unwrap();
        file.set_attributes(0o444, None).unwrap();
        assert_eq!(make_writable(&path).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        std::os::unix::fs::symlink(&path, &link).unwrap();
        make_writable(&link).unwrap_err();
        assert_eq!(file.mode().unwrap(), Some(0o444));
        make_writable(&path).unwrap();
        assert_eq!(file.mode().unwrap(), Some(0o600));
    }

    #[test]
    fn unaligned_reads_succeed_beside_uncached_writes() {
        let dir = tempfile::tempdir().unwrap();
        let (file, _lock) = open_locked(&dir.path().join("f")).unwrap();
        assert_eq!(lock(&dir.path().join("f")).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        file.write_all_at_uncached(b"start", 0).unwrap();
        let buffer = vec![7; 3 * 4096];
        let page = &buffer[buffer.as_ptr().align_offset(4096)..][..4096];
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| {
                (1..100).for_each(|n| file.write_all_at_uncached(page, n * 4096).unwrap());
            });
            while !writing.is_finished() {
                let mut read = [0; 3];
                file.read_exact_at(&mut read, 1).unwrap();
                assert_eq!(&read, b"tar");
            }
        });
        assert_eq!(file.len().unwrap(), 100 * 4096);
    }
}
