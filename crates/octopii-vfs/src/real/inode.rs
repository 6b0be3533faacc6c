//! Metadata of inodes on the operating system's file system.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, RawMode, Stat, Timespec, Timestamps, Uid, XattrFlags, major, minor,
};
use rustix::io::Errno;

use crate::{Attributes, EntryKind, ExtendedAttributes, SpecialFile, Status, Timestamp, VfsInode};

/// Linux limits the list of names, and each value, to this number of bytes.
const MAX_ATTRIBUTE: usize = 64 << 10;

/// An open inode. The descriptor can have `O_PATH`, which opens neither devices nor the target of a link.
#[derive(Debug)]
pub(crate) struct RealInode(pub(crate) OwnedFd);

impl RealInode {
    /// Calls `work` with a path to the inode itself. Most calls accept no descriptor with `O_PATH`.
    fn with_path<T>(&self, work: impl FnOnce(&str) -> Result<T, Errno>) -> io::Result<T> {
        work(&format!("/proc/self/fd/{}", self.0.as_raw_fd())).map_err(|e| match e {
            Errno::NOENT => io::Error::other("/proc is not mounted"),
            _ => e.into(),
        })
    }
}

impl VfsInode for RealInode {
    fn status(&self) -> io::Result<Status> {
        Ok(status_of(&rustix::fs::fstat(&self.0)?))
    }

    fn extended_attributes(&self) -> io::Result<ExtendedAttributes> {
        self.with_path(|path| {
            let names = match read(|buffer| rustix::fs::listxattr(path, buffer)) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => Vec::new(),
                names => names?,
            };
            let mut all = ExtendedAttributes::new();
            for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
                match read(|buffer| rustix::fs::getxattr(path, name, buffer)) {
                    Ok(value) => all.push((OsStr::from_bytes(name).to_owned(), value)),
                    // Removed after the names were listed.
                    Err(Errno::NODATA) => {}
                    Err(e) => return Err(e),
                }
            }
            all.sort_unstable();
            Ok(all)
        })
    }

    fn set_extended_attribute(&self, name: &OsStr, value: Option<&[u8]>) -> io::Result<()> {
        self.with_path(|path| match value {
            Some(value) => rustix::fs::setxattr(path, name, value, XattrFlags::empty()),
            None => rustix::fs::removexattr(path, name),
        })
    }

    fn set_owner(&self, user: u32, group: u32) -> io::Result<()> {
        // The system would take this id to mean "no change".
        if user == u32::MAX || group == u32::MAX {
            return Err(Errno::INVAL.into());
        }
        let (user, group) = (Some(Uid::from_raw(user)), Some(Gid::from_raw(group)));
        Ok(rustix::fs::chownat(&self.0, "", user, group, AtFlags::EMPTY_PATH)?)
    }

    fn set_mode(&self, mode: u32) -> io::Result<()> {
        self.with_path(|path| rustix::fs::chmod(path, Mode::from_raw_mode(mode as RawMode)))
    }

    fn set_modified(&self, modified: Timestamp) -> io::Result<()> {
        self.with_path(|path| rustix::fs::utimensat(CWD, path, &timestamps(modified), AtFlags::empty()))
    }
}

/// Reads a list of names or a value. Tries a small buffer first, because the kernel allocates as much.
fn read(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let mut small = [0; 256];
    match call(&mut small) {
        Err(Errno::RANGE) => {
            let mut large = vec![0; MAX_ATTRIBUTE];
            call(&mut large).map(|len| large[..len].to_vec())
        }
        len => Ok(small[..len?].to_vec()),
    }
}

pub(super) fn timestamps(modified: Timestamp) -> Timestamps {
    Timestamps {
        // Some FUSE file systems ignore a call that sets only one of the times.
        last_access: Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW as _ },
        last_modification: Timespec { tv_sec: modified.seconds, tv_nsec: modified.nanoseconds as _ },
    }
}

pub(super) fn status_of(stat: &Stat) -> Status {
    let (major, minor) = (major(stat.st_rdev), minor(stat.st_rdev));
    let (kind, special) = match FileType::from_raw_mode(stat.st_mode as RawMode) {
        FileType::RegularFile => (EntryKind::File, None),
        FileType::Directory => (EntryKind::Directory, None),
        FileType::Symlink => (EntryKind::Link, None),
        FileType::Fifo => (EntryKind::Special, Some(SpecialFile::Pipe)),
        FileType::Socket => (EntryKind::Special, Some(SpecialFile::Socket)),
        FileType::CharacterDevice => (EntryKind::Special, Some(SpecialFile::CharacterDevice(major, minor))),
        FileType::BlockDevice => (EntryKind::Special, Some(SpecialFile::BlockDevice(major, minor))),
        FileType::Unknown => (EntryKind::Special, None),
    };
    let attributes = Attributes {
        kind,
        len: if kind == EntryKind::File { stat.st_size as u64 } else { 0 },
        mode: stat.st_mode & 0o7777,
        modified: Timestamp { seconds: stat.st_mtime, nanoseconds: stat.st_mtime_nsec as u32 },
        id: (stat.st_dev, stat.st_ino),
    };
    Status { attributes, owner: Some((stat.st_uid, stat.st_gid)), links: stat.st_nlink as _, special }
}
