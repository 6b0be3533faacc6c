//! Enters and leaves the directories of a manifest.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::{Attributes, EntryKind};

use super::DecisionApplier;
use super::directory_mode::{self, limited};
use super::open_dir::{DirState, OpenDir};
use super::page::{DeferredWork, PageResult, PendingDirMetadata, SettledEntry};
use crate::directory::path::MAX_DEPTH;
use crate::directory::protocol::EntryVerdict;
use crate::directory::receiver::failure::{EntryFailure, failed};
use crate::directory::receiver::hidden_files::probe::NameSimilarity;
use crate::directory::receiver::manifest::{DirEnd, IncomingEntry, ListedKind, ManifestItem};
use crate::directory::receiver::metadata::{Metadata, SetMetadata, is_unfinished};
use crate::directory::receiver::rules::EntryPlace;
use crate::directory::receiver::target_dir::TargetDir;
use crate::receiver::write::archived::ArchiveRules;
use crate::receiver::write::inode::SET_GROUP_ID;
use crate::receiver::write::protection::STICKY;
use crate::{EntryOutcome, Existing, FailureReason, TransferError};

/// The warning about a resumed directory under the policies `skip` and `refuse`. Version 0.1.6
/// matches it byte for byte, to print it.
const NOT_PRUNED: &str =
    "nothing is deleted from an existing directory under `--existing skip` or `refuse`";

/// What its directory knows about an entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ParentContext {
    pub(crate) parent: DirState,
    /// Whether the receiver has listed the directory, and has not seen this name.
    pub(crate) is_absent: bool,
    /// How the name resembles earlier ones.
    pub(crate) similar: NameSimilarity,
}

impl DecisionApplier {
    /// Enters the root of a manifest that has no entry for it.
    pub(crate) fn enter_unlisted_root(&mut self, root: &TargetDir) -> io::Result<()> {
        let mut dir = self.open_root(root);
        self.begin_pruning(root, &mut dir)?;
        self.dirs.push(dir);
        Ok(())
    }

    /// Notes the mode of the source of that root.
    pub(crate) fn note_root_mode(
        &mut self,
        root: &TargetDir,
        mode: u32,
    ) -> Result<(), EntryFailure> {
        match self.dirs.first_mut() {
            Some(dir) if !root.is_shared() => note_source_mode(root, dir, mode, self.open.dry_run),
            _ => Ok(()),
        }
    }

    /// Takes from an entry the permissions that its directory should have denied.
    pub(crate) fn withhold_permissions(&self, item: &mut ManifestItem) {
        let mut dirs = self.dirs.iter().rev();
        let (parent, mode, inode) = match item {
            ManifestItem::End(DirEnd { stated, .. }) => {
                (dirs.nth(1), Some(&mut stated.mode), &mut stated.inode)
            }
            ManifestItem::Entry(IncomingEntry { content, inode, .. }) => match content {
                ListedKind::File { mode, .. } => (dirs.next(), Some(mode), inode),
                ListedKind::Directory { mode, .. } => (dirs.next(), mode.as_mut(), inode),
                _ => return,
            },
        };
        let withheld = parent.map_or(0, |parent| parent.withheld);
        for mode in mode.into_iter().chain(inode.as_mut().map(|inode| &mut inode.mode)) {
            *mode &= !withheld;
        }
    }

    /// Notes that the source has an entry, so that nothing under its name is removed.
    pub(crate) fn begin_entry(
        &mut self,
        root: &TargetDir,
        listed: &IncomingEntry,
    ) -> Result<ParentContext, TransferError> {
        let Some(parent) = self.dirs.last_mut() else {
            return Ok(ParentContext {
                parent: state_of(root),
                is_absent: false,
                similar: NameSimilarity::default(),
            });
        };
        let is_absent = parent.tick_off(&listed.name, &mut self.extras)?;
        Ok(ParentContext {
            parent: parent.state,
            is_absent,
            similar: parent.similar.add(&listed.name),
        })
    }

    /// Notes that the entry exists under a name that the listing lacks. Nothing beside it is then
    /// removed.
    pub(crate) fn note_alias(&mut self, listed: &IncomingEntry) {
        self.dirs[listed.depth].has_alias = true;
    }

    /// Notes the verdict on an entry. A directory that no action has entered is passed over.
    pub(crate) fn end_entry(&mut self, listed: &IncomingEntry, verdict: &EntryVerdict) {
        self.pass_over(listed, DirState::Refused);
        let changes_parent = match listed.is_directory() {
            true => self.dirs.last().is_some_and(|own| own.state == DirState::Fresh),
            false => matches!(verdict, EntryVerdict::Wanted | EntryVerdict::Linked),
        };
        if changes_parent {
            self.dirs[listed.depth].found_time = None;
        }
    }

    /// Follows the manifest into a directory without entering it. Does nothing for another entry,
    /// or an entered directory.
    pub(super) fn pass_over(&mut self, listed: &IncomingEntry, state: DirState) {
        let above = if listed.is_root() { 0 } else { listed.depth + 1 };
        if listed.is_directory() && self.dirs.len() == above {
            self.dirs.push(OpenDir::new(listed.path.clone(), state, &self.extras));
        }
    }

    pub(super) fn enter(
        &mut self,
        place: &EntryPlace<'_>,
        setter: Option<Arc<dyn SetMetadata>>,
        prunes: bool,
    ) -> Result<(), EntryFailure> {
        let EntryPlace { root, listed, .. } = place;
        let mut dir =
            if listed.is_root() { self.open_root(root) } else { self.create_or_open(place)? };
        if let ListedKind::Directory { mode: Some(mode), .. } = listed.content {
            note_source_mode(root, &mut dir, mode, self.open.dry_run)?;
        }
        if !self.open.dry_run
            && let Some(setter) = &setter
            && let Some(inode) = &listed.inode
        {
            setter.prepare_directory(root.base.open_inode(&listed.path), inode);
        }
        dir.setter = setter;
        let listing = if prunes { self.begin_pruning(root, &mut dir) } else { Ok(()) };
        if listing.is_ok() || !self.conventions.needs_listing {
            self.dirs.push(dir);
        }
        listing.map_err(failed("listing it"))
    }

    /// Ends the innermost directory. It gets its metadata when all its entries have an outcome.
    pub(crate) fn leave(
        &mut self,
        root: &TargetDir,
        archive: &Arc<ArchiveRules>,
        end: DirEnd,
        page: &mut PageResult,
    ) -> Result<EntryVerdict, TransferError> {
        let mut dir =
            self.dirs.pop().ok_or(TransferError::Protocol("more ends than directories"))?;
        dir.end_pruning(&root.base, end.is_incomplete, &mut self.extras)?;
        // It can be empty, so that nothing else shows the difference.
        if matches!(dir.state, DirState::Fresh | DirState::Imagined) && root.only_compares() {
            page.corrected.push((end.number, root.within(&dir.path).to_owned()));
        }
        if matches!(dir.state, DirState::Refused | DirState::Imagined) {
            return Ok(EntryVerdict::Noted);
        }
        let mut metadata = Metadata::new(archive, &dir.path, end.stated, dir.setter.clone());
        metadata.mode |= dir.special | self.conventions.directory_mode;
        if let Some(precedence) = root.precedence
            && metadata.archived.is_none()
        {
            let own = dir.found_mode.filter(|mode| !precedence.modes && !is_unfinished(*mode));
            metadata.mode = limited(metadata.mode, own.unwrap_or(0o777));
        }
        // The root of a bundle is no copy of the source's directory.
        let is_copy = !root.is_shared() || dir.setter.is_some();
        // Rules with a setter report their own changes.
        if is_copy && dir.setter.is_none() && dir.is_corrected(root, &metadata) {
            page.corrected.push((end.number, root.within(&dir.path).to_owned()));
        }
        if self.open.dry_run {
            page.settled.push(SettledEntry {
                entry: end.number,
                path: dir.path,
                outcome: Ok(EntryOutcome::Directory),
            });
        } else {
            let is_existing = dir.state == DirState::Existing;
            page.deferred.push(DeferredWork::Close(PendingDirMetadata {
                entry: end.number,
                path: dir.path,
                metadata: is_copy.then_some(metadata),
                is_existing,
            }));
        }
        Ok(EntryVerdict::Wanted)
    }

    fn begin_pruning(&self, root: &TargetDir, dir: &mut OpenDir) -> io::Result<()> {
        if !self.open.delete || dir.state != DirState::Existing {
            return Ok(());
        }
        // What the source lacks can be the work of the receiver's user.
        if matches!(self.to.existing, Existing::Skip | Existing::Refuse) {
            if root.staging.was_interrupted {
                root.warnings.add_by_name(&root.path, NOT_PRUNED);
            }
            return Ok(());
        }
        dir.begin_pruning(root.base.list(&dir.path)?, self.conventions.order);
        Ok(())
    }

    fn open_root(&self, root: &TargetDir) -> OpenDir {
        match root.base.attributes(&root.path) {
            Ok(found) => self.open_dir(&root.path, state_of(root), &found),
            // In a dry run, a new root does not exist.
            Err(_) => OpenDir::new(root.path.clone(), state_of(root), &self.extras),
        }
    }

    fn open_dir(&self, path: &Path, state: DirState, found: &Attributes) -> OpenDir {
        let mut dir = OpenDir::new(path.to_owned(), state, &self.extras);
        // A directory of the copy can have a setgid or sticky bit of its own. The sticky bit of an
        // unfinished directory is only a part of its mark.
        let kept = if is_unfinished(found.mode) { SET_GROUP_ID } else { SET_GROUP_ID | STICKY };
        dir.special = found.mode & kept;
        if state == DirState::Existing {
            dir.found_mode = Some(found.mode);
            dir.found_time = Some(found.modified);
        }
        dir
    }

    fn create_or_open(&self, place: &EntryPlace<'_>) -> Result<OpenDir, EntryFailure> {
        let root = place.root;
        let IncomingEntry { path, depth, .. } = place.listed;
        let limit = self.to.limits.depth.min(MAX_DEPTH);
        if *depth >= limit {
            let why = format!("the receiver accepts at most {limit} nested directories");
            return Err(EntryFailure::new(FailureReason::Limit, why));
        }
        let Some(found) = self.create(place)? else {
            let mut dir = OpenDir::new(path.clone(), DirState::Fresh, &self.extras);
            // A new directory inherits this bit.
            dir.special = self.dirs[*depth].special & SET_GROUP_ID;
            return Ok(dir);
        };
        if self.overlap.is_source(&found) {
            let why = "the copy of this directory would overwrite the source directory: choose \
                 another destination";
            return Err(EntryFailure::new(FailureReason::NameConflict, why));
        }
        root.enter(path, &found).map_err(failed("opening it"))?;
        Ok(self.open_dir(path, DirState::Existing, &found))
    }

    /// Creates a directory, also in place of a file or a link. Returns the attributes of a
    /// directory that exists already.
    fn create(&self, place: &EntryPlace<'_>) -> Result<Option<Attributes>, EntryFailure> {
        let base = place.base();
        let path = &place.listed.path;
        // In a dry run, a file can still have the name of the directory above.
        if self.open.dry_run && place.is_new {
            return Ok(None);
        }
        let create = || match place.root.precedence {
            Some(_) => base.create_unfinished_dir(path),
            None => base.create_dir(path),
        };
        match create().and_then(|()| place.root.predict_creation(path)) {
            Ok(()) => return Ok(None),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(failed("creating the directory")(e)),
        }
        let found = base.status(path).map_err(failed("reading its metadata"))?;
        if found.attributes.kind == EntryKind::Directory {
            return Ok(Some(found.attributes));
        }
        place.found.get_or_init(|| Some(found));
        // In a new directory, the file system has taken two names of the source for one.
        if place.is_new {
            return Err(EntryFailure::new(
                FailureReason::NameConflict,
                "the name exists and is not a directory",
            ));
        }
        if !self.open.dry_run {
            if !place.root.publisher.keep_edit(base, None, path)? {
                base.remove_file(path).map_err(failed("removing the file with this name"))?;
            }
            create().map_err(failed("creating the directory"))?;
        }
        Ok(None)
    }
}

fn note_source_mode(
    root: &TargetDir,
    dir: &mut OpenDir,
    mode: u32,
    is_dry_run: bool,
) -> Result<(), EntryFailure> {
    dir.special |= mode & STICKY;
    let is_wider =
        dir.found_mode.is_some_and(|found| (found & !mode & 0o077 | mode & !found & STICKY) != 0);
    if is_wider && !is_dry_run {
        dir.withheld = directory_mode::close(root, &dir.path, mode)?;
    }
    Ok(())
}

fn state_of(root: &TargetDir) -> DirState {
    if root.fresh { DirState::Fresh } else { DirState::Existing }
}
