//! The back end for Linux.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::LazyLock;

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, RawDir, RawMode, ResolveFlags, SeekFrom,
    Statx, StatxFlags, XattrFlags, fallocate, makedev, openat, openat2, seek,
};
use rustix::io::{Errno, retry_on_intr};

use super::{DirAccess, LookupScope, MountId, SystemCalls, device_of};
use crate::real::inode::fchmod;
use crate::real::inode::{acl, extended_attributes, owner_ids, status_of, timestamps};
use crate::real::quota::BTRFS;
use crate::real::space::free_bytes;
use crate::real::syncfs;
use crate::{ExtendedAttributes, Names, SpecialFile, Status, Timestamp, VfsInode};

/// Bytes of directory entries that one system call reads.
const LIST_BUFFER: usize = 32 << 10;

/// A [`InodeFd`] needs `/proc`, which chroots and image builds often lack.
pub(super) static HAS_PROC: LazyLock<bool> =
    LazyLock::new(|| rustix::fs::stat("/proc/self/fd").is_ok());

pub(super) struct LinuxCalls;

impl SystemCalls for LinuxCalls {
    fn open_beneath(
        &self,
        from: BorrowedFd<'_>,
        path: &Path,
        access: DirAccess,
        scope: LookupScope,
    ) -> Result<OwnedFd, Errno> {
        let mut flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        flags.set(OFlags::PATH, access == DirAccess::Lookup);
        let mut resolve =
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        resolve.set(ResolveFlags::NO_XDEV, scope == LookupScope::SameMount);
        openat2(from, path, flags, Mode::empty(), resolve)
    }

    fn open_without_links(&self, path: &Path, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
        openat2(CWD, path, flags, mode, ResolveFlags::NO_SYMLINKS)
    }

    fn open_for_lookup(
        &self,
        from: BorrowedFd<'_>,
        path: &OsStr,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno> {
        openat(from, path, flags | OFlags::PATH, Mode::empty())
    }

    fn open_inode(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Box<dyn VfsInode>, Errno> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(self.inode_of(openat(dir, name, flags, Mode::empty())?))
    }

    /// One call instead of three, and none that opens the file. A sender asks for every entry.
    fn acl(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Option<Vec<u8>>, Errno> {
        let path = Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
        acl(|name, buffer| rustix::fs::lgetxattr(&path, name, buffer))
    }

    fn inode_of(&self, fd: OwnedFd) -> Box<dyn VfsInode> {
        Box::new(InodeFd(fd))
    }

    fn list(&self, dir: BorrowedFd<'_>) -> Result<Names, Errno> {
        let mut names = Names::default();
        let mut buffer = [MaybeUninit::uninit(); LIST_BUFFER];
        let mut entries = RawDir::new(dir, &mut buffer);
        while let Some(entry) = entries.next() {
            match entry {
                Err(Errno::INTR) => {}
                entry => names.push_entry(entry?.file_name()),
            }
        }
        Ok(names)
    }

    fn is_removed(&self, dir: BorrowedFd<'_>) -> Result<Option<bool>, Errno> {
        Ok(Some(rustix::fs::fstat(dir)?.st_nlink == 0))
    }

    fn created(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Option<Timestamp>, Errno> {
        let stat = statx(dir, name, StatxFlags::BTIME)?;
        let time = stat
            .filter(|stat| stat.stx_mask & StatxFlags::BTIME.bits() != 0)
            .map(|it| it.stx_btime);
        Ok(time.map(|time| Timestamp { seconds: time.tv_sec, nanoseconds: time.tv_nsec }))
    }

    fn mount_of(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<MountId, Errno> {
        let Some(stat) = statx(dir, name, StatxFlags::MNT_ID)? else { return device_of(dir, name) };
        let has_id = stat.stx_mask & StatxFlags::MNT_ID.bits() != 0;
        Ok((
            makedev(stat.stx_dev_major, stat.stx_dev_minor),
            if has_id { stat.stx_mnt_id } else { 0 },
        ))
    }

    fn create_special(
        &self,
        dir: BorrowedFd<'_>,
        name: &OsStr,
        kind: SpecialFile,
    ) -> Result<(), Errno> {
        let (kind, device) = match kind {
            SpecialFile::Pipe => (FileType::Fifo, 0),
            SpecialFile::Socket => (FileType::Socket, 0),
            SpecialFile::CharacterDevice(major, minor) => {
                (FileType::CharacterDevice, makedev(major, minor))
            }
            SpecialFile::BlockDevice(major, minor) => {
                (FileType::BlockDevice, makedev(major, minor))
            }
        };
        rustix::fs::mknodat(dir, name, kind, Mode::RUSR | Mode::WUSR, device)
    }

    fn open_uncached(&self, file: &File) -> Option<File> {
        let name = format!("/proc/self/fd/{}", file.as_raw_fd());
        OpenOptions::new().write(true).custom_flags(OFlags::DIRECT.bits() as i32).open(name).ok()
    }

    fn uncached_flag(&self) -> Option<OFlags> {
        Some(OFlags::DIRECT)
    }

    fn allocate(&self, file: &File, len: u64) -> Result<(), Errno> {
        // A signal may interrupt a long reservation.
        let reserve =
            |from| retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, from, len - from));
        // XFS needs free space for the whole range, also for the part that the file already has.
        reserve(0).or_else(|e| match (e, seek(file, SeekFrom::Hole(0))) {
            (Errno::NOSPC | Errno::DQUOT, Ok(written)) if written >= len => Ok(()),
            (Errno::NOSPC | Errno::DQUOT, Ok(written)) if written > 0 => reserve(written),
            _ => Err(e),
        })
    }

    fn is_reservation_costly(&self, file: &File, len: u64) -> bool {
        const TMPFS: u32 = 0x0102_1994;
        rustix::fs::fstatfs(file).is_ok_and(|stat| match stat.f_type as u32 {
            // It frees an extent only as a whole, so a partial file could not release the rest.
            BTRFS => true,
            // Reserving takes as long as writing, and the sender waits meanwhile. That matters only
            // for a large file, and is worth it if space is scarce.
            TMPFS => len > 64 << 20 && free_bytes(Ok(stat)).is_ok_and(|free| len <= free / 4),
            _ => false,
        })
    }

    fn next_data_range(&self, file: &File, rest: Range<u64>) -> Option<Range<u64>> {
        // `seek` moves the cursor of the handle. Nothing depends on it: all reads and writes give
        // an offset.
        match seek(file, SeekFrom::Data(rest.start)) {
            Ok(start) => match seek(file, SeekFrom::Hole(start)) {
                Ok(end) => Some(start..end),
                // Another process truncated the file meanwhile.
                Err(Errno::NXIO) => None,
                Err(_) => Some(start..rest.end.max(start + 1)),
            },
            Err(Errno::NXIO) => None,
            Err(_) => Some(rest),
        }
    }

    fn punch_hole(&self, file: &File, range: Range<u64>) -> Result<(), Errno> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        retry_on_intr(|| fallocate(file, flags, range.start, range.end - range.start))
    }

    fn clone_content(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> Result<(), Errno> {
        retry_on_intr(|| rustix::fs::ioctl_ficlone(to, from))
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    fn sync_all(&self, file: &File) -> io::Result<()> {
        file.sync_all()
    }

    fn is_file_system_sync_reliable(&self, dir: BorrowedFd<'_>) -> bool {
        syncfs::is_reliable(dir)
    }

    fn sync_file_system(&self, dir: BorrowedFd<'_>) -> Result<(), Errno> {
        rustix::fs::syncfs(dir)?;
        // Before Linux 6.13, `syncfs` succeeds on an ext4 that has shut down after an error.
        rustix::fs::fsync(dir)
    }
}

/// Returns `None` on old kernels and in some sandboxes, which lack the call.
fn statx(dir: BorrowedFd<'_>, name: &OsStr, wanted: StatxFlags) -> Result<Option<Statx>, Errno> {
    match rustix::fs::statx(dir, name, AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW, wanted) {
        Err(Errno::NOSYS | Errno::PERM) => Ok(None),
        other => other.map(Some),
    }
}

/// An open inode. The descriptor can have `O_PATH`, which opens neither devices nor the target of a
/// link.
#[derive(Debug)]
struct InodeFd(OwnedFd);

impl InodeFd {
    /// Calls `work` with a path to the inode itself. Most calls accept no descriptor with `O_PATH`.
    fn with_path<T>(&self, work: impl FnOnce(&str) -> Result<T, Errno>) -> io::Result<T> {
        work(&format!("/proc/self/fd/{}", self.0.as_raw_fd())).map_err(|e| match e {
            Errno::NOENT => io::Error::other("/proc is not mounted"),
            _ => e.into(),
        })
    }

    /// Calls `work` only if the `direct` call has refused the descriptor. The lookup of the path
    /// costs more than the call.
    fn or_with_path(
        &self,
        direct: Result<(), Errno>,
        work: impl FnOnce(&str) -> Result<(), Errno>,
    ) -> io::Result<()> {
        if direct == Err(Errno::BADF) { self.with_path(work) } else { Ok(direct?) }
    }
}

impl VfsInode for InodeFd {
    fn status(&self) -> io::Result<Status> {
        Ok(status_of(&rustix::fs::fstat(&self.0)?))
    }

    fn extended_attributes(&self) -> io::Result<ExtendedAttributes> {
        self.with_path(|path| {
            let get = |name: &[u8], buffer: &mut [u8]| rustix::fs::getxattr(path, name, buffer);
            extended_attributes(|buffer| rustix::fs::listxattr(path, buffer), get)
        })
    }

    fn set_extended_attribute(&self, name: &OsStr, value: Option<&[u8]>) -> io::Result<()> {
        self.with_path(|path| match value {
            Some(value) => rustix::fs::setxattr(path, name, value, XattrFlags::empty()),
            None => rustix::fs::removexattr(path, name),
        })
    }

    fn set_owner(&self, user: u32, group: u32) -> io::Result<()> {
        let (user, group) = owner_ids(user, group)?;
        match rustix::fs::chownat(&self.0, "", user, group, AtFlags::EMPTY_PATH) {
            // fakeroot does not know that flag.
            Err(Errno::NOENT) => self.with_path(|path| rustix::fs::chown(path, user, group)),
            changed => Ok(changed?),
        }
    }

    fn set_mode(&self, mode: u32) -> io::Result<()> {
        let mode = Mode::from_raw_mode(mode as RawMode);
        self.or_with_path(fchmod(&self.0, mode), |path| rustix::fs::chmod(path, mode))
    }

    fn set_modified(&self, modified: Timestamp) -> io::Result<()> {
        let times = timestamps(modified);
        let by_path = |path: &str| rustix::fs::utimensat(CWD, path, &times, AtFlags::empty());
        self.or_with_path(rustix::fs::futimens(&self.0, &times), by_path)
    }
}
