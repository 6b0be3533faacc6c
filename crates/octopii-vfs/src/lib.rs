//! The file-system interface of Octopii.
//!
//! Octopii accesses all its files through [`Vfs`] and [`VfsFile`]. [`RealVfs`] implements them on
//! the operating system's file system. With the feature `sim`, the module `sim` provides a disk for
//! tests. It loses unsynced data, tears writes and fails calls.
//!
//! The traits guarantee no more than a POSIX file system does:
//!
//! - Data is durable after [`VfsFile::sync_data`].
//! - A created, renamed or removed *name* is durable after [`Vfs::sync_dir`] of its directory.
//!
//! All calls block. This crate has no clock and no async code. Its only thread is that of a
//! watch on macOS.
//!
//! [`RealVfs`] has one back end for Linux, and one with the calls of POSIX for macOS. The feature
//! `posix-switch` is for tests: with it, the environment variable `OCTOPII_VFS=posix` selects the
//! second one on Linux. With `posix-watch`, that includes its watcher.

mod acl;
mod content;
mod copy;
mod descriptors;
mod dir;
mod display;
mod durable;
mod inode;
#[doc(hidden)]
pub mod internal;
mod layer;
mod mounts;
mod names;
mod parents;
mod real;
#[cfg(feature = "sim")]
pub mod sim;
mod staging;
mod watch;

use std::fmt;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

pub use dir::{DirHandle, VfsDir};
pub use durable::create_file_durable;
pub use inode::{
    Attributes, EntryKind, ExtendedAttributes, SpecialFile, Status, Timestamp, VfsInode,
};
pub use layer::{DirLayer, FileLayer, VfsLayer};
pub use names::Names;
pub use real::RealVfs;

/// Shared handle to an open file.
pub type FileHandle = Arc<dyn VfsFile>;

/// How [`Vfs::open`] opens a file. Opening never truncates a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Creates a file for reading and writing. Fails if the name exists, even as a symbolic link.
    CreateNew,
}

/// Kind and length of a directory entry, returned by [`Vfs::metadata`] and [`Vfs::read_dir`]. A
/// symbolic link is reported as itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Kind of the entry.
    pub kind: FileKind,
    /// Length in bytes; 0 unless it is a regular file.
    pub len: u64,
}

/// Kind of a directory entry, as reported in [`Metadata`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link, a device, a pipe or a socket.
    Other,
}

/// Metadata that changes with the content of a file. Comparing two versions detects a change
/// without reading the file, unless a process hides the change on purpose.
///
/// Fields that the file system does not report are 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileVersion {
    /// Device that holds the file.
    pub device: u64,
    /// Inode number. It differs if another file has taken the name.
    pub inode: u64,
    /// Length in bytes.
    pub len: u64,
    /// Time of the last change of the content, in nanoseconds since 1970. Any process that may
    /// write the file can set it.
    pub modified_ns: i128,
    /// Time of the last change of content or metadata, in nanoseconds since 1970. No process can
    /// set it.
    pub changed_ns: i128,
}

/// One name in a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    /// The name, without the path of the directory.
    pub name: std::ffi::OsString,
    /// Kind and length.
    pub metadata: Metadata,
}

/// A lock taken with [`Vfs::lock`]. Dropping the guard releases the lock.
pub trait LockGuard: Send + Sync + fmt::Debug {}

/// A file system.
///
/// Errors are [`io::Error`] with the kind that the operating system reports: `NotFound`,
/// `AlreadyExists`, `StorageFull`, `PermissionDenied` and so on.
pub trait Vfs: Send + Sync + fmt::Debug + 'static {
    /// Opens or creates a file. A created name is durable after [`Vfs::sync_dir`] of its directory.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle>;

    /// Renames `from` to `to` atomically, and replaces `to` if it exists. The rename is durable
    /// after [`Vfs::sync_dir`] of both directories.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Renames `from` to `to` atomically. Fails with `AlreadyExists` and changes nothing if `to`
    /// exists.
    ///
    /// Some file systems can neither refuse an existing name nor create hard links. There, the call
    /// can replace a file that another process creates at the same moment.
    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes the name of a file. The removal is durable after [`Vfs::sync_dir`] of its directory.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory and its missing parents. Succeeds if the directory exists.
    ///
    /// The created names are durable after [`sync_dir`](Self::sync_dir) of their parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Makes every earlier creation, rename and removal in directory `path` durable.
    ///
    /// Fails with `InvalidInput` on a file system that has no such call, such as some SMB and FUSE
    /// mounts.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the entries of a directory, sorted by name, without `.` and `..`.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>>;

    /// Returns the kind and length of `path`, without following a symbolic link.
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;

    /// Takes an exclusive lock on the file at `path`, and creates the file if it is missing.
    ///
    /// Fails at once with `WouldBlock` if the file is locked already, by this process or another
    /// one. The lock is released when the guard is dropped or the process exits.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn LockGuard>>;

    /// Takes a lock like [`lock`](Self::lock), and opens the locked file for reading and writing.
    /// Fails with `NotFound` if the previous holder has removed the file meanwhile.
    ///
    /// Use only the returned handle: locks on SMB are mandatory, so I/O through any other handle
    /// fails. On a file system without locks, the lock excludes only this process.
    ///
    /// If the previous holder has left the file read-only, [`RealVfs`] gives it the mode 0600
    /// again.
    fn open_locked(&self, path: &Path) -> io::Result<(FileHandle, Box<dyn LockGuard>)> {
        let lock = self.lock(path)?;
        Ok((self.open(path, OpenMode::ReadWrite)?, lock))
    }

    /// Returns the free bytes available to this user on the file system that holds `path`, or
    /// `u64::MAX` if it reports no size. A quota lowers the result, if the system reveals it.
    fn free_space(&self, path: &Path) -> io::Result<u64>;

    /// Like [`free_space`](Self::free_space), but returns the number of files that this user can
    /// still create.
    fn free_inodes(&self, path: &Path) -> io::Result<u64> {
        let _ = path;
        Ok(u64::MAX)
    }

    /// Opens a directory, so that everything beneath it can be accessed without following symlinks.
    /// Symlinks in `path` itself are followed. File systems that do not support this fail with
    /// `Unsupported`.
    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the canonical form of `path`: absolute, without symbolic links, `.` or `..`. All
    /// paths to the same directory have the same canonical form.
    fn canonicalize(&self, path: &Path) -> io::Result<std::path::PathBuf>;

    /// Returns whether the files exist only in a simulation. A library that calls the operating
    /// system directly cannot reach such files.
    fn is_simulated(&self) -> bool {
        false
    }
}

/// An open file. All access is by offset, without a shared cursor, so several threads can use one
/// handle.
pub trait VfsFile: Send + Sync + fmt::Debug {
    /// Reads up to `buf.len()` bytes at `offset` and returns their number; 0 means end of file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Reads up to `limit` bytes of a file that reports the length 0, such as a pipe or a device.
    /// Only the first call returns the content. Fails with `UnexpectedEof` if a pipe delivers
    /// nothing.
    ///
    /// File systems that have only regular files return no bytes.
    fn read_stream(&self, limit: u64) -> io::Result<Vec<u8>> {
        let _ = limit;
        Ok(Vec::new())
    }

    /// Writes all of `data` at `offset`, and extends the file if necessary. After an error, any
    /// part of `data` may have been written.
    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Writes like [`VfsFile::write_all_at`], but bypasses the page cache where possible. Use it
    /// for large data that will hardly be read soon.
    ///
    /// The address of `data`, its length and `offset` must be multiples of 4 KiB for the bypass;
    /// other writes go through the cache. Either way, the data is durable only after
    /// [`VfsFile::sync_data`].
    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(data, offset)
    }

    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Returns whether the length is 0.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Returns the time of the last change of the content, or `None` if the file system does not
    /// record it.
    fn modified(&self) -> io::Result<Option<SystemTime>> {
        Ok(None)
    }

    /// Sets the permission bits, and the modification time if given. File systems without these
    /// attributes ignore the call and return `Ok`.
    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        let _ = (mode, modified);
        Ok(())
    }

    /// Returns the permission bits, including the set-user-id, set-group-id and sticky bits, or
    /// `None` if the file system does not record them.
    fn mode(&self) -> io::Result<Option<u32>> {
        Ok(None)
    }

    /// Returns the file's POSIX access ACL, if it has one.
    #[doc(hidden)]
    fn acl(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Opens the file for changes of its owner and extended attributes. File systems without them
    /// fail with `Unsupported`.
    fn inode(&self) -> io::Result<Box<dyn VfsInode>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns metadata that identifies the current content without reading it.
    fn version(&self) -> io::Result<FileVersion> {
        let modified =
            self.modified()?.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
        let modified_ns = modified.map_or(0, |since| since.as_nanos() as i128);
        Ok(FileVersion { len: self.len()?, modified_ns, ..FileVersion::default() })
    }

    /// Truncates or extends the file to `len` bytes. The extension reads as zeroes.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Reserves disk space for the first `len` bytes. The length and the content of the file do not
    /// change.
    ///
    /// A full disk is thus reported here, as `StorageFull`, and not in the middle of a write. File
    /// systems that cannot reserve space ignore the call and return `Ok`.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Returns the number of bytes that the file occupies on disk. Holes and transparent
    /// compression make it smaller than the length, reserved space makes it larger. File systems
    /// that do not report it return the length.
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.len()
    }

    /// Returns the next range at or after `offset` that may hold data. Bytes between `offset` and
    /// the start of the range are a hole and read as zeroes.
    ///
    /// Returns `None` if only a hole remains up to the end of the file, or if `offset` is at or
    /// past the end. File systems that do not report holes return everything from `offset` on.
    fn next_data_range(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let len = self.len()?;
        Ok((offset < len).then_some(offset..len))
    }

    /// Makes the bytes from `offset` to `offset + len` read as zeroes. The length of the file does
    /// not change: the call ignores the part of the range past the end.
    ///
    /// Frees all whole file-system blocks in the range, including reserved ones. File systems
    /// without holes store zeroes instead.
    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        write_zeroes(self, offset, offset.saturating_add(len).min(self.len()?))
    }

    /// Checks that only this process's user can read and write the file, as a private key needs it.
    ///
    /// The file must belong to that user or to root. If it belongs to root, a group may read it:
    /// systems hand keys to services that way. Fails with `PermissionDenied`, and a message that
    /// says how to continue. File systems without owners succeed.
    fn check_private(&self) -> io::Result<()> {
        Ok(())
    }

    /// Makes everything written before the call durable, with the metadata needed to read it back.
    ///
    /// After an error the state of earlier writes is unknown. Never retry: treat everything that
    /// depends on the file as failed.
    fn sync_data(&self) -> io::Result<()>;

    /// Like [`sync_data`](Self::sync_data), and also makes owner, mode, time and extended
    /// attributes durable. A file system that stores any of them must override the default.
    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    /// Returns the descriptor for [`clone_content`]. A layer has none, because a clone would bypass
    /// its writes.
    #[doc(hidden)]
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Fills `buf` with the bytes at `offset`. Fails with `UnexpectedEof` if the file ends before.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        read_exact_at(self, buf, offset)
    }
}

fn read_exact_at<F: VfsFile + ?Sized>(file: &F, buf: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], offset + done as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => done += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Writes zeroes from offset `from` to `to`, for file systems without holes.
fn write_zeroes<F: VfsFile + ?Sized>(file: &F, from: u64, to: u64) -> io::Result<()> {
    static ZEROES: [u8; 64 << 10] = [0; 64 << 10];
    let mut at = from;
    while at < to {
        let piece = &ZEROES[..(to - at).min(ZEROES.len() as u64) as usize];
        file.write_all_at(piece, at)?;
        at += piece.len() as u64;
    }
    Ok(())
}
