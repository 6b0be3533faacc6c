//! What the receiving end of a run reports. The command turns it into output and an exit code.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Gets the changes of a run in rsync's order, with the removals last. It runs on blocking threads.
pub(super) type Report = Arc<dyn Fn(Change) + Send + Sync>;

/// An event at the destination. Entries that fail are not among them: the sending end knows these best.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// An entry has changed, or was removed. Unchanged entries appear only with `-ii`, `-vv` or `--info=name2`.
    Item(Item),
    /// The run has created the destination directory.
    Created,
    /// `--mkpath` has created this number of directories for this path.
    CreatedPath(usize, Vec<u8>),
    /// A line for standard error that leaves the exit code alone.
    Warning(String),
    /// A line that the options have asked for, such as `ignoring unsafe symlink`.
    Notice(String),
    /// Something was not done as asked. The exit code is 23.
    Error(String),
    /// The last event of a transfer.
    Totals(Totals),
}

/// One line of `-i`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    /// The 11 characters of `%i`, such as `>f.st......` or `*deleting  `. In a push, rsync prints `<` for `>`.
    pub(super) flags: String,
    /// Path below the destination, as `%n` prints it: a directory ends with a slash, and the destination is `./`.
    pub(super) path: Vec<u8>,
    /// What `%L` prints: ` -> TARGET`, ` => FIRST NAME`, or nothing.
    pub(super) link: Vec<u8>,
    pub(super) size: u64,
    /// Permission bits, seconds since 1970, and the ids of user and group.
    pub(super) mode: u32,
    pub(super) modified: i64,
    pub(super) owner: (u32, u32),
}

/// Numbers of regular files, directories, symbolic links, devices and special files.
pub(super) type Counts = [u64; 5];

/// The numbers of `--stats`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(super) listed: Counts,
    pub(super) created: Counts,
    pub(super) deleted: Counts,
    /// Number of regular files that were sent with their content.
    pub(super) transferred: u64,
    /// Total sizes of the listed files and links, and of the transferred files, in bytes.
    pub(super) listed_bytes: u64,
    pub(super) transferred_bytes: u64,
    /// Number of entries that `--max-delete` has kept. If there are any, the exit code is 25.
    pub(super) over_limit: u64,
}
