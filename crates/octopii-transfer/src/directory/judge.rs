//! A receiver that leaves its decisions to the application, as `octopii rsync` does.
//!
//! The received directory is then [`TreeDestination::dir`](crate::TreeDestination::dir) itself. It has no lock and no
//! record of an owner, so several nodes can write to it at once. The sender must send an archive.

use std::path::{Component, Path, PathBuf};
use std::{fmt, io};

use octopii_vfs::{DirHandle, Status, Vfs};

use crate::EntryError;
pub use crate::protocol::inode::{Inode, Setter};

/// Decides about each entry. Paths are below the received directory. All methods can block.
pub trait Judge: Send + Sync + fmt::Debug {
    /// Returns whether the directory is new. In a dry run, it is then missing, and another one stands for it.
    fn is_new(&self) -> bool;

    /// Returns a number that a later transfer of the same source has too. That transfer resumes the partial files.
    fn key(&self) -> u32;

    /// Returns the view through which an attempt reaches `base`, which has the real path `dir`.
    fn open(&self, base: DirHandle, dir: &Path) -> io::Result<DirHandle>;

    /// Called before the receiver looks at the name of an entry.
    fn prepare(&self, path: &Path, is_directory: bool);

    /// Returns the absolute path without links, if the view leads `path` elsewhere.
    fn behind_link(&self, path: &Path) -> Option<PathBuf>;

    /// Returns whether the search for moved files may look at an entry, and into a directory.
    fn is_searched(&self, path: &Path, is_directory: bool) -> bool;

    /// Returns the older snapshot in which that search looks, in place of the destination.
    fn first_snapshot(&self) -> Option<DirHandle> {
        None
    }

    /// Called when all entries are settled, before the removal of those that the source lacks.
    fn finish(&self) -> io::Result<()>;

    /// Decides about an entry, in the order of the manifest. The root begins each attempt, after the previous
    /// one has ended.
    fn rule(&self, base: &DirHandle, listed: &Listed<'_>) -> Result<Ruling, EntryError>;

    /// Called when an entry is durable, is left out, or has failed. A directory only needs to be open.
    fn settle(&self, entry: u64, has_failed: bool);

    /// Returns whether an entry that the source lacks must stay. `is_inner` is set inside a removed directory.
    fn protects(&self, base: &DirHandle, path: &Path, found: &Status, is_inner: bool) -> bool;

    /// Calls `remove` and returns true, unless the entry must stay.
    fn remove(&self, path: &Path, found: &Status, remove: &dyn Fn() -> io::Result<()>) -> io::Result<bool>;

    /// Returns whether a directory gets its time back after a removal from it.
    fn keeps_times(&self) -> bool;
}

/// An entry of the manifest. The sender chooses `path`, `status`, `target` and `inode`.
pub struct Listed<'a> {
    /// Number of the entry.
    pub entry: u64,
    /// Path of plain names.
    pub path: &'a Path,
    /// Kind and length.
    pub status: Status,
    /// Target of a symbolic link.
    pub target: &'a [u8],
    /// Metadata at the source.
    pub inode: &'a Inode,
    /// What the receiver has under the name.
    pub found: Option<Status>,
    /// Returns whether the file at a path in a directory has the SHA-256 that the sender has stated.
    pub has_content: &'a dyn Fn(&DirHandle, &Path) -> bool,
    /// Tries to give the entry at an absolute path without links a further, hidden name. If it returns true, the ruling
    /// must be [`Ruling::Linked`].
    pub link: &'a dyn Fn(&Path) -> bool,
    /// Names an older version by its directory and path, and says whether that may have the same content.
    pub suggest: &'a dyn Fn(&DirHandle, &Path, bool),
}

/// The decision about an entry.
pub enum Ruling {
    /// The entry, with all that it contains, is left out and has no outcome.
    Skip,
    /// Like `Skip`, but the judge sees the content of a directory, as if it were new. It can only skip that too.
    Look,
    /// The existing entry is a copy.
    Keep,
    /// The receiver stores the entry.
    Store(Setter),
    /// The entry becomes a further name of the earlier entry with this number and path.
    Link(u64, PathBuf),
    /// The entry becomes the hard link from [`Listed::link`]. Its metadata stays.
    Linked,
    /// The receiver creates or enters the directory. With `true`, it removes what the source lacks in it.
    Enter(Setter, bool),
}

/// Opens the older snapshot `typed`, and also returns its real path. A relative path begins at the new copy `own`, a
/// real path that can be missing in a dry run. Blocks.
pub fn open_snapshot(vfs: &dyn Vfs, own: &Path, typed: &Path) -> io::Result<(PathBuf, DirHandle)> {
    let mut dir = own.to_owned();
    let mut parts = typed.components().peekable();
    while parts.next_if_eq(&Component::ParentDir).is_some() {
        dir.pop();
    }
    dir.extend(parts);
    let real = vfs.canonicalize(&dir)?;
    vfs.open_dir(&real).map(|dir| (real, dir))
}
