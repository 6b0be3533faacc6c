//! Metadata of inodes on the operating system's file system.

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{FileType, Gid, Mode, RawMode, Stat, Timespec, Timestamps, Uid, major, minor};
use rustix::io::Errno;

use super::errno::common_code;
use crate::acl::ACCESS_ACL;
use crate::{Attributes, EntryKind, ExtendedAttributes, SpecialFile, Status, Timestamp};

/// Linux limits the list of names, and each value, to this number of bytes.
const USUAL_ATTRIBUTE: usize = 64 << 10;

/// Longest value that is read. A resource fork of macOS has no limit of its own.
const MAX_ATTRIBUTE: usize = 16 << 20;

/// Reads all extended attributes, with the calls that list their names and get a value.
pub(super) fn extended_attributes(
    list: impl Fn(&mut [u8]) -> Result<usize, Errno>,
    get: impl Fn(&[u8], &mut [u8]) -> Result<usize, Errno>,
) -> Result<ExtendedAttributes, Errno> {
    let names = match read(list).map_err(common_code) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Vec::new(),
        names => names?,
    };
    let mut all = ExtendedAttributes::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        match read(|buffer| get(name, buffer)).map_err(common_code) {
            Ok(value) => all.push((OsStr::from_bytes(name).to_owned(), value)),
            // Removed after the names were listed.
            Err(Errno::NODATA) => {}
            Err(e) => return Err(e),
        }
    }
    all.sort_unstable();
    Ok(all)
}

/// Reads an access ACL, with the call that gets the value of an extended attribute.
pub(super) fn acl(
    get: impl Fn(&str, &mut [u8]) -> Result<usize, Errno>,
) -> Result<Option<Vec<u8>>, Errno> {
    match read(|buffer| get(ACCESS_ACL, buffer)).map_err(common_code) {
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(None),
        acl => acl.map(Some),
    }
}

/// Reads a list of names or a value. Tries small buffers first, because the kernel allocates as
/// much.
fn read(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    for size in [256, USUAL_ATTRIBUTE + 1, MAX_ATTRIBUTE + 1] {
        let mut buffer = vec![0; size];
        match call(&mut buffer) {
            Ok(len) if len < size => return Ok(buffer[..len].to_vec()),
            // macOS cuts a resource fork to the buffer, without an error.
            Ok(_) | Err(Errno::RANGE) => {}
            Err(e) => return Err(e),
        }
    }
    Err(Errno::TOOBIG)
}

/// Converts the ids for `chown`.
pub(super) fn owner_ids(user: u32, group: u32) -> Result<(Option<Uid>, Option<Gid>), Errno> {
    // The system would take this id to mean "no change".
    if user == u32::MAX || group == u32::MAX {
        return Err(Errno::INVAL);
    }
    Ok((Some(Uid::from_raw(user)), Some(Gid::from_raw(group))))
}

/// Calls the C library, where fakeroot sees it. rustix bypasses that for this call, even with
/// `use-libc`.
pub(super) fn fchmod(fd: impl AsFd, mode: Mode) -> Result<(), Errno> {
    let mode = nix::sys::stat::Mode::from_bits_truncate(mode.bits());
    nix::sys::stat::fchmod(fd, mode).map_err(|e| Errno::from_raw_os_error(e as i32))
}

pub(super) fn timestamps(modified: Timestamp) -> Timestamps {
    Timestamps {
        // Some FUSE file systems ignore a call that sets only one of the times.
        last_access: Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW as _ },
        last_modification: Timespec {
            tv_sec: modified.seconds,
            tv_nsec: modified.nanoseconds as _,
        },
    }
}

pub(super) fn status_of(stat: &Stat) -> Status {
    let major = major(stat.st_rdev);
    let minor = minor(stat.st_rdev);
    let (kind, special) = match FileType::from_raw_mode(stat.st_mode as RawMode) {
        FileType::RegularFile => (EntryKind::File, None),
        FileType::Directory => (EntryKind::Directory, None),
        FileType::Symlink => (EntryKind::Link, None),
        FileType::Fifo => (EntryKind::Special, Some(SpecialFile::Pipe)),
        FileType::Socket => (EntryKind::Special, Some(SpecialFile::Socket)),
        FileType::CharacterDevice => {
            (EntryKind::Special, Some(SpecialFile::CharacterDevice(major, minor)))
        }
        FileType::BlockDevice => (EntryKind::Special, Some(SpecialFile::BlockDevice(major, minor))),
        FileType::Unknown => (EntryKind::Special, None),
    };
    let attributes = Attributes {
        kind,
        len: if kind == EntryKind::File { stat.st_size as u64 } else { 0 },
        mode: (stat.st_mode & 0o7777) as _,
        modified: Timestamp { seconds: stat.st_mtime, nanoseconds: stat.st_mtime_nsec as u32 },
        id: (stat.st_dev as _, stat.st_ino),
    };
    Status {
        attributes,
        owner: Some((stat.st_uid, stat.st_gid)),
        links: stat.st_nlink as _,
        special,
        changed: Some(Timestamp { seconds: stat.st_ctime, nanoseconds: stat.st_ctime_nsec as u32 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_never_cut() {
        for len in [0, 255, 256, USUAL_ATTRIBUTE + 1, MAX_ATTRIBUTE] {
            assert_eq!(read(|buffer| Ok(buffer.len().min(len))).unwrap().len(), len);
        }
        assert_eq!(read(|buffer| Ok(buffer.len())), Err(Errno::TOOBIG));
    }
}
