//! Admission of offers: checks the permissions, and waits for a slot, memory and disk space.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::internal::Backoff;
use octopii_transport::{Connection, NodeId, Right};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::protocol::queued::Queued;
use crate::protocol::{Acceptance, OfferBody};
use crate::receiver::delivery::{ChunkHandler, for_resumed_chunk};
use crate::receiver::openings::OpeningPermit;
use crate::receiver::partial::journal::{JournalHeader, SMALLEST_BLOCK};
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::resume_claims::ResumeClaim;
use crate::receiver::policy::notify;
use crate::receiver::preparation::{AdmittedOffer, PreparedContent, PreparedDestination};
use crate::receiver::relay::store::RelayedChunkGuard;
use crate::receiver::state::{
    InstalledPolicy, ReceiverState, Receivers, TransferSlot, receiver_for,
};
use crate::receiver::status::status_registry::StatusRegistration;
use crate::tracker::{TrackedTransfer, TransferDescription, count_wait};
use crate::warnings::Warnings;
use crate::{Digest, FailureCode, Offer, ReceivePolicy, Refusal, decode_name};

/// Maximum wait for an earlier transfer to release its content or its id.
const HANDOVER: Duration = Duration::from_secs(5);

/// Pauses of a file that waits for disk space. The patience of the sender limits their number.
const SPACE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));

/// An accepted offer, with the resources of its transfer.
pub(crate) struct AcceptedChunk {
    pub(crate) session: ReceiveSession,
    pub(crate) content: PreparedContent,
    pub(crate) acceptance: Acceptance,
}

/// The parts of a transfer that last until its answer.
pub(crate) struct ReceiveSession {
    /// The state of the chunk's class. Its blocking work keeps the slot.
    pub(crate) shared: Arc<ReceiverState>,
    pub(crate) slot: TransferSlot,
    pub(crate) offer: Arc<Offer>,
    pub(crate) policy: Arc<dyn ReceivePolicy>,
    pub(crate) handler: Option<ChunkHandler>,
    /// The SHA-256 that the policy requires of new content.
    pub(crate) required_digest: Option<Digest>,
    /// Present if other receivers can fetch the content from this node.
    pub(crate) relay_offer: Option<Arc<RelayedChunkGuard>>,
    pub(crate) claim: Option<ResumeClaim>,
    pub(crate) registration: StatusRegistration,
    /// Parts of the offered inode that the file lacks.
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) tracked: Arc<TrackedTransfer>,
}

/// Where an offer waits for its decision.
pub(crate) struct OfferPlace(Mutex<Place>);

enum Place {
    Opening { _permit: OpeningPermit },
    Queue { receiver: Arc<ReceiverState>, lacks_memory: bool },
    Slot,
}

impl OfferPlace {
    pub(crate) fn new(permit: OpeningPermit) -> Self {
        Self(Mutex::new(Place::Opening { _permit: permit }))
    }

    /// Returns the report for the sender, if the offer waits in a queue.
    pub(crate) fn queued(&self, sender: NodeId) -> Option<Queued> {
        let Place::Queue { receiver, lacks_memory } = &*self.0.lock() else { return None };
        Some(receiver.queued(sender, *lacks_memory))
    }

    fn set(&self, place: Place) {
        *self.0.lock() = place;
    }
}

/// Decides about an offer and opens its destination. On a full disk, a file of a directory waits
/// until the files beside it have replaced their older versions. Abandoned partial files are swept
/// before a file is refused.
pub(crate) async fn accept(
    receivers: &Receivers,
    body: &OfferBody,
    connection: &Connection,
    place: &OfferPlace,
) -> Result<AcceptedChunk, Refusal> {
    let offer = Arc::new(Offer {
        id: body.id,
        purpose: body.purpose.clone(),
        name: body.name.clone(),
        size: body.size,
        meta: body.meta.clone(),
        peer: *connection.peer(),
        remote_addr: connection.remote_addr(),
    });

    let shared = receiver_for(receivers, &offer);
    let offered = Instant::now();
    let mut accepted = admit(shared, body, &offer, connection, place).await;
    if let (Err(refusal), Ok(installed)) = (&accepted, shared.policy(&offer.purpose)) {
        notify(|| installed.policy.refused(&offer, refusal));
    }

    let sender = offer.peer.node_id;
    match &mut accepted {
        Ok(chunk) => shared.served.record(sender, &chunk.session.slot),
        Err(refusal) if refusal.code == FailureCode::Busy => {
            refusal.cause.is_still_storing = shared.served.has_served(sender, offered);
        }
        Err(_) => {}
    }
    accepted
}

async fn admit(
    shared: &Arc<ReceiverState>,
    body: &OfferBody,
    offer: &Arc<Offer>,
    connection: &Connection,
    place: &OfferPlace,
) -> Result<AcceptedChunk, Refusal> {
    // This check precedes the claim, which ends another transfer of the same content.
    check_right_to_send(shared, offer, connection).await?;

    let may_free_space =
        || shared.parents(offer).is_some_and(|parents| parents.may_free_space(offer));
    let mut attempts = 0;
    let mut has_swept = false;
    let mut turn = None;
    loop {
        // The space can become free between the refusal and the second question.
        let mut could_free_space = may_free_space();
        let accepting =
            accept_in_turn(shared, body, connection, offer, place, &mut could_free_space);
        let disk_full = match accepting.await {
            Err(refusal) if refusal.code == FailureCode::StorageFull => refusal,
            decided => return decided,
        };

        if could_free_space || may_free_space() {
            // The file waits without its slot and its turn, so that files that do not fit never
            // wait for each other.
            drop(turn);
            attempts += 1;
            sleep(SPACE_BACKOFF.jittered(attempts)).await;
            turn = space_turn(shared, offer).await;
        } else if !has_swept {
            if turn.is_none() {
                turn = space_turn(shared, offer).await;
            }
            has_swept = true;
            sweep_for_space(shared, offer, body).await;
        } else {
            return Err(disk_full);
        }
    }
}

/// Waits until no other file of the same directory sweeps or looks for disk space. Returns `None`
/// for a chunk of its own.
async fn space_turn(shared: &ReceiverState, offer: &Offer) -> Option<OwnedSemaphorePermit> {
    let turns = shared.parents(offer)?.space_turn(offer)?;
    turns.acquire_owned().await.ok()
}

/// Refuses a sender whose certificate does not permit files, unless the receiver expects this file.
async fn check_right_to_send(
    shared: &ReceiverState,
    offer: &Arc<Offer>,
    connection: &Connection,
) -> Result<(), Refusal> {
    let Err(denied) = connection.rights().check(Right::SendFiles) else { return Ok(()) };

    // The files of a directory pass only if its policy has admitted their sender.
    let is_of_directory = shared.parents(offer).and_then(|parents| parents.class(offer)).is_some();
    if is_of_directory {
        return Ok(());
    }

    let policy = shared.policy(&offer.purpose)?.policy;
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
            spared.extend(parents.schedule_sweep(&offer, &service));
        }
        service.sweeper.sweep_scheduled(&spared);
    };
    shared.executor.blocking(sweeping).await;
}

/// Repeats [`try_accept`] when the offer has its turn for a slot or for memory. Refuses the offer
/// after the idle timeout, so that every sender can decide whether to wait longer.
async fn accept_in_turn(
    shared: &Arc<ReceiverState>,
    body: &OfferBody,
    connection: &Connection,
    offer: &Arc<Offer>,
    place: &OfferPlace,
    could_free_space: &mut bool,
) -> Result<AcceptedChunk, Refusal> {
    let sender = offer.peer.node_id;
    let until = shared.executor.deadline(shared.options.idle_timeout);
    let mut slot = None;
    let mut memory_turn = None;
    let mut has_used_turn = false;
    loop {
        let memory_freed = shared.resources.memory.freed.notified();
        let offered = Arc::clone(offer);
        let accepting =
            try_accept(shared, body, connection, offered, slot.take(), place, could_free_space);
        let busy = match accepting.await {
            Err(refusal) if refusal.cause.is_at_limit || refusal.cause.lacks_memory => refusal,
            decided => return decided,
        };
        // The sender of a directory limits its chunks itself.
        if shared.parents(offer).is_some() || Instant::now() >= until {
            return Err(busy);
        }

        // An offer waits for memory without a slot, which a file can use meanwhile.
        let lacks_memory = busy.cause.lacks_memory;
        place.set(Place::Queue { receiver: Arc::clone(shared), lacks_memory });
        if !lacks_memory {
            slot = Some(shared.wait_for_slot(sender, until).await?);
        } else if memory_turn.is_none() || has_used_turn {
            // Smaller offers behind this one can fit into the memory that has become free.
            drop(memory_turn.take());
            has_used_turn = false;
            count_wait(shared.endpoint.monitor());
            memory_turn = Some(shared.memory_queue.take(sender, until).await?.ok_or(busy)?);
        } else {
            timeout_at(until, memory_freed).await.map_err(|_| busy)?;
            has_used_turn = true;
        }
    }
}

/// Takes a free slot, unless the offer has one. Sets `could_free_space` if another running file has
/// a claim to the disk space.
async fn try_accept(
    shared: &Arc<ReceiverState>,
    body: &OfferBody,
    connection: &Connection,
    offer: Arc<Offer>,
    slot: Option<TransferSlot>,
    place: &OfferPlace,
    could_free_space: &mut bool,
) -> Result<AcceptedChunk, Refusal> {
    let InstalledPolicy { policy, handler, .. } = shared.policy(&offer.purpose)?;
    let can_resume =
        body.size.is_some() && body.block_size >= SMALLEST_BLOCK && !policy.is_dry_run();
    let mut about = match body.resume {
        Some(key) if can_resume => {
            Some(JournalHeader { key, size: body.size, block_size: body.block_size })
        }
        _ => None,
    };

    let mut claim = None;
    if let Some(key) = body.resume {
        let claiming = shared.claims.claim(key, offer.id, connection);
        let message = "an earlier transfer of this content is still running";
        let busy = |_| Refusal::new(FailureCode::Busy, message);
        claim = timeout(HANDOVER, claiming).await.map_err(busy)?;
    }
    if claim.is_none() {
        about = None;
    }
    // An offer can overtake the cancellation of an earlier attempt with the same id.
    let earlier_attempt = shared.registry.until_inactive(offer.peer.node_id, offer.id);
    timeout(HANDOVER, earlier_attempt).await.map_err(|_| duplicate_id())?;

    let slot = slot.map_or_else(|| shared.take_slot(&offer), Ok)?;
    place.set(Place::Slot);
    let shared = shared.holding(&slot);
    let Some(registration) = shared.registry.register(offer.peer.node_id, offer.id) else {
        return Err(duplicate_id());
    };

    let warnings = Arc::default();
    let resources = shared.resources_of(&offer);
    *could_free_space |= resources.promised_space > 0;
    let admitted = Box::new(AdmittedOffer {
        shared: Arc::clone(&shared),
        policy: Arc::clone(&policy),
        has_handler: handler.is_some(),
        offer: Arc::clone(&offer),
        body: body.clone(),
        resume: about,
        warnings: Arc::clone(&warnings),
        resources,
    });
    let prepared = match admitted.prepare().await {
        Ok(prepared) => prepared,
        Err(refusal) => {
            registration.forget();
            return Err(refusal);
        }
    };

    let PreparedDestination { content, acceptance, relay_offer, required_digest } = prepared;
    if let PreparedContent::New(destination) = &content
        && destination.store.has_reserved_space()
        && let Some(parents) = shared.parents(&offer)
    {
        parents.note_reserved(&offer);
    }

    let is_new = matches!(content, PreparedContent::New(_));
    if !is_new {
        claim = None;
    }
    let is_resumed = is_new && acceptance.have.bytes > 0;
    let handler = if is_resumed { handler.map(for_resumed_chunk) } else { handler };

    let tracked = Arc::new(track(&shared, &offer));
    tracked.advance(acceptance.have.bytes, acceptance.have.bytes);
    let session = ReceiveSession {
        shared,
        slot,
        offer,
        policy,
        handler,
        required_digest,
        relay_offer,
        claim,
        registration,
        warnings,
        tracked,
    };
    Ok(AcceptedChunk { session, content, acceptance })
}

fn duplicate_id() -> Refusal {
    let message = "a transfer with this id is in progress or finished; query its status";
    Refusal::new(FailureCode::DuplicateId, message)
}

pub(crate) fn track(shared: &ReceiverState, offer: &Offer) -> TrackedTransfer {
    let name = offer.name.as_deref().map(decode_name);
    let name = name.as_deref().map(Path::new);
    let description = TransferDescription {
        is_incoming: true,
        peer: offer.remote_addr,
        purpose: &offer.purpose,
        name,
    };
    shared.tracker.begin_chunk(&description, offer.size, &offer.meta)
}
