//! The decision about one entry. It changes no file: the receiver carries its action out.

use std::sync::Arc;

use octopii_files::internal::releases::MARKER as RELEASE_MARKER;
use octopii_transfer::FailureReason;
use octopii_transfer::internal::rules::{
    Action, BasisFile, Decision, EntryFailure, Metadata, StagedFileLayout,
};

use super::choice::{ContentChoice, ExistingCopies};
use super::context::EntryContext;
use super::entry::{EntryAtDestination, EntryLookup};
use super::hard_links::{FirstName, HardLinkKey, HardLinkRole, ReusedName, ScannedName};
use super::itemize::ItemizedLine;
use super::skip::should_skip;
use super::{Destination, DestinationState, PendingChange, TransferPass};
use crate::change::Change;
use crate::change::flags::{EntryClass, UpdateKind};
use crate::layers::in_place::InPlaceLayer;
use crate::source::is_same_file;

/// The decision about an entry that is neither a directory nor a further name. It is recorded only
/// after the receiver has tried it, because the file system can refuse a hard link.
pub(super) struct ContentDecision<'a> {
    context: EntryContext<'a>,
    /// Set if further names will follow.
    key: Option<HardLinkKey>,
    /// Number of choices that have not worked.
    refused: usize,
    /// Set if new content goes into the existing file.
    in_place: Option<Arc<InPlaceLayer>>,
}

pub(super) enum EntryDecision<'a> {
    /// The only action, which is recorded already.
    Final(Action),
    Tentative(Box<ContentDecision<'a>>),
}

impl Destination {
    pub(super) fn decide_entry<'a>(
        &'a self,
        entry: EntryAtDestination<'a>,
        lookup: &'a dyn EntryLookup,
    ) -> Result<EntryDecision<'a>, EntryFailure> {
        let options = self.options();
        let state = &mut *self.state.lock();
        self.check_requested(&entry)?;

        let key = if options.hard_links && !entry.is_directory() {
            HardLinkKey::of(&entry)
        } else {
            None
        };
        // A name that the options skip must keep its content too.
        let scans_names =
            state.pass != TransferPass::Copy && options.inplace && entry.class == EntryClass::File;
        if scans_names && let Some(found) = entry.occupant_of_its_class() {
            state.multi_link_files.note(&found, key.clone());
        }

        if let Some(reason) = should_skip(&self.rules, &entry) {
            let notice = if state.pass == TransferPass::Copy {
                reason.notice(options, &entry)
            } else {
                None
            };
            return Ok(self.conclude(state, &entry, Action::Skip, notice));
        }
        let is_existing_directory = entry.is_directory() && entry.occupant_of_its_class().is_some();
        if state.pass != TransferPass::Copy && !is_existing_directory {
            let action = self.scan(state, &entry, key)?;
            return Ok(self.conclude(state, &entry, action, None));
        }
        self.check_is_no_source(&entry, lookup)?;

        let name = state.hard_links.classify(key);
        let mut context = EntryContext::new(self, state, lookup, entry, name.key_if_first());
        if context.has_nothing_to_append() {
            return Ok(self.conclude(state, &entry, Action::Skip, None));
        }
        let other_names = name.key_if_first().map(|key| state.hard_links.names_in_snapshots(key));
        context.search_snapshots(&other_names.unwrap_or_default());

        if entry.is_directory() {
            return Ok(self.directory(state, &context));
        }
        if let HardLinkRole::First(key) = &name {
            state.hard_links.reserve_first(key, entry.path, context.later.as_ref())?;
        }
        if entry.replaces_directory() {
            state.replaced.insert(entry.path.to_owned());
        }
        let key = match name {
            HardLinkRole::Further(first) => return Ok(self.further_name(state, &context, &first)),
            HardLinkRole::First(key) => Some(key),
            HardLinkRole::Only => None,
        };
        let in_place = self.in_place(state, &entry);
        let decision = ContentDecision { context, key, refused: 0, in_place };
        if decision.in_place.is_none() && decision.choice() == ContentChoice::Store {
            let checked = self.layers.lock().check_creatable(entry.path);
            checked.map_err(|e| EntryFailure::of_disk("creating it", e))?;
        }
        Ok(EntryDecision::Tentative(Box::new(decision)))
    }

    /// A write reaches all names of a file. One of them can be in a snapshot or a release, still
    /// need its backup, be the only copy of a moved source, or have another source by now.
    fn in_place(
        &self,
        state: &DestinationState,
        entry: &EntryAtDestination<'_>,
    ) -> Option<Arc<InPlaceLayer>> {
        if entry.class != EntryClass::File {
            return None;
        }
        let options = self.options();
        let layers = self.layers.lock();
        let layer = layers.in_place.clone()?;
        let found = entry.occupant_of_its_class()?;
        if found.links <= 1 {
            return Some(layer);
        }

        // A single file has no scan.
        if options.hard_links
            && !self.scope.is_renamed
            && !state.multi_link_files.has_one_source(&found)
        {
            return None;
        }
        if !options.link_dest.is_empty() || options.remove_source_files || options.backup {
            return None;
        }

        let real =
            layers.behind_link(entry.path).unwrap_or_else(|| state.real_dir.join(entry.path));
        let is_released = real.ancestors().any(|dir| dir.join(RELEASE_MARKER).exists());
        (!is_released).then_some(layer)
    }

    /// In a pull, the host chooses the entries.
    fn check_requested(&self, entry: &EntryAtDestination<'_>) -> Result<(), EntryFailure> {
        if entry.is_root()
            || self.options().is_remote
            || self.scope.admits(entry.path, entry.is_directory())
        {
            return Ok(());
        }
        let why = "the host sent this path, although it is excluded or was not requested";
        Err(EntryFailure::new(FailureReason::BadName, why))
    }

    /// `--remove-source-files` would remove the only copy.
    fn check_is_no_source(
        &self,
        entry: &EntryAtDestination<'_>,
        lookup: &dyn EntryLookup,
    ) -> Result<(), EntryFailure> {
        if self.options().remove_source_files
            && entry.occupant_of_its_class().is_some()
            && is_same_file(&entry.inode.attributes, &**lookup.base(), entry.path)
        {
            return Err(EntryFailure::new(
                FailureReason::NameConflict,
                "the source and the destination are the same file, so it is not removed",
            ));
        }
        Ok(())
    }

    /// Remembers where the destination and the snapshots have a file with several names.
    fn scan(
        &self,
        state: &mut DestinationState,
        entry: &EntryAtDestination<'_>,
        key: Option<HardLinkKey>,
    ) -> Result<Action, EntryFailure> {
        let path = entry.path;
        let Some(key) = key else {
            // A snapshot can have such a file in a directory that the destination lacks.
            let looks = self.options().hard_links && !self.snapshots().is_empty();
            return Ok(if looks { Action::Look } else { Action::Skip });
        };
        for found in self.snapshots().iter().filter_map(|snapshot| snapshot.dir.status(path).ok()) {
            state.hard_links.note_in_snapshot(&key, path, found.attributes.id)?;
        }
        if let Some(found) = entry.occupant_of_its_class() {
            let real =
                self.layers.lock().behind_link(path).unwrap_or_else(|| state.real_dir.join(path));
            let name = ScannedName { path: path.to_owned(), real, id: found.attributes.id };
            state.hard_links.note_at_destination(key, name)?;
        }
        Ok(Action::Skip)
    }

    fn directory(
        &self,
        state: &mut DestinationState,
        context: &EntryContext<'_>,
    ) -> EntryDecision<'static> {
        let options = self.options();
        let path = context.entry.path;
        let is_removal_due =
            options.delete && !state.has_removed && state.pass != TransferPass::Scan;
        let prunes = is_removal_due && self.scope.deletes_in(path);
        if options.delete && !options.delete_after {
            // Reads the rule files before the run replaces them. An error returns before the first
            // removal here, and prevents it.
            let _ = self.scope.enter(&self.dir, path);
        }
        let update =
            if context.existing.is_some() { UpdateKind::Kept } else { UpdateKind::Created };
        let line = ItemizedLine { update, baseline: context.baseline(), linked_to: None };
        let action = Action::Enter { setter: Some(context.setter()), prunes };
        self.conclude(state, &context.entry, action, context.change(line))
    }

    /// A further name follows the first one, whatever it has itself.
    fn further_name(
        &self,
        state: &mut DestinationState,
        context: &EntryContext<'_>,
        first: &FirstName,
    ) -> EntryDecision<'static> {
        let entry = &context.entry;
        let mut line = ItemizedLine {
            update: UpdateKind::HardLinked,
            baseline: context.baseline(),
            linked_to: None,
        };
        let is_linked_already =
            context.existing.is_some_and(|existing| first.file == Some(existing.id()));
        if !is_linked_already {
            line.linked_to = Some(&first.path);
            let action =
                Action::LinkToEarlier { first: first.entry, first_path: first.path.clone() };
            return self.conclude(state, entry, action, context.change(line));
        }
        if let Some(reused_name) = &first.reused_name
            && reused_name.path == entry.path
        {
            line.update = UpdateKind::Kept;
            line.baseline = Some(reused_name.before);
        }
        self.conclude(state, entry, Action::Keep { correction: None }, context.change(line))
    }

    fn conclude(
        &self,
        state: &mut DestinationState,
        entry: &EntryAtDestination<'_>,
        action: Action,
        change: Option<Change>,
    ) -> EntryDecision<'static> {
        let is_in_place = match action {
            // An earlier attempt can have failed to create a directory.
            Action::Enter { .. } => entry.occupant.is_some() || self.options().dry_run,
            Action::Skip | Action::Keep { .. } => true,
            _ => false,
        };
        state.record(entry, change, is_in_place);
        EntryDecision::Final(action)
    }
}

impl DestinationState {
    /// Counts an entry, and queues its `change`. If the entry `is_in_place`, an earlier attempt
    /// that has seen it has reported it too.
    fn record(
        &mut self,
        entry: &EntryAtDestination<'_>,
        change: Option<Change>,
        is_in_place: bool,
    ) {
        self.totals.listed[entry.class] += 1;
        self.totals.listed_bytes = self.totals.listed_bytes.saturating_add(entry.size());
        self.seen = entry.number + 1;
        let is_repeated = is_in_place && entry.number < self.seen_before;
        if !is_repeated && let Some(change) = change {
            self.waiting.insert(entry.number, PendingChange { change, is_done: false });
        }
    }
}

impl Decision for ContentDecision<'_> {
    fn action(&self) -> Action {
        match (self.choice(), &self.context.in_snapshot) {
            (ContentChoice::KeepShared, _) => self.keep(None),
            (ContentChoice::Keep, _) => self.keep(self.correction()),
            (ContentChoice::LinkToSnapshot, Some(found)) => Action::LinkToExisting {
                original: found.snapshot.path.join(&found.name),
                correction: None,
            },
            (ContentChoice::LinkToSnapshot, None) | (ContentChoice::Store, _) => self.store(),
        }
    }

    fn fall_back(&mut self) -> bool {
        let was_link = matches!(self.action(), Action::LinkToExisting { .. });
        if was_link {
            self.refused += 1;
        }
        was_link
    }

    fn confirm(&mut self) {
        let EntryContext { destination, entry, .. } = &self.context;
        let state = &mut *destination.state.lock();
        if let Some(key) = self.key.take() {
            let rewritten =
                self.in_place.as_ref().and(entry.occupant).map(|found| found.attributes.id);
            let file = self.copies().file_after(self.choice()).or(rewritten);
            let first = FirstName {
                entry: entry.number,
                path: entry.path.to_owned(),
                file,
                reused_name: self.reused_name(),
            };
            state.hard_links.note_first(key, first);
        }
        let line = self.line();
        state.record(entry, self.context.change(line), line.update == UpdateKind::Kept);
    }
}

impl ContentDecision<'_> {
    fn copies(&self) -> ExistingCopies {
        ExistingCopies {
            existing: self.context.existing,
            in_snapshot: self.context.in_snapshot.as_ref().map(|found| found.compared),
            has_link_dest: self.context.has_link_dest(),
        }
    }

    pub(super) fn choice(&self) -> ContentChoice {
        self.copies().choices().nth(self.refused).unwrap_or(ContentChoice::Store)
    }

    /// Keeps the existing file. If only a later name has it, this name needs a link to it.
    fn keep(&self, correction: Option<Metadata>) -> Action {
        match &self.context.later {
            Some(later) => Action::LinkToExisting { original: later.real.clone(), correction },
            None => Action::Keep { correction },
        }
    }

    /// Returns the metadata for the existing file, unless it needs no change.
    fn correction(&self) -> Option<Metadata> {
        let ExistingCopies { existing, has_link_dest, .. } = self.copies();
        // An equal file can still have another time, within `--modify-window`. In a snapshot, that
        // must stay too.
        let may_keep_time = self.context.tolerates_time() || has_link_dest;
        let needs_no_correction =
            may_keep_time && existing.is_some_and(|existing| existing.is_equal());
        (!needs_no_correction).then(|| self.context.metadata())
    }

    fn store(&self) -> Action {
        match self.context.entry.node() {
            Some(node) => Action::Create { node, metadata: Some(self.context.metadata()) },
            None => self.request(),
        }
    }

    fn request(&self) -> Action {
        let EntryContext { destination, entry, lookup, .. } = &self.context;
        let basis = self.basis();
        let mut layout = if destination.options().sparse {
            StagedFileLayout::Sparse
        } else {
            StagedFileLayout::OfSource
        };
        let Some(in_place) = &self.in_place else {
            return Action::Request { metadata: self.context.metadata(), basis, layout };
        };
        let rewrite = in_place.expect(entry.number, entry.path, self.context.setter());
        // The update of another name would change the pieces that this one relies on.
        if entry.occupant.is_some_and(|found| found.links <= 1) {
            layout = StagedFileLayout::Behind(Arc::clone(&rewrite) as _);
        }
        Action::Request { metadata: lookup.metadata(entry.inode, rewrite), basis, layout }
    }

    /// Returns an older version under another path, so that only the differences from it travel.
    fn basis(&self) -> Option<BasisFile> {
        if let Some(found) = &self.context.in_snapshot {
            return Some(BasisFile::new(
                found.snapshot.dir.clone(),
                found.name.clone(),
                found.compared.has_content,
            ));
        }
        let later = self.context.later.as_ref()?;
        let may_be_equal = false;
        Some(BasisFile::new(later.top.clone(), later.below_top().to_owned(), may_be_equal))
    }

    fn reused_name(&self) -> Option<Box<ReusedName>> {
        if !matches!(self.choice(), ContentChoice::KeepShared | ContentChoice::Keep) {
            return None;
        }
        Some(Box::new(ReusedName {
            path: self.context.later.as_ref()?.path.clone(),
            before: self.context.existing?,
        }))
    }

    fn line(&self) -> ItemizedLine<'_> {
        let context = &self.context;
        let mut line = ItemizedLine {
            update: UpdateKind::HardLinked,
            baseline: context.baseline(),
            linked_to: None,
        };
        match self.choice() {
            ContentChoice::KeepShared | ContentChoice::Keep => match &context.later {
                Some(later) => line.linked_to = Some(&later.path),
                None => line.update = UpdateKind::Kept,
            },
            ContentChoice::LinkToSnapshot => match &context.in_snapshot {
                Some(found) if found.name != context.known_name() => {
                    line.linked_to = Some(&found.name);
                }
                _ => line.baseline = self.copies().in_snapshot,
            },
            ContentChoice::Store => {
                let is_local_copy = line.baseline.is_some_and(|baseline| baseline.has_content);
                let travels = context.entry.class == EntryClass::File && !is_local_copy;
                line.update = if travels { UpdateKind::Transferred } else { UpdateKind::Created };
            }
        }
        line
    }
}
