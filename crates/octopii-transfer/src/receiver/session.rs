//! Receiver of a transfer stream.
//!
//! A transfer passes four states, and each step consumes the state before it: [`AcceptedChunk`],
//! [`StoredStage`], [`PublishedStage`] and [`AnsweredStage`]. A failed transfer passes them too,
//! with its error.

mod receiving;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use octopii_transport::internal::WorkClass;
use octopii_transport::{Connection, Incoming, SendStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use self::receiving::{BlockReceiver, end_dry_run, wait_for_confirmation};
use crate::older_peer::OLDER_SENDER;
use crate::protocol::queued::Queued;
use crate::protocol::relay::FetchMessage;
use crate::protocol::stream::MessageReader;
use crate::protocol::{self, AckLevel, Acknowledgement, OfferBody, Tag};
use crate::receiver::admission::{AcceptedChunk, OfferPlace, ReceiveSession, accept};
use crate::receiver::delivery::{deliver, pass_to_policy};
use crate::receiver::openings::OpeningPermit;
use crate::receiver::policy::{notify, panicked};
use crate::receiver::preparation::PreparedContent;
use crate::receiver::relay::{self, store::RelayedChunkGuard};
use crate::receiver::replies::{ReplyTask, answer_and_finish, respond};
use crate::receiver::state::{ReceiverState, Receivers};
use crate::receiver::status::finished::FinishedTransfer;
use crate::receiver::write::destination::OpenDestination;
use crate::receiver::write::existing_file::ExistingFile;
use crate::receiver::write::finished_chunk::FinishedChunk;
use crate::tracker::count_refusal;
use crate::{Digest, FailureCode, Location, Refusal, TransferError, TransferId, encode_name};

/// Interval of progress messages before an offer is accepted. Their acknowledgements show another
/// transfer of the same content that this sender is alive.
pub(crate) const DECISION_PERIOD: Duration = Duration::from_millis(200);

/// Maximum time for which other receivers can fetch a finished chunk.
const RETAIN: Duration = Duration::from_secs(600);

enum FirstMessage {
    Offer(Box<OfferBody>),
    Query(TransferId),
    Fetch(FetchMessage),
}

/// Serves a stream that a peer has opened: an offer, a query or a fetch.
pub(crate) async fn serve(receivers: Arc<Receivers>, incoming: Incoming, permit: OpeningPermit) {
    let shared = &receivers[WorkClass::Application];
    let Incoming { mut send, recv, connection } = incoming;
    let mut recv = MessageReader::new(recv);
    let limit = shared.options.offer_timeout;
    let opening = timeout(limit, read_opening(&mut recv)).await;
    let answer = match opening.unwrap_or(Err(TransferError::Stalled { idle: limit })) {
        Ok(FirstMessage::Query(id)) => {
            protocol::status(&shared.registry.status(connection.peer().node_id, id))
        }
        Ok(FirstMessage::Fetch(fetch)) => {
            // Relaying has its own limit.
            drop(permit);
            let has_chunk = |it: &&Arc<ReceiverState>| it.relay_store.find(fetch.key).is_some();
            let shared = receivers.values().find(has_chunk).unwrap_or(shared);
            if let Err(e) = relay::serve::serve(
                &shared.service,
                &shared.relay_store,
                &connection,
                &mut send,
                fetch,
            )
            .await
            {
                tracing::debug!(peer = %connection.remote_addr(), "relaying a chunk ended early: {e}");
            }
            return;
        }
        Ok(FirstMessage::Offer(body)) => {
            match decide(&receivers, &body, &connection, &mut send, permit).await {
                Ok(accepted) => {
                    let shared = Arc::clone(&accepted.session.shared);
                    let stored = accepted.store(&shared, &body, send, &mut recv).await;
                    let published = stored.publish(&shared).await;
                    let answered = published.answer(&shared, &mut recv).await;
                    return answered.close(&shared, recv).await;
                }
                Err(refusal) => {
                    // The sender of a directory learns from this how many files to offer at once.
                    let is_pacing = refusal.cause.is_at_limit && shared.has_parents(&body.purpose);
                    if !is_pacing {
                        count_refusal(shared.endpoint.monitor(), &refusal);
                    }
                    protocol::refuse(&refusal)
                }
            }
        }
        Err(e) => protocol::refuse(&e.to_peer()),
    };
    // A peer that does not read its answer has the same time limit as one that sends no offer.
    if let Ok(Err(e)) = timeout(limit, answer_and_finish(&mut send, &answer)).await {
        tracing::debug!(peer = %connection.remote_addr(), "cannot send the answer: {e}");
    }
}

/// Decides about an offer. Reports progress in the meantime, because the offer can wait in a
/// queue. The policy can take long too, and so can the search for an existing file.
async fn decide(
    receivers: &Receivers,
    body: &OfferBody,
    connection: &Connection,
    send: &mut SendStream,
    permit: OpeningPermit,
) -> Result<AcceptedChunk, Refusal> {
    let place = OfferPlace::new(permit);
    let deciding = AssertUnwindSafe(accept(receivers, body, connection, &place)).catch_unwind();
    tokio::pin!(deciding);
    loop {
        tokio::select! {
            biased;
            decided = &mut deciding => return decided.unwrap_or_else(panicked),
            () = sleep(DECISION_PERIOD) => {
                let report = place.queued(connection.peer().node_id).map_or(0, Queued::encode);
                if send.write_all(&protocol::progress(report)).await.is_err() {
                    return Err(Refusal::new(FailureCode::Cancelled, "the sender has disconnected"));
                }
            }
        }
    }
}

async fn read_opening(recv: &mut MessageReader) -> Result<FirstMessage, TransferError> {
    let mut version = [0];
    recv.read_exact(&mut version).await?;
    let [version] = version;
    if !(protocol::VERSION..=protocol::OFFER_VERSION).contains(&version) {
        let latest = protocol::OFFER_VERSION;
        let message = format!("the receiver supports the transfer protocol up to version {latest}");
        return Err(TransferError::unacceptable(FailureCode::UnsupportedVersion, message));
    }
    let header = recv.header().await?;
    match header.tag {
        Tag::Offer if version < protocol::OFFER_VERSION => {
            Err(TransferError::Protocol(&OLDER_SENDER))
        }
        Tag::Offer => {
            let offer = protocol::decode_offer(&recv.body(header).await?)?;
            Ok(FirstMessage::Offer(Box::new(offer)))
        }
        Tag::Fetch => {
            Ok(FirstMessage::Fetch(protocol::relay::decode_fetch(&recv.body(header).await?)?))
        }
        Tag::Query => Ok(FirstMessage::Query(protocol::decode_query(&recv.body(header).await?)?)),
        _ => Err(TransferError::Protocol("a transfer did not begin with its opening request")),
    }
}

/// The content is complete, or the transfer has failed.
struct StoredStage {
    session: ReceiveSession,
    reply_task: ReplyTask,
    /// `None` if the sender already has its acknowledgement, at the level `received`.
    last: Option<oneshot::Sender<Vec<u8>>>,
    result: Result<CompleteContent, TransferError>,
}

/// Content with the digest that its sender states.
enum CompleteContent {
    New { sink: Box<OpenDestination>, digest: Digest },
    Existing { file: Box<ExistingFile>, digest: Digest, level: AckLevel },
}

impl CompleteContent {
    /// Compares the digest, and gives a file its final name. Blocks.
    fn finish(self, shared: &ReceiverState) -> Result<FinishedChunk, TransferError> {
        match self {
            Self::New { sink, digest } => sink.finish(digest, &shared.failed_syncs),
            Self::Existing { file, digest, level } => {
                file.finish(digest, level, &shared.failed_syncs)
            }
        }
    }
}

/// The policy has received the chunk, unless the transfer has failed.
struct PublishedStage {
    session: ReceiveSession,
    reply_task: ReplyTask,
    last: Option<oneshot::Sender<Vec<u8>>>,
    result: Result<Acknowledgement, TransferError>,
}

/// The result is recorded, and on its way to the sender.
struct AnsweredStage<'a> {
    reply_task: ReplyTask,
    relay_offer: Option<Arc<RelayedChunkGuard>>,
    /// Present if other receivers can fetch the finished chunk.
    lent: Option<tokio::sync::SemaphorePermit<'a>>,
}

impl AcceptedChunk {
    /// Sends the acceptance, and receives the content.
    async fn store(
        self,
        shared: &Arc<ReceiverState>,
        body: &OfferBody,
        send: SendStream,
        recv: &mut MessageReader,
    ) -> StoredStage {
        let Self { session, content, acceptance } = self;
        let older = if let PreparedContent::New(sink) = &content {
            sink.checker.older.clone()
        } else {
            None
        };
        let mut answer = protocol::accept(&acceptance);
        if matches!(&content, PreparedContent::Existing(file, _) if file.is_corrected) {
            answer.splice(..0, protocol::progress(protocol::CORRECTED));
        }
        let activity = Arc::default();
        let (reply_task, requests, last) =
            respond(&shared.executor, send, answer, &session, older, Arc::clone(&activity));
        if session.policy.is_dry_run() {
            let result = Err(end_dry_run(shared, recv, content).await);
            return StoredStage { session, reply_task, last: Some(last), result };
        }

        let received = match content {
            PreparedContent::New(sink) => {
                let receiving = BlockReceiver { shared, body, session: &session, activity };
                receiving.run(sink, acceptance.decompresses, recv, requests).await
            }
            PreparedContent::Existing(file, level) => {
                session.registration.verified().send_replace(file.size);
                let confirmed = wait_for_confirmation(shared, recv, file.size).await;
                let result =
                    confirmed.map(|digest| CompleteContent::Existing { file, digest, level });
                return StoredStage { session, reply_task, last: Some(last), result };
            }
        };
        let last = match &received {
            Ok((sink, digest))
                if sink.level == AckLevel::Received && sink.verify(*digest).is_ok() =>
            {
                let size = sink.checker.offset();
                let ack = Acknowledgement {
                    level: AckLevel::Received,
                    size,
                    digest: *digest,
                    name: None,
                };
                shared.served.record(session.offer.peer.node_id, &session.slot);
                // An error means that the stream is gone. The sender will query the status.
                let _ = last.send(protocol::ack(&ack));
                None
            }
            _ => Some(last),
        };
        let result = received.map(|(sink, digest)| CompleteContent::New { sink, digest });
        StoredStage { session, reply_task, last, result }
    }
}

impl StoredStage {
    /// Finishes the chunk, passes it to the application and records it.
    async fn publish(self, shared: &Arc<ReceiverState>) -> PublishedStage {
        let Self { mut session, reply_task, last, result } = self;
        let service = Arc::clone(shared);
        let offer = Arc::clone(&session.offer);
        let policy = Arc::clone(&session.policy);
        let is_acknowledged = last.is_none();
        let conclude = move |chunk: FinishedChunk| {
            let FinishedChunk { digest, level, size, .. } = chunk;
            let name = match &chunk.location {
                Location::File(path) => path.file_name().map(encode_name),
                _ => None,
            };
            pass_to_policy(&*policy, &offer, chunk, is_acknowledged)?;
            if let (AckLevel::Durable, Some(outcomes)) = (level, &service.outcomes) {
                let outcome =
                    FinishedTransfer { peer: offer.peer.node_id, id: offer.id, size, digest };
                if let Err(e) = outcomes.record(&outcome) {
                    tracing::warn!(
                        target: "octopii::state", id = %offer.id,
                        "cannot record that this transfer succeeded, so a status query will not \
                         find it after a restart: {e}"
                    );
                }
            }
            Ok(Acknowledgement { level, size, digest, name })
        };
        let result = match result {
            Ok(content) => {
                let service = Arc::clone(shared);
                // Another transfer of this content must not wait for the handler.
                let claim = session.claim.take();
                let finish = move || {
                    let _claim = claim;
                    content.finish(&service)
                };
                deliver(shared, &session.offer, session.handler.as_ref(), finish, conclude).await
            }
            Err(error) => Err(error),
        };
        PublishedStage { session, reply_task, last, result }
    }
}

impl PublishedStage {
    /// Records the result and sends it. The policy gets an error before the sender does.
    async fn answer<'a>(
        self,
        shared: &'a ReceiverState,
        recv: &mut MessageReader,
    ) -> AnsweredStage<'a> {
        let ReceiveSession {
            slot,
            offer,
            policy,
            registration,
            claim,
            relay_offer,
            warnings,
            tracked,
            ..
        } = self.session;
        tracked.advance(self.result.as_ref().map_or(0, |ack| ack.size), 0);
        tracked.end(self.result.is_ok());
        let result = self.result.map_err(|error| (error.to_peer(), error));
        registration.end(result.clone().map_err(|(refusal, _)| refusal));
        drop(claim);
        let (message, relay_offer) = match result {
            Ok(ack) => {
                shared.served.record(offer.peer.node_id, &slot);
                let mut message = Vec::new();
                for warning in warnings.take("".as_ref()) {
                    let name = ack.name.as_ref().map(tracing::field::debug);
                    tracing::warn!(name, "{}", warning.message);
                    message.extend(protocol::warning(&warning.message));
                }
                message.extend(protocol::ack(&ack));
                // A warning behind the acknowledgement is advice.
                message
                    .extend(warnings.take_advice().iter().flat_map(|text| protocol::warning(text)));
                (message, relay_offer.inspect(|offer| offer.complete()))
            }
            Err((refusal, error)) => {
                tracing::debug!(id = %offer.id, "transfer failed: {error}");
                count_refusal(shared.endpoint.monitor(), &refusal);
                recv.stop(u32::from(refusal.code.to_u16()));
                shared.executor.blocking(move || notify(|| policy.failed(&offer, &error))).await;
                drop(relay_offer);
                (protocol::fail(&refusal), None)
            }
        };
        let lent =
            relay_offer.as_ref().and_then(|_| shared.relay_store.fetch_slots.try_acquire().ok());
        // The slot is free before the sender gets the result, so that it can send the next chunk at
        // once.
        drop(slot);
        // An error means that the stream is gone. The sender will query the status.
        let _ = self.last.map(|last| last.send(message));
        AnsweredStage { reply_task: self.reply_task, relay_offer, lent }
    }
}

impl AnsweredStage<'_> {
    /// Waits until the sender has the result. Other receivers can fetch the chunk until it ends its
    /// stream.
    async fn close(mut self, shared: &ReceiverState, mut recv: MessageReader) {
        let _ = timeout(shared.options.idle_timeout, &mut self.reply_task).await;
        if self.lent.is_some() {
            let _ = timeout(RETAIN, recv.end()).await;
        }
        drop(self.relay_offer);
    }
}
