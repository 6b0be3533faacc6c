//! Open directories on the operating system's file system. The kernel resolves all paths relative to the open
//! handle.

use std::ffi::{CStr, OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, RawMode, ResolveFlags, StatxFlags, makedev};
use rustix::io::Errno;

use super::file::{RealFile, set_attributes_of};
use super::inode::{RealInode, status_of};
use crate::{Attributes, EntryKind, FileHandle, OpenMode, SpecialFile, Status, Timestamp, VfsDir, VfsInode};

/// An open directory on the operating system's file system.
#[derive(Debug)]
pub(crate) struct RealDir {
    fd: OwnedFd,
    /// Set once `openat2` fails as unsupported, on old kernels and in some sandboxes. Lookups then open every
    /// component by itself.
    lacks_openat2: AtomicBool,
    /// Cache of the two parent directories used last. Thousands of consecutive calls typically concern names
    /// in one or two directories.
    cache: Mutex<[Option<CachedDir>; 2]>,
}

/// A cached handle of a parent directory.
#[derive(Debug)]
struct CachedDir {
    path: PathBuf,
    fd: Arc<OwnedFd>,
    uses: u32,
}

/// Number of uses after which a cached directory is looked up again.
///
/// A name that is not found in it also triggers a new lookup. Both limit how long renames by other processes
/// go unnoticed. Removals never use the cache.
const MAX_USES: u32 = 256;

/// Flags for opening any directory during a lookup.
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Number of attempts with `openat2`, which fails with `EAGAIN` if a rename interferes with the lookup. After
/// these, the lookup opens every component by itself.
const MAX_ATTEMPTS: usize = 16;

impl RealDir {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let fd = rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { fd, lacks_openat2: AtomicBool::new(false), cache: Mutex::default() })
    }

    /// Opens the directory at `path`, which must not be empty.
    fn descend(&self, path: &Path, flags: OFlags, also: ResolveFlags) -> io::Result<OwnedFd> {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | also;
        for _ in 0..MAX_ATTEMPTS {
            if self.lacks_openat2.load(Ordering::Relaxed) {
                break;
            }
            match rustix::fs::openat2(&self.fd, path, DIRECTORY | flags, Mode::empty(), resolve) {
                Ok(fd) => return Ok(fd),
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(Errno::LOOP) => return Err(Errno::NOTDIR.into()),
                Err(Errno::NOSYS | Errno::PERM) => self.lacks_openat2.store(true, Ordering::Relaxed),
                Err(e) => return Err(e.into()),
            }
        }
        self.descend_by_component(path, flags)
    }

    /// Opens every component of `path` by itself. No component can lead out of the directory: `path` has
    /// plain names only, and `O_NOFOLLOW` rejects links.
    fn descend_by_component(&self, path: &Path, flags: OFlags) -> io::Result<OwnedFd> {
        let mut at: Option<OwnedFd> = None;
        for name in path.iter() {
            let from = at.as_ref().map_or(self.fd.as_fd(), AsFd::as_fd);
            at = Some(rustix::fs::openat(from, name, DIRECTORY | OFlags::PATH, Mode::empty())?);
        }
        let at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(rustix::fs::openat(&at, ".", DIRECTORY | flags, Mode::empty())?)
    }

    /// Calls `work` with the parent directory of `path` and the last name. The parent may come from the
    /// cache.
    fn with_parent<T>(
        &self,
        path: &Path,
        work: impl Fn(BorrowedFd<'_>, &OsStr) -> Result<T, Errno>,
    ) -> io::Result<T> {
        check_plain_names(path)?;
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => return Ok(work(self.fd.as_fd(), name)?),
        };
        if let Some(fd) = self.cached(parent) {
            match work(fd.as_fd(), name) {
                Err(Errno::NOENT) => {}
                other => return Ok(other?),
            }
        }
        let fd = Arc::new(self.descend(parent, OFlags::PATH, ResolveFlags::empty())?);
        self.cache_dir(parent, &fd);
        Ok(work(fd.as_fd(), name)?)
    }

    /// Like [`with_parent`](Self::with_parent), for operations that cannot be undone. Always looks up the parent directory
    /// anew, and fails with `XDEV` if a file system is mounted on the way.
    fn with_parent_uncached(
        &self,
        path: &Path,
        work: impl Fn(BorrowedFd<'_>, &OsStr) -> Result<(), Errno>,
    ) -> io::Result<()> {
        check_plain_names(path)?;
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => return Ok(work(self.fd.as_fd(), name)?),
        };
        let fd = self.descend(parent, OFlags::PATH, ResolveFlags::NO_XDEV)?;
        // Only `openat2` checks for mounts by itself.
        if self.lacks_openat2.load(Ordering::Relaxed)
            && mount_of_open(fd.as_fd())? != mount_of_open(self.fd.as_fd())?
        {
            return Err(Errno::XDEV.into());
        }
        Ok(work(fd.as_fd(), name)?)
    }

    fn cached(&self, path: &Path) -> Option<Arc<OwnedFd>> {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let found = cache.iter_mut().flatten().find(|cached| cached.path == path)?;
        found.uses += 1;
        (found.uses <= MAX_USES).then(|| Arc::clone(&found.fd))
    }

    fn cache_dir(&self, path: &Path, fd: &Arc<OwnedFd>) {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        // Replace the entry with the same path if it is the newer one, otherwise the older entry.
        if cache[1].as_ref().is_none_or(|cached| cached.path != path) {
            cache.swap(0, 1);
        }
        cache[1] = Some(CachedDir { path: path.to_owned(), fd: Arc::clone(fd), uses: 0 });
    }

    /// Opens a file or directory for reading. If its mode forbids that, changes the mode, and returns the earlier
    /// one too.
    fn open_as_owner(&self, path: &Path) -> io::Result<(OwnedFd, Option<u32>)> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        self.with_parent(path, |parent, name| {
            match rustix::fs::openat(parent, name, flags, Mode::empty()) {
                // The owner may change a file even if its mode forbids opening it. An `O_PATH` handle needs
                // no permission, and refers to the file itself, never to the target of a link.
                Err(Errno::ACCESS) => {
                    let path_only = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                    let fd = rustix::fs::openat(parent, name, path_only, Mode::empty())?;
                    let Attributes { kind, mode, .. } = status_of(&rustix::fs::fstat(&fd)?).attributes;
                    if kind == EntryKind::Link {
                        return Err(Errno::LOOP);
                    }
                    let through = format!("/proc/self/fd/{}", fd.as_raw_fd());
                    rustix::fs::chmod(&through, Mode::from_raw_mode(mode as RawMode) | Mode::RUSR)?;
                    Ok((rustix::fs::openat(parent, name, flags, Mode::empty())?, Some(mode)))
                }
                other => Ok((other?, None)),
            }
        })
    }

    /// Opens a directory for listing and syncing.
    fn readable(&self, path: &Path) -> io::Result<OwnedFd> {
        check_plain_names(path)?;
        if path.as_os_str().is_empty() {
            return Ok(rustix::fs::openat(&self.fd, ".", DIRECTORY | OFlags::RDONLY, Mode::empty())?);
        }
        self.descend(path, OFlags::RDONLY, ResolveFlags::empty())
    }
}

impl VfsDir for RealDir {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        Ok(self.status(path)?.attributes)
    }

    fn status(&self, path: &Path) -> io::Result<Status> {
        if path.as_os_str().is_empty() {
            return Ok(status_of(&rustix::fs::fstat(&self.fd)?));
        }
        self.with_parent(path, |dir, name| {
            Ok(status_of(&rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?))
        })
    }

    fn open_inode(&self, path: &Path) -> io::Result<Box<dyn VfsInode>> {
        if path.as_os_str().is_empty() {
            return Ok(Box::new(RealInode(self.fd.try_clone()?)));
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let fd = self.with_parent(path, |dir, name| rustix::fs::openat(dir, name, flags, Mode::empty()))?;
        Ok(Box::new(RealInode(fd)))
    }

    fn created(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        let created_at = |dir: BorrowedFd<'_>, name: &OsStr, flags| {
            match rustix::fs::statx(dir, name, flags, StatxFlags::BTIME) {
                Ok(stat) if stat.stx_mask & StatxFlags::BTIME.bits() == 0 => Ok(None),
                Ok(stat) => Ok(Some(Timestamp {
                    seconds: stat.stx_btime.tv_sec,
                    nanoseconds: stat.stx_btime.tv_nsec,
                })),
                // Old kernels and some sandboxes lack the call.
                Err(Errno::NOSYS | Errno::PERM) => Ok(None),
                Err(e) => Err(e),
            }
        };
        if path.as_os_str().is_empty() {
            return Ok(created_at(self.fd.as_fd(), OsStr::new(""), AtFlags::EMPTY_PATH)?);
        }
        self.with_parent(path, |dir, name| created_at(dir, name, AtFlags::SYMLINK_NOFOLLOW))
    }

    fn crosses_mount(&self, path: &Path) -> io::Result<bool> {
        if path.as_os_str().is_empty() {
            return Ok(false);
        }
        let there = self.with_parent(path, |dir, name| mount_of(dir, name, AtFlags::SYMLINK_NOFOLLOW))?;
        Ok(there != mount_of_open(self.fd.as_fd())?)
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        let mut dir = Dir::new(self.readable(path)?)?;
        for entry in dir.by_ref() {
            let entry = entry?;
            let name: &CStr = entry.file_name();
            if !matches!(name.to_bytes(), b"." | b"..") {
                names.push(OsString::from_vec(name.to_bytes().to_vec()));
            }
        }
        // A removed directory that is still open can be listed, and appears to be empty.
        if dir.stat()?.st_nlink == 0 {
            return Err(Errno::NOENT.into());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        // `NONBLOCK`: opening a pipe must not wait for its other end.
        let flags = OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let flags = flags
            | match mode {
                OpenMode::Read => OFlags::RDONLY,
                OpenMode::ReadWrite => OFlags::RDWR,
                OpenMode::CreateNew => OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
            };
        let fd = self
            .with_parent(path, |dir, name| rustix::fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR))?;
        if mode != OpenMode::CreateNew {
            let kind = FileType::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode as RawMode);
            if kind != FileType::RegularFile {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
            }
        }
        Ok(Arc::new(RealFile(File::from(fd))))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.with_parent(path, |dir, name| rustix::fs::mkdirat(dir, name, Mode::RWXU))
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        let target = self.with_parent(path, |dir, name| rustix::fs::readlinkat(dir, name, Vec::new()))?;
        Ok(OsString::from_vec(target.into_bytes()))
    }

    fn create_link(&self, path: &Path, target: &OsStr) -> io::Result<()> {
        self.with_parent(path, |dir, name| rustix::fs::symlinkat(target, dir, name))
    }

    fn create_hard_link(&self, path: &Path, existing: &Path) -> io::Result<()> {
        self.with_parent(path, |dir, name| {
            Ok(self.with_parent(existing, |from, old| {
                rustix::fs::linkat(from, old, dir, name, AtFlags::empty())
            }))
        })?
    }

    fn create_special(&self, path: &Path, kind: SpecialFile) -> io::Result<()> {
        let (kind, device) = match kind {
            SpecialFile::Pipe => (FileType::Fifo, 0),
            SpecialFile::Socket => (FileType::Socket, 0),
            SpecialFile::CharacterDevice(major, minor) => (FileType::CharacterDevice, makedev(major, minor)),
            SpecialFile::BlockDevice(major, minor) => (FileType::BlockDevice, makedev(major, minor)),
        };
        self.with_parent(path, |dir, name| {
            rustix::fs::mknodat(dir, name, kind, Mode::RUSR | Mode::WUSR, device)
        })
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        let moved = |from_dir: BorrowedFd<'_>, from: &OsStr, to_dir: BorrowedFd<'_>, to: &OsStr| {
            if replace {
                return rustix::fs::renameat(from_dir, from, to_dir, to);
            }
            super::fallback::rename_no_replace(from_dir, from, to_dir, to)
        };
        // The inner result is wrapped in `Ok`, since a closure can fail only with an `Errno`. The `io::Error`
        // of the inner call thus keeps its kind.
        self.with_parent(from, |from_dir, from_name| {
            Ok(self.with_parent(to, |to_dir, to_name| moved(from_dir, from_name, to_dir, to_name)))
        })?
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.with_parent_uncached(path, |dir, name| rustix::fs::unlinkat(dir, name, AtFlags::empty()))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.with_parent_uncached(path, |dir, name| rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR))
    }

    fn set_attributes(&self, path: &Path, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        if path.as_os_str().is_empty() {
            return set_attributes_of(self.fd.as_fd(), mode, modified);
        }
        // Open the file first: its name may refer to another file by the time of the change.
        let (fd, _) = self.open_as_owner(path)?;
        set_attributes_of(fd.as_fd(), mode, modified)
    }

    fn sync_entry(&self, path: &Path) -> io::Result<()> {
        if path.as_os_str().is_empty() {
            return self.sync_dir(path);
        }
        let (fd, changed_mode) = self.open_as_owner(path)?;
        if let Some(mode) = changed_mode {
            set_attributes_of(fd.as_fd(), mode, None)?;
        }
        Ok(rustix::fs::fsync(fd)?)
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        super::syncfs::is_reliable(self.fd.as_fd())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        super::fallback::sync_dir(self.readable(path)?)
    }

    fn sync_file_system(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.fd)?)
    }
}

/// Returns the device and the mount id of a file, with 0 for an id that the kernel does not report.
///
/// The device alone does not identify a mount: a bind mount has the device of its source.
fn mount_of(dir: BorrowedFd<'_>, name: &OsStr, flags: AtFlags) -> Result<(u64, u64), Errno> {
    match rustix::fs::statx(dir, name, flags, StatxFlags::MNT_ID) {
        Ok(stat) => {
            let device = makedev(stat.stx_dev_major, stat.stx_dev_minor);
            let has_id = stat.stx_mask & StatxFlags::MNT_ID.bits() != 0;
            Ok((device, if has_id { stat.stx_mnt_id } else { 0 }))
        }
        // Old kernels and some sandboxes lack the call.
        Err(Errno::NOSYS | Errno::PERM) => Ok((rustix::fs::statat(dir, name, flags)?.st_dev, 0)),
        Err(e) => Err(e),
    }
}

fn mount_of_open(dir: BorrowedFd<'_>) -> Result<(u64, u64), Errno> {
    mount_of(dir, OsStr::new(""), AtFlags::EMPTY_PATH)
}

/// Checks that `path` consists of plain names. Every lookup in this file depends on it.
fn check_plain_names(path: &Path) -> io::Result<()> {
    if path.components().all(|part| matches!(part, Component::Normal(_)))
        && !path.as_os_str().as_bytes().contains(&0)
    {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::InvalidInput, "not a path of plain names"))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "looks at the real thing from beside")]
mod tests;
