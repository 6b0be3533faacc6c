//! Passes each entry of a manifest through the pipeline, and enforces what holds under all rules:
//! valid names, the limits and the terms of the policy. All methods block.

use std::cell::OnceCell;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::EntryKind;

use super::apply::DecisionApplier;
use super::apply::directories::ParentContext;
use super::apply::open_dir::DirState;
use super::apply::page::{PageResult, SettledEntry};
use super::apply::requests::FileRequester;
use super::destination::TreeDestination;
use super::edited_files::EditedFiles;
use super::failure::EntryFailure;
use super::hidden_files::history::CopyHistory;
use super::manifest::{IncomingEntry, ListedKind, ManifestItem, ManifestOrder, ManifestReader};
use super::policy::TreeTerms;
use super::publisher::Publisher;
use super::requested::RequestedFiles;
use super::rules::bundle::BundleRules;
use super::rules::mirror::{AllowedLinks, MirrorRules};
use super::rules::snapshots::LinkDestSnapshots;
use super::rules::{
    Action, EntryPlace, ReceiveRules, RuleSet, RuleSettings, edits, release, types,
};
use super::target_dir::TargetDir;
use super::target_dir::opening::is_empty;
use super::unlisted::UnlistedPaths;
use crate::directory::overlap::SourceOverlap;
use crate::directory::path::check_entry_name;
use crate::directory::protocol::{EntryVerdict, ManifestEntry, OpenMessage, SourceMessage};
use crate::plan::precedence::Precedence;
use crate::protocol::framing::Malformed;
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::state::ReceiverState;
use crate::receiver::write::archived::ArchiveRules;
use crate::{
    EntryOutcome, Exclude, Existing, FailureCode, FailureReason, TransferError, display_path,
};

const FOLDED: &str = "the receiver's file system treats this name as equal to another name in the \
                      same directory: rename one of them";
const ALIAS: &str = "the file system treats this name as equal to an existing name, or another \
    program has just created a file or directory with this name";

/// What the policy has granted a transfer.
pub(super) struct PolicyGrant {
    pub(super) to: TreeDestination,
    pub(super) terms: TreeTerms,
    pub(super) is_privileged: bool,
    /// The first older snapshot of the sender that does not exist.
    pub(super) missing_snapshot: Option<PathBuf>,
}

/// Checks the pages of a manifest in order.
pub(crate) struct ManifestChecker {
    pub(super) manifest: ManifestReader,
    pub(super) rules: Arc<dyn ReceiveRules>,
    applier: DecisionApplier,
    /// The options of the sender. In a dry run, wanted entries count as stored, because nothing
    /// follows.
    pub(super) open: Arc<OpenMessage>,
    pub(super) terms: TreeTerms,
    pub(super) archive: Arc<ArchiveRules>,
    /// Patterns of the sender.
    pub(super) protected: Exclude,
    /// Activity of the transfer.
    pub(super) activity: Arc<TransferActivity>,
}

impl ManifestChecker {
    pub(super) fn new(
        service: &Arc<ReceiverState>,
        root: &mut TargetDir,
        open: Arc<OpenMessage>,
        grant: PolicyGrant,
    ) -> Result<Self, TransferError> {
        if root.fresh {
            let predicted = root.predict_creation(&root.path);
            predicted.map_err(|e| {
                TransferError::store("creating", root.base_path.join(&root.path), e)
            })?;
        }
        let link_targets = Arc::default();
        let snapshots = grant.open_snapshots(service, root);
        grant.apply_to(service, root, &snapshots);
        let mirror = || {
            let mut rules = MirrorRules::new(
                Arc::clone(&open),
                Arc::clone(&link_targets),
                snapshots,
                grant.allowed_links(),
                root.publisher.stored_files().cloned(),
            );
            rules.keeps_edits = matches!(root.publisher, Publisher::SetsEditsAside(_));
            rules
        };
        let rules: Arc<dyn ReceiveRules> = match &grant.terms.rules {
            RuleSet::Mirror => Arc::new(mirror()),
            RuleSet::Release => Arc::new(release::rules(mirror())),
            RuleSet::Bundle(names) => {
                Arc::new(BundleRules { mirror: mirror(), names: Arc::clone(names) })
            }
            RuleSet::Custom(rules) => Arc::clone(rules),
        };
        let conventions = rules.conventions();
        let archive =
            ArchiveRules::new(grant.is_privileged, grant.to.mode_mask, Arc::clone(&root.warnings));
        let mut applier =
            DecisionApplier::new(service, Arc::clone(&open), grant.to, conventions, link_targets);
        if conventions.order == ManifestOrder::ByName {
            applier
                .enter_unlisted_root(root)
                .map_err(|e| TransferError::store("listing", &root.base_path, e))?;
        }
        Ok(Self {
            manifest: ManifestReader::new(conventions.order, &root.path),
            rules,
            applier,
            open,
            terms: grant.terms,
            archive,
            protected: Exclude::default(),
            activity: Arc::new(TransferActivity::until(service.abort.clone())),
        })
    }

    pub(super) fn conventions(&self) -> &RuleSettings {
        &self.applier.conventions
    }

    pub(super) fn requests(&self) -> &FileRequester {
        &self.applier.requests
    }

    pub(super) fn requests_mut(&mut self) -> &mut FileRequester {
        &mut self.applier.requests
    }

    /// Returns the requested files that have no outcome yet.
    pub(super) fn awaited_files(&self) -> &Arc<RequestedFiles> {
        &self.requests().awaited
    }

    /// Returns the entries to remove, as far as the manifest has shown them.
    pub(super) fn extras(&self) -> &UnlistedPaths {
        &self.applier.extras
    }

    pub(super) fn take_extras(&mut self) -> UnlistedPaths {
        std::mem::take(&mut self.applier.extras)
    }

    pub(super) fn overlap(&self) -> &Arc<SourceOverlap> {
        &self.applier.overlap
    }

    pub(super) fn set_overlap(&mut self, overlap: SourceOverlap) {
        self.applier.overlap = Arc::new(overlap);
    }

    /// Makes the hard links that refer to this entry fail.
    pub(super) fn forbid_links_to(&self, entry: u64) {
        self.applier.link_targets.set_failed(entry);
    }

    /// Takes in the description of the source, which precedes the manifest.
    pub(super) fn begin_source(
        &mut self,
        root: &mut TargetDir,
        source: SourceMessage,
    ) -> Result<(), TransferError> {
        if root.precedence.is_none() {
            return Err(TransferError::Protocol("unexpected description of the source"));
        }
        root.precedence = Some(self.terms.precedence.unwrap_or(source.precedence));
        self.applier.note_root_mode(root, source.mode.into()).map_err(|failure| {
            let message = format!("{} {}", display_path(&root.path), failure.error.message);
            TransferError::unacceptable(FailureCode::Rejected, message)
        })?;
        if let Some(history) = &mut root.history
            && !self.open.dry_run
        {
            // This policy keeps files that differ.
            let is_partial = source.is_partial || self.applier.to.existing == Existing::Skip;
            history.begin(SourceMessage { is_partial, ..source });
        }
        Ok(())
    }

    /// Checks a page. If checksums are compared, it reads all existing files. Fails with
    /// [`TransferError::Cancelled`] if the result is no longer needed.
    pub(super) fn page(
        &mut self,
        root: &TargetDir,
        entries: Vec<ManifestEntry>,
    ) -> Result<PageResult, TransferError> {
        let mut page = PageResult { first: self.manifest.count(), ..PageResult::default() };
        for (number, entry) in (page.first..).zip(entries) {
            if !self.activity.work() {
                return Err(TransferError::Cancelled);
            }
            if self.terms.refuses_archive && entry.is_archived() {
                return Err(Malformed(
                    "the sender uses `--archive`, which the receiver did not request",
                )
                .into());
            }
            let mut item = self.manifest.read(entry)?;
            self.applier.withhold_permissions(&mut item);
            let verdict = match item {
                ManifestItem::Entry(listed) => self.entry(root, listed, &mut page)?,
                ManifestItem::End(end) => {
                    self.applier.leave(root, &self.archive, end, &mut page)?
                }
            };
            // Beyond the limit, an entry must not take memory.
            if number < self.applier.max_entries() {
                match verdict {
                    EntryVerdict::Wanted | EntryVerdict::Similar | EntryVerdict::Linked => {
                        self.applier.link_targets.set_wanted(number);
                    }
                    EntryVerdict::Refused(_) => self.applier.link_targets.set_failed(number),
                    EntryVerdict::Noted | EntryVerdict::Unchanged => {}
                }
            }
            page.verdicts.push(verdict);
        }
        Ok(page)
    }

    fn entry(
        &mut self,
        root: &TargetDir,
        listed: IncomingEntry,
        page: &mut PageResult,
    ) -> Result<EntryVerdict, TransferError> {
        let context = self.applier.begin_entry(root, &listed)?;
        self.check_terms(root, &listed)?;
        let result = match self.is_ignored(root, &listed, context.parent)? {
            true => Ok(EntryVerdict::Noted),
            false => self
                .admit(root, &listed, context)
                .and_then(|()| self.decide_and_apply(root, &listed, context, page)),
        };
        let verdict = result.clone().unwrap_or_else(|failure| EntryVerdict::Refused(failure.error));
        self.applier.end_entry(&listed, &verdict);

        let outcome = match result {
            Ok(EntryVerdict::Noted) => None,
            Ok(EntryVerdict::Unchanged) => Some(Ok(EntryOutcome::Unchanged)),
            Ok(_) if self.open.dry_run => Some(Ok(EntryOutcome::Stored { bytes: listed.size() })),
            // A commit settles the entry.
            Ok(_) => return Ok(verdict),
            Err(failure) => Some(Err(failure)),
        };
        self.rules.settle(listed.number, matches!(verdict, EntryVerdict::Refused(_)));
        page.settled.extend(outcome.map(|outcome| SettledEntry {
            entry: listed.number,
            path: listed.path,
            outcome,
        }));
        Ok(verdict)
    }

    fn decide_and_apply(
        &mut self,
        root: &TargetDir,
        listed: &IncomingEntry,
        context: ParentContext,
        page: &mut PageResult,
    ) -> Result<EntryVerdict, EntryFailure> {
        let is_new = matches!(context.parent, DirState::Fresh | DirState::Imagined);
        let place = EntryPlace {
            root,
            listed,
            is_new,
            archive: &self.archive,
            activity: &self.activity,
            found: OnceCell::new(),
        };
        let decision = self.rules.decide(listed, &place);
        if context.is_absent && matches!(place.found.get(), Some(Some(_))) {
            self.applier.note_alias(listed);
        }
        let mut decision = decision?;
        let action = decision.action();
        if let Some(mut keep) = edits::protect(self.applier.to.existing, &place, &action)? {
            return self.applier.carry_out(&place, &mut keep, page);
        }
        types::check(&place, &action, self.open.delete)?;

        let verdict = self.applier.carry_out(&place, &mut *decision, page);
        decision.confirm();
        // The rules of `octopii rsync` prepare an action each time they are asked for it.
        if verdict.is_ok()
            && root.precedence.is_some()
            && let Action::Keep { correction } = decision.action()
        {
            edits::record_unchanged(&place, correction.is_some());
        }
        if verdict.is_ok() && decision.is_correction() {
            page.corrected.push((listed.number, root.within(&listed.path).to_owned()));
        }
        verdict
    }

    /// Ends the transfer at an entry that the sender must not list.
    fn check_terms(&self, root: &TargetDir, listed: &IncomingEntry) -> Result<(), TransferError> {
        let path = root.within(&listed.path);
        let exclude = &self.terms.exclude;
        let is_excluded = match &listed.content {
            ListedKind::Kept | ListedKind::LeftOut(_) => false,
            // A further name would let the sender read an excluded file.
            ListedKind::HardLink { first_path, .. } => {
                exclude.matches(path, false)
                    || exclude.hides_file(OsStr::from_bytes(first_path).as_ref())
            }
            _ => exclude.matches(path, listed.is_directory()),
        };
        if is_excluded {
            return Err(Malformed("the sender lists a path that the receiver has excluded").into());
        }
        if listed.is_directory() && !root.is_shared() {
            self.applier.overlap.check_listed(path)?;
        }
        Ok(())
    }

    /// Returns whether an entry has no outcome, whatever the rules would decide.
    fn is_ignored(
        &self,
        root: &TargetDir,
        listed: &IncomingEntry,
        parent: DirState,
    ) -> Result<bool, TransferError> {
        let is_in_refused = parent == DirState::Refused;
        let is_optional = match listed.content {
            ListedKind::LeftOut(_) => return Ok(false),
            ListedKind::Directory { is_optional, .. } => is_optional,
            // Without a search, the sender cannot know whether a searched directory had anything to
            // send.
            ListedKind::Kept => self.protected.is_searched(root.within(&listed.path)),
            _ => false,
        };
        if is_optional && check_entry_name(&listed.name).is_ok() {
            return Ok(is_in_refused || !has_directory(root, &listed.path)?);
        }
        if is_in_refused {
            return Ok(!self.conventions().fails_content_of_failed);
        }
        if matches!(listed.content, ListedKind::Kept) && !has_directory(root, &listed.path)? {
            let message = "a directory that the sender skipped as unchanged is missing at the \
                 receiver: send the whole source again";
            return Err(TransferError::unacceptable(FailureCode::Rejected, message));
        }
        // A new destination inside the source is no part of it. An older one can hold what a
        // removal would lose.
        let is_own_copy =
            (root.fresh || !self.open.delete) && self.is_shared_root_itself(root, listed);
        if is_own_copy && !root.fresh {
            root.warnings.add_own_copy(&listed.path);
        }
        Ok(is_own_copy)
    }

    /// Fails an entry that no rules may see.
    fn admit(
        &mut self,
        root: &TargetDir,
        listed: &IncomingEntry,
        context: ParentContext,
    ) -> Result<(), EntryFailure> {
        let omission = match listed.content {
            ListedKind::LeftOut(why) => Err(EntryFailure::left_out(why)),
            _ => Ok(()),
        };
        // With directories last, an omitted entry has no place in the order, and only the reason of
        // the sender counts.
        if listed.is_root()
            || (omission.is_err() && self.conventions().order == ManifestOrder::DirectoriesLast)
        {
            return omission;
        }
        check_entry_name(&listed.name)
            .map_err(|why| EntryFailure::new(FailureReason::BadName, why))?;
        let is_alias =
            self.conventions().refuses_aliases && context.is_absent && is_alias(root, &listed.path);
        if is_alias {
            self.applier.note_alias(listed);
        }
        if context.parent == DirState::Refused {
            return Err(EntryFailure::new(
                FailureReason::InRefusedDirectory,
                "its parent directory was refused",
            ));
        }
        let limit = self.applier.max_entries();
        if listed.number >= limit {
            return Err(EntryFailure::new(
                FailureReason::Limit,
                format!("the receiver accepts at most {limit} entries"),
            ));
        }
        let conflict = |why| Err(EntryFailure::new(FailureReason::NameConflict, why));
        if self.is_shared_root_itself(root, listed) {
            return conflict("this directory in the source is the destination itself: exclude it");
        }
        if root.probe.is_folded(&listed.path, context.similar) {
            return conflict(FOLDED);
        }
        if is_alias { conflict(ALIAS) } else { omission }
    }

    /// Returns whether a shared root lies inside the source, at this entry. Any other root ends
    /// such a transfer.
    fn is_shared_root_itself(&self, root: &TargetDir, listed: &IncomingEntry) -> bool {
        root.is_shared()
            && !listed.is_root()
            && self.applier.overlap.check_listed(&listed.path).is_err()
    }
}

impl PolicyGrant {
    /// Tells the root what its existing entries keep.
    fn apply_to(
        &self,
        service: &ReceiverState,
        root: &mut TargetDir,
        snapshots: &LinkDestSnapshots,
    ) {
        let Self { to, terms, .. } = self;
        root.publisher = Publisher::new(to.existing, terms.stored_files.clone());
        if matches!(terms.rules, RuleSet::Mirror | RuleSet::Bundle(_)) {
            // A sender before version 0.2.0 describes nothing, and sends links only on request.
            let of_older_sender = Precedence { links: true, ..Precedence::default() };
            root.precedence = Some(terms.precedence.unwrap_or(of_older_sender));
        }
        if !matches!(terms.rules, RuleSet::Mirror) {
            return;
        }

        let mut history = CopyHistory::open(
            &service.vfs,
            service.options.state_dir.as_deref(),
            &root.staging.absolute(&root.path),
            &*root.base,
            &root.path,
            root.fresh || is_empty(&root.base, &root.path),
            &snapshots.dirs,
        );
        if to.existing == Existing::KeepBoth && terms.stored_files.is_none() && !root.fresh {
            root.publisher = Publisher::SetsEditsAside(EditedFiles {
                ended: history.ended(),
                latest: history.latest(),
                pauses: history.end_pause(root.staging.was_interrupted),
                was_interrupted: root.staging.was_interrupted,
                warnings: Arc::clone(&root.warnings),
            });
        }
        root.history = Some(history);
    }

    fn allowed_links(&self) -> AllowedLinks {
        if self.is_privileged || self.terms.allows_any_symlink {
            AllowedLinks::Any
        } else if self.to.links {
            AllowedLinks::Inside
        } else {
            AllowedLinks::None
        }
    }

    /// Only warns of a missing directory, because the first snapshot has no older one.
    fn open_snapshots(&self, service: &ReceiverState, root: &TargetDir) -> LinkDestSnapshots {
        let own = match &self.terms.stands_for {
            Some(dir) => dir.join(&root.path),
            None => root.staging.absolute(&root.path),
        };
        let (mut snapshots, unreadable) =
            LinkDestSnapshots::open(&*service.vfs, &own, &self.terms.link_dest);
        snapshots.known_digests = Arc::clone(&self.terms.known_digests);
        if let Some(dir) = self.missing_snapshot.as_deref().or(unreadable).map(display_path) {
            let advice = "give its path relative to the destination, as in ../yesterday";
            root.warnings.advise(format!(
                "--link-dest {dir} is not a readable directory, so nothing is linked from it; \
                 {advice}"
            ));
        } else if matches!(self.terms.rules, RuleSet::Mirror) {
            snapshots.warnings = Some(Arc::clone(&root.warnings));
        }
        snapshots
    }
}

fn has_directory(root: &TargetDir, path: &Path) -> Result<bool, TransferError> {
    match root.base.attributes(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(TransferError::store("looking at", path, e))
        }
        found => Ok(found.is_ok_and(|found| found.kind == EntryKind::Directory)),
    }
}

/// Returns whether something can exist under a name that the listing of the directory lacks.
///
/// Some file systems treat different names as equal. The listing then contains the file under the
/// other name. Removing that name would delete the new file.
fn is_alias(root: &TargetDir, path: &Path) -> bool {
    use io::ErrorKind::{InvalidFilename, InvalidInput, NotFound};
    !root
        .base
        .attributes(path)
        .is_err_and(|e| matches!(e.kind(), NotFound | InvalidFilename | InvalidInput))
}
