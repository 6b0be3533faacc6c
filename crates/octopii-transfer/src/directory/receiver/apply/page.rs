//! The result of checking a page: verdicts, and the work that follows from them.

use std::path::{Path, PathBuf};

use crate::directory::protocol::{EntryResult, Verdict};
use crate::directory::receiver::failure::{EntryFailure, Outcome};
use crate::directory::receiver::hard_link::HardLink;
use crate::directory::receiver::manifest::Listed;
use crate::directory::receiver::metadata::Metadata;
use crate::directory::receiver::rules::Node;
use crate::directory::receiver::target_dir::Root;

/// Result for one page.
#[derive(Debug, Default)]
pub(crate) struct PageResult {
    pub(crate) first: u64,
    pub(crate) verdicts: Vec<Verdict>,
    pub(crate) nodes: Vec<NewNode>,
    pub(crate) deferred: Vec<Deferred>,
    /// Directories that wanted entries replace, by the number of the entry.
    pub(crate) in_the_way: Vec<(u64, Replaced)>,
    /// Entries that already have an outcome.
    pub(crate) settled: Vec<Settled>,
    /// Entries of which only the metadata changes.
    pub(crate) corrected: Vec<(u64, PathBuf)>,
}

/// An entry with its outcome.
#[derive(Debug)]
pub(crate) struct Settled {
    pub(crate) entry: u64,
    /// Path below the base.
    pub(crate) path: PathBuf,
    pub(crate) outcome: Outcome,
}

impl Settled {
    pub(crate) fn failed(entry: u64, path: PathBuf, why: EntryFailure) -> Self {
        Self { entry, path, outcome: Err(why) }
    }

    /// Converts the outcome for the sender.
    pub(crate) fn to_wire(&self) -> EntryResult {
        let result = self.outcome.as_ref().map(drop).map_err(|why| why.error.clone());
        EntryResult { entry: self.entry, result }
    }
}

/// A new entry that needs no content from the sender.
#[derive(Debug)]
pub(crate) struct NewNode {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) source: NodeSource,
    pub(crate) metadata: Option<Metadata>,
}

#[derive(Debug)]
pub(crate) enum NodeSource {
    Manifest(Node),
    /// A hard link that exists under this hidden path.
    Staged(PathBuf),
}

impl NewNode {
    pub(super) fn new(listed: &Listed, source: NodeSource, metadata: Option<Metadata>) -> Self {
        Self { entry: listed.number, path: listed.path.clone(), source, metadata }
    }
}

/// A directory that gets its mode and time when all its entries have an outcome.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    /// `None` if the directory keeps its own.
    pub(crate) metadata: Option<Metadata>,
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
