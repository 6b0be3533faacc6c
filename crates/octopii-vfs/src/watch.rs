//! Changes in a directory, as the operating system reports them.
//!
//! [`DirWatcher`] reports directories, not files. The caller reads these directories again, so the
//! order of events does not matter.
//!
//! An event names only one of the hard links of a file. The watcher adds the directories of the
//! others.

mod changed_dirs;
mod hard_links;
#[cfg(target_os = "linux")]
mod inotify;
#[cfg(any(not(target_os = "linux"), feature = "posix-watch"))]
mod portable;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

pub use self::changed_dirs::ChangedDirs;

/// Returns whether a path is ignored. The second argument is whether it is a directory.
type IgnoreFilter = Box<dyn Fn(&Path, bool) -> bool + Send + Sync>;

/// Watches a directory and everything below it.
///
/// Directories on other file systems below it are watched too. Changes through mounts that begin
/// later, and through other machines of a network file system, are not reported.
pub struct DirWatcher {
    root: PathBuf,
    watcher: Box<dyn WatchBackend>,
}

/// A back end of [`DirWatcher`].
trait WatchBackend: Send + Sync {
    fn has_events(&self) -> io::Result<bool>;
    fn changes(&mut self) -> io::Result<Option<ChangedDirs>>;
}

impl DirWatcher {
    /// Starts to watch the directory at `root`. Reads the names in all directories below it, except
    /// in those that `ignored` selects. Blocks.
    ///
    /// Fails if the system does not allow as many watches as there are directories.
    pub fn new(
        root: &Path,
        ignored: impl Fn(&Path, bool) -> bool + Send + Sync + 'static,
    ) -> io::Result<Self> {
        Ok(Self { root: root.to_owned(), watcher: start(root, Box::new(ignored))? })
    }

    /// Returns whether events wait for [`changes`](Self::changes). Takes a microsecond, and never
    /// blocks.
    pub fn has_events(&self) -> io::Result<bool> {
        self.watcher.has_events()
    }

    /// Returns the directories that have changed since the last call. Does not wait for changes,
    /// but reads the names in new directories. On macOS, a change is reported a moment after it has
    /// happened.
    ///
    /// Returns `None` if changes are unknown: events were lost, or the root was moved or removed.
    /// Start again with a new watcher then.
    pub fn changes(&mut self) -> io::Result<Option<ChangedDirs>> {
        self.watcher.changes()
    }
}

impl fmt::Debug for DirWatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DirWatcher").field("root", &self.root).finish_non_exhaustive()
    }
}

#[cfg(target_os = "linux")]
fn start(root: &Path, ignored: IgnoreFilter) -> io::Result<Box<dyn WatchBackend>> {
    #[cfg(feature = "posix-watch")]
    if crate::real::system::is_switched() {
        return Ok(Box::new(portable::PortableWatcher::new(root, ignored)?));
    }
    Ok(Box::new(inotify::InotifyWatcher::new(root, ignored)?))
}

#[cfg(not(target_os = "linux"))]
fn start(root: &Path, ignored: IgnoreFilter) -> io::Result<Box<dyn WatchBackend>> {
    Ok(Box::new(portable::PortableWatcher::new(root, ignored)?))
}

/// Returns whether the modification time can be that of an older version. A write sets both times.
fn has_own_time(file: &fs::Metadata) -> bool {
    (file.mtime(), file.mtime_nsec()) != (file.ctime(), file.ctime_nsec())
}

/// Returns whether an entry was removed or replaced, or is unreadable. Reading it for a transfer
/// reports the cause.
fn is_missing(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | NotADirectory | PermissionDenied)
}
