//! Metadata of files, directories and links.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;

/// A point in time as file systems store it: whole seconds since 1970, and nanoseconds after that
/// second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp {
    /// Seconds since 1970-01-01 00:00 UTC; negative before.
    pub seconds: i64,
    /// 0 to 999,999,999.
    pub nanoseconds: u32,
}

impl Timestamp {
    /// Converts nanoseconds since 1970.
    pub fn from_nanos(nanoseconds: i128) -> Self {
        const SECOND: i128 = 1_000_000_000;
        Self {
            seconds: nanoseconds.div_euclid(SECOND) as i64,
            nanoseconds: nanoseconds.rem_euclid(SECOND) as u32,
        }
    }
}

/// Metadata of a file or directory, returned by [`VfsDir::attributes`](crate::VfsDir::attributes).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    /// Kind of the entry.
    pub kind: EntryKind,
    /// Length in bytes; 0 unless it is a regular file.
    pub len: u64,
    /// Permission bits, including the set-user-id, set-group-id and sticky bits.
    pub mode: u32,
    /// Time of the last change of the content. The default if the file system does not record it.
    pub modified: Timestamp,
    /// Device and inode number. No two files or directories that exist at the same time share them.
    pub id: (u64, u64),
}

/// Kind of a directory entry, as reported by [`VfsDir::attributes`](crate::VfsDir::attributes).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link. No method follows it.
    Link,
    /// A device, a pipe or a socket.
    Special,
}

/// Names and values of extended attributes, sorted by name. Linux also stores ACLs in them.
pub type ExtendedAttributes = Vec<(OsString, Vec<u8>)>;

/// Metadata of an inode, returned by [`VfsDir::status`](crate::VfsDir::status).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// Kind, length, mode, time and id.
    pub attributes: Attributes,
    /// Numeric ids of the user and the group. `None` if the file system has no owners.
    pub owner: Option<(u32, u32)>,
    /// Number of names of the inode.
    pub links: u64,
    /// Exact kind of an [`EntryKind::Special`].
    pub special: Option<SpecialFile>,
    /// Time of the last change of content, metadata or names (ctime). No process can set it. `None`
    /// if the file system does not report it.
    pub changed: Option<Timestamp>,
}

impl From<Attributes> for Status {
    fn from(attributes: Attributes) -> Self {
        Self { attributes, owner: None, links: 1, special: None, changed: None }
    }
}

/// A file without content of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SpecialFile {
    /// A named pipe.
    Pipe,
    /// A Unix socket.
    Socket,
    /// A character device with its major and minor number.
    CharacterDevice(u32, u32),
    /// A block device with its major and minor number.
    BlockDevice(u32, u32),
}

/// An inode of any kind that is open for changes of its metadata.
///
/// All methods apply to this inode, even after a rename. For a symbolic link, they apply to the
/// link itself. Changes are durable after a sync of the file.
///
/// On macOS, links, special files and unreadable files are reached by name. After a rename, their
/// methods fail.
pub trait VfsInode: Send + Sync + fmt::Debug {
    /// Returns the metadata.
    fn status(&self) -> io::Result<Status>;

    /// Returns the extended attributes that this process can read. Empty if the file system has
    /// none.
    fn extended_attributes(&self) -> io::Result<ExtendedAttributes>;

    /// Sets an extended attribute, or removes it if `value` is `None`.
    fn set_extended_attribute(&self, name: &OsStr, value: Option<&[u8]>) -> io::Result<()>;

    /// Sets user and group. The system then clears set-id bits and capabilities.
    fn set_owner(&self, user: u32, group: u32) -> io::Result<()>;

    /// Sets the permission bits, with the set-id and sticky bits. Symbolic links have none.
    fn set_mode(&self, mode: u32) -> io::Result<()>;

    /// Sets the modification time.
    fn set_modified(&self, modified: Timestamp) -> io::Result<()>;
}
