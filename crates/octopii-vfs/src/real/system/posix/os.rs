//! The calls of the POSIX back end that Linux cannot run as macOS does.

pub(super) use self::calls::{SEARCH, create_special, full_sync, set_mode};

#[cfg(not(target_os = "linux"))]
mod calls {
    use std::ffi::OsStr;
    use std::fs::File;
    use std::io;
    use std::os::fd::BorrowedFd;

    use rustix::fs::{AtFlags, Mode, OFlags, RawMode};
    use rustix::io::Errno;

    use crate::SpecialFile;

    pub(crate) const SEARCH: OFlags = OFlags::from_bits_retain(libc::O_SEARCH as _);

    /// `fsync` of macOS leaves the data in the cache of the drive.
    pub(crate) fn full_sync(file: &File) -> Result<(), Errno> {
        rustix::fs::fcntl_fullfsync(file)
    }

    pub(crate) fn set_mode(dir: BorrowedFd<'_>, name: &OsStr, mode: u32) -> io::Result<()> {
        Ok(rustix::fs::chmodat(
            dir,
            name,
            Mode::from_raw_mode(mode as RawMode),
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }

    /// rustix has no `mknodat` for macOS, and `mknod` would follow links.
    pub(crate) fn create_special(
        _: BorrowedFd<'_>,
        _: &OsStr,
        _: SpecialFile,
    ) -> Result<(), Errno> {
        Err(Errno::NOSYS)
    }
}

#[cfg(target_os = "linux")]
mod calls {
    use std::ffi::OsStr;
    use std::fs::File;
    use std::io;
    use std::os::fd::BorrowedFd;

    use rustix::fs::{AtFlags, Mode, OFlags};
    use rustix::io::Errno;

    use crate::SpecialFile;
    use crate::real::system::SystemCalls;
    use crate::real::system::linux::{HAS_PROC, LinuxCalls};

    pub(crate) const SEARCH: OFlags = OFlags::PATH;

    pub(crate) fn full_sync(_: &File) -> Result<(), Errno> {
        Err(Errno::NOTSUP)
    }

    /// `fchmodat` of Linux always follows a link. Without `/proc`, only the check of the caller
    /// prevents that.
    pub(crate) fn set_mode(dir: BorrowedFd<'_>, name: &OsStr, mode: u32) -> io::Result<()> {
        if !*HAS_PROC {
            return Ok(rustix::fs::chmodat(
                dir,
                name,
                Mode::from_raw_mode(mode),
                AtFlags::empty(),
            )?);
        }
        LinuxCalls.open_inode(dir, name)?.set_mode(mode)
    }

    pub(crate) fn create_special(
        dir: BorrowedFd<'_>,
        name: &OsStr,
        kind: SpecialFile,
    ) -> Result<(), Errno> {
        LinuxCalls.create_special(dir, name, kind)
    }
}
