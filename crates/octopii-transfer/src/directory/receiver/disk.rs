//! Disk operations of a receiver.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::{Attributes, OpenMode, Vfs};

use crate::directory::overlap::SourceOverlap;
use crate::directory::protocol::{
    self, ATTRIBUTE_WINDOW, GreetingMessage, ManifestEntry, NewFileVersion, OpenMessage,
    PackedFile, SavedVersion, Tag, TreeHeader, UnpackMessage,
};
use crate::directory::receiver::apply::commit::{self, StagedEntry};
use crate::directory::receiver::apply::page::{DeferredWork, PageResult, SettledEntry};
use crate::directory::receiver::apply::removal::EntryRemover;
use crate::directory::receiver::apply::requests::UnpackedFile;
use crate::directory::receiver::checker::ManifestChecker;
use crate::directory::receiver::clones::CloneSupport;
use crate::directory::receiver::failure::{EntryFailure, UnreportedOutcome};
use crate::directory::receiver::incoming_files::{ReceivedPacks, VerifiedLargeFile};
use crate::directory::receiver::manifest::ManifestOrder;
use crate::directory::receiver::metadata::ListedMetadata;
use crate::directory::receiver::moved::{self, MovedFileSearch};
use crate::directory::receiver::policy::{TreeOffer, TreePolicy, TreeTerms};
use crate::directory::receiver::requested::{RequestedFile, RequestedFiles};
use crate::directory::receiver::rules::{ReceiveRules, RuleSet};
use crate::directory::receiver::target_dir::TargetDir;
use crate::directory::receiver::unlisted::UnlistedPaths;
use crate::directory::report::OutcomeLog;
use crate::protocol::blocks::compression::Decompressor;
use crate::protocol::framing::{HEADER_LEN, Malformed};
use crate::receiver::partial::shared_syncs;
use crate::receiver::policy::notify;
use crate::{Digest, EntryOutcome, FailureCode, FailureReason, TransferError};

/// State for the disk operations. It is locked on blocking threads, or for a short time only.
pub(super) struct ReceiverDisk {
    pub(super) offer: TreeOffer,
    /// `None` in a dry run, unless the policy wants its result.
    pub(super) policy: Option<Arc<dyn TreePolicy>>,
    pub(super) root: TargetDir,
    pub(super) checker: ManifestChecker,
    pub(super) packs: Arc<ReceivedPacks>,
    /// Decompresses packs. `None` if compression was not agreed.
    pub(super) decompressor: Option<Decompressor>,
    pub(super) outcome_log: OutcomeLog,
    /// Set once an entry has failed for lack of space or an I/O error. It can be the new name of
    /// something that the receiver would remove.
    pub(super) disk_failure: Option<FailureReason>,
    /// Whether an entry has failed that a later transfer should add.
    pub(super) has_gaps: bool,
    /// The first entry that has not fitted on the disk, and the message about it.
    first_without_space: Option<String>,
    pub(super) staged: Vec<StagedEntry>,
    pub(super) staged_bytes: u64,
    /// Files of the last pack that wait for disk space. No further message is read meanwhile.
    pub(super) postponed: Vec<UnpackedFile>,
    /// Hard links, and directories without mode and time, in order of their entries.
    pub(super) closing: VecDeque<DeferredWork>,
    /// `None` if the sender cannot send digests in place of files.
    pub(super) search: Option<MovedFileSearch>,
    clones: CloneSupport,
    /// Whether a file was copied from another name. A commit can then replace the content of
    /// further such files.
    pub(super) has_copies: bool,
    /// Number of threads that write small files.
    pub(super) threads: usize,
}

impl ReceiverDisk {
    pub(super) fn new(
        offer: TreeOffer,
        policy: Option<Arc<dyn TreePolicy>>,
        root: TargetDir,
        checker: ManifestChecker,
    ) -> Self {
        Self {
            offer,
            policy,
            root,
            checker,
            packs: Arc::default(),
            decompressor: None,
            outcome_log: OutcomeLog::default(),
            disk_failure: None,
            has_gaps: false,
            first_without_space: None,
            staged: Vec::new(),
            staged_bytes: 0,
            postponed: Vec::new(),
            closing: VecDeque::new(),
            search: None,
            clones: CloneSupport::default(),
            has_copies: false,
            threads: 1,
        }
    }

    /// Returns the options of the sender.
    pub(super) fn open_message(&self) -> &Arc<OpenMessage> {
        &self.checker.open
    }

    pub(super) fn terms(&self) -> &TreeTerms {
        &self.checker.terms
    }

    pub(super) fn rules(&self) -> &Arc<dyn ReceiveRules> {
        &self.checker.rules
    }

    /// Returns whether the rules want the manifest in the order of rsync.
    pub(super) fn has_directories_last(&self) -> bool {
        self.checker.conventions().order == ManifestOrder::DirectoriesLast
    }

    /// Returns the number of manifest entries so far.
    pub(super) fn listed_entries(&self) -> u64 {
        self.checker.manifest.count()
    }

    pub(super) fn is_manifest_complete(&self) -> bool {
        self.checker.manifest.is_complete()
    }

    /// Returns the requested files that have no outcome yet.
    pub(super) fn awaited_files(&self) -> &Arc<RequestedFiles> {
        self.checker.awaited_files()
    }

    /// Returns the entries to remove, as far as the manifest has shown them.
    pub(super) fn extras(&self) -> &UnlistedPaths {
        self.checker.extras()
    }

    pub(super) fn take_extras(&mut self) -> UnlistedPaths {
        self.checker.take_extras()
    }

    /// Fails if source and destination overlap. Otherwise, returns the mark of the destination.
    pub(super) fn check_overlap(
        &mut self,
        vfs: &dyn Vfs,
        place: &GreetingMessage,
    ) -> Result<u64, TransferError> {
        let root = &self.root;
        let missing = self.terms().stands_for.as_ref().map(|dir| dir.join(&root.path));
        let path = missing.unwrap_or_else(|| root.staging.absolute(&root.path));
        if root.is_shared() {
            self.checker.set_overlap(SourceOverlap::allowed(vfs, &path, place));
            return Ok(self.checker.overlap().destination);
        }
        let overlap = SourceOverlap::check(vfs, &path, place).inspect_err(|_| {
            // The new directory would be a part of the source.
            if let Some(Err(e)) = root.fresh.then(|| root.base.remove_dir(&root.path)) {
                tracing::debug!("cannot remove the directory of a refused transfer: {e}");
            }
        })?;
        self.checker.set_overlap(overlap);
        Ok(self.checker.overlap().destination)
    }

    /// Checks a page. Also returns wanted entries that have already failed.
    pub(super) fn check(
        &mut self,
        entries: Vec<ManifestEntry>,
    ) -> Result<(PageResult, Vec<SettledEntry>), TransferError> {
        let mut checked = self.checker.page(&self.root, entries)?;
        let requested = self.awaited_files().missing_bytes();
        if self.listed_entries() > shared_syncs::MAX_ENTRIES || requested > shared_syncs::MAX_SIZE {
            self.root.stop_sharing_syncs();
        }
        if let Some(search) = &mut self.search {
            search.suggest(&self.root, &self.checker, &mut checked);
            self.clones.suggest(&self.root, &self.checker, &mut checked);
        }
        self.root.check_predictable()?;
        if let Some(policy) = &self.policy {
            checked
                .corrected
                .iter()
                .for_each(|(_, path)| notify(|| policy.corrected(&self.offer, path)));
        }
        for SettledEntry { path, outcome, .. } in checked.settled.drain(..) {
            self.record(&path, outcome);
        }
        let mut failed = Vec::new();
        for node in checked.nodes.drain(..) {
            match commit::stage_node(&self.root, node) {
                Ok(staged) => self.staged.push(staged),
                Err(settled) => failed.push(settled),
            }
        }
        Ok((checked, failed))
    }

    /// Requests the new version of a file, and returns its content if the message has it. Returns
    /// `None` if the listed version has arrived meanwhile.
    pub(super) fn change_version(
        &mut self,
        NewFileVersion { entry, size, saved }: NewFileVersion,
    ) -> Result<Option<Result<Vec<PackedFile>, SettledEntry>>, Malformed> {
        let Some(mut listed) = self.checker.awaited_files().take(entry) else {
            return Ok(None);
        };
        if listed.has_grown {
            return Err(Malformed("the sender has reported a changed file twice"));
        }
        let path = listed.path.clone();
        if matches!(self.terms().rules, RuleSet::Bundle(_)) {
            // Its receipt would have the digest of the listed version.
            let why = EntryFailure::new(FailureReason::Changed, "changed during the transfer");
            return Ok(Some(Err(SettledEntry::failed(entry, path, why))));
        }
        let SavedVersion { mode, modified, inode, is_only_name, content } = saved;
        if inode.is_some() != listed.metadata.archived.is_some() {
            return Err(Malformed(
                "the sender sent two versions of a file, and only one of them has `--archive` \
                 metadata",
            ));
        }
        // The window of the sender does not cover these attributes.
        let rules = &self.checker.archive;
        if inode.as_ref().is_some_and(|inode| inode.cost() > 0)
            && rules.cost() > ATTRIBUTE_WINDOW / 2
        {
            let why = "changed during the transfer, and the receiver had no buffer space for \
                 its new extended attributes: send it again";
            return Ok(Some(Err(SettledEntry::failed(
                entry,
                path,
                EntryFailure::new(FailureReason::Changed, why),
            ))));
        }
        if is_only_name {
            self.checker.forbid_links_to(entry);
        }
        let stated = ListedMetadata { mode: mode.into(), modified, inode };
        listed.metadata = listed.metadata.renewed(rules, &path, stated);
        let pack =
            Vec::from_iter(content.map(|content| PackedFile { entry, content: Ok(content) }));
        let requested = self.checker.requests_mut().grow(&self.root, entry, listed, size);
        Ok(Some(requested.map(|()| pack).map_err(|why| SettledEntry::failed(entry, path, why))))
    }

    pub(super) fn stage(
        &mut self,
        pack: Vec<impl Into<UnpackedFile>>,
    ) -> Result<Vec<SettledEntry>, TransferError> {
        let mut pack = pack.into_iter().map(Into::into).collect();
        let before = self.staged.len();
        self.postponed = self.checker.requests_mut().postpone(&self.root, &mut pack, before > 0);
        let told = self.listed_entries();
        let settled = commit::stage(
            &self.root,
            self.checker.awaited_files(),
            told,
            pack,
            &self.checker.terms.hash_cache,
            self.threads,
            &mut self.staged,
        )?;
        self.staged_bytes += self.staged[before..].iter().map(|file| file.bytes).sum::<u64>();
        Ok(settled)
    }

    /// Stages the files that the receiver has under other names. Returns the entries that still
    /// need their content.
    pub(super) fn stage_copies(&mut self, mut digests: Vec<(u64, Digest)>) -> Vec<(u64, Digest)> {
        digests.retain(|(entry, digest)| {
            let Some(copy) = moved::copy(&self.root, &self.checker, *entry, *digest) else {
                return true;
            };
            self.staged_bytes += copy.bytes;
            self.staged.push(copy);
            self.has_copies = true;
            false
        });
        digests
    }

    /// Decodes a message that contains a pack.
    pub(super) fn decode_pack(
        &mut self,
        tag: Tag,
        body: &Bytes,
    ) -> Result<Vec<PackedFile>, Malformed> {
        match tag {
            Tag::Pack => protocol::decode_pack(body),
            Tag::Compressed => {
                let (len, frame) = protocol::decode_compressed(body)?;
                let unexpected = Malformed(
                    "a compressed batch of small files arrived, but compression was not negotiated",
                );
                let pack = self.decompressor.as_mut().ok_or(unexpected)?.decompress(&[frame], len);
                protocol::decode_pack(
                    &pack.ok_or(Malformed("a compressed batch of small files is damaged"))?,
                )
            }
            _ => Err(Malformed(
                "relayed data that should contain only small files contains something else",
            )),
        }
    }

    /// Processes one pack from a chunk of packs, like a pack from the stream.
    pub(super) fn unpack(
        &mut self,
        UnpackMessage { chunk, offset, last, entries }: UnpackMessage,
    ) -> Result<Vec<SettledEntry>, TransferError> {
        let Some(len) = self.packs.get(chunk) else {
            return Err(TransferError::Protocol(
                "the sender asked to unpack small files from relayed data that the receiver does \
                 not have",
            ));
        };
        let at = self.root.staging.packs(chunk);
        let mut settled = Vec::new();
        if !entries.is_empty() {
            let pack = self.read_pack(&at, len, offset)?;
            if pack.len() != entries.len() {
                return Err(TransferError::Protocol(
                    "a relayed batch of small files has a different number of files than the \
                     sender announced",
                ));
            }
            let wanted = pack.into_iter().zip(entries);
            let wanted =
                wanted.filter_map(|(packed, entry)| Some(PackedFile { entry: entry?, ..packed }));
            settled = self.stage(Vec::from_iter(wanted.map(UnpackedFile::of_chunk)))?;
        }
        if last {
            // Remove the file first, because the next chunk can arrive after `forget`.
            if let Err(e) = self.root.base.remove_file(&at) {
                return Err(TransferError::store("removing", self.root.base_path.join(&at), e));
            }
            self.packs.forget(chunk);
        }
        Ok(settled)
    }

    fn read_pack(
        &mut self,
        at: &Path,
        len: u64,
        offset: u64,
    ) -> Result<Vec<PackedFile>, TransferError> {
        let base = &self.root.base;
        let reading = |e| TransferError::store("reading", self.root.base_path.join(at), e);
        let file = base.open(at, OpenMode::Read).map_err(reading)?;
        let beyond = TransferError::Protocol(
            "the sender asked to unpack small files from beyond the end of the relayed data",
        );
        let Some(room) =
            len.checked_sub(offset).and_then(|room| room.checked_sub(HEADER_LEN as u64))
        else {
            return Err(beyond);
        };
        let mut header = [0; HEADER_LEN];
        file.read_exact_at(&mut header, offset).map_err(reading)?;
        let header = TreeHeader::decode(header)?;
        if header.len as u64 > room {
            return Err(beyond);
        }
        let mut body = vec![0; header.len];
        file.read_exact_at(&mut body, offset + HEADER_LEN as u64).map_err(reading)?;
        Ok(self.decode_pack(header.tag, &body.into())?)
    }

    pub(super) fn arrived(
        &mut self,
        VerifiedLargeFile { entry, wanted, digest }: VerifiedLargeFile,
    ) -> Option<SettledEntry> {
        let at = self.root.staging.large(&wanted);
        let RequestedFile { path, size, metadata, digest: told, .. } = wanted;
        if told.is_some_and(|told| told != digest) {
            // If this fails, the next transfer to the same directory removes the file.
            let _ = self.root.base.remove_file(&at);
            let why =
                EntryFailure::new(FailureReason::Changed, "differs from what the sender announced");
            return Some(SettledEntry::failed(entry, path, why));
        }
        if let Some(policy) = &self.policy
            && let Ok(file) = self.root.base.attributes(&at)
        {
            notify(|| {
                policy.hashed(
                    &self.offer,
                    Attributes { mode: metadata.mode, modified: metadata.modified, ..file },
                    digest,
                );
            });
        }
        self.staged_bytes += size;
        self.staged.push(StagedEntry {
            metadata: Some(metadata),
            ..StagedEntry::new(entry, at, path, size)
        });
        None
    }

    /// Fails if a removal exceeds the limit of the sender or the terms of the policy. Changes
    /// nothing.
    pub(super) fn limit(&self, removal: EntryRemover) -> Result<EntryRemover, TransferError> {
        let terms =
            self.policy.as_ref().map(|policy| policy.terms(&self.offer)).unwrap_or_default();
        let is_empty = self.is_manifest_complete() && !self.checker.manifest.has_content();
        if terms.refuses_empty_source && is_empty {
            return removal.limited(0, 0).map_err(|error| match error {
                TransferError::Unacceptable(refusal) if refusal.code == FailureCode::TooLarge => {
                    let message =
                        "nothing was removed, because the source is empty: check the source, or \
                         add `--force` to delete everything in the copy";
                    TransferError::unacceptable(FailureCode::Rejected, message)
                }
                error => error,
            });
        }
        let removed = self.outcome_log.counts.removed;
        let max_delete = self.open_message().max_delete;
        match max_delete
            .into_iter()
            .chain(terms.max_delete.map(|more| more.saturating_add(removed)))
            .min()
        {
            Some(most) => removal.limited(most, removed),
            None => Ok(removal),
        }
    }

    /// Fails if a file has not fitted on the disk, and the rules let the new versions take effect
    /// only together.
    pub(super) fn check_all_have_fitted(&self) -> Result<(), TransferError> {
        if self.checker.conventions().updates_together
            && let Some(cause) = &self.first_without_space
        {
            let message =
                format!("no file was updated, because one file did not fit on the disk: {cause}");
            return Err(TransferError::unacceptable(FailureCode::StorageFull, message));
        }
        Ok(())
    }

    /// Asks for another attempt if a file has not fitted on the disk, and the cleanup has made room.
    /// Only the whole manifest shows which partial files are useless, so they cannot go earlier.
    pub(super) fn check_no_room_was_made(&self) -> Result<(), TransferError> {
        let Some(cause) = &self.first_without_space else { return Ok(()) };
        // `octopii rsync` reports each failure at once, and repeats nothing.
        if !self.root.staging.has_removed_partials() || self.root.is_shared() {
            return Ok(());
        }
        // Senders of every version retry after this code.
        let message = format!(
            "unused partial files have been removed from the full disk, so send it again ({cause})"
        );
        Err(TransferError::unacceptable(FailureCode::Busy, message))
    }

    /// Removes the hidden files of a failed transfer, except partial files. `is_settled` is whether
    /// all entries have an outcome.
    pub(super) fn abandon(&mut self, is_settled: bool) {
        self.staged.drain(..).for_each(|file| file.give_up(&self.root.staging));
        if let Err(e) = self.root.abandon(is_settled) {
            tracing::warn!(dir = %self.root.base_path.display(), "cannot clean up: {e}");
        }
    }

    /// Removes up to `most` entries that the source does not have, and records the outcomes.
    pub(super) fn remove(
        &mut self,
        removal: &mut EntryRemover,
        most: usize,
    ) -> Result<Vec<(PathBuf, EntryOutcome)>, TransferError> {
        let outcomes = removal.step(most)?;
        self.root.check_predictable()?;
        Ok(self.settle_removed(outcomes))
    }

    /// Records outcomes of removals. Returns them for the sender, with paths inside the root.
    pub(super) fn settle_removed(
        &mut self,
        outcomes: Vec<(PathBuf, UnreportedOutcome)>,
    ) -> Vec<(PathBuf, EntryOutcome)> {
        let mut settled = Vec::with_capacity(outcomes.len());
        for (path, outcome) in outcomes {
            let outcome = self.record(&path, outcome);
            settled.push((self.root.within(&path).to_owned(), outcome));
        }
        settled
    }

    /// Records outcomes of entries, and returns them.
    pub(super) fn settle(&mut self, settled: Vec<SettledEntry>) -> Vec<SettledEntry> {
        for SettledEntry { entry, path, outcome } in &settled {
            self.checker.awaited_files().settle(*entry);
            self.checker.rules.settle(*entry, outcome.is_err());
            if outcome.is_err() {
                self.checker.forbid_links_to(*entry);
            }
            self.record(path, outcome.clone());
        }
        settled
    }

    /// Counts the outcome of the entry at `path`, below the base, and reports it to the policy.
    fn record(&mut self, path: &Path, outcome: UnreportedOutcome) -> EntryOutcome {
        let path = self.root.within(path);
        self.has_gaps |= outcome.as_ref().is_err_and(|why| why.leaves_gap());
        if let Err(why) = &outcome
            && why.stops_removals()
        {
            self.disk_failure.get_or_insert(why.error.reason);
            if why.error.reason == FailureReason::StorageFull {
                let describe = || format!("{}: {}", path.display(), why.error.message);
                self.first_without_space.get_or_insert_with(describe);
                self.root.staging.note_full_disk();
            }
        }
        let outcome = outcome.unwrap_or_else(|why| EntryOutcome::Failed(why.error));
        if let Some(policy) = &self.policy {
            notify(|| policy.entry(&self.offer, path, &outcome));
        }
        self.outcome_log.settle(path, &outcome);
        outcome
    }
}
