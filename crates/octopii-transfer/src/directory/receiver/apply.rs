//! Carries out the decisions of the rules. A dry run only returns verdicts. All methods block.
//!
//! Directories, corrections and links that count as unchanged take effect at once. New entries wait
//! under hidden names for the next [`commit`], and so does the [`removal`] of a directory in their
//! way. Other removals wait for the end of the transfer.

pub(super) mod commit;
pub(super) mod directories;
mod directory_mode;
pub(super) mod open_dir;
pub(super) mod page;
pub(super) mod parallel;
pub(super) mod removal;
pub(super) mod requests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{DirHandle, EntryKind, OpenMode, Vfs};

use self::open_dir::{DirState, OpenDir};
use self::page::{ContentlessEntry, ContentlessSource, DeferredWork, PageResult, ReplacedDir};
use self::requests::FileRequester;
use super::destination::TreeDestination;
use super::failure::{EntryFailure, failed};
use super::hard_link::{HardLinkTargets, PendingHardLink};
use super::manifest::ManifestOrder;
use super::metadata::Metadata;
use super::requested::{BasisFile, RequestedFile};
use super::rules::snapshots::below_top;
use super::rules::{Action, Decision, EntryPlace, RuleSettings};
use super::unlisted::UnlistedPaths;
use crate::FailureReason;
use crate::directory::overlap::SourceOverlap;
use crate::directory::protocol::{EntryVerdict, OpenMessage};
use crate::receiver::state::ReceiverState;
use crate::receiver::write::layout::StagedFileLayout;

/// The changes of one transfer to its directory.
pub(crate) struct DecisionApplier {
    vfs: Arc<dyn Vfs>,
    open: Arc<OpenMessage>,
    pub(super) to: TreeDestination,
    pub(super) conventions: RuleSettings,
    pub(super) requests: FileRequester,
    pub(super) link_targets: Arc<HardLinkTargets>,
    /// The entries to remove.
    pub(super) extras: UnlistedPaths,
    pub(super) overlap: Arc<SourceOverlap>,
    /// The directories whose end has not arrived, from the root on.
    dirs: Vec<OpenDir>,
    /// The directory `/`, because a hard link needs both names below one handle.
    top: Option<DirHandle>,
}

/// Why an action has not worked.
enum ActionError {
    /// Another action can still work.
    OfAction(EntryFailure),
    /// The entry fails.
    OfEntry(EntryFailure),
}

impl From<EntryFailure> for ActionError {
    fn from(failure: EntryFailure) -> Self {
        Self::OfEntry(failure)
    }
}

impl DecisionApplier {
    pub(super) fn new(
        service: &Arc<ReceiverState>,
        open: Arc<OpenMessage>,
        to: TreeDestination,
        conventions: RuleSettings,
        link_targets: Arc<HardLinkTargets>,
    ) -> Self {
        Self {
            vfs: Arc::clone(&service.vfs),
            requests: FileRequester::new(Arc::clone(service), to.limits.bytes, &open),
            overlap: Arc::default(),
            open,
            to,
            conventions,
            link_targets,
            extras: UnlistedPaths::default(),
            dirs: Vec::new(),
            top: None,
        }
    }

    /// Returns the policy's limit for the number of entries.
    pub(super) fn max_entries(&self) -> u64 {
        self.to.limits.entries
    }

    /// Carries out the best action of `decision` that works. Adds the work that must wait to
    /// `page`.
    pub(super) fn carry_out(
        &mut self,
        place: &EntryPlace<'_>,
        decision: &mut dyn Decision,
        page: &mut PageResult,
    ) -> Result<EntryVerdict, EntryFailure> {
        loop {
            match self.attempt(place, decision.action(), page) {
                Ok(verdict) => return Ok(verdict),
                Err(ActionError::OfEntry(failure)) => return Err(failure),
                Err(ActionError::OfAction(failure)) => {
                    let has_another = decision.fall_back();
                    if !has_another {
                        return Err(failure);
                    }
                }
            }
        }
    }

    fn attempt(
        &mut self,
        place: &EntryPlace<'_>,
        action: Action,
        page: &mut PageResult,
    ) -> Result<EntryVerdict, ActionError> {
        let is_new_entry = matches!(
            action,
            Action::Request { .. }
                | Action::Create { .. }
                | Action::LinkToEarlier { .. }
                | Action::LinkToExisting { .. }
        );
        let in_the_way = if is_new_entry {
            self.directory_in_the_way(place).map_err(ActionError::OfAction)?
        } else {
            None
        };
        if is_new_entry && !place.is_new {
            place.root.predict_creation(&place.listed.path).map_err(failed("creating it"))?;
        }
        let has_own_inode =
            matches!(action, Action::Request { .. } | Action::Create { .. } | Action::Enter { .. });
        // An older version that has further names keeps its inode.
        let frees_none = || match place.found() {
            Ok(Some(old)) => old.links > 1 && old.attributes.kind != EntryKind::Directory,
            found => found.is_ok(),
        };
        if has_own_inode && !place.listed.is_root() && frees_none() {
            self.requests.take_inode(place.root, &place.listed.path)?;
        }
        let is_correction = matches!(action, Action::Keep { correction: Some(_) });
        if is_new_entry || is_correction || matches!(action, Action::LinkUnchanged { .. }) {
            place.root.prepare_change().map_err(failed("storing the owner of its directory"))?;
        }
        let verdict = match action {
            Action::Skip => EntryVerdict::Noted,
            Action::Look => {
                self.pass_over(place.listed, DirState::Imagined);
                EntryVerdict::Noted
            }
            Action::Enter { setter, prunes } => {
                self.enter(place, setter, prunes)?;
                EntryVerdict::Noted
            }
            Action::Keep { correction } => {
                self.keep(place, correction)?;
                EntryVerdict::Unchanged
            }
            Action::LinkUnchanged { original } => {
                self.link_at_once(place, &original)?;
                EntryVerdict::Unchanged
            }
            Action::Request { metadata, basis, layout } => {
                self.request(place, metadata, basis, layout)?;
                EntryVerdict::Wanted
            }
            Action::Create { .. }
            | Action::LinkToEarlier { .. }
            | Action::LinkToExisting { .. }
                if self.open.dry_run =>
            {
                EntryVerdict::Wanted
            }
            Action::Create { node, metadata } => {
                page.nodes.push(ContentlessEntry::new(
                    place.listed,
                    ContentlessSource::Manifest(node),
                    metadata,
                ));
                EntryVerdict::Wanted
            }
            Action::LinkToEarlier { first, first_path } => {
                self.defer_link(place, first, first_path, page)
            }
            Action::LinkToExisting { original, correction } => {
                let hidden = self.stage_link(place, &original).map_err(not_linked)?;
                if let Some(metadata) = correction {
                    metadata.set_inode(
                        || self.top()?.open_inode(below_top(&original)),
                        &place.listed.path,
                    );
                }
                page.nodes.push(ContentlessEntry::new(
                    place.listed,
                    ContentlessSource::Staged(hidden),
                    None,
                ));
                EntryVerdict::Linked
            }
        };
        page.in_the_way.extend(in_the_way.map(|dir| (place.listed.number, dir)));
        Ok(verdict)
    }

    /// Returns the directory that has the name of a new entry. It stays until that entry has
    /// arrived.
    fn directory_in_the_way(
        &self,
        place: &EntryPlace<'_>,
    ) -> Result<Option<ReplacedDir>, EntryFailure> {
        if place.found()?.is_none_or(|found| found.attributes.kind != EntryKind::Directory) {
            return Ok(None);
        }
        let dir = ReplacedDir::new(place.root, &place.listed.path);
        if !dir.is_empty && !self.open.delete {
            return Err(EntryFailure::new(FailureReason::NameConflict, self.conventions.not_empty));
        }
        Ok(Some(dir))
    }

    fn keep(
        &self,
        place: &EntryPlace<'_>,
        correction: Option<Metadata>,
    ) -> Result<(), ActionError> {
        if self.open.dry_run {
            return Ok(());
        }
        let root = place.root;
        let path = &place.listed.path;
        match correction {
            Some(metadata) if metadata.archived.is_some() => {
                let is_set = metadata.set_inode(|| root.base.open_inode(path), path);
                if !is_set {
                    return Err(ActionError::OfAction(EntryFailure::new(
                        FailureReason::Io,
                        "its metadata is not accessible",
                    )));
                }
            }
            Some(metadata) => {
                let set = metadata.set_in_place(&*root.base, path, false, &root.warnings);
                set.map_err(failed("setting its mode and time"))?;
            }
            None => {}
        }
        // Another program can have written the file just now.
        if place.listed.is_file() && root.syncs_each() {
            root.base.sync_entry(path).map_err(failed("syncing")).map_err(ActionError::OfAction)?;
        }
        Ok(())
    }

    fn request(
        &mut self,
        place: &EntryPlace<'_>,
        metadata: Metadata,
        basis: Option<BasisFile>,
        layout: StagedFileLayout,
    ) -> Result<(), EntryFailure> {
        if self.open.dry_run && !self.conventions.predicts_space {
            return Ok(());
        }
        let freed = match place.found()? {
            Some(old) if old.links <= 1 && old.attributes.kind != EntryKind::Directory => {
                old.attributes.len
            }
            _ => 0,
        };
        let listed = place.listed;
        let file = RequestedFile {
            path: listed.path.clone(),
            size: listed.size(),
            digest: listed.digest(),
            metadata,
            has_grown: false,
            layout,
            basis,
        };
        self.requests.request(place.root, listed.number, file, freed)
    }

    /// Has the commit after its first name create a hard link.
    fn defer_link(
        &self,
        place: &EntryPlace<'_>,
        first: u64,
        first_path: PathBuf,
        page: &mut PageResult,
    ) -> EntryVerdict {
        let listed = place.listed;
        let link = PendingHardLink {
            entry: listed.number,
            path: listed.path.clone(),
            depth: listed.depth,
            first,
            first_path,
            link_targets: Arc::clone(&self.link_targets),
            rules: Arc::clone(place.archive),
            allows_links: self.to.links,
        };
        page.deferred.push(DeferredWork::HardLink(link, place.root.staging.beside(&listed.path)));
        match self.conventions.order {
            ManifestOrder::ByName => EntryVerdict::Wanted,
            // This sender does not know that the entry is a hard link, and would send its content.
            ManifestOrder::DirectoriesLast => EntryVerdict::Linked,
        }
    }

    /// Gives `original` the name of the entry. The end of the directory makes that durable.
    fn link_at_once(&mut self, place: &EntryPlace<'_>, original: &Path) -> Result<(), ActionError> {
        if self.open.dry_run {
            return Ok(());
        }
        let EntryPlace { root, listed, .. } = place;
        let hidden = self.stage_link(place, original).map_err(|e| {
            let kind = e.kind();
            let warning = format!("the receiver stored a copy in place of a hard link: {kind}");
            root.warnings.add(&listed.path, &warning);
            not_linked(e)
        })?;
        let renamed = root.publisher.publish(&root.base, &hidden, &listed.path);
        // A rename keeps both names if they belong to one file.
        root.staging.discard(&hidden);
        renamed.map_err(ActionError::OfAction)
    }

    /// Gives `original` a hidden name beside the entry, and returns that name.
    fn stage_link(&mut self, place: &EntryPlace<'_>, original: &Path) -> io::Result<PathBuf> {
        let EntryPlace { root, listed, .. } = place;
        let top = self.top()?;
        let hidden = root.staging.beside(&listed.path);
        if listed.is_file() && root.syncs_each() {
            // Another program can have written the original just now.
            top.open(below_top(original), OpenMode::Read)?.sync_all()?;
        }
        top.create_hard_link(below_top(&root.staging.absolute(&hidden)), below_top(original))?;
        Ok(hidden)
    }

    fn top(&mut self) -> io::Result<&DirHandle> {
        match &mut self.top {
            Some(top) => Ok(top),
            unopened => Ok(unopened.insert(self.vfs.open_dir(Path::new("/"))?)),
        }
    }
}

fn not_linked(error: io::Error) -> ActionError {
    ActionError::OfAction(failed("making a hard link")(error))
}
