//! Open directories on the operating system's file system. The kernel resolves all paths relative
//! to the open handle.

mod mounts;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, RawMode};
use rustix::io::Errno;

use self::mounts::EnteredMounts;
use super::errno::common_code;
use super::file::{RealFile, set_attributes_of};
use super::inode::status_of;
use super::system::{CAUTIOUS, DirAccess, LookupScope, MountId, system};
use crate::dir::UNFINISHED_DIR_MODE;
use crate::internal::NOTE;
use crate::real::system::inodes;
use crate::{
    Attributes, EntryKind, FileHandle, LockGuard, Names, OpenMode, SpecialFile, Status, Timestamp,
    VfsDir, VfsInode,
};

/// An open directory on the operating system's file system.
#[derive(Debug)]
pub(crate) struct RealDir {
    fd: OwnedFd,
    /// Path at the time of opening. No access uses it.
    path: PathBuf,
    /// Set once `openat2` fails as unsupported: on other systems, on old kernels and in some
    /// sandboxes. Lookups then open every component by itself.
    lacks_openat2: AtomicBool,
    /// Cache of the two parent directories used last. Thousands of consecutive calls typically
    /// concern names in one or two directories.
    cache: Mutex<[Option<CachedDir>; 2]>,
    mounts: EnteredMounts,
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
/// A name that is not found in it also triggers a new lookup. Both limit how long renames by other
/// processes go unnoticed. Removals never use the cache.
const MAX_USES: u32 = 256;

/// Flags for opening any directory during a lookup.
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Number of attempts with `openat2`, which fails with `EAGAIN` if a rename interferes with the
/// lookup. After these, the lookup opens every component by itself.
const MAX_ATTEMPTS: usize = 16;

/// Maximum length of a path in one system call, in bytes.
const MAX_PATH: usize = 4095;

impl RealDir {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let fd = match rustix::fs::open(path, flags | OFlags::RDONLY, Mode::empty()) {
            // The directories in it can be accessible all the same.
            Err(Errno::ACCESS) => system().open_for_lookup(CWD, path.as_os_str(), flags)?,
            other => other?,
        };
        Ok(Self {
            fd,
            path: path.to_owned(),
            lacks_openat2: AtomicBool::new(false),
            cache: Mutex::default(),
            mounts: EnteredMounts::default(),
        })
    }

    /// Opens the directory at `path`, which must not be empty.
    fn descend(&self, path: &Path, access: DirAccess, scope: LookupScope) -> io::Result<OwnedFd> {
        let mut at = None::<OwnedFd>;
        let mut rest = path.as_os_str().as_bytes();
        loop {
            let from = at.as_ref().map_or(self.fd.as_fd(), AsFd::as_fd);
            let part = |bytes| Path::new(OsStr::from_bytes(bytes));
            // A longer path than the kernel takes is resolved in parts.
            let Some(head) = rest.get(..=MAX_PATH) else {
                return self.descend_from(from, part(rest), access, scope);
            };
            let slash = head.iter().rposition(|byte| *byte == b'/').ok_or(Errno::NAMETOOLONG)?;
            at = Some(self.descend_from(from, part(&rest[..slash]), DirAccess::Lookup, scope)?);
            rest = &rest[slash + 1..];
        }
    }

    fn descend_from(
        &self,
        from: BorrowedFd<'_>,
        path: &Path,
        access: DirAccess,
        scope: LookupScope,
    ) -> io::Result<OwnedFd> {
        for _ in 0..MAX_ATTEMPTS {
            if self.lacks_openat2.load(Ordering::Relaxed) {
                break;
            }
            match system().open_beneath(from, path, access, scope) {
                Ok(fd) => return Ok(fd),
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(Errno::LOOP) => return Err(Errno::NOTDIR.into()),
                Err(Errno::NOSYS | Errno::PERM) => {
                    self.lacks_openat2.store(true, Ordering::Relaxed);
                }
                Err(e) => return Err(e.into()),
            }
        }
        Self::descend_by_component(from, path, access)
    }

    /// Opens every component of `path` by itself. No component can lead out of the directory:
    /// `path` has plain names only, and `O_NOFOLLOW` rejects links.
    fn descend_by_component(
        from: BorrowedFd<'_>,
        path: &Path,
        access: DirAccess,
    ) -> io::Result<OwnedFd> {
        let mut at: Option<OwnedFd> = None;
        for name in path.iter() {
            let from = at.as_ref().map_or(from, AsFd::as_fd);
            let opened = system().open_for_lookup(from, name, DIRECTORY);
            at = Some(opened.map_err(|e| if e == Errno::LOOP { Errno::NOTDIR } else { e })?);
        }
        let at = at.ok_or(io::ErrorKind::InvalidInput)?;
        match access {
            DirAccess::Lookup => Ok(at),
            DirAccess::Read => {
                Ok(rustix::fs::openat(&at, ".", DIRECTORY | OFlags::RDONLY, Mode::empty())?)
            }
        }
    }

    /// Calls `work` with the parent directory of `path` and the last name. The parent may come from
    /// the cache.
    fn with_parent<T>(
        &self,
        path: &Path,
        work: impl Fn(BorrowedFd<'_>, &OsStr) -> Result<T, Errno>,
    ) -> io::Result<T> {
        let (parent, name) = split(path)?;
        let Some(parent) = parent else { return Ok(work(self.fd.as_fd(), name)?) };
        if let Some(fd) = self.cached(parent) {
            match work(fd.as_fd(), name) {
                Err(Errno::NOENT) => {}
                other => return Ok(other?),
            }
        }
        let fd = Arc::new(self.descend(parent, DirAccess::Lookup, LookupScope::Beneath)?);
        self.cache_dir(parent, &fd);
        Ok(work(fd.as_fd(), name)?)
    }

    /// Like [`with_parent`](Self::with_parent), for operations that cannot be undone. Always looks
    /// up the parent directory anew, and fails with `XDEV` if it lies on a mount that was not
    /// entered.
    fn with_parent_uncached(
        &self,
        path: &Path,
        work: impl Fn(BorrowedFd<'_>, &OsStr) -> Result<(), Errno>,
    ) -> io::Result<()> {
        let (parent, name) = split(path)?;
        let Some(parent) = parent else { return Ok(work(self.fd.as_fd(), name)?) };
        let (fd, has_crossed) =
            match self.descend(parent, DirAccess::Lookup, LookupScope::SameMount) {
                Err(e) if e.kind() == io::ErrorKind::CrossesDevices => {
                    (self.descend(parent, DirAccess::Lookup, LookupScope::Beneath)?, true)
                }
                // Only `openat2` checks for mounts by itself.
                other => (other?, self.lacks_openat2.load(Ordering::Relaxed)),
            };
        if has_crossed && self.is_foreign(mount_of_open(fd.as_fd())?)? {
            return Err(Errno::XDEV.into());
        }
        Ok(work(fd.as_fd(), name)?)
    }

    /// Returns whether this is neither the mount of the open directory nor an entered one.
    fn is_foreign(&self, mount: MountId) -> io::Result<bool> {
        Ok(!self.mounts.contains(mount) && mount != mount_of_open(self.fd.as_fd())?)
    }

    fn mount_at(&self, path: &Path) -> io::Result<MountId> {
        if path.as_os_str().is_empty() {
            return Ok(mount_of_open(self.fd.as_fd())?);
        }
        self.with_parent(path, |dir, name| system().mount_of(dir, name))
    }

    /// Calls `work` for each file system to sync.
    fn each_file_system<E>(&self, work: impl Fn(BorrowedFd<'_>) -> Result<(), E>) -> Result<(), E> {
        match &self.mounts.handles()[..] {
            [] => work(self.fd.as_fd()),
            entered => entered.iter().try_for_each(|fd| work(fd.as_fd())),
        }
    }

    /// Opens a file or directory for reading, whatever its mode is. The mode stays.
    fn open_any_mode(&self, path: &Path) -> io::Result<OwnedFd> {
        if path.as_os_str().is_empty() {
            return self.readable(path);
        }
        let (fd, changed_mode) = self.open_as_owner(path)?;
        if let Some(mode) = changed_mode {
            set_attributes_of(fd.as_fd(), mode, None)?;
        }
        Ok(fd)
    }

    fn cached(&self, path: &Path) -> Option<Arc<OwnedFd>> {
        let mut cache = self.cache.lock();
        let found = cache.iter_mut().flatten().find(|cached| cached.path == path)?;
        found.uses += 1;
        (found.uses <= MAX_USES).then(|| Arc::clone(&found.fd))
    }

    fn cache_dir(&self, path: &Path, fd: &Arc<OwnedFd>) {
        let mut cache = self.cache.lock();
        // Replace the entry with the same path if it is the newer one, otherwise the older entry.
        if cache[1].as_ref().is_none_or(|cached| cached.path != path) {
            cache.swap(0, 1);
        }
        cache[1] = Some(CachedDir { path: path.to_owned(), fd: Arc::clone(fd), uses: 0 });
    }

    /// Opens a file or directory for reading. If its mode forbids that, changes the mode, and
    /// returns the earlier one too.
    fn open_as_owner(&self, path: &Path) -> io::Result<(OwnedFd, Option<u32>)> {
        let flags = OFlags::RDONLY | CAUTIOUS;
        let open = || {
            self.with_parent(path, |dir, name| rustix::fs::openat(dir, name, flags, Mode::empty()))
        };
        match open() {
            // The owner may change a file even if its mode forbids opening it.
            Err(e) if Errno::from_io_error(&e) == Some(Errno::ACCESS) => {
                let inode = self.open_inode(path)?;
                let Attributes { kind, mode, .. } = inode.status()?.attributes;
                if kind == EntryKind::Link {
                    return Err(Errno::LOOP.into());
                }
                inode.set_mode(mode | 0o400)?;
                Ok((open()?, Some(mode)))
            }
            other => Ok((other?, None)),
        }
    }

    /// Returns whether `path` still leads to the open directory `fd`.
    fn is_named(&self, path: &Path, fd: &OwnedFd) -> io::Result<bool> {
        let named = match path.as_os_str().is_empty() {
            true => status_of(&rustix::fs::stat(&self.path)?),
            false => self.status(path)?,
        };
        Ok(named.attributes.id == status_of(&rustix::fs::fstat(fd)?).attributes.id)
    }

    /// Opens a directory for listing and syncing.
    fn readable(&self, path: &Path) -> io::Result<OwnedFd> {
        check_plain_names(path)?;
        if path.as_os_str().is_empty() {
            return Ok(rustix::fs::openat(
                &self.fd,
                ".",
                DIRECTORY | OFlags::RDONLY,
                Mode::empty(),
            )?);
        }
        self.descend(path, DirAccess::Read, LookupScope::Beneath)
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
            return Ok(inodes().inode_of(self.fd.try_clone()?));
        }
        self.with_parent(path, |dir, name| inodes().open_inode(dir, name))
    }

    fn acl(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        if path.as_os_str().is_empty() {
            return Ok(inodes().acl(self.fd.as_fd(), OsStr::new("."))?);
        }
        self.with_parent(path, |dir, name| inodes().acl(dir, name))
    }

    fn created(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        if path.as_os_str().is_empty() {
            return Ok(system().created(self.fd.as_fd(), OsStr::new(""))?);
        }
        self.with_parent(path, |dir, name| system().created(dir, name))
    }

    fn check_writable(&self, path: &Path) -> io::Result<()> {
        let rights = rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK;
        let check = |dir: BorrowedFd<'_>, name: &OsStr| match rustix::fs::accessat(
            dir,
            name,
            rights,
            AtFlags::EACCESS,
        ) {
            Err(e @ (Errno::ACCESS | Errno::ROFS)) => Err(e),
            // The directory is immutable, unless a sandbox forbids the question itself.
            Err(e @ Errno::PERM)
                if rustix::fs::accessat(
                    dir,
                    name,
                    rustix::fs::Access::EXISTS,
                    AtFlags::EACCESS,
                )
                .is_ok() =>
            {
                Err(e)
            }
            _ => Ok(()),
        };
        if path.as_os_str().is_empty() {
            return Ok(check(self.fd.as_fd(), OsStr::new("."))?);
        }
        self.with_parent(path, check)
    }

    fn crosses_mount(&self, path: &Path) -> io::Result<bool> {
        self.is_foreign(self.mount_at(path)?)
    }

    fn enter_mount(&self, path: &Path) -> io::Result<bool> {
        let mount = self.mount_at(path)?;
        if self.mounts.contains(mount) {
            return Ok(false);
        }
        let is_other = self.is_foreign(mount)?;
        self.mounts.add(mount, || self.open_any_mode(path))?;
        Ok(is_other)
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        super::lock::lock_dir(RealFile(self.open_any_mode(path)?.into())).map(Some)
    }

    fn note(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let mut note = [0; 1024];
        match rustix::fs::fgetxattr(self.readable(path)?, NOTE, &mut note[..]).map_err(common_code)
        {
            Ok(len) => Ok(Some(note[..len].to_vec())),
            Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    fn set_note(&self, path: &Path, note: Option<&[u8]>) -> io::Result<()> {
        let fd = self.readable(path)?;
        let set = match note {
            Some(note) => rustix::fs::fsetxattr(fd, NOTE, note, rustix::fs::XattrFlags::empty()),
            None => rustix::fs::fremovexattr(fd, NOTE),
        };
        Ok(set.map_err(common_code)?)
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        Ok(self.list(path)?.collect())
    }

    fn list(&self, path: &Path) -> io::Result<Names> {
        let fd = self.readable(path)?;
        let names = system().list(fd.as_fd())?;
        // A removed directory that is still open can be listed, and appears to be empty. The word
        // of the system is not enough: some FUSE file systems report no links for any directory.
        if names.is_empty()
            && system().is_removed(fd.as_fd())? != Some(false)
            && !self.is_named(path, &fd)?
        {
            return Err(Errno::NOENT.into());
        }
        Ok(names.sorted())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        let flags = mode.flags() | CAUTIOUS;
        let fd = self.with_parent(path, |dir, name| {
            rustix::fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)
        })?;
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

    fn create_unfinished_dir(&self, path: &Path) -> io::Result<()> {
        let mode = Mode::from_raw_mode(UNFINISHED_DIR_MODE as RawMode);
        self.with_parent(path, |dir, name| rustix::fs::mkdirat(dir, name, mode))?;
        // Other systems ignore the sticky bit of a new directory.
        if !cfg!(target_os = "linux") {
            self.set_attributes(path, UNFINISHED_DIR_MODE, None)?;
        }
        Ok(())
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        let target =
            self.with_parent(path, |dir, name| rustix::fs::readlinkat(dir, name, Vec::new()))?;
        Ok(OsString::from_vec(target.into_bytes()))
    }

    fn create_link(&self, path: &Path, target: &OsStr) -> io::Result<()> {
        self.with_parent(path, |dir, name| rustix::fs::symlinkat(target, dir, name))
    }

    fn create_hard_link(&self, path: &Path, existing: &Path) -> io::Result<()> {
        self.with_parent(path, |dir, name| {
            Ok(self.with_parent(existing, |from, old| {
                rustix::fs::linkat(from, old, dir, name, AtFlags::empty()).map_err(common_code)
            }))
        })?
    }

    fn create_special(&self, path: &Path, kind: SpecialFile) -> io::Result<()> {
        self.with_parent(path, |dir, name| system().create_special(dir, name, kind))
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        let moved = |from_dir: BorrowedFd<'_>, from: &OsStr, to_dir: BorrowedFd<'_>, to: &OsStr| {
            if replace {
                return rustix::fs::renameat(from_dir, from, to_dir, to);
            }
            super::fallback::rename_no_replace(from_dir, from, to_dir, to)
        };
        // The inner result is wrapped in `Ok`, since a closure can fail only with an `Errno`. The
        // `io::Error` of the inner call thus keeps its kind.
        self.with_parent(from, |from_dir, from_name| {
            Ok(self.with_parent(to, |to_dir, to_name| moved(from_dir, from_name, to_dir, to_name)))
        })?
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.with_parent_uncached(path, |dir, name| {
            rustix::fs::unlinkat(dir, name, AtFlags::empty())
        })
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.with_parent_uncached(path, |dir, name| {
            rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR)
        })
    }

    fn set_attributes(
        &self,
        path: &Path,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> io::Result<()> {
        if path.as_os_str().is_empty() {
            return match set_attributes_of(self.fd.as_fd(), mode, modified) {
                // An unreadable directory is open only for lookups.
                Err(e) if Errno::from_io_error(&e) == Some(Errno::BADF) => {
                    let inode = self.open_inode(path)?;
                    modified
                        .map_or(Ok(()), |time| inode.set_modified(time))
                        .and_then(|()| inode.set_mode(mode))
                }
                set => set,
            };
        }
        // Open the file first: its name may refer to another file by the time of the change.
        let (fd, _) = self.open_as_owner(path)?;
        set_attributes_of(fd.as_fd(), mode, modified)
    }

    fn sync_entry(&self, path: &Path) -> io::Result<()> {
        let file = match self.open_any_mode(path) {
            Err(e)
                if e.kind() == io::ErrorKind::PermissionDenied && path.as_os_str().is_empty() =>
            {
                return self.sync_dir(path);
            }
            opened => File::from(opened?),
        };
        match system().sync_all(&file) {
            // As in `sync_dir`: some file systems have no such call for directories.
            Err(e)
                if Errno::from_io_error(&e) == Some(Errno::INVAL) && file.metadata()?.is_dir() =>
            {
                Ok(())
            }
            synced => synced,
        }
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        self.each_file_system(|fd| {
            system().is_file_system_sync_reliable(fd).then_some(()).ok_or(())
        })
        .is_ok()
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        match self.readable(path) {
            Err(e)
                if e.kind() == io::ErrorKind::PermissionDenied && path.as_os_str().is_empty() =>
            {
                super::fallback::sync_drop_box(self.fd.as_fd(), path)
            }
            opened => super::fallback::sync_dir(opened?),
        }
    }

    fn sync_file_system(&self) -> io::Result<()> {
        Ok(self.each_file_system(|fd| system().sync_file_system(fd))?)
    }
}

fn mount_of_open(dir: BorrowedFd<'_>) -> Result<MountId, Errno> {
    system().mount_of(dir, OsStr::new(""))
}

/// Returns the parent of a path, unless that is the open directory, and its last name.
fn split(path: &Path) -> io::Result<(Option<&Path>, &OsStr)> {
    check_plain_names(path)?;
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    Ok((path.parent().filter(|parent| !parent.as_os_str().is_empty()), name))
}

/// Checks that `path` consists of plain names. Every lookup in this file depends on it.
fn check_plain_names(path: &Path) -> io::Result<()> {
    if path.components().all(|part| matches!(part, Component::Normal(_)))
        && !path.as_os_str().as_bytes().contains(&0)
    {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        "the path must be relative, without `.`, `..` or a zero byte",
    ))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "looks at the real thing from beside")]
mod tests;
