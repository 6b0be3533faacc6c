//! Admission of offers: checks the limits, asks the policy and opens the destination.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{Backoff, Connection, Right};
use octopii_vfs::{FileKind, OpenMode, Vfs};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

use crate::protocol::{Acceptance, AckLevel, OfferBody, ResumePoint};
use crate::receiver::partial::journal::{JournalHeader, SMALLEST_BLOCK};
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::partial_file::{check_destination_name, check_name_is_free};
use crate::receiver::partial::resume_claims::ResumeClaim;
use crate::receiver::policy::notify;
use crate::receiver::relay::store::RelayOffer;
use crate::receiver::state::ReceiverState;
use crate::receiver::status::status_registry::Registration;
use crate::receiver::write::archived::ArchiveRules;
use crate::receiver::write::destination::{OpenDestination, Opened};
use crate::receiver::write::existing_file::{ExistingFile, OfferedFile};
use crate::receiver::write::layout::Layout;
use crate::receiver::write::metadata::FileMetadata;
use crate::receiver::write::older_version::OlderVersion;
use crate::receiver::write::storage::{Announced, Resources};
use crate::tracker::{Subject, Tracked};
use crate::warnings::Warnings;
use crate::{
    Destination, Existing, FailureCode, Offer, ReceivePolicy, Refusal, TransferError, decode_name,
};

/// Maximum wait for an earlier transfer of the same content to release it.
const HANDOVER: Duration = Duration::from_secs(5);

/// Attempts to open a partial file that another process or a sweep has locked.
const OPEN_ATTEMPTS: u32 = 100;
const OPEN_PERIOD: Duration = Duration::from_millis(50);

/// Pauses of a file that waits for disk space. The patience of the sender limits their number.
const SPACE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));

/// An accepted offer, with the resources of its transfer.
pub(crate) struct Accepted {
    pub(crate) session: Session,
    pub(crate) content: Content,
    pub(crate) acceptance: Acceptance,
    pub(crate) slot: OwnedSemaphorePermit,
}

/// The parts of a transfer that last until its answer.
pub(crate) struct Session {
    pub(crate) offer: Arc<Offer>,
    pub(crate) policy: Arc<dyn ReceivePolicy>,
    /// Present if other receivers can fetch the content from this node.
    pub(crate) relay_offer: Option<Arc<RelayOffer>>,
    pub(crate) claim: Option<ResumeClaim>,
    pub(crate) registration: Registration,
    /// Whether the acknowledgement can contain a name. Older senders expect none.
    pub(crate) expects_name: bool,
    /// Parts of the offered inode that the file lacks.
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) tracked: Arc<Tracked>,
}

/// Content of an accepted offer.
pub(crate) enum Content {
    /// The sender sends it.
    New(Box<OpenDestination>),
    /// An existing file has it, if the sender confirms the digest.
    Existing(Box<ExistingFile>, AckLevel),
}

/// Decides about an offer and opens its destination. On a full disk, a file of a directory waits
/// until the files beside it have replaced their older versions. Abandoned partial files are swept
/// before a file is refused.
pub(crate) async fn accept(
    shared: &Arc<ReceiverState>,
    body: &OfferBody,
    connection: &Connection,
) -> Result<Accepted, Refusal> {
    let offer = Arc::new(Offer {
        id: body.id,
        purpose: body.purpose.clone(),
        name: body.name.clone(),
        size: body.size,
        meta: body.meta.clone(),
        peer: *connection.peer(),
        remote_addr: connection.remote_addr(),
    });

    let accepted = admit(shared, body, &offer, connection).await;
    if let (Err(refusal), Ok(policy)) = (&accepted, shared.policy(&offer.purpose)) {
        notify(|| policy.refused(&offer, refusal));
    }
    accepted
}

async fn admit(
    shared: &Arc<ReceiverState>,
    body: &OfferBody,
    offer: &Arc<Offer>,
    connection: &Connection,
) -> Result<Accepted, Refusal> {
    // This check precedes the claim, which ends another transfer of the same content.
    check_right_to_send(shared, offer, connection).await?;

    let may_free_space =
        || shared.parents(offer).is_some_and(|parents| parents.may_free_space(offer));
    let mut attempts = 0;
    let mut has_swept = false;
    loop {
        // The space can become free between the refusal and the second question.
        let mut could_free_space = may_free_space();
        let disk_full =
            match try_accept(shared, body, Arc::clone(offer), &mut could_free_space).await {
                Err(refusal) if refusal.code == FailureCode::StorageFull => refusal,
                decided => return decided,
            };

        if could_free_space || may_free_space() {
            // The file waits without its slot, so that two files that do not fit never wait for
            // each other.
            attempts += 1;
            sleep(SPACE_BACKOFF.jittered(attempts)).await;
        } else if !has_swept {
            has_swept = true;
            sweep_for_space(shared, offer, body).await;
        } else {
            return Err(disk_full);
        }
    }
}

/// Refuses a sender whose certificate does not permit files, unless the receiver expects this file.
async fn check_right_to_send(
    shared: &ReceiverState,
    offer: &Arc<Offer>,
    connection: &Connection,
) -> Result<(), Refusal> {
    let Err(denied) = connection.rights().check(Right::SendFiles) else { return Ok(()) };

    // The files of a directory pass only if its policy has admitted their sender.
    let is_of_directory = shared.parents(offer).is_some_and(|parents| parents.expects(offer));
    if is_of_directory {
        return Ok(());
    }

    let policy = shared.policy(&offer.purpose)?;
    let offer = Arc::clone(offer);
    let rights = connection.rights().clone();
    let is_admitted =
        shared.executor.blocking(move || policy.admits_limited(&offer, &rights)).await;
    if is_admitted { Ok(()) } else { Err(Refusal::new(FailureCode::Rejected, denied.to_string())) }
}

/// Does the sweeps that are still to come. The partial files that this transfer can continue stay.
async fn sweep_for_space(shared: &Arc<ReceiverState>, offer: &Arc<Offer>, body: &OfferBody) {
    let service = Arc::clone(shared);
    let offer = Arc::clone(offer);
    let mut spared = Vec::from_iter(body.resume.map(PartialName::of_key));
    let sweeping = move || {
        if let Some(parents) = service.parents(&offer) {
            spared.extend(parents.schedule_sweep(&offer, &service.sweeper));
        }
        service.sweeper.sweep_scheduled(&spared);
    };
    shared.executor.blocking(sweeping).await;
}

/// Sets `could_free_space` if another running file has a claim to the disk space.
async fn try_accept(
    shared: &Arc<ReceiverState>,
    body: &OfferBody,
    offer: Arc<Offer>,
    could_free_space: &mut bool,
) -> Result<Accepted, Refusal> {
    let policy = shared.policy(&offer.purpose)?;
    let can_resume =
        body.size.is_some() && body.block_size >= SMALLEST_BLOCK && !policy.is_dry_run();
    let about = match body.resume {
        Some(key) if can_resume => {
            Some(JournalHeader { key, size: body.size, block_size: body.block_size })
        }
        _ => None,
    };

    let busy =
        || Refusal::new(FailureCode::Busy, "an earlier transfer of this content is still running");
    let claim = match body.resume {
        None => None,
        Some(key) => Some(shared.claims.claim(key, HANDOVER).await.ok_or_else(busy)?),
    };
    let slot = shared.take_slot(&offer)?;
    let Some(registration) = shared.registry.register(offer.peer.node_id, offer.id) else {
        return Err(Refusal::new(
            FailureCode::DuplicateId,
            "a transfer with this id is in progress or finished; query its status",
        ));
    };

    let warnings = Arc::default();
    let resources = Arc::new(shared.resources_of(&*policy, &offer));
    *could_free_space |= resources.promised_space > 0;
    let prepared = prepare(shared, &policy, &offer, body, about, &warnings, resources).await;
    let Prepared { content, acceptance, relay_offer } = match prepared {
        Ok(prepared) => prepared,
        Err(refusal) => {
            registration.forget();
            return Err(refusal);
        }
    };

    let expects_name = body.extension.is_some();
    let tracked = Arc::new(track(shared, &offer));
    tracked.advance(acceptance.have.bytes, acceptance.have.bytes);
    let session = Session {
        offer,
        policy,
        relay_offer,
        claim,
        registration,
        expects_name,
        warnings,
        tracked,
    };
    Ok(Accepted { session, content, acceptance, slot })
}

pub(crate) fn track(shared: &ReceiverState, offer: &Offer) -> Tracked {
    let name = offer.name.as_deref().map(decode_name);
    let name = name.as_deref().map(Path::new);
    let subject =
        Subject { is_incoming: true, peer: offer.remote_addr, purpose: &offer.purpose, name };
    shared.tracker.begin_chunk(&subject, offer.size, &offer.meta)
}

/// An opened destination, with the answer for the sender.
struct Prepared {
    content: Content,
    acceptance: Acceptance,
    relay_offer: Option<Arc<RelayOffer>>,
}

/// Asks the policy for the destination, and opens it.
async fn prepare(
    shared: &Arc<ReceiverState>,
    policy: &Arc<dyn ReceivePolicy>,
    offer: &Arc<Offer>,
    body: &OfferBody,
    about: Option<JournalHeader>,
    warnings: &Arc<Warnings>,
    mut resources: Arc<Resources>,
) -> Result<Prepared, Refusal> {
    let refuse = |e: TransferError| {
        tracing::debug!(id = %offer.id, "cannot receive: {e}");
        e.to_peer()
    };
    let (destination, is_privileged) = ask_policy(shared, policy, offer, body).await?;
    let level = level(&destination, body.ack, policy.least_ack(), policy.syncs_later(offer))?;
    let archived = body.inode.clone().map(|inode| {
        let rules = ArchiveRules::new(is_privileged, 0o777, Arc::clone(warnings));
        rules.admit(inode, Path::new(""))
    });

    let mut older = None;
    if let Destination::File { dir, name, existing } = &destination {
        check_destination_name(name).map_err(refuse)?;
        choose_partial_file(shared, offer, name, about, &mut resources).await;

        let name = decode_name(name);
        if let (Some(size), Some(extension)) = (body.size, body.extension) {
            let offered = OfferedFile {
                dir,
                name: &name,
                existing: *existing,
                size,
                extension,
                archived: archived.clone(),
            };
            let found = ExistingFile::find(
                &shared.executor,
                &shared.resources,
                offered,
                &shared.failed_syncs,
            )
            .await;
            if let Some(mut file) = found
                && policy.required_digest(offer).is_none_or(|required| required == file.digest)
            {
                file.metadata.warnings = Arc::clone(warnings);
                return Ok(offer_existing(file, level));
            }
        }

        let path = dir.join(name);
        older = inspect_destination(shared, policy, offer, body, path, *existing)
            .await
            .map_err(refuse)?;
    }

    let opened = match (&destination, policy.pipe(offer)) {
        (Destination::Memory { limit }, Some(pipe)) => {
            OpenDestination::of_pipe(pipe, *limit, body.size, body.block_size, about)
        }
        _ => open(shared, &resources, &Arc::new(destination), body, about, level).await,
    };
    let mut sink = opened.map_err(refuse)?;
    if let Some(parents) = shared.parents(offer) {
        sink.checker.hash_cache = parents.hash_cache(offer);
    }
    sink.archived = archived;
    sink.warnings = Arc::clone(warnings);

    let (acceptance, relay_offer) = negotiate(shared, body, &mut sink, older).await;
    Ok(Prepared { content: Content::New(sink), acceptance, relay_offer })
}

/// Keeps the partial file that this transfer can continue from the sweeps. A file of a directory
/// gets its layout and the name of its partial file from that directory.
async fn choose_partial_file(
    shared: &ReceiverState,
    offer: &Arc<Offer>,
    name: &str,
    about: Option<JournalHeader>,
    resources: &mut Arc<Resources>,
) {
    if let Some(JournalHeader { key, .. }) = about {
        shared.sweeper.note_wanted(PartialName::of_key(key));
        shared.sweeper.note_wanted(PartialName::of_single_file(name));
    }

    let Some(parents) = shared.parents(offer) else { return };
    let resources = Arc::make_mut(resources);
    resources.layout = parents.layout(offer, name);
    if let Some(JournalHeader { key, .. }) = about {
        let offer = Arc::clone(offer);
        resources.partial_name =
            shared.executor.blocking(move || parents.begin_partial(&offer, key)).await;
    }
    if let Some(name) = resources.partial_name.clone() {
        shared.sweeper.note_wanted(name);
    }
}

/// Answers that `file` can have the content already. The sender then compares the digest.
fn offer_existing(file: ExistingFile, level: AckLevel) -> Prepared {
    let acceptance = Acceptance {
        shares: false,
        decompresses: false,
        exists: true,
        lists_older: false,
        older_len: None,
        older_sample: None,
        have: ResumePoint { bytes: file.size, prefix: file.digest },
    };
    Prepared { content: Content::Existing(Box::new(file), level), acceptance, relay_offer: None }
}

/// Fails if the file cannot get the name `path`. Returns the older version that the sender can
/// refer to, if there is one.
async fn inspect_destination(
    shared: &ReceiverState,
    policy: &Arc<dyn ReceivePolicy>,
    offer: &Arc<Offer>,
    body: &OfferBody,
    path: PathBuf,
    existing: Existing,
) -> Result<Option<OlderVersion>, TransferError> {
    let has_references =
        body.extension.is_some_and(|extension| extension.references || extension.differences);
    let vfs = Arc::clone(&shared.resources.vfs);
    let policy = Arc::clone(policy);
    let offer = Arc::clone(offer);
    let inspecting = move || {
        check_name_is_free(&*vfs, &path, existing)?;
        if !has_references {
            return Ok(None);
        }

        if let Some(older) = policy.older_version(&offer).and_then(OlderVersion::new) {
            return Ok(Some(older));
        }
        // Hashes reveal the content of a file, so the sender gets them only if it may replace the
        // file.
        let found = OlderVersion::open(&*vfs, &path);
        Ok(if existing == Existing::Replace { found } else { None })
    };
    shared.executor.blocking(inspecting).await
}

/// Returns the destination that the policy chooses, and whether the sender is privileged.
async fn ask_policy(
    shared: &Arc<ReceiverState>,
    policy: &Arc<dyn ReceivePolicy>,
    offer: &Arc<Offer>,
    body: &OfferBody,
) -> Result<(Destination, bool), Refusal> {
    let service = Arc::clone(shared);
    let policy = Arc::clone(policy);
    let offer = Arc::clone(offer);
    let attributes = body.extension.and_then(|it| it.attributes);
    let inode = body.inode.clone();
    let offered_partial = body.resume.map(PartialName::of_key);
    let deciding = move || {
        policy.compare(&offer, &|path| {
            let rules = ArchiveRules::new(policy.is_privileged(&offer), 0o777, Arc::default());
            let archived = inode.clone().map(|inode| rules.admit(inode, path));
            let stated = FileMetadata { attributes, archived, ..Default::default() };
            would_correct(&*service.resources.vfs, path, offer.size, &stated)
        });

        let decided = policy.accept(&offer)?;
        // A directory cleans up after itself, when it knows which files it has continued.
        if let Destination::File { dir, .. } = &decided
            && service.parents(&offer).is_none()
        {
            service.sweeper.sweep_once(dir, offered_partial.as_slice());
        }
        Ok((decided, policy.is_privileged(&offer)))
    };
    shared.executor.blocking(deciding).await
}

/// Returns whether `path` is a file of this `size` whose metadata differs from the `stated` one.
/// Blocks.
fn would_correct(vfs: &dyn Vfs, path: &Path, size: Option<u64>, stated: &FileMetadata) -> bool {
    let Ok(found) = vfs.metadata(path) else { return false };
    // Opening a named pipe would block.
    if found.kind != FileKind::File || Some(found.len) != size {
        return false;
    }
    vfs.open(path, OpenMode::Read).is_ok_and(|file| stated.corrects(&*file))
}

/// Turns on what both sides support: compression, relaying, and differences from an `older`
/// version.
async fn negotiate(
    shared: &ReceiverState,
    body: &OfferBody,
    sink: &mut OpenDestination,
    mut older: Option<OlderVersion>,
) -> (Acceptance, Option<Arc<RelayOffer>>) {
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

    let is_signed = body.extension.is_some_and(|extension| extension.differences);
    if let Some(older) = &mut older {
        older.is_signed = is_signed;
    }
    let lists_older = older.is_some() && !is_signed;
    let mut older_len = None;
    let mut older_sample = None;
    if is_signed && let Some(older) = &older {
        older_len = Some(older.len);
        if body.relay.is_some() {
            let older = older.clone();
            older_sample = shared.executor.blocking(move || older.sample()).await;
        }
    }
    sink.checker.older = older;

    let acceptance = Acceptance {
        shares: relay_offer.is_some(),
        decompresses,
        exists: false,
        lists_older,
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

async fn open(
    shared: &Arc<ReceiverState>,
    resources: &Arc<Resources>,
    destination: &Arc<Destination>,
    body: &OfferBody,
    mut about: Option<JournalHeader>,
    level: AckLevel,
) -> Result<Box<OpenDestination>, TransferError> {
    let announced = Announced {
        size: body.size,
        // With any other layout, only the content shows how much space it needs.
        stored: if matches!(resources.layout, Layout::OfSource) { body.stored } else { Some(0) },
        block_size: body.block_size,
        attributes: body.extension.and_then(|extension| extension.attributes),
    };

    let mut attempts = 0;
    loop {
        let resources = Arc::clone(resources);
        let to = Arc::clone(destination);
        let opening = shared
            .executor
            .blocking(move || OpenDestination::open(&resources, &to, announced, about, level));
        match opening.await? {
            Opened::Sink(sink) => {
                if let (Some(file), Some(_)) = (sink.store.file(), &sink.journal) {
                    // If this task is dropped, its partial file can stay. The sweeps must
                    // know the directory by then.
                    shared.sweeper.schedule(file.dir());
                }
                return Ok(sink);
            }
            Opened::InUse => {
                attempts += 1;
                if attempts == OPEN_ATTEMPTS {
                    // Another process still uses the partial file. Receive the content from its
                    // beginning, into a new partial file that cannot be resumed.
                    about = None;
                }
                sleep(OPEN_PERIOD).await;
            }
        }
    }
}
