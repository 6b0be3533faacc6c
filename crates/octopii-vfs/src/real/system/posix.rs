//! The back end for macOS, with the calls of POSIX. Tests also run it on Linux; `os` has the
//! differences.
//!
//! `fsync` replaces `F_FULLFSYNC` only where a file system lacks it. After any other error, a
//! second sync could hide lost data.
//!
//! Some answers of macOS are not trusted. Its creation times change, so directories are recognized
//! by samples. A hole is read before it is skipped. An empty directory must still have its name.

mod inode;
mod os;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags, SeekFrom, fstat, fstatfs, fsync, openat, seek};
use rustix::io::{Errno, retry_on_intr};

use super::{DirAccess, LookupScope, MountId, SystemCalls, device_of};
use crate::real::errno::common_code;
use crate::real::space::free_bytes;
use crate::{Names, SpecialFile, Timestamp, VfsInode};

/// Bytes of a reported hole that one call verifies.
const MAX_HOLE: u64 = 1 << 20;

pub(super) struct PosixCalls;

impl SystemCalls for PosixCalls {
    fn open_beneath(
        &self,
        _: BorrowedFd<'_>,
        _: &Path,
        _: DirAccess,
        _: LookupScope,
    ) -> Result<OwnedFd, Errno> {
        Err(Errno::NOSYS)
    }

    fn open_without_links(&self, _: &Path, _: OFlags, _: Mode) -> Result<OwnedFd, Errno> {
        Err(Errno::NOSYS)
    }

    fn open_for_lookup(
        &self,
        from: BorrowedFd<'_>,
        path: &OsStr,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno> {
        // macOS has `O_SEARCH` only from version 13 on.
        match openat(from, path, flags | OFlags::RDONLY, Mode::empty()) {
            Err(Errno::ACCESS) => openat(from, path, flags | os::SEARCH, Mode::empty()),
            other => other,
        }
    }

    fn open_inode(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Box<dyn VfsInode>, Errno> {
        inode::open(dir, name)
    }

    fn inode_of(&self, fd: OwnedFd) -> Box<dyn VfsInode> {
        Box::new(inode::OpenInode(fd))
    }

    fn list(&self, dir: BorrowedFd<'_>) -> Result<Names, Errno> {
        let mut names = Names::default();
        for entry in Dir::read_from(dir)? {
            names.push_entry(entry?.file_name());
        }
        Ok(names)
    }

    /// POSIX does not define the number of links of a directory.
    fn is_removed(&self, _: BorrowedFd<'_>) -> Result<Option<bool>, Errno> {
        Ok(None)
    }

    /// The creation time of macOS identifies nothing: it follows a modification time that is set to
    /// an earlier one.
    #[cfg(not(target_os = "linux"))]
    fn created(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Option<Timestamp>, Errno> {
        device_of(dir, name).map(|_| None)
    }

    /// The tests of removals and links assume creation times. Other tests hide them.
    #[cfg(target_os = "linux")]
    fn created(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<Option<Timestamp>, Errno> {
        super::linux::LinuxCalls.created(dir, name)
    }

    fn mount_of(&self, dir: BorrowedFd<'_>, name: &OsStr) -> Result<MountId, Errno> {
        device_of(dir, name)
    }

    fn create_special(
        &self,
        dir: BorrowedFd<'_>,
        name: &OsStr,
        kind: SpecialFile,
    ) -> Result<(), Errno> {
        os::create_special(dir, name, kind)
    }

    fn open_uncached(&self, _: &File) -> Option<File> {
        None
    }

    fn uncached_flag(&self) -> Option<OFlags> {
        None
    }

    /// Only checks the free space, because `posix_fallocate` changes the length.
    fn allocate(&self, file: &File, len: u64) -> Result<(), Errno> {
        let missing = len.saturating_sub((fstat(file)?.st_blocks as u64).saturating_mul(512));
        if missing > free_bytes(fstatfs(file))? { Err(Errno::NOSPC) } else { Ok(()) }
    }

    fn is_reservation_costly(&self, _: &File, _: u64) -> bool {
        false
    }

    fn next_data_range(&self, file: &File, rest: Range<u64>) -> Option<Range<u64>> {
        let hint = match seek(file, SeekFrom::Data(rest.start)) {
            Err(Errno::NXIO) => rest.end,
            hint => hint.unwrap_or(rest.start),
        };
        let start = skip_zeroes(file, rest.start..hint.clamp(rest.start, rest.end));
        let end = seek(file, SeekFrom::Hole(start)).unwrap_or(rest.end);
        (start < rest.end).then(|| start..end.clamp(start + 1, rest.end))
    }

    fn punch_hole(&self, _: &File, _: Range<u64>) -> Result<(), Errno> {
        Err(Errno::NOSYS)
    }

    fn clone_content(&self, _: BorrowedFd<'_>, _: BorrowedFd<'_>) -> Result<(), Errno> {
        Err(Errno::NOSYS)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.sync_all(file)
    }

    fn sync_all(&self, file: &File) -> io::Result<()> {
        Ok(sync(|| os::full_sync(file), || fsync(file))?)
    }

    fn is_file_system_sync_reliable(&self, _: BorrowedFd<'_>) -> bool {
        false
    }

    /// `sync` can return before the data is written, and reports no errors.
    fn sync_file_system(&self, _: BorrowedFd<'_>) -> Result<(), Errno> {
        Err(Errno::NOSYS)
    }
}

/// Returns the offset up to which a reported hole is verified. On some versions of macOS,
/// `SEEK_DATA` skips data.
fn skip_zeroes(file: &File, hole: Range<u64>) -> u64 {
    let mut content = vec![0; (hole.end - hole.start).min(MAX_HOLE) as usize];
    // After an error, the caller reads this part itself, and gets the error.
    let is_hole = file.read_exact_at(&mut content, hole.start).is_ok()
        && content.iter().fold(0, |all, byte| all | byte) == 0;
    hole.start + if is_hole { content.len() as u64 } else { 0 }
}

/// Syncs with `full`, which also empties the cache of the drive. Uses `plain` only on a file system
/// without that call, such as a share. After any other error, a second sync could succeed although
/// data is lost.
fn sync(
    full: impl FnMut() -> Result<(), Errno>,
    plain: impl FnMut() -> Result<(), Errno>,
) -> Result<(), Errno> {
    let is_absent =
        |e| matches!(common_code(e), Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOTTY | Errno::INVAL);
    match retry_on_intr(full) {
        Err(e) if is_absent(e) => {
            retry_on_intr(plain).map_err(|e| if is_absent(e) { Errno::INVAL } else { e })
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn only_a_missing_full_sync_is_replaced() {
        for absent in [Errno::NOTSUP, Errno::NOTTY, Errno::INVAL] {
            assert_eq!(sync(|| Err(absent), || Ok(())), Ok(()));
            assert_eq!(sync(|| Err(absent), || Err(Errno::IO)), Err(Errno::IO));
            assert_eq!(sync(|| Err(absent), || Err(absent)), Err(Errno::INVAL));
        }
        for outcome in [Ok(()), Err(Errno::IO), Err(Errno::NOSPC)] {
            assert_eq!(sync(|| outcome, || panic!("a second sync")), outcome);
        }
    }

    #[test]
    fn a_hole_with_data_is_not_skipped() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(3 * MAX_HOLE).unwrap();
        file.write_all_at(b"x", 5000).unwrap();
        assert_eq!(skip_zeroes(&file, 0..5000), 5000);
        assert_eq!(skip_zeroes(&file, 100..8192), 100);
        assert_eq!(skip_zeroes(&file, 8192..3 * MAX_HOLE), 8192 + MAX_HOLE);
    }

    #[test]
    fn allocation_reports_a_full_disk() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(PosixCalls.allocate(&file, 4096), Ok(()));
        assert_eq!(PosixCalls.allocate(&file, u64::MAX), Err(Errno::NOSPC));
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    /// Without this test, a broken switch would let all others pass with the wrong back end.
    #[test]
    fn the_variable_selects_the_back_end() {
        let is_selected = std::env::var_os("OCTOPII_VFS").is_some_and(|name| name == "posix");
        let file = tempfile::tempfile().unwrap();
        let is_posix = super::super::system().is_removed(file.as_fd()) == Ok(None);
        assert_eq!(is_posix, is_selected || cfg!(not(target_os = "linux")));
    }
}
