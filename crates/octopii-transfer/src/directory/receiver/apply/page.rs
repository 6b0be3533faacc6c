//! The result of checking a page: verdicts, and the work that follows from them.

use std::path::{Path, PathBuf};

use crate::directory::protocol::{EntryResult, EntryVerdict};
use crate::directory::receiver::failure::{EntryFailure, UnreportedOutcome};
use crate::directory::receiver::hard_link::PendingHardLink;
use crate::directory::receiver::manifest::IncomingEntry;
use crate::directory::receiver::metadata::Metadata;
use crate::directory::receiver::rules::LinkOrSpecial;
use crate::directory::receiver::target_dir::TargetDir;

/// Result for one page.
#[derive(Debug, Default)]
pub(crate) struct PageResult {
    pub(crate) first: u64,
    pub(crate) verdicts: Vec<EntryVerdict>,
    pub(crate) nodes: Vec<ContentlessEntry>,
    pub(crate) deferred: Vec<DeferredWork>,
    /// Directories that wanted entries replace, by the number of the entry.
    pub(crate) in_the_way: Vec<(u64, ReplacedDir)>,
    /// Entries that already have an outcome.
    pub(crate) settled: Vec<SettledEntry>,
    /// Entries of which only the metadata changes.
    pub(crate) corrected: Vec<(u64, PathBuf)>,
}

/// An entry with its outcome.
#[derive(Debug)]
pub(crate) struct SettledEntry {
    pub(crate) entry: u64,
    /// Path below the base.
    pub(crate) path: PathBuf,
    pub(crate) outcome: UnreportedOutcome,
}

impl SettledEntry {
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
pub(crate) struct ContentlessEntry {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    pub(crate) source: ContentlessSource,
    pub(crate) metadata: Option<Metadata>,
}

#[derive(Debug)]
pub(crate) enum ContentlessSource {
    Manifest(LinkOrSpecial),
    /// A hard link that exists under this hidden path.
    Staged(PathBuf),
}

impl ContentlessEntry {
    pub(super) fn new(
        listed: &IncomingEntry,
        source: ContentlessSource,
        metadata: Option<Metadata>,
    ) -> Self {
        Self { entry: listed.number, path: listed.path.clone(), source, metadata }
    }
}

/// A directory that gets its mode and time when all its entries have an outcome.
#[derive(Debug)]
pub(crate) struct PendingDirMetadata {
    pub(crate) entry: u64,
    pub(crate) path: PathBuf,
    /// `None` if the directory keeps its own.
    pub(crate) metadata: Option<Metadata>,
    /// Whether it has existed before, and so can have its mode and time already.
    pub(crate) is_existing: bool,
}

/// A directory that a wanted entry replaces.
#[derive(Debug)]
pub(crate) struct ReplacedDir {
    pub(crate) path: PathBuf,
    /// Abandoned staging directories do not count.
    pub(crate) is_empty: bool,
}

impl ReplacedDir {
    pub(super) fn new(root: &TargetDir, path: &Path) -> Self {
        let is_empty = root.staging.unused_dir(path).is_some();
        Self { path: path.to_owned(), is_empty }
    }
}

/// Work that waits until all earlier entries have their names.
#[derive(Debug)]
pub(crate) enum DeferredWork {
    Close(PendingDirMetadata),
    /// A hard link, and its hidden path.
    HardLink(PendingHardLink, PathBuf),
}

impl DeferredWork {
    pub(crate) fn entry(&self) -> u64 {
        match self {
            Self::Close(closing) => closing.entry,
            Self::HardLink(link, _) => link.entry,
        }
    }
}
