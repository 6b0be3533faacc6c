//! The result of checking a page: verdicts, and the work that follows from them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{SpecialFile, Timestamp};

use crate::EntryOutcome;
use crate::directory::protocol::Verdict;
use crate::directory::receiver::hard_link::HardLink;
use crate::directory::receiver::target_dir::Root;
use crate::receiver::write::archived::Archived;

/// Result for one page.
#[derive(Debug, Default)]
pub(crate) struct PageResult {
    pub(crate) first: u64,
    pub(crate) verdicts: Vec<Verdict>,
    /// Symbolic links and special files to create, with the numbers of their entries.
    pub(crate) nodes: Vec<(u64, PathBuf, Node, Option<Arc<Archived>>)>,
    pub(crate) deferred: Vec<Deferred>,
    /// Directories that wanted entries replace, by the number of the entry.
    pub(crate) in_the_way: Vec<(u64, Replaced)>,
    /// Entries that already have an outcome.
    pub(crate) settled: Vec<(PathBuf, EntryOutcome)>,
    /// Entries of which only the metadata changes.
    pub(crate) corrected: Vec<(u64, PathBuf)>,
}

/// An entry that the receiver creates from the manifest alone.
#[derive(Debug)]
pub(crate) enum Node {
    /// A symbolic link with its target.
    Link(Vec<u8>),
    Special(SpecialFile),
    /// A hard link that exists under this hidden path.
    Staged(PathBuf),
}

/// A directory that gets its mode and time when all its entries have an outcome.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) mode: u32,
    pub(crate) modified: Timestamp,
    pub(crate) archived: Option<Arc<Archived>>,
    /// Whether it has existed before, and so can have its mode and time already.
    pub(crate) is_existing: bool,
}

/// A directory that a wanted entry replaces.
#[derive(Debug)]
pub(crate) struct Replaced {
    pub(crate) path: PathBuf,
    pub(crate) is_empty: bool,
}

impl Replaced {
    pub(super) fn new(root: &Root, path: &Path) -> Self {
        let is_empty = root.base.list(path).is_ok_and(|mut names| names.next().is_none());
        Self { path: path.to_owned(), is_empty }
    }
}

/// Work that waits until all earlier entries have their names.
#[derive(Debug)]
pub(crate) enum Deferred {
    Close(Closing),
    /// A hard link, and its hidden path.
    HardLink(HardLink, PathBuf),
}

impl Deferred {
    pub(crate) fn entry(&self) -> u64 {
        match self {
            Self::Close(closing) => closing.entry,
            Self::HardLink(link, _) => link.entry,
        }
    }
}
