//! Decides what becomes of one entry. A decision changes none of the user's entries, only hidden
//! files of the rules.
//!
//! [`mirror`] has the rules of `send` and `get`, and [`release`] varies them. `octopii rsync`
//! brings its own.

pub(super) mod bundle;
pub(super) mod edits;
pub(super) mod mirror;
pub(super) mod release;
pub(super) mod snapshots;
mod trials;
pub(super) mod types;

use std::cell::OnceCell;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use octopii_vfs::{DirHandle, SpecialFile, Status};

pub use self::snapshots::open_snapshot;
use super::failure::{EntryFailure, failed};
use super::manifest::{IncomingEntry, ManifestOrder};
use super::metadata::{ListedMetadata, Metadata, SetMetadata};
use super::requested::BasisFile;
use super::target_dir::TargetDir;
use crate::directory::hash::hash_file;
use crate::protocol::inode::Inode;
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::write::archived::ArchiveRules;
use crate::receiver::write::layout::StagedFileLayout;

/// The rules that a policy chooses for a transfer.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum RuleSet {
    /// The directory becomes a copy of its source.
    #[default]
    Mirror,
    /// The directory is a version of a release.
    Release,
    /// The entries are single files for a shared root.
    Bundle(Arc<dyn AcceptedNames>),
    /// The application decides.
    Custom(Arc<dyn ReceiveRules>),
}

/// Decides which files a bundle can contain.
pub trait AcceptedNames: Send + Sync + fmt::Debug {
    /// Returns whether the sender may store a file with this name. If it arrives, it has this
    /// `size` and `digest`.
    fn accepts(&self, name: &OsStr, size: u64, digest: crate::Digest) -> bool;
}

/// Decides about the entries of a transfer. Paths are below the base. All methods can block.
pub trait ReceiveRules: Send + Sync + fmt::Debug {
    /// Returns what holds for all entries.
    fn conventions(&self) -> RuleSettings;

    /// Decides about an entry, in the order of the manifest. The receiver has checked its name.
    fn decide<'a>(
        &'a self,
        listed: &'a IncomingEntry,
        place: &'a EntryPlace<'a>,
    ) -> Result<Box<dyn Decision + 'a>, EntryFailure>;

    /// Called when an entry is durable, is left out, or has failed. A directory only needs to be
    /// open.
    fn settle(&self, _entry: u64, _has_failed: bool) {}

    /// Called when all entries are settled, before the removal of those that the source lacks. Once
    /// `is_stopped` returns true, no further entry may change.
    fn finish(&self, _is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        Ok(())
    }

    /// Returns the older snapshot in which the search for moved files looks, in place of the
    /// destination.
    fn first_snapshot(&self) -> Option<DirHandle> {
        None
    }

    /// Returns whether that search may look at an entry, and into a directory. `path` is below the
    /// root.
    fn is_searched(&self, _path: &Path, _is_directory: bool) -> bool {
        true
    }

    /// Returns whether an entry that the source lacks must stay. `is_inner` is set inside a removed
    /// directory.
    fn protects(&self, _base: &DirHandle, _path: &Path, _found: &Status, _is_inner: bool) -> bool {
        false
    }

    /// Calls `remove` and returns true, unless the entry must stay.
    fn remove(
        &self,
        _path: &Path,
        _found: &Status,
        remove: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        remove().map(|()| true)
    }
}

/// What a set of rules says about a whole transfer. The default is that of a mirror.
#[derive(Debug, Clone, Copy)]
pub struct RuleSettings {
    /// Order of the manifest, and of the removals.
    pub order: ManifestOrder,
    /// Permission bits that every directory gets.
    pub directory_mode: u32,
    /// Whether the entries of a failed directory fail one by one. Otherwise, they have no outcome.
    pub fails_content_of_failed: bool,
    /// Whether a directory fails with its content if the entries to remove cannot be listed.
    pub needs_listing: bool,
    /// Whether an entry fails if the file system has it under another spelling. Only a transfer
    /// that removes finds that out.
    pub refuses_aliases: bool,
    /// Whether a dry run checks the limits and the free space.
    pub predicts_space: bool,
    /// Whether a moved file can have another time.
    pub finds_moved_by_size: bool,
    /// Whether a transfer that removes entries can link a moved file, if its copy does not fit.
    pub links_moved: bool,
    /// Whether the new versions get their names only in [`ReceiveRules::finish`]. A full disk then
    /// fails the whole transfer.
    pub updates_together: bool,
    /// The directories that get their time back after a removal from them.
    pub restored_times: RestoredTimes,
    /// Message for an entry that has the name of a directory with content.
    pub not_empty: &'static str,
}

/// See [`RuleSettings::restored_times`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestoredTimes {
    /// Also those that the source lacks, and that stay for a protected entry.
    All,
    /// Those in the manifest.
    Listed,
    /// No directory.
    None,
}

/// The decision about one entry.
///
/// The file system can refuse a hard link or a correction, and only the attempt shows that. A
/// decision therefore has a best action, and can fall back to further ones.
pub trait Decision {
    /// Returns the best action that has not been refused.
    fn action(&self) -> Action;

    /// Gives that action up. Returns false if there is no other, so that the entry fails.
    fn fall_back(&mut self) -> bool {
        false
    }

    /// Called once, after the last attempt.
    fn confirm(&mut self) {}

    /// Returns whether the action has changed only the metadata, and the receiver must report that.
    fn is_correction(&self) -> bool {
        false
    }
}

/// What the receiver does with an entry.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Action {
    /// Leaves the entry out, with all that it contains. It has no outcome.
    Skip,
    /// Like `Skip`, but the rules see the content of a directory, as if it were new. They can only
    /// skip that too. For any other entry, this is `Skip`.
    Look,
    /// Creates or enters the directory. If it `prunes`, the receiver removes what the source lacks
    /// in it. Without a `setter`, the directory gets the metadata that its end states.
    Enter { setter: Option<Arc<dyn SetMetadata>>, prunes: bool },
    /// Keeps the existing entry, with a `correction` of its metadata.
    Keep { correction: Option<Metadata> },
    /// Requests the content of a file. A `basis` can supply it, or parts of it.
    Request { metadata: Metadata, basis: Option<BasisFile>, layout: StagedFileLayout },
    /// Creates an entry without content.
    Create { node: LinkOrSpecial, metadata: Option<Metadata> },
    /// Makes the entry a further name of the earlier entry `first`, as soon as that has arrived at
    /// `first_path`.
    LinkToEarlier { first: u64, first_path: PathBuf },
    /// Makes the entry a further name of `original`, an absolute path without links. It gets its
    /// name with the next commit, and counts as stored.
    LinkToExisting { original: PathBuf, correction: Option<Metadata> },
    /// The same, but the entry gets its name at once, and counts as unchanged.
    LinkUnchanged { original: PathBuf },
}

/// An entry that the receiver creates from the manifest alone.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum LinkOrSpecial {
    /// A symbolic link with its target.
    Link(Vec<u8>),
    /// A pipe, a socket or a device.
    Special(SpecialFile),
}

/// The place of a listed entry at the receiver.
pub struct EntryPlace<'a> {
    pub(super) root: &'a TargetDir,
    pub(super) listed: &'a IncomingEntry,
    /// Whether the directory of the entry has not existed before this transfer, so that it contains
    /// nothing else.
    pub(super) is_new: bool,
    pub(super) archive: &'a Arc<ArchiveRules>,
    pub(super) activity: &'a TransferActivity,
    pub(super) found: OnceCell<Option<Status>>,
}

impl EntryPlace<'_> {
    /// Returns the directory at which paths begin.
    pub fn base(&self) -> &DirHandle {
        &self.root.base
    }

    /// Returns what the receiver has under the name. Looks only once.
    pub fn found(&self) -> Result<Option<Status>, EntryFailure> {
        if self.is_new {
            return Ok(None);
        }
        if let Some(found) = self.found.get() {
            return Ok(*found);
        }
        let found = match self.base().status(&self.listed.path) {
            Ok(found) => Some(found),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(failed("reading its metadata")(e)),
        };
        Ok(*self.found.get_or_init(|| found))
    }

    /// Returns whether the file at `path` in `dir` has the SHA-256 that the sender has stated for
    /// the entry.
    pub fn has_digest(&self, dir: &DirHandle, path: &Path) -> bool {
        let Some(stated) = self.listed.digest() else { return false };
        hash_file(dir, path, self.listed.size(), &|| self.activity.work())
            .is_ok_and(|own| own == stated)
    }

    /// Returns the metadata that `setter` derives from the `source` of the entry.
    pub fn metadata(&self, source: &Inode, setter: Arc<dyn SetMetadata>) -> Metadata {
        Metadata::new(
            self.archive,
            &self.listed.path,
            ListedMetadata::of_inode(source.clone()),
            Some(setter),
        )
    }
}

impl Decision for Action {
    fn action(&self) -> Action {
        self.clone()
    }
}

impl Default for RuleSettings {
    fn default() -> Self {
        Self {
            order: ManifestOrder::ByName,
            directory_mode: 0,
            fails_content_of_failed: true,
            needs_listing: true,
            refuses_aliases: true,
            predicts_space: true,
            finds_moved_by_size: false,
            links_moved: true,
            updates_together: false,
            restored_times: RestoredTimes::All,
            not_empty: "a directory with this name exists and is not empty: to replace that \
                 directory, use the option `--delete`",
        }
    }
}
