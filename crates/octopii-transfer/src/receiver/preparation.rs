//! Asks the policy about an admitted offer, and opens the destination that it chooses.
//!
//! A change between threads costs about as much as storing a small chunk, so all steps normally
//! share one call on a blocking thread.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use octopii_vfs::{FileKind, OpenMode, Vfs};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::protocol::{Acceptance, AckLevel, CHECKPOINT, OfferBody, ResumePoint};
use crate::receiver::partial::journal::JournalHeader;
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::partial_file::{check_destination_name, check_name_is_free};
use crate::receiver::partial::unused_dir::remove_if_abandoned;
use crate::receiver::relay::store::RelayedChunkGuard;
use crate::receiver::state::ReceiverState;
use crate::receiver::write::archived::{ArchiveRules, ArchivedMetadata};
use crate::receiver::write::destination::OpenDestination;
use crate::receiver::write::existing_file::{ExistingFile, OfferedFile, SimilarFile};
use crate::receiver::write::layout::StagedFileLayout;
use crate::receiver::write::metadata::FileMetadata;
use crate::receiver::write::older_version::OlderVersion;
use crate::receiver::write::storage::{AnnouncedContent, StorageResources};
use crate::warnings::Warnings;
use crate::{
    Destination, Digest, Existing, FailureCode, Offer, ReceivePolicy, Refusal, TransferError,
    decode_name,
};

/// Attempts to open a partial file that another process or a sweep has locked.
const OPEN_ATTEMPTS: u32 = 100;
const OPEN_PERIOD: Duration = Duration::from_millis(50);

/// An offer that has its slot. All methods but [`prepare`](Self::prepare) block.
pub(super) struct AdmittedOffer {
    pub(super) shared: Arc<ReceiverState>,
    pub(super) policy: Arc<dyn ReceivePolicy>,
    /// Whether the application can still refuse the complete chunk.
    pub(super) has_handler: bool,
    pub(super) offer: Arc<Offer>,
    pub(super) body: OfferBody,
    /// Present if the transfer can be resumed.
    pub(super) resume: Option<JournalHeader>,
    pub(super) warnings: Arc<Warnings>,
    pub(super) resources: StorageResources,
}

/// An opened destination, with the answer for the sender.
pub(super) struct PreparedDestination {
    pub(super) content: PreparedContent,
    pub(super) acceptance: Acceptance,
    pub(super) relay_offer: Option<Arc<RelayedChunkGuard>>,
    pub(super) required_digest: Option<Digest>,
}

/// Content of an accepted offer.
pub(crate) enum PreparedContent {
    /// The sender sends it.
    New(Box<OpenDestination>),
    /// An existing file has it, if the sender confirms the digest.
    Existing(Box<ExistingFile>, AckLevel),
}

/// Where and how the policy wants a chunk stored.
#[derive(Clone)]
struct PolicyDecision {
    destination: Destination,
    level: AckLevel,
    archived: Option<Arc<ArchivedMetadata>>,
    required_digest: Option<Digest>,
}

/// What a look at the destination has found.
enum DestinationState {
    Open(Box<OpenDestination>),
    HasSimilar(SimilarFile),
    /// Another transfer uses the partial file, or a useless one has just been removed.
    InUse,
}

/// Tells a blocking thread whether the task of its offer still waits for it.
struct CallerLiveness(oneshot::Sender<Infallible>);

impl CallerLiveness {
    /// The policy and the disk can take long. An abandoned offer has lost its claim to the partial
    /// file.
    fn check_waits(&self) -> Result<(), TransferError> {
        if self.0.is_closed() { Err(TransferError::Cancelled) } else { Ok(()) }
    }
}

impl AdmittedOffer {
    pub(super) async fn prepare(mut self: Box<Self>) -> Result<PreparedDestination, Refusal> {
        let executor = self.shared.executor.clone();
        let (caller, _waiting) = oneshot::channel();
        let caller = CallerLiveness(caller);
        let deciding = move || {
            if let Some(precedence) = self.policy.precedence(&self.offer) {
                self.body.extension.source_mode = precedence.modes;
                self.body.extension.only_compares = precedence.only_compares;
            }
            let destination = self.ask_policy()?;
            caller.check_waits().map_err(|e| self.refusal(&e))?;
            let decision = self.decide(destination)?;
            let state = self.search_or_open(&decision, &caller).map_err(|e| self.refusal(&e))?;
            Ok((self, decision, state))
        };
        let (mut admitted, decision, mut state) = executor.blocking(deciding).await?;

        let mut attempts = 0;
        let mut has_compared = false;
        let mut sink = loop {
            match state {
                DestinationState::Open(sink) => break sink,
                DestinationState::HasSimilar(similar) => {
                    if let Some(file) = similar.hash(&executor).await
                        && decision.required_digest.is_none_or(|required| required == file.digest)
                    {
                        return Ok(offer_existing(file, decision.level));
                    }
                    has_compared = true;
                }
                DestinationState::InUse => {
                    attempts += 1;
                    if attempts == OPEN_ATTEMPTS {
                        // Another process still uses the partial file. Receive the content from its
                        // beginning, into a new partial file that cannot be resumed.
                        admitted.resume = None;
                    }
                    sleep(OPEN_PERIOD).await;
                }
            }

            let decision = decision.clone();
            let (caller, _waiting) = oneshot::channel();
            let opening = move || {
                let caller = CallerLiveness(caller);
                let state = if has_compared {
                    admitted.open(&decision, &caller)
                } else {
                    admitted.search_or_open(&decision, &caller)
                };
                let state = state.map_err(|e| admitted.refusal(&e))?;
                Ok((admitted, state))
            };
            (admitted, state) = executor.blocking(opening).await?;
        };

        let (acceptance, relay_offer) =
            negotiate(&admitted.shared, &admitted.body, &mut sink).await;
        let content = PreparedContent::New(sink);
        let required_digest = decision.required_digest;
        Ok(PreparedDestination { content, acceptance, relay_offer, required_digest })
    }

    fn decide(&mut self, destination: Destination) -> Result<PolicyDecision, Refusal> {
        self.resources.apply_reserve_of(&*self.policy);
        let Self { policy, offer, body, warnings, .. } = &*self;
        let required_digest = policy.required_digest(offer);
        let mut least = policy.least_ack();
        if self.has_handler {
            least = least.max(AckLevel::Verified);
        }
        let level = level(&destination, body.ack, least, policy.syncs_later(offer))?;
        let archived = body.inode.clone().map(|inode| {
            let rules = ArchiveRules::new(policy.is_privileged(offer), 0o777, Arc::clone(warnings));
            rules.admit(inode, Path::new(""))
        });

        if let Destination::File { name, .. } = &destination {
            check_destination_name(name).map_err(|e| self.refusal(&e))?;
            self.choose_partial_file(name);
        }
        Ok(PolicyDecision { destination, level, archived, required_digest })
    }

    fn ask_policy(&self) -> Result<Destination, Refusal> {
        let Self { shared, policy, offer, body, .. } = self;
        policy.compare(offer, &|path| {
            let rules = ArchiveRules::new(policy.is_privileged(offer), 0o777, Arc::default());
            let archived = body.inode.clone().map(|inode| rules.admit(inode, path));
            let stated = FileMetadata::offered(body.extension, archived);
            would_correct(&*shared.resources.vfs, path, offer.size, stated)
        });

        let mut destination = policy.accept(offer)?;
        if body.extension.no_replace {
            forbid_replacing(&*shared.resources.vfs, &mut destination)?;
        }
        // A directory cleans up after itself, when it knows which files it has continued.
        if let Destination::File { dir, .. } = &destination
            && shared.parents(offer).is_none()
        {
            shared.sweeper.sweep_once(dir, body.resume.map(PartialName::of_key).as_slice());
        }
        Ok(destination)
    }

    /// Keeps the partial file that this transfer can continue from the sweeps. A file of a
    /// directory gets its layout and its destination from that directory.
    fn choose_partial_file(&mut self, name: &str) {
        if let Some(parents) = self.shared.parents(&self.offer) {
            self.resources.has_parent = true;
            self.resources.layout = parents.layout(&self.offer, name);
            if self.resume.is_some() {
                self.resources.staged_file = parents.begin_partial(&self.offer);
            }
        }
        if let Some(offered) = self.resume {
            let identity = self.resources.partial_identity(offered, decode_name(name).as_ref());
            self.shared.sweeper.note_wanted(identity.name);
        }
    }

    /// Moves the partial file that another kind of transfer has left for this destination to `dir`.
    fn gather_partial_file(&self, dir: &Path, name: &Path) {
        if self.resume.is_none() {
            return;
        }
        let StorageResources { vfs, staged_file, has_one_user, .. } = &self.resources;
        let finder = &self.shared.finder;
        if let Some(file) = staged_file {
            return finder.gather(dir.parent().unwrap_or(dir), file, dir, *has_one_user);
        }

        // A small single file has nothing to resume, and must not cost a search.
        let needs_search = *has_one_user && self.body.size >= Some(CHECKPOINT);
        if needs_search && let Ok(dir) = vfs.canonicalize(dir) {
            finder.gather(&dir, name, &dir, true);
        }
    }

    fn search_or_open(
        &self,
        decision: &PolicyDecision,
        caller: &CallerLiveness,
    ) -> Result<DestinationState, TransferError> {
        if let Some(file) = self.search_similar(decision) {
            return Ok(DestinationState::HasSimilar(file));
        }
        // An equal file can have taken the name since the search.
        self.open(decision, caller).or_else(|error| {
            self.search_similar(decision).map(DestinationState::HasSimilar).ok_or(error)
        })
    }

    fn search_similar(&self, decision: &PolicyDecision) -> Option<SimilarFile> {
        let Destination::File { dir, name, existing } = &decision.destination else { return None };
        let offered = OfferedFile {
            dir,
            name: &decode_name(name),
            existing: *existing,
            size: self.body.size?,
            extension: self.body.extension,
            archived: decision.archived.clone(),
        };
        let StorageResources { vfs, latest_numbers, .. } = &self.resources;
        ExistingFile::search(vfs, latest_numbers, offered, &self.shared.failed_syncs)
    }

    fn open(
        &self,
        decision: &PolicyDecision,
        caller: &CallerLiveness,
    ) -> Result<DestinationState, TransferError> {
        let mut older = None;
        if let Destination::File { dir, name, existing } = &decision.destination {
            let name = PathBuf::from(decode_name(name));
            self.claim_name(dir, &name, *existing)?;
            older = self.older_version(&dir.join(&name), *existing);
            self.gather_partial_file(dir, &name);
        }

        caller.check_waits()?;
        let Some(mut sink) = self.open_sink(decision)? else {
            return Ok(DestinationState::InUse);
        };
        self.check_replacement(decision, &mut sink)?;
        if let (Some(file), Some(_)) = (sink.store.file(), &sink.journal) {
            // If the transfer is dropped, its partial file can stay. The sweeps must know the
            // directory by then.
            self.shared.sweeper.schedule(file.dir());
        }

        if let Some(parents) = self.shared.parents(&self.offer) {
            sink.checker.hash_cache = parents.hash_cache(&self.offer);
        }
        sink.checker.older = older;
        sink.offered = Some(self.body.extension);
        sink.archived = decision.archived.clone();
        Ok(DestinationState::Open(sink))
    }

    /// Fails if the new file in `sink` would lock the owner of the existing one out.
    fn check_replacement(
        &self,
        decision: &PolicyDecision,
        sink: &mut OpenDestination,
    ) -> Result<(), TransferError> {
        let Destination::File { dir, name, existing: Existing::Replace } = &decision.destination
        else {
            return Ok(());
        };
        let offered = self.body.extension;
        let new = sink.store.file().map(|partial| &**partial.file());
        let path = dir.join(decode_name(name));
        let stated = FileMetadata::offered(offered, decision.archived.clone());
        stated.check_replacement(&*self.resources.vfs, new, &path)
    }

    /// Fails if the file cannot get this `name` in `dir`.
    fn claim_name(&self, dir: &Path, name: &Path, existing: Existing) -> Result<(), TransferError> {
        let vfs = &*self.resources.vfs;
        let path = dir.join(name);
        // Between nodes, an interrupted directory can be that of another sender.
        if existing == Existing::Replace && self.resources.has_one_user {
            let removed = remove_if_abandoned(vfs, dir, name, self.policy.is_dry_run());
            if removed.map_err(|e| TransferError::store("removing", &path, e))? {
                return Ok(());
            }
        }
        check_name_is_free(vfs, &path, existing)
    }

    /// Returns the older version of `path` that the sender can refer to.
    fn older_version(&self, path: &Path, existing: Existing) -> Option<OlderVersion> {
        if !self.body.extension.differences || self.shared.wants_whole_files.load(Relaxed) {
            return None;
        }

        if let Some(older) = self.policy.older_version(&self.offer).and_then(OlderVersion::new) {
            return Some(older);
        }
        // Hashes reveal the content of a file, so the sender gets them only if it may replace the
        // file.
        let found = OlderVersion::open(&*self.resources.vfs, path);
        if existing == Existing::Replace { found } else { None }
    }

    fn open_sink(
        &self,
        decision: &PolicyDecision,
    ) -> Result<Option<Box<OpenDestination>>, TransferError> {
        let OfferBody { size, block_size, stored, extension, .. } = self.body;
        if let Destination::Memory { limit } = decision.destination
            && let Some(pipe) = self.policy.pipe(&self.offer)
        {
            return OpenDestination::of_pipe(pipe, limit, size, block_size, self.resume).map(Some);
        }

        let announced = AnnouncedContent {
            size,
            // With any other layout, only the content shows how much space it needs.
            stored: if matches!(self.resources.layout, StagedFileLayout::OfSource) {
                stored
            } else {
                Some(0)
            },
            block_size,
            attributes: extension.attributes,
        };
        let PolicyDecision { destination, level, .. } = decision;
        OpenDestination::open(&self.resources, destination, announced, self.resume, *level)
    }

    fn refusal(&self, error: &TransferError) -> Refusal {
        tracing::debug!(id = %self.offer.id, "cannot receive: {error}");
        error.to_peer()
    }
}

/// Keeps content that may be incomplete from replacing a file, also one that appears during the
/// transfer. Blocks.
fn forbid_replacing(vfs: &dyn Vfs, destination: &mut Destination) -> Result<(), Refusal> {
    let Destination::File { dir, name, existing: existing @ Existing::Replace } = destination
    else {
        return Ok(());
    };
    // The name comes from the sender, who must learn nothing about other directories.
    check_destination_name(name).map_err(|error| error.to_peer())?;
    let found = vfs.metadata(&dir.join(decode_name(name)));
    if found.is_ok_and(|found| found.kind == FileKind::File) {
        return Err(Refusal::new(
            FailureCode::Exists,
            "the file exists, and a pipe cannot report that its writer has failed: run the writer \
             with --exec, choose a new name, or add --force to replace the file anyway",
        ));
    }
    *existing = Existing::Refuse;
    Ok(())
}

/// Answers that `file` can have the content already. The sender then compares the digest.
fn offer_existing(file: Box<ExistingFile>, level: AckLevel) -> PreparedDestination {
    let acceptance = Acceptance {
        shares: false,
        decompresses: false,
        exists: true,
        older_len: None,
        older_sample: None,
        have: ResumePoint { bytes: file.size, prefix: file.digest },
    };
    PreparedDestination {
        content: PreparedContent::Existing(file, level),
        acceptance,
        relay_offer: None,
        required_digest: None,
    }
}

/// Returns whether `path` is a file of this `size` whose metadata differs from the `stated` one.
/// Blocks.
fn would_correct(vfs: &dyn Vfs, path: &Path, size: Option<u64>, stated: FileMetadata) -> bool {
    let Ok(found) = vfs.metadata(path) else { return false };
    // Opening a named pipe would block.
    if found.kind != FileKind::File || Some(found.len) != size {
        return false;
    }
    vfs.open(path, OpenMode::Read).is_ok_and(|file| stated.limited_by(&*file).corrects(&*file))
}

/// Turns on what both sides support: compression, relaying, and differences from an older version.
async fn negotiate(
    shared: &ReceiverState,
    body: &OfferBody,
    sink: &mut OpenDestination,
) -> (Acceptance, Option<Arc<RelayedChunkGuard>>) {
    let decompresses =
        body.compressed && shared.options.decompress && sink.checker.enable_compression();

    let mut relay_offer = None;
    if let Some(key) = body.relay
        && let Some(partial) = sink.store.file()
    {
        let file = Arc::clone(partial.file());
        let offset = sink.checker.offset();
        let shared_file =
            shared.relay_store.put(key, file, body.size, body.block_size, decompresses, offset);
        relay_offer = shared_file.map(Arc::new);
    }
    if relay_offer.is_some() {
        sink.store.expect_readers();
    }

    let older_len = sink.checker.older.as_ref().map(|older| older.len);
    let mut older_sample = None;
    if body.relay.is_some()
        && let Some(older) = sink.checker.older.clone()
    {
        older_sample = shared.executor.blocking(move || older.sample()).await;
    }

    let acceptance = Acceptance {
        shares: relay_offer.is_some(),
        decompresses,
        exists: false,
        older_len,
        older_sample,
        have: sink.have,
    };
    (acceptance, relay_offer)
}

/// Returns the acknowledgement level of a chunk: the requested level or a higher one.
fn level(
    destination: &Destination,
    wanted: Option<AckLevel>,
    least: AckLevel,
    syncs_later: bool,
) -> Result<AckLevel, Refusal> {
    match destination {
        // If the new content is not durable, a power cut can lose both the old and the new file.
        Destination::File { existing: Existing::Replace, .. } if !syncs_later => {
            Ok(AckLevel::Durable)
        }
        Destination::File { .. } => Ok(wanted.unwrap_or(AckLevel::Durable).max(least)),
        Destination::Memory { .. } if wanted == Some(AckLevel::Durable) => Err(Refusal::new(
            FailureCode::AckLevel,
            "the receiver keeps this data in memory or writes it to a pipe, so it cannot be \
             durable: use `--ack verified`",
        )),
        Destination::Memory { .. } => {
            Ok(wanted.unwrap_or(AckLevel::Verified).max(least).min(AckLevel::Verified))
        }
    }
}
