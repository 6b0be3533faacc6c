//! What the receiving end of a run reports. The command turns it into output and an exit code.

pub(super) mod flags;

use std::ops::{Index, IndexMut};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::flags::{EntryClass, Flags};

/// Gets the changes of a run in rsync's order, with the removals last. It runs on blocking threads.
pub(super) type ChangeCallback = Arc<dyn Fn(Change) + Send + Sync>;

/// An event at the destination. Entries that fail are not among them: the sending end knows these
/// best.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// An entry has changed, or was removed. Unchanged entries appear only with `-ii`, `-vv` or
    /// `--info=name2`.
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
    /// The line about an entry of a class that the options do not copy.
    NotCopied(String),
}

/// Start of the line of [`Change::NotCopied`].
pub(crate) const NOT_COPIED: &str = "skipping non-regular file";

/// One line of `-i`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    pub(super) flags: Flags,
    /// Path below the destination, as `%n` prints it: a directory ends with a slash, and the
    /// destination is `./`.
    pub(super) path: Vec<u8>,
    /// What `%L` prints: ` -> TARGET`, ` => FIRST NAME`, or nothing.
    pub(super) link: Vec<u8>,
    pub(super) size: u64,
    /// Permission bits, seconds since 1970, and the ids of user and group.
    pub(super) mode: u32,
    pub(super) modified: i64,
    pub(super) owner: (u32, u32),
}

impl Item {
    /// Returns an item without metadata.
    pub(super) fn new(flags: Flags, path: &Path, class: EntryClass) -> Self {
        let mut path =
            if path.is_empty() { b".".to_vec() } else { path.as_os_str().as_bytes().to_vec() };
        if class == EntryClass::Directory {
            path.push(b'/');
        }
        Self { flags, path, link: Vec::new(), size: 0, mode: 0, modified: 0, owner: (0, 0) }
    }
}

/// A number of entries for each [`EntryClass`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Counts([u64; EntryClass::ALL.len()]);

impl Counts {
    pub(super) fn total(self) -> u64 {
        self.0.into_iter().fold(0, u64::saturating_add)
    }
}

impl Index<EntryClass> for Counts {
    type Output = u64;

    fn index(&self, class: EntryClass) -> &u64 {
        &self.0[class as usize]
    }
}

impl IndexMut<EntryClass> for Counts {
    fn index_mut(&mut self, class: EntryClass) -> &mut u64 {
        &mut self.0[class as usize]
    }
}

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

impl Totals {
    /// Counts an entry that is done.
    pub(super) fn add(&mut self, item: &Item) {
        if let Flags::Listed { class, changes: None, .. } = item.flags {
            self.created[class] += 1;
        }
        if item.flags.is_transfer() {
            self.transferred += 1;
            self.transferred_bytes = self.transferred_bytes.saturating_add(item.size);
        }
    }
}

/// The numbers of `--progress`. A host sends them as an array.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(from = "[u64; 4]", into = "[u64; 4]")]
pub(super) struct Progress {
    pub(super) done_bytes: u64,
    pub(super) found_bytes: u64,
    pub(super) done_entries: u64,
    pub(super) found_entries: u64,
}

impl From<[u64; 4]> for Progress {
    fn from([done_bytes, found_bytes, done_entries, found_entries]: [u64; 4]) -> Self {
        Self { done_bytes, found_bytes, done_entries, found_entries }
    }
}

impl From<Progress> for [u64; 4] {
    fn from(progress: Progress) -> Self {
        [progress.done_bytes, progress.found_bytes, progress.done_entries, progress.found_entries]
    }
}
