//! Open directories. Every access starts at an open handle and follows no symbolic link.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::{
    Attributes, EntryKind, ExtendedAttributes, FileHandle, LockGuard, Names, OpenMode, SpecialFile,
    Status, Timestamp, VfsInode,
};

/// Extended attribute with the [note](VfsDir::note) of a directory.
pub const NOTE: &str = "user.octopii.owner";

/// Mode of a directory that waits for its own. The sticky bit has no effect with these permissions,
/// and tells such a directory from one that a user has closed.
pub const UNFINISHED_DIR_MODE: u32 = 0o1700;

/// Shared handle to an open directory.
pub type DirHandle = Arc<dyn VfsDir>;

/// An open directory and everything beneath it.
///
/// All paths are relative to the open directory and consist of plain names: no `.`, no `..`, no
/// root. The empty path is the directory itself.
///
/// A lookup follows no symbolic links and never leaves the directory, even while other processes
/// rename files or create symlinks. A path with a symlink on the way fails with `NotADirectory`. An
/// open handle refers to the same file or directory after a rename.
///
/// Other errors are [`io::Error`] with the kind that the operating system reports.
pub trait VfsDir: Send + Sync + fmt::Debug {
    /// Returns the metadata of `path`, without following a symbolic link.
    fn attributes(&self, path: &Path) -> io::Result<Attributes>;

    /// Like [`attributes`](Self::attributes), with the owner and the number of links, at the same
    /// cost.
    fn status(&self, path: &Path) -> io::Result<Status> {
        self.attributes(path).map(Status::from)
    }

    /// Returns the absolute path that `path` stands for, if this directory composes its entries
    /// from others. No two paths get the same result.
    #[doc(hidden)]
    fn origin(&self, _path: &Path) -> Option<PathBuf> {
        None
    }

    /// Returns the extended attributes of `path` that this process can read, without following a
    /// symbolic link.
    fn extended_attributes(&self, path: &Path) -> io::Result<ExtendedAttributes> {
        match self.open_inode(path) {
            Err(e) if e.kind() == io::ErrorKind::Unsupported => Ok(ExtendedAttributes::new()),
            inode => inode?.extended_attributes(),
        }
    }

    /// Returns the POSIX access ACL of a file or directory, if it has one. Needs no permission to
    /// read the entry.
    #[doc(hidden)]
    fn acl(&self, _path: &Path) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Opens an entry of any kind for changes of its metadata. File systems without owners and
    /// extended attributes fail with `Unsupported`.
    fn open_inode(&self, path: &Path) -> io::Result<Box<dyn VfsInode>> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the creation time of `path`, which no process can set. `None` if the file system
    /// does not record it.
    fn created(&self, path: &Path) -> io::Result<Option<Timestamp>> {
        let _ = path;
        Ok(None)
    }

    /// Fails if this process is known to lack the right to create entries in the directory `path`.
    /// Changes nothing.
    #[doc(hidden)]
    fn check_writable(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether `path` lies on another mount than the open directory. Detects bind mounts if
    /// the kernel reports mount ids. File systems without mounts return `false`.
    fn crosses_mount(&self, path: &Path) -> io::Result<bool> {
        let _ = path;
        Ok(false)
    }

    /// Treats the mount of the directory at `path` as a part of the open directory. Returns whether
    /// it is another mount than all known ones.
    ///
    /// [`crosses_mount`](Self::crosses_mount) and removals then accept this mount. After the first
    /// call, the methods that sync file systems refer to the entered mounts, and only to these.
    fn enter_mount(&self, path: &Path) -> io::Result<bool> {
        let _ = path;
        Ok(false)
    }

    /// Takes an exclusive lock on the directory at `path`, as [`Vfs::lock`](crate::Vfs::lock) does
    /// on a file. Creates nothing. Returns `None` if the file system has no locks.
    fn lock_dir(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        let _ = path;
        Ok(None)
    }

    /// Returns the note of the directory at `path`, or `None` if it has none.
    fn note(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let _ = path;
        Ok(None)
    }

    /// Attaches a note of at most 1 KiB to the directory at `path`, or removes it. The note is the
    /// extended attribute `user.octopii.owner`. Durable after [`sync_entry`](Self::sync_entry).
    fn set_note(&self, path: &Path, note: Option<&[u8]>) -> io::Result<()> {
        let _ = (path, note);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the same names as [`names`](Self::names), in a fraction of the memory.
    fn list(&self, path: &Path) -> io::Result<Names> {
        Ok(self.names(path)?.into_iter().collect())
    }

    /// Returns the names in a directory, sorted by their bytes, without `.` and `..`.
    ///
    /// A removed directory fails with `NotFound`, even if it is still open. It is never reported as
    /// empty.
    fn names(&self, path: &Path) -> io::Result<Vec<OsString>>;

    /// Opens or creates a regular file (mode 0600). Fails at once for anything else, such as a pipe
    /// without a writer.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle>;

    /// Creates one directory (mode 0700). The name is durable after [`sync_dir`](Self::sync_dir) of
    /// the parent.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Like [`create_dir`](Self::create_dir), with the mode [`UNFINISHED_DIR_MODE`] if the file
    /// system has a sticky bit.
    #[doc(hidden)]
    fn create_unfinished_dir(&self, path: &Path) -> io::Result<()> {
        self.create_dir(path)
    }

    /// Returns the target of a symbolic link.
    fn read_link(&self, path: &Path) -> io::Result<OsString>;

    /// Creates a symbolic link. Does not check the target.
    fn create_link(&self, path: &Path, target: &OsStr) -> io::Result<()>;

    /// Creates `path` as a further name of `existing`. Does not follow a symbolic link at
    /// `existing`.
    fn create_hard_link(&self, path: &Path, existing: &Path) -> io::Result<()> {
        let _ = (path, existing);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Creates a pipe, a socket or a device (mode 0600).
    fn create_special(&self, path: &Path, kind: SpecialFile) -> io::Result<()> {
        let _ = (path, kind);
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Renames `from` to `to` atomically. If `to` exists, the call replaces it with `replace` set,
    /// and fails with `AlreadyExists` otherwise.
    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()>;

    /// Begins a batch of renames, after which the caller will sync the whole file system.
    #[doc(hidden)]
    fn begin_renames(&self) -> io::Result<()> {
        Ok(())
    }

    /// Ends a batch of renames, and does the work that they share. After an error, the state of
    /// their files is unknown.
    #[doc(hidden)]
    fn finish_renames(&self) -> io::Result<()> {
        Ok(())
    }

    /// Removes the name of a file, symlink or special file.
    ///
    /// Always looks up the parent directory anew, so a directory that was moved away keeps its
    /// content. Fails with `CrossesDevices` if a file system is mounted on the way.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory, under the same conditions as [`remove_file`](Self::remove_file).
    /// File systems that do not support this fail with `Unsupported`.
    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Sets the permission bits of a file or directory, and its modification time if given. File
    /// systems without these attributes ignore the call and return `Ok`.
    fn set_attributes(&self, path: &Path, mode: u32, modified: Option<Timestamp>)
    -> io::Result<()>;

    /// Makes every earlier creation, rename and removal in a directory durable. Succeeds on a file
    /// system that has no such call.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Makes a file or directory durable: its content or names, its mode and its time. Its own name
    /// is durable after a sync of the parent.
    fn sync_entry(&self, path: &Path) -> io::Result<()> {
        match self.attributes(path)?.kind {
            EntryKind::Directory => self.sync_dir(path),
            _ => self.open(path, OpenMode::Read)?.sync_all(),
        }
    }

    /// Returns whether [`sync_file_system`](Self::sync_file_system) is known to reach the storage
    /// and to report its errors. If not, the caller must sync each file and directory.
    fn is_file_system_sync_reliable(&self) -> bool {
        false
    }

    /// Makes all earlier writes to the file system of this directory durable, including those of
    /// other processes. Requires
    /// [`is_file_system_sync_reliable`](Self::is_file_system_sync_reliable).
    ///
    /// One call replaces thousands of single syncs. After an error, the state of every file is
    /// unknown: do not retry.
    fn sync_file_system(&self) -> io::Result<()>;
}
