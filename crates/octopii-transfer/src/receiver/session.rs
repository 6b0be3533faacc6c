//! Receiver of a transfer stream.
//!
//! Three tasks work at the same time, with bounded queues between them:
//! - The task of this module reads the messages of the sender.
//! - [`WritePipeline`] verifies the blocks and writes them, on blocking threads.
//! - [`respond`] sends progress, requests for damaged blocks and the result.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{Connection, Incoming, SendStream, StreamError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::protocol::MAX_REPAIRS;
use crate::protocol::relay::{Need, RelayKey};
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, AckLevel, Acknowledgement, OfferBody, Span, Tag};
use crate::receiver::admission::{Accepted, Content, accept};
use crate::receiver::partial::resume_claims::ResumeClaim;
use crate::receiver::pipeline::{DamagePolicy, WriteOutcome, WritePipeline};
use crate::receiver::relay;
use crate::receiver::relay::assembler::{RelayAssembler, Terms, read_sender_messages};
use crate::receiver::relay::store::RelayOffer;
use crate::receiver::replies::{Answers, answer_and_finish, respond};
use crate::receiver::state::ReceiverState;
use crate::receiver::status::finished::FinishedTransfer;
use crate::receiver::write::content_reader::{Expected, read_arrivals, read_confirmation};
use crate::receiver::write::destination::{Finished, OpenDestination};
use crate::receiver::write::existing_file::ExistingFile;
use crate::receiver::write::storage::ReceivedItem;
use crate::shared::AbortOnDrop;
use crate::{
    Digest, FailureCode, Location, Offer, ReceivePolicy, ReceivedChunk, Refusal, TransferError, TransferId,
};

/// Blocks in the queue between network and disk. With the blocks that are read, verified or written, a
/// transfer holds up to 13 blocks.
const QUEUE: usize = 4;

/// Interval of progress messages before an offer is accepted.
const DECISION_PERIOD: Duration = Duration::from_secs(1);

/// Rate at which a slow disk reads, in bytes per second.
const SLOW_DISK: u64 = 4 << 20;

/// Maximum time for which other receivers can fetch a finished chunk.
const RETAIN: Duration = Duration::from_secs(600);

enum Opening {
    Offer(Box<OfferBody>),
    Query(TransferId),
    Fetch(RelayKey, u64),
}

/// Serves a stream that a peer has opened: an offer, a query or a fetch.
pub(crate) async fn serve(shared: Arc<ReceiverState>, incoming: Incoming) {
    let Incoming { mut send, recv, connection } = incoming;
    let mut recv = MessageReader::new(recv);
    let limit = shared.options.offer_timeout;
    let opening = timeout(limit, read_opening(&mut recv)).await;
    let answer = match opening.unwrap_or(Err(TransferError::Stalled { idle: limit })) {
        Ok(Opening::Query(id)) => protocol::status(&shared.registry.status(connection.peer().node_id, id)),
        Ok(Opening::Fetch(key, offset)) => {
            if let Err(e) =
                relay::serve::serve(&shared.service, &shared.relay_store, &mut send, key, offset).await
            {
                tracing::debug!(peer = %connection.remote_addr(), "relaying a chunk ended early: {e}");
            }
            return;
        }
        Ok(Opening::Offer(body)) => match decide(&shared, &body, &connection, &mut send).await {
            Ok(accepted) => return receive(&shared, accepted, *body, send, recv).await,
            Err(refusal) => protocol::refuse(&refusal),
        },
        Err(e) => protocol::refuse(&e.to_peer()),
    };
    // A peer that does not read its answer has the same time limit as one that sends no offer.
    if let Ok(Err(e)) = timeout(limit, answer_and_finish(&mut send, &answer)).await {
        tracing::debug!(peer = %connection.remote_addr(), "cannot send the answer: {e}");
    }
}

/// Decides about an offer. Reports progress in the meantime, because the policy can take long, and so can the
/// search for an existing file with the content.
async fn decide(
    shared: &Arc<ReceiverState>,
    body: &OfferBody,
    connection: &Connection,
    send: &mut SendStream,
) -> Result<Accepted, Refusal> {
    let deciding = accept(shared, body, connection);
    tokio::pin!(deciding);
    loop {
        tokio::select! {
            biased;
            decided = &mut deciding => return decided,
            // Older senders expect only the answer.
            () = sleep(DECISION_PERIOD), if body.extension.is_some() => {
                if send.write_all(&protocol::progress(0)).await.is_err() {
                    return Err(Refusal::new(FailureCode::Cancelled, "the sender has disconnected"));
                }
            }
        }
    }
}

async fn read_opening(recv: &mut MessageReader) -> Result<Opening, TransferError> {
    let mut version = [0];
    recv.read_exact(&mut version).await?;
    let [version] = version;
    if !(protocol::VERSION..=protocol::EXTENDED_VERSION).contains(&version) {
        let latest = protocol::EXTENDED_VERSION;
        let message = format!("this node supports the transfer protocol up to version {latest}");
        return Err(TransferError::unacceptable(FailureCode::UnsupportedVersion, message));
    }
    let header = recv.header().await?;
    match header.tag {
        Tag::Offer => {
            let offer = protocol::decode_offer(version, &recv.body(header).await?)?;
            Ok(Opening::Offer(Box::new(offer)))
        }
        Tag::Fetch => {
            let (key, offset) = protocol::relay::decode_fetch(&recv.body(header).await?)?;
            Ok(Opening::Fetch(key, offset))
        }
        Tag::Query => Ok(Opening::Query(protocol::decode_query(&recv.body(header).await?)?)),
        _ => Err(TransferError::Protocol("the first message of a transfer must be an offer")),
    }
}

/// Receives the chunk, then passes the result to the policy and to the sender.
async fn receive(
    shared: &Arc<ReceiverState>,
    accepted: Accepted,
    body: OfferBody,
    send: SendStream,
    mut recv: MessageReader,
) {
    let Accepted { offer, policy, registration, content, mut claim, slot } = accepted;
    let (last, rx) = oneshot::channel();
    let (needs, needed) = mpsc::channel(1);
    let (again, wanted) = mpsc::channel(MAX_REPAIRS);
    let (pieces, listed) = mpsc::channel(QUEUE);
    let (watcher, watched) = (Arc::clone(&policy), Arc::clone(&offer));
    let answers = Answers {
        verified: Arc::clone(registration.verified()),
        on_progress: Box::new(move |verified| watcher.progress(&watched, verified)),
        needed,
        wanted,
        pieces: listed,
        last: rx,
    };
    let responding = respond(send, protocol::accept(&content.acceptance()), answers);
    let mut responding = AbortOnDrop(shared.executor.spawn(responding));
    let (mut slot, mut last, mut relay_offer) = (Some(slot), Some(last), None);
    let finished = match content {
        Content::Existing(file, level) => {
            registration.verified().send_replace(file.size);
            confirm(shared, &mut recv, *file, level).await
        }
        Content::New { sink, relay_offer: offered, decompresses } => {
            relay_offer = offered;
            let run = Receiving {
                shared,
                body: &body,
                verified: registration.verified(),
                activity: Arc::default(),
                relay_offer: relay_offer.as_ref(),
                decompresses,
                required: policy.required_digest(&offer),
            };
            let _listing = sink.checker.older.clone().map(|older| {
                let (verified, activity) = (Arc::clone(run.verified), Arc::clone(&run.activity));
                let listing =
                    older.list(shared.executor.clone(), sink.have.bytes, verified, activity, pieces);
                AbortOnDrop(shared.executor.spawn(listing))
            });
            let stored = match body.relay {
                None => run.receive_direct(sink, &mut recv, again, &mut claim).await,
                Some(key) => run.receive_relayed(sink, &mut recv, key, (needs, again), &mut claim).await,
            };
            if let Ok((sink, digest)) = &stored
                && sink.level == AckLevel::Received
                && let Ok(digest) = sink.verify(*digest)
            {
                let size = sink.checker.offset();
                let ack = Acknowledgement { level: AckLevel::Received, size, digest, name: None };
                slot = None;
                // An error means that the stream is gone. The sender will query the status.
                last.take().map(|last| last.send(protocol::ack(&ack)));
            }
            match stored {
                Ok((sink, digest)) => shared.executor.blocking(move || sink.finish(digest)).await,
                Err(error) => Err(error),
            }
        }
    };
    let verdict = match finished {
        Ok(finished) => {
            let mut ack = publish(shared, finished, Arc::clone(&offer), Arc::clone(&policy)).await;
            // Older senders expect no name.
            ack.name = ack.name.filter(|_| body.extension.is_some());
            Ok(ack)
        }
        Err(error) => Err(error),
    };
    // The slot is free before the sender gets the result, so that it can send the next chunk at once.
    drop(slot);
    let mut succeeded = false;
    let message = match verdict {
        Ok(ack) => {
            succeeded = true;
            let message = protocol::ack(&ack);
            registration.end(Ok(ack));
            drop(claim);
            message
        }
        Err(error) => {
            tracing::debug!(id = %offer.id, "transfer failed: {error}");
            let refusal = error.to_peer();
            recv.stop(u32::from(refusal.code.to_u16()));
            registration.end(Err(refusal.clone()));
            drop(claim);
            shared.executor.blocking(move || policy.failed(&offer, &error)).await;
            protocol::fail(&refusal)
        }
    };
    let complete = relay_offer.filter(|_| succeeded);
    complete.iter().for_each(|relay_offer| relay_offer.complete());
    let lent = complete.as_ref().and_then(|_| shared.relay_store.fetch_slots.try_acquire().ok());
    // An error means that the stream is gone. The sender will query the status.
    let _ = last.map(|last| last.send(message));
    let _ = timeout(shared.options.idle_timeout, &mut responding.0).await;
    if lent.is_some() {
        // Other receivers can fetch the chunk until the sender ends its stream.
        let _ = timeout(RETAIN, recv.end()).await;
    }
}

/// Context for receiving the blocks of one chunk.
struct Receiving<'a> {
    shared: &'a Arc<ReceiverState>,
    body: &'a OfferBody,
    verified: &'a Arc<watch::Sender<u64>>,
    activity: Arc<TransferActivity>,
    relay_offer: Option<&'a Arc<RelayOffer>>,
    decompresses: bool,
    /// SHA-256 that the content must have.
    required: Option<Digest>,
}

/// Result of storing, and the error that interrupted the reading, if there was one.
type Passed = (WriteOutcome, Result<(), TransferError>);

impl Receiving<'_> {
    /// Receives all blocks from the sender. Returns the sink with the content, and the
    /// digest that the sender states.
    async fn receive_direct(
        &self,
        sink: Box<OpenDestination>,
        recv: &mut MessageReader,
        again: mpsc::Sender<Span>,
        claim: &mut Option<ResumeClaim>,
    ) -> Result<(Box<OpenDestination>, Digest), TransferError> {
        let idle = self.shared.options.idle_timeout;
        let expected = Expected {
            from: sink.have.bytes,
            size: self.body.size,
            block_size: self.body.block_size,
            compressed: self.decompresses,
            older_len: sink.checker.older.as_ref().map_or(0, |older| older.len),
        };
        let read = async |arrivals| {
            tokio::select! {
                biased;
                read = read_arrivals(recv, arrivals, expected, &self.activity, idle) => read,
                () = superseded(claim) => Err(TransferError::Superseded),
            }
        };
        let pipeline = self.pipeline(&sink, DamagePolicy::Ask(again));
        let (stored, read) = self.run_pipeline(pipeline, sink, read).await?;
        self.conclude(stored, read).await
    }

    /// Receives a relayed chunk from the suppliers that the sender names. If a block does not match the
    /// digest of the sender, requests it again.
    async fn receive_relayed(
        &self,
        mut sink: Box<OpenDestination>,
        recv: &mut MessageReader,
        key: RelayKey,
        (needs, again): (mpsc::Sender<Need>, mpsc::Sender<Span>),
        claim: &mut Option<ResumeClaim>,
    ) -> Result<(Box<OpenDestination>, Digest), TransferError> {
        let idle = self.shared.options.idle_timeout;
        let terms = Terms {
            key,
            block_size: self.body.block_size,
            announced: self.body.size,
            have: sink.checker.offset(),
        };
        let (tx, orders) = mpsc::channel(QUEUE);
        let mut assembler =
            RelayAssembler::new(&self.shared.service, &self.activity, self.verified, &terms, orders, needs);
        let obeying = read_sender_messages(recv, tx, terms.block_size, &self.activity, idle);
        let mut pipeline = self.pipeline(&sink, DamagePolicy::Stop(again));
        let gathering = async {
            loop {
                let read = async |arrivals| {
                    tokio::select! {
                        biased;
                        run = assembler.run(arrivals) => run,
                        () = superseded(claim) => Err(TransferError::Superseded),
                    }
                };
                match self.run_pipeline(pipeline, sink, read).await? {
                    (WriteOutcome::Mismatch(good, rest, error), Ok(())) => {
                        tracing::debug!("{error}; requesting them again");
                        (sink, pipeline) = (good, *rest);
                        assembler.rewind(sink.checker.offset()).await?;
                    }
                    (WriteOutcome::Mismatch(sink, ..), Err(error)) => {
                        return Err(self.abandon(sink, 0, error).await);
                    }
                    (stored, read) => return self.conclude(stored, read).await,
                }
            }
        };
        tokio::pin!(gathering);
        tokio::select! {
            biased;
            gathered = &mut gathering => gathered,
            // The sender sends no more messages. Store the blocks that have arrived, and end.
            () = obeying => gathering.await,
        }
    }

    async fn conclude(
        &self,
        stored: WriteOutcome,
        read: Result<(), TransferError>,
    ) -> Result<(Box<OpenDestination>, Digest), TransferError> {
        match (stored, read) {
            (WriteOutcome::Whole(sink, digest), _) if self.required.is_some_and(|other| other != digest) => {
                let message = format!("the content has the SHA-256 {digest}, which is not the requested one");
                Err(self.abandon(sink, 0, TransferError::DigestMismatch(message)).await)
            }
            // The sender can disconnect after all content has arrived.
            (WriteOutcome::Whole(sink, digest), Ok(()) | Err(TransferError::Lost(_))) => Ok((sink, digest)),
            (WriteOutcome::Whole(sink, _), Err(error)) | (WriteOutcome::Mismatch(sink, _, error), _) => {
                Err(self.abandon(sink, 0, error).await)
            }
            (WriteOutcome::Cut(sink, stored), read) => {
                Err(self.abandon(sink, stored, read.err().unwrap_or(TransferError::Cancelled)).await)
            }
        }
    }

    fn pipeline(&self, sink: &OpenDestination, damage: DamagePolicy) -> WritePipeline {
        WritePipeline::new(
            self.shared.executor.clone(),
            Arc::clone(&self.activity),
            Arc::clone(self.verified),
            self.relay_offer.cloned(),
            damage,
            sink,
        )
    }

    /// Passes blocks from `reading` to the sink, until the content is complete, no more blocks arrive, or a
    /// block is damaged.
    async fn run_pipeline(
        &self,
        pipeline: WritePipeline,
        sink: Box<OpenDestination>,
        reading: impl AsyncFnOnce(mpsc::Sender<ReceivedItem>) -> Result<(), TransferError>,
    ) -> Result<Passed, TransferError> {
        let (arrivals, rx) = mpsc::channel(QUEUE);
        let mut pipeline = AbortOnDrop(self.shared.executor.spawn(pipeline.run(sink, rx)));
        let idle = self.shared.options.idle_timeout;
        let read = tokio::select! {
            biased;
            // While blocks can still arrive, storing ends in three cases: the content is complete, a block is
            // damaged, or an error occurred. The sender must get that result now, not with its next block.
            stored = &mut pipeline.0 => {
                return Ok((stored.map_err(|_| TransferError::ShuttingDown).flatten()?, Ok(())));
            }
            read = reading(arrivals) => read,
            error = self.activity.inactive(idle) => Err(error),
        };
        // No more blocks arrive. Storing ends after the blocks in the queue. If the content is complete, it
        // ends after the check of the content from an earlier transfer.
        let stored = tokio::select! {
            biased;
            stored = &mut pipeline.0 => stored.map_err(|_| TransferError::ShuttingDown).flatten()?,
            error = self.activity.inactive(idle) => return Err(error),
        };
        Ok((stored, read))
    }

    /// Ends a failed transfer. Keeps the partial file if a later transfer can resume after this error.
    async fn abandon(
        &self,
        mut sink: Box<OpenDestination>,
        stored: u64,
        error: TransferError,
    ) -> TransferError {
        let service = Arc::clone(self.shared);
        let error = abandoned(error);
        let resumable = matches!(
            error,
            TransferError::Lost(_)
                | TransferError::Stalled { .. }
                | TransferError::Superseded
                | TransferError::ShuttingDown
        );
        let letting_go = self.shared.executor.blocking(move || {
            if !resumable {
                sink.store.set_keep(false);
                return;
            }
            let dir = sink.store.file().map(|file| file.dir().to_owned());
            if sink.keep(stored)
                && let Some(dir) = dir
            {
                service.sweep(&dir);
            }
        });
        letting_go.await;
        error
    }
}

async fn superseded(claim: &mut Option<ResumeClaim>) {
    match claim {
        Some(claim) => claim.superseded().await,
        None => std::future::pending().await,
    }
}

/// Returns [`TransferError::Cancelled`] if the sender has reset or dropped the stream.
fn abandoned(error: TransferError) -> TransferError {
    match error {
        TransferError::Lost(StreamError::Reset(_) | StreamError::UnexpectedEnd) => TransferError::Cancelled,
        other => other,
    }
}

/// Waits until the sender confirms that an existing file has the offered content.
async fn confirm(
    shared: &Arc<ReceiverState>,
    recv: &mut MessageReader,
    file: ExistingFile,
    level: AckLevel,
) -> Result<Finished, TransferError> {
    // The sender hashes its whole source first, and sends nothing meanwhile.
    let limit = shared.options.idle_timeout + Duration::from_secs(file.size / SLOW_DISK);
    let confirmed = timeout(limit, read_confirmation(recv)).await;
    let digest = confirmed.unwrap_or(Err(TransferError::Stalled { idle: limit })).map_err(abandoned)?;
    let state = Arc::clone(shared);
    shared.executor.blocking(move || file.finish(digest, level, &state.failed_syncs)).await
}

/// Passes a finished chunk to the policy and records it.
async fn publish(
    shared: &Arc<ReceiverState>,
    finished: Finished,
    offer: Arc<Offer>,
    policy: Arc<dyn ReceivePolicy>,
) -> Acknowledgement {
    let service = Arc::clone(shared);
    let publishing = shared.executor.blocking(move || {
        let Finished { location, digest, level, size } = finished;
        let name = match &location {
            Location::File(path) => path.file_name().and_then(|name| name.to_str()).map(str::to_owned),
            Location::Memory(_) => None,
        };
        let received = ReceivedChunk { offer: Offer::clone(&offer), location, digest, level, size };
        // The chunk is stored even if the policy panics. Without an acknowledgement, the
        // sender would send it again.
        if catch_unwind(AssertUnwindSafe(|| policy.received(received))).is_err() {
            tracing::error!(id = %offer.id, "a receive policy panicked after a chunk had arrived");
        }
        if let (AckLevel::Durable, Some(outcomes)) = (level, &service.outcomes) {
            let outcome = FinishedTransfer { peer: offer.peer.node_id, id: offer.id, size, digest };
            if let Err(e) = outcomes.record(&outcome) {
                tracing::warn!(id = %offer.id, "the result of this transfer will be lost at a restart: {e}");
            }
        }
        Acknowledgement { level, size, digest, name }
    });
    publishing.await
}
