//! The system calls that differ between Linux and other systems. All other code of the crate is
//! shared.
//!
//! If the POSIX back end lacks a call, the shared code takes the path that it has for old Linux
//! kernels. A binary for Linux contains neither that back end nor notify.

#[cfg(target_os = "linux")]
mod linux;
mod posix;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::{Names, SpecialFile, Timestamp, VfsInode};

/// Flags for opening a file in a place where others can write. With `NONBLOCK`, a pipe does not
/// wait for its other end.
pub(super) const CAUTIOUS: OFlags =
    OFlags::NOFOLLOW.union(OFlags::CLOEXEC).union(OFlags::NONBLOCK).union(OFlags::NOCTTY);

/// Returns the back end in use.
#[cfg(target_os = "linux")]
pub(super) fn system() -> &'static dyn SystemCalls {
    #[cfg(feature = "posix-switch")]
    if is_switched() {
        return &posix::PosixCalls;
    }
    &linux::LinuxCalls
}

/// Returns the back end in use.
#[cfg(not(target_os = "linux"))]
pub(super) fn system() -> &'static dyn SystemCalls {
    &posix::PosixCalls
}

/// Returns the back end for the metadata of inodes.
pub(super) fn inodes() -> &'static dyn SystemCalls {
    #[cfg(target_os = "linux")]
    if !*linux::HAS_PROC {
        return &posix::PosixCalls;
    }
    system()
}

/// Returns whether a test has selected the POSIX back end.
#[cfg(all(target_os = "linux", feature = "posix-switch"))]
pub(crate) fn is_switched() -> bool {
    static IS_SWITCHED: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        std::env::var_os("OCTOPII_VFS").is_some_and(|name| name == "posix")
    });
    *IS_SWITCHED
}

/// Purpose of an open directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DirAccess {
    /// Only reaching its entries. This needs no permission to read it.
    Lookup,
    Read,
}

/// Limit of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupScope {
    /// Everything beneath the first directory.
    Beneath,
    /// The part of it on the same mount. The lookup fails with `XDEV` elsewhere.
    SameMount,
}

/// Device and mount id, with 0 for an id that the kernel does not report.
///
/// The device alone does not identify a mount on Linux: a bind mount has the device of its source.
pub(super) type MountId = (u64, u64);

/// A back end. A call that the system lacks fails with `NOSYS`, and the caller has a replacement.
///
/// No method follows a symbolic link at `name`. The empty name is `dir` itself in `created` and
/// `mount_of`.
pub(super) trait SystemCalls: Sync {
    /// Opens a directory below `from` in one call that follows no link.
    fn open_beneath(
        &self,
        from: BorrowedFd<'_>,
        path: &Path,
        access: DirAccess,
        scope: LookupScope,
    ) -> Result<OwnedFd, Errno>;

    /// Opens a file in one call that follows no link.
    fn open_without_links(&self, path: &Path, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno>;

    /// Like `openat`, for [`DirAccess::Lookup`].
    fn open_for_lookup(
        &self,
        from: BorrowedFd<'_>,
        path: &OsStr,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno>;

    /// Opens an entry of any kind and mode. Opens no device.
    fn open_inode(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Box<dyn VfsInode>, Errno>;

    /// Reads the access ACL of a file or directory.
    fn acl(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Option<Vec<u8>>, Errno> {
        let entry = rustix::fs::openat(dir, name, OFlags::RDONLY | CAUTIOUS, Mode::empty())?;
        super::inode::acl(|name, buffer| rustix::fs::fgetxattr(&entry, name, buffer))
    }

    /// Returns the inode of an open file or directory.
    fn inode_of(&self, fd: OwnedFd) -> Box<dyn VfsInode>;

    /// Reads the unsorted names in a directory.
    fn list(&self, dir: BorrowedFd<'_>) -> Result<Names, Errno>;

    /// Returns whether an open directory appears to be removed, or `None` if the system does not
    /// report that.
    fn is_removed(&self, dir: BorrowedFd<'_>) -> Result<Option<bool>, Errno>;

    /// Returns a creation time that no process can change.
    fn created(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Option<Timestamp>, Errno>;

    fn mount_of(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<MountId, Errno>;

    fn create_special(
        &self,
        dir: BorrowedFd<'_>,
        name: &OsStr,
        kind: SpecialFile,
    ) -> Result<(), Errno>;

    /// Opens a file again for writes that bypass the page cache; `None` if that fails.
    fn open_uncached(&self, file: &File) -> Option<File>;

    /// Returns the flag that makes an open file bypass the page cache.
    fn uncached_flag(&self) -> Option<OFlags>;

    /// Fails with `NOSPC` or `DQUOT` if the first `len` bytes do not fit the disk. Reserves them if
    /// it can.
    fn allocate(&self, file: &File, len: u64) -> Result<(), Errno>;

    /// Returns whether a partial file of `len` bytes is better off without a reservation.
    fn is_reservation_costly(&self, file: &File, len: u64) -> bool;

    /// Like [`VfsFile::next_data_range`](crate::VfsFile::next_data_range), for the part `rest` of
    /// the file.
    fn next_data_range(&self, file: &File, rest: Range<u64>) -> Option<Range<u64>>;

    fn punch_hole(&self, file: &File, range: Range<u64>) -> Result<(), Errno>;

    /// Lets the empty file `to` share the blocks of `from`.
    fn clone_content(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> Result<(), Errno>;

    fn sync_data(&self, file: &File) -> io::Result<()>;

    /// Syncs a file or a directory. Fails with `INVAL` if the file system has no such call.
    fn sync_all(&self, file: &File) -> io::Result<()>;

    fn is_file_system_sync_reliable(&self, dir: BorrowedFd<'_>) -> bool;

    fn sync_file_system(&self, dir: BorrowedFd<'_>) -> Result<(), Errno>;
}

/// Returns the mount without an id, for a system that reports none.
fn device_of(dir: BorrowedFd<'_>, name: &OsStr) -> Result<MountId, Errno> {
    let stat = match name.is_empty() {
        true => rustix::fs::fstat(dir),
        false => rustix::fs::statat(dir, name, rustix::fs::AtFlags::SYMLINK_NOFOLLOW),
    };
    Ok((stat?.st_dev as _, 0))
}
