//! The place of a received directory, and its limits.

use std::path::PathBuf;

use crate::Existing;
use crate::directory::path::MAX_DEPTH;

/// Limits for one received directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreeLimits {
    /// Maximum number of files, directories and symlinks. Default: 10 million.
    pub entries: u64,
    /// Maximum total size of the files that the receiver does not have yet, in bytes. Default: no
    /// limit but the disk, on which
    /// [`TransferOptions::min_free_space`](crate::TransferOptions::min_free_space) stays free.
    pub bytes: u64,
    /// Maximum depth of nested directories. Default and maximum: 2,048, which is the limit of a
    /// path.
    pub depth: usize,
}

impl Default for TreeLimits {
    fn default() -> Self {
        Self { entries: 10_000_000, bytes: u64::MAX, depth: MAX_DEPTH }
    }
}

/// Destination of an accepted directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeDestination {
    /// Parent of the received directory. Octopii creates it if it does not exist. It need not be
    /// writable if the received directory exists.
    ///
    /// No other user may be able to rename files in it.
    pub dir: PathBuf,
    /// Name of the received directory: one plain path component of at most 255 bytes. The receiver
    /// refuses other names.
    pub name: PathBuf,
    /// Treatment of an existing file or directory with this name.
    ///
    /// Under every policy, a sender can continue its interrupted transfer.
    pub existing: Existing,
    /// Limits for the content.
    pub limits: TreeLimits,
    /// Permission bits that files and directories can have. The receiver clears all others.
    /// Default: `0o777`.
    pub mode_mask: u32,
    /// Whether to create symbolic links, if they cannot point outside the directory. Default: yes.
    pub links: bool,
    /// Whether the sender can have files removed that its source does not have. Default: no.
    ///
    /// The sender must also be allowed to update the directory ([`Existing`]). Otherwise the
    /// transfer fails, and creates no numbered copy.
    pub delete: bool,
}

impl TreeDestination {
    /// Creates a destination with default values for all other fields.
    pub fn new(dir: impl Into<PathBuf>, name: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            name: name.into(),
            existing: Existing::default(),
            limits: TreeLimits::default(),
            mode_mask: 0o777,
            links: true,
            delete: false,
        }
    }
}
