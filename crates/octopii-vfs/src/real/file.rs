//! Open files on the operating system's file system.

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::time::SystemTime;

use rustix::fs::{Mode, RawMode};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::errno::common_code;
use super::inode::timestamps;
use super::system::system;
use crate::real::inode::fchmod;
use crate::real::system::inodes;
use crate::{FileVersion, Timestamp, VfsFile, VfsInode};

/// Size in bytes of the single writes that `write_all_at_uncached` makes when it must use the page
/// cache.
///
/// One write of several megabytes to newly allocated space takes several times as long: the kernel
/// then copies into cache pages as large as the write.
const CACHED_WRITE_SIZE: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct RealFile(pub(crate) File);

impl RealFile {
    /// Writes `data` through the page cache, without its first `done` bytes.
    pub(super) fn write_cached(&self, data: &[u8], offset: u64, done: usize) -> io::Result<()> {
        for (i, piece) in data[done..].chunks(CACHED_WRITE_SIZE).enumerate() {
            self.0.write_all_at(piece, offset + (done + i * CACHED_WRITE_SIZE) as u64)?;
        }
        Ok(())
    }

    /// Writes zeroes to `range` if `punched` is the error of a file system that cannot make holes.
    fn zero_if_unsupported(&self, punched: Result<(), Errno>, range: Range<u64>) -> io::Result<()> {
        match punched {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            other => return Ok(other?),
        }
        let mut buffer = vec![0; CACHED_WRITE_SIZE];
        for at in range.clone().step_by(CACHED_WRITE_SIZE) {
            let piece = &mut buffer[..(range.end - at).min(CACHED_WRITE_SIZE as u64) as usize];
            self.read_exact_at(piece, at)?;
            // A write would fill a hole that the file has already.
            if piece.iter().any(|byte| *byte != 0) {
                piece.fill(0);
                self.write_all_at(piece, at)?;
            }
        }
        Ok(())
    }
}

impl VfsFile for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }

    fn read_stream(&self, limit: u64) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        if (&self.0).take(limit).read_to_end(&mut content)? == 0
            && self.0.metadata()?.file_type().is_fifo()
        {
            let message = "the pipe closed without any data: the program that writes to it has \
                failed, or the pipe was already read";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
        }
        Ok(content)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        // Opening costs microseconds. Keeping the file open would double the descriptors of a log.
        let done = system()
            .open_uncached(&self.0)
            .map_or(Ok(0), |file| write_uncached(&file, data, offset))?;
        self.write_cached(data, offset, done)
    }

    fn len(&self) -> io::Result<u64> {
        let metadata = self.0.metadata()?;
        // macOS reports the bytes that wait in a pipe or a socket.
        let is_stream = metadata.file_type().is_fifo() || metadata.file_type().is_socket();
        Ok(if is_stream { 0 } else { metadata.size() })
    }

    fn modified(&self) -> io::Result<Option<SystemTime>> {
        Ok(self.0.metadata()?.modified().ok())
    }

    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        set_attributes_of(self.0.as_fd(), mode, modified)
    }

    fn mode(&self) -> io::Result<Option<u32>> {
        Ok(Some(self.0.metadata()?.mode() & 0o7777))
    }

    fn acl(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(super::inode::acl(|name, buffer| rustix::fs::fgetxattr(&self.0, name, buffer))?)
    }

    fn inode(&self) -> io::Result<Box<dyn VfsInode>> {
        Ok(inodes().inode_of(self.0.try_clone()?.into()))
    }

    fn version(&self) -> io::Result<FileVersion> {
        let metadata = self.0.metadata()?;
        let nanoseconds = |s: i64, ns: i64| i128::from(s) * 1_000_000_000 + i128::from(ns);
        Ok(FileVersion {
            device: metadata.dev(),
            inode: metadata.ino(),
            len: metadata.size(),
            modified_ns: nanoseconds(metadata.mtime(), metadata.mtime_nsec()),
            changed_ns: nanoseconds(metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    fn check_private(&self) -> io::Result<()> {
        let metadata = self.0.metadata()?;
        let owner = metadata.uid();
        let mode = metadata.mode() & 0o777;
        // macOS reports the mode 0660 for a pipe without a name, which no other user can open.
        let is_pipe =
            cfg!(target_os = "macos") && metadata.file_type().is_fifo() && metadata.nlink() == 0;
        let mode = if is_pipe { mode & 0o700 } else { mode };
        let forbidden = if owner == 0 { 0o037 } else { 0o077 };
        let mistake = if owner != 0 && owner != geteuid().as_raw() {
            format!("it belongs to another user ({owner}): use a file of your own")
        } else if mode & forbidden != 0 {
            format!(
                "other users can read or write it (mode {mode:03o}): run chmod 600 on it. If \
                 another user may have accessed the file, replace the keys in it"
            )
        } else {
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::PermissionDenied, mistake))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match system().allocate(&self.0, len).map_err(common_code) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.blocks().saturating_mul(512))
    }

    fn next_data_range(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let len = self.len()?;
        Ok(if offset < len { system().next_data_range(&self.0, offset..len) } else { None })
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        let end = offset.saturating_add(len).min(self.len()?);
        if offset >= end {
            return Ok(());
        }
        self.zero_if_unsupported(system().punch_hole(&self.0, offset..end), offset..end)
    }

    fn sync_data(&self) -> io::Result<()> {
        system().sync_data(&self.0)
    }

    fn sync_all(&self) -> io::Result<()> {
        system().sync_all(&self.0)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.0.as_fd())
    }
}

/// Lets the empty file `to` share all blocks of `from`, as XFS and btrfs can. Returns false if the
/// content must be copied.
pub fn clone_content(from: &dyn VfsFile, to: &dyn VfsFile) -> bool {
    from.descriptor()
        .zip(to.descriptor())
        .is_some_and(|(from, to)| system().clone_content(from, to).is_ok())
}

/// Writes to a file with the flag `O_DIRECT`, as far as the file system accepts that. Returns the
/// number of bytes.
pub(super) fn write_uncached(file: &File, data: &[u8], offset: u64) -> io::Result<usize> {
    let mut done = 0;
    while done < data.len() {
        match file.write_at(&data[done..], offset + done as u64) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => done += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            // The device requires another alignment, or the file system does not support
            // `O_DIRECT`.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => break,
            Err(e) => return Err(e),
        }
    }
    Ok(done)
}

/// Implements [`VfsFile::set_attributes`] and [`crate::VfsDir::set_attributes`].
pub(crate) fn set_attributes_of(
    fd: BorrowedFd<'_>,
    mode: u32,
    modified: Option<Timestamp>,
) -> io::Result<()> {
    if let Some(modified) = modified {
        rustix::fs::futimens(fd, &timestamps(modified)).map_err(common_code)?;
    }
    Ok(fchmod(fd, Mode::from_raw_mode(mode as RawMode)).map_err(common_code)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punch_hole_falls_back_to_zeroes() {
        let mut file = tempfile::tempfile().unwrap();
        io::Write::write_all(&mut file, &[7; 200_000]).unwrap();
        let file = RealFile(file);
        let mut expected = vec![7; 200_000];
        for (range, error) in [(3..150_000, Errno::OPNOTSUPP), (199_999..200_000, Errno::NOSYS)] {
            file.zero_if_unsupported(Err(error), range.start as u64..range.end as u64).unwrap();
            expected[range].fill(0);
        }
        assert!(file.zero_if_unsupported(Err(Errno::NOSPC), 0..1).is_err());
        file.zero_if_unsupported(Ok(()), 0..1).unwrap();
        let mut read = vec![1; 200_000];
        file.read_exact_at(&mut read, 0).unwrap();
        assert!(read == expected);
    }

    #[test]
    fn zeroes_fill_no_hole() {
        let file = RealFile(tempfile::tempfile().unwrap());
        file.set_len(4 << 20).unwrap();
        let before = file.allocated_bytes().unwrap();
        file.zero_if_unsupported(Err(Errno::NOSYS), 0..4 << 20).unwrap();
        assert_eq!(file.allocated_bytes().unwrap(), before);
    }
}
