//! Metadata of inodes without `O_PATH` and `/proc`.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{AtFlags, Mode, OFlags, RawMode, XattrFlags, fstat, statat};
use rustix::io::Errno;

use super::os;
use crate::real::errno::common_code;
use crate::real::inode::fchmod;
use crate::real::inode::{extended_attributes, owner_ids, status_of, timestamps};
use crate::{EntryKind, ExtendedAttributes, Status, Timestamp, VfsInode};

/// Opens an entry if it can, and otherwise refers to its name.
pub(super) fn open(dir: BorrowedFd<'_>, name: &OsStr) -> Result<Box<dyn VfsInode>, Errno> {
    let found = status_of(&statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?).attributes;
    let dir = rustix::io::fcntl_dupfd_cloexec(dir, 0)?;
    let named = NamedInode { dir, name: name.to_owned(), kind: found.kind, id: found.id };
    match named.open() {
        Ok(open) => Ok(Box::new(open)),
        Err(Errno::ACCESS | Errno::NOSYS) => Ok(Box::new(named)),
        Err(e) => Err(e),
    }
}

/// An open file or directory.
#[derive(Debug)]
pub(super) struct OpenInode(pub(super) OwnedFd);

impl VfsInode for OpenInode {
    fn status(&self) -> io::Result<Status> {
        Ok(status_of(&fstat(&self.0)?))
    }

    fn extended_attributes(&self) -> io::Result<ExtendedAttributes> {
        let get = |name: &[u8], buffer: &mut [u8]| rustix::fs::fgetxattr(&self.0, name, buffer);
        Ok(extended_attributes(|buffer| rustix::fs::flistxattr(&self.0, buffer), get)?)
    }

    fn set_extended_attribute(&self, name: &OsStr, value: Option<&[u8]>) -> io::Result<()> {
        // macOS would store an ACL of Linux like any other value, and not enforce it.
        if cfg!(not(target_os = "linux")) && name.as_bytes().starts_with(b"system.") {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let set = match value {
            Some(value) => rustix::fs::fsetxattr(&self.0, name, value, XattrFlags::empty()),
            None => rustix::fs::fremovexattr(&self.0, name),
        };
        Ok(set.map_err(common_code)?)
    }

    fn set_owner(&self, user: u32, group: u32) -> io::Result<()> {
        let (user, group) = owner_ids(user, group)?;
        std::os::unix::fs::fchown(&self.0, user.map(|id| id.as_raw()), group.map(|id| id.as_raw()))
    }

    fn set_mode(&self, mode: u32) -> io::Result<()> {
        Ok(fchmod(&self.0, Mode::from_raw_mode(mode as RawMode))?)
    }

    fn set_modified(&self, modified: Timestamp) -> io::Result<()> {
        Ok(rustix::fs::futimens(&self.0, &timestamps(modified))?)
    }
}

/// A link, a special file or an unreadable file. Each call first checks that the name still has
/// this inode, and none follows a link.
#[derive(Debug)]
struct NamedInode {
    dir: OwnedFd,
    name: OsString,
    kind: EntryKind,
    id: (u64, u64),
}

impl NamedInode {
    /// Fails with `NOSYS` for a link or a special file. Opening a device can have effects.
    fn open(&self) -> Result<OpenInode, Errno> {
        if !matches!(self.kind, EntryKind::File | EntryKind::Directory) {
            return Err(Errno::NOSYS);
        }
        let flags =
            OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let fd = rustix::fs::openat(&self.dir, &self.name, flags, Mode::empty())?;
        self.check(status_of(&fstat(&fd)?))?;
        Ok(OpenInode(fd))
    }

    fn check(&self, found: Status) -> Result<Status, Errno> {
        let is_same = (found.attributes.kind, found.attributes.id) == (self.kind, self.id);
        if is_same { Ok(found) } else { Err(Errno::NOENT) }
    }
}

impl VfsInode for NamedInode {
    fn status(&self) -> io::Result<Status> {
        Ok(self.check(status_of(&statat(&self.dir, &self.name, AtFlags::SYMLINK_NOFOLLOW)?))?)
    }

    fn extended_attributes(&self) -> io::Result<ExtendedAttributes> {
        match self.open() {
            Err(Errno::NOSYS) => Ok(ExtendedAttributes::new()),
            open => open?.extended_attributes(),
        }
    }

    fn set_extended_attribute(&self, name: &OsStr, value: Option<&[u8]>) -> io::Result<()> {
        self.open()?.set_extended_attribute(name, value)
    }

    fn set_owner(&self, user: u32, group: u32) -> io::Result<()> {
        let (user, group) = owner_ids(user, group)?;
        self.status()?;
        Ok(rustix::fs::chownat(&self.dir, &self.name, user, group, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn set_mode(&self, mode: u32) -> io::Result<()> {
        self.status()?;
        os::set_mode(self.dir.as_fd(), &self.name, mode)
    }

    fn set_modified(&self, modified: Timestamp) -> io::Result<()> {
        self.status()?;
        Ok(rustix::fs::utimensat(
            &self.dir,
            &self.name,
            &timestamps(modified),
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn changes_of_a_link_reach_no_other_file() {
        let home = tempfile::tempdir().unwrap();
        let (target, link) = (home.path().join("target"), home.path().join("link"));
        fs::write(&target, "").unwrap();
        symlink("target", &link).unwrap();
        let state = |path| fs::symlink_metadata(path).map(|it| (it.mode(), it.mtime())).unwrap();
        let (before, time) = (state(&target), Timestamp { seconds: 1000, nanoseconds: 0 });
        let inode = open(File::open(home.path()).unwrap().as_fd(), OsStr::new("link")).unwrap();
        inode.set_modified(time).unwrap();
        assert!(inode.set_extended_attribute(OsStr::new("user.a"), Some(b"b")).is_err());
        assert_eq!((state(&link).1, state(&target)), (1000, before));
        // Another file takes the name.
        fs::rename(&target, &link).unwrap();
        for changed in [inode.set_modified(time), inode.set_mode(0o777), inode.set_owner(1, 1)] {
            assert_eq!(changed.unwrap_err().kind(), io::ErrorKind::NotFound);
        }
        assert_eq!(state(&link), before);
    }
}
