//! Transfer to one receiver, with retries.
//!
//! After a lost connection, the session queries the status before it offers the chunk again. An
//! [`OutgoingContent`] supplies the blocks: `block_source` for a single receiver, `fanout` for
//! receivers that relay them to each other.

mod conversation;
pub(crate) mod in_transit;
pub(crate) mod rate_limit;
pub(crate) mod retry;
pub(crate) mod status_query;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use octopii_transport::{ConnectError, Connection, SendStream, StreamKind};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::older_peer::explain_unparsed;
use crate::peer_address::PeerAddress;
use crate::plan::progress::{Phase, Progress, ProgressMeter};
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{Acknowledgement, TransferStatus};
use crate::sender::content::{OutgoingContent, SizeAndDigest};
use crate::sender::session::retry::{Retry, is_busy, within};
use crate::sender::session::status_query::{final_status, is_outcome_uncertain};
use crate::sender::{HeadStart, SendOutcome};
use crate::shared::SharedServiceState;
use crate::tracker::{TrackedTransfer, TransferDescription};
use crate::turn::{PeerTurns, SlotWait, patience};
use crate::{FailureCode, Receipt, TransferError, TransferId, TransferPlan, decode_name};

/// Maximum number of partial files with other content that a session rejects.
const MAX_REJECTED: u32 = 3;

/// The stream of a finished transfer. Receivers can relay the content until it is closed.
#[derive(Debug)]
pub(crate) struct OpenStream {
    _connection: Connection,
    send: SendStream,
}

impl OpenStream {
    pub(crate) fn finish(mut self) {
        // An error means that the receiver has closed the stream, as it may after its
        // acknowledgement.
        let _ = self.send.finish();
    }
}

/// A transfer to one receiver.
pub(crate) struct SendSession {
    shared: Arc<SharedServiceState>,
    addr: SocketAddr,
    turns: Arc<PeerTurns>,
    plan: TransferPlan,
    size: Option<u64>,
    started: Instant,
    activity: TransferActivity,
    /// End of the content that the receiver can have.
    sent: AtomicU64,
    /// Content that the receiver has verified, as of its last report.
    verified: watch::Sender<u64>,
    resumed: AtomicU64,
    /// Content bytes sent in all attempts, compressed or without pages of zeroes.
    sent_bytes: AtomicU64,
    /// Whether the receiver was ever reached.
    connected: AtomicBool,
    /// Whether an earlier attempt can have stored the chunk, although it is offered again.
    may_be_stored: AtomicBool,
    /// Whether the receiver has refused the flags about the file that the chunk would replace, as
    /// version 0.1.6 does.
    omits_replacement_flags: AtomicBool,
    /// Number of times that the receiver had other content than this. After that, it is not asked
    /// to compare existing files.
    other_content: AtomicU32,
    attempt: Mutex<SendAttempt>,
    meter: ProgressMeter,
    pub(crate) tracked: TrackedTransfer,
}

/// State of the latest attempt.
#[derive(Debug, Default)]
struct SendAttempt {
    id: Option<TransferId>,
    /// Set before `done` is sent.
    whole: Option<SizeAndDigest>,
    /// Whether the receiver continues the content of an earlier transfer.
    is_resumed: bool,
    /// Whether the offer has a flag about the file that the chunk would replace.
    has_replacement_flag: bool,
    /// Time of the receiver's latest message since it has accepted the offer.
    heard: Option<Instant>,
    head_start: HeadStart,
}

impl SendSession {
    /// Creates a session for content of this size, or of unknown size. `peer` has led to `addr`.
    /// The time limit counts from `started`.
    pub(crate) fn new(
        shared: Arc<SharedServiceState>,
        peer: &PeerAddress,
        addr: SocketAddr,
        plan: TransferPlan,
        size: Option<u64>,
        started: Instant,
    ) -> Self {
        let name = plan.name.as_deref().map(decode_name);
        let name = name.as_deref().map(std::path::Path::new);
        let description =
            TransferDescription { is_incoming: false, peer: addr, purpose: &plan.purpose, name };
        Self {
            tracked: shared.tracker.begin_chunk(&description, size, &plan.meta),
            turns: shared.turns_at(peer),
            shared,
            addr,
            plan,
            size,
            started,
            activity: TransferActivity::default(),
            sent: AtomicU64::new(0),
            verified: watch::Sender::new(0),
            resumed: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            connected: AtomicBool::new(false),
            may_be_stored: AtomicBool::new(false),
            omits_replacement_flags: AtomicBool::new(false),
            other_content: AtomicU32::new(0),
            attempt: Mutex::default(),
            meter: ProgressMeter::default(),
        }
    }

    /// Sends the content, and waits for the acknowledgement. Also returns the stream, if it is
    /// still open.
    pub(crate) async fn run(
        &self,
        content: &mut dyn OutgoingContent,
    ) -> (SendOutcome, Option<OpenStream>) {
        let attempts = Box::pin(self.run_with_retries(content));
        let result = within(&self.plan, self.started, attempts).await;
        if let Ok(Err(error)) = &result {
            self.turns.record_final(error, self.plan.retries);
        }
        let result = result.unwrap_or_else(|after| {
            content.interrupted();
            Err(self.timed_out(after))
        });
        let result = result.map_err(|error| {
            let is_unknown = matches!(error, TransferError::OutcomeUnknown { .. });
            let may_be_stored = self.may_be_stored.load(Ordering::Relaxed);
            if may_be_stored && !is_unknown { self.outcome_unknown(error) } else { error }
        });
        match &result {
            Err(TransferError::Refused { refusal, .. }) if refusal.code == FailureCode::Skipped => {
                self.tracked.discard();
            }
            result => self.tracked.end(result.is_ok()),
        }
        let sent_bytes = self.sent_bytes.load(Ordering::Relaxed);
        let duration = self.started.elapsed();
        let (result, stream) = match result {
            Err(error) => (Err(error), None),
            Ok((Acknowledgement { level, size: bytes, digest, name }, stream)) => {
                let id = self.id();
                let resumed = self.resumed.load(Ordering::Relaxed);
                let tree = None;
                let name = name.map(|name| PathBuf::from(decode_name(&name)));
                let receipt =
                    Receipt { id, digest, bytes, name, resumed, sent_bytes, level, duration, tree };
                (Ok(receipt), stream)
            }
        };
        let head_start = self.attempt.lock().head_start;
        let verified = self.verified();
        (SendOutcome { result, verified, sent_bytes, duration, head_start }, stream)
    }

    fn timed_out(&self, after: Duration) -> TransferError {
        if !self.connected.load(Ordering::Relaxed) {
            return ConnectError::Unreachable(self.addr).into();
        }
        let error = TransferError::Timeout { after, bytes: self.verified() };
        if self.whole().is_some() { self.outcome_unknown(error) } else { error }
    }

    /// Retries until the receiver has acknowledged the chunk, or until a retry is useless or not
    /// allowed.
    async fn run_with_retries(
        &self,
        content: &mut dyn OutgoingContent,
    ) -> Result<(Acknowledgement, Option<OpenStream>), TransferError> {
        let mut retry = Retry::for_peer(&self.shared, self.plan.retries);
        let mut since = self.started;
        loop {
            let before = self.verified();
            let slot = SlotWait {
                peer: &self.turns,
                patience: patience(&self.plan),
                since,
                retries: self.plan.retries,
            };
            let outcome = match self.attempt(content, &slot).await {
                Err(error) if self.may_blame_resumed_content(&error) => {
                    tracing::info!(peer = %self.addr, "cannot resume the transfer: {error}");
                    content.interrupted();
                    content.renew().await;
                    Ok(None)
                }
                outcome => outcome,
            };
            let error = match outcome {
                Ok(Some((ack, stream))) => return Ok((self.finish(ack), Some(stream))),
                Ok(None) if self.other_content.fetch_add(1, Ordering::Relaxed) < MAX_REJECTED => {
                    tracing::debug!(
                        peer = %self.addr,
                        "the receiver's existing data differs from the source: offering the \
                         transfer again"
                    );
                    *self.attempt.lock() = SendAttempt::default();
                    continue;
                }
                Ok(None) => TransferError::Protocol(
                    "the receiver claims to have content that it never received",
                ),
                Err(error) => error,
            };
            self.turns.record(&error);
            content.interrupted();
            retry.record(
                content.is_relayed()
                    || self.connected.load(Ordering::Relaxed)
                    || self.turns.has_accepted(),
                self.verified() > before,
            );
            let resolving = self.resolve(error, content.is_repeatable().then_some(&mut retry));
            if let Some(ack) = Box::pin(resolving).await? {
                return Ok((self.finish(ack), None));
            }
            since = Instant::now();
            *self.attempt.lock() = SendAttempt::default();
        }
    }

    /// Returns whether a damaged partial file can have caused the error of the latest attempt. The
    /// receiver removes that file, so an attempt from the beginning can succeed.
    fn may_blame_resumed_content(&self, error: &TransferError) -> bool {
        let is_damage = match error {
            TransferError::DigestMismatch(_) => true,
            TransferError::PeerFailed { refusal, .. } => refusal.code == FailureCode::Busy,
            _ => false,
        };
        is_damage && self.attempt.lock().is_resumed
    }

    fn finish(&self, ack: Acknowledgement) -> Acknowledgement {
        self.set_position(ack.size);
        self.report(Phase::Finishing);
        ack
    }

    /// Resolves the outcome of a failed attempt. Returns the acknowledgement if the receiver has
    /// the chunk nevertheless, and `None` if the chunk can be offered again.
    ///
    /// Without a query, the receiver could store the chunk twice. `retry` is `None` if no retry is
    /// possible.
    async fn resolve(
        &self,
        mut error: TransferError,
        mut retry: Option<&mut Retry>,
    ) -> Result<Option<Acknowledgement>, TransferError> {
        let whole = if is_outcome_uncertain(&error) { self.whole() } else { None };
        let mut is_open = whole.is_some();
        let mut heard = self.attempt.lock().heard;
        loop {
            let mut may_offer = !is_open;
            if is_open
                && let Some((size, _)) = whole
                && self.has_carrier().await
            {
                let has_all = self.sent.load(Ordering::Relaxed) >= size;
                let peer = (self.addr, self.plan.node_id);
                let idle = self.plan.idle_timeout;
                // The silence before the error is a part of the idle timeout. A retry has its own.
                let silence = heard.take().map_or(Duration::ZERO, |heard| heard.elapsed());
                let wait = if has_all { idle.saturating_sub(silence) } else { Duration::ZERO };
                match final_status(&self.shared, peer, self.id(), size, wait, idle).await {
                    Some(TransferStatus::Finished(ack)) => return self.check(ack).map(Some),
                    Some(TransferStatus::Failed(refusal)) => {
                        is_open = false;
                        may_offer = true;
                        // Otherwise, the receiver only reports the same interruption.
                        if !matches!(refusal.code, FailureCode::Stalled | FailureCode::Cancelled) {
                            error = TransferError::from_peer(self.addr, refusal, true);
                        }
                    }
                    // The receiver can have stored the chunk before it restarted. A second copy
                    // does no harm only where it replaces the first.
                    Some(TransferStatus::Unknown) if has_all && !self.shared.has_carriers() => {
                        return Err(self.outcome_unknown(error));
                    }
                    Some(TransferStatus::Unknown) => {
                        self.may_be_stored.fetch_or(has_all, Ordering::Relaxed);
                        may_offer = true;
                    }
                    Some(TransferStatus::Receiving { .. }) | None => {}
                }
            }
            let Some(pause) = retry.as_mut().and_then(|retry| retry.pause_after(&error)) else {
                return Err(if is_open { self.outcome_unknown(error) } else { error });
            };
            tracing::info!(peer = %self.addr, "trying the transfer again: {error}");
            self.report(Phase::Waiting);
            sleep(pause).await;
            if may_offer {
                return Ok(None);
            }
        }
    }

    /// Returns false if the carrier of the connection is broken, and cannot be restored now.
    async fn has_carrier(&self) -> bool {
        !self.shared.has_carriers()
            || self.shared.connect(self.addr, self.plan.node_id).await.is_ok()
    }

    /// Connects, and offers the chunk in its turn, until the receiver is not busy. Returns `None`
    /// if the receiver has other content.
    async fn attempt(
        &self,
        content: &mut dyn OutgoingContent,
        slot: &SlotWait<'_>,
    ) -> Result<Option<(Acknowledgement, OpenStream)>, TransferError> {
        self.report(Phase::Connecting);
        let connection = self.shared.connect(self.addr, self.plan.node_id).await?;
        self.plan.report_connected(self.addr, &connection);
        self.connected.store(true, Ordering::Relaxed);
        loop {
            // The receiver has separate slots for the files of a directory.
            let mut turn = None;
            if !self.plan.is_part_of_directory {
                if self.turns.has_queue() {
                    self.report(Phase::Queued);
                }
                turn = Some(slot.turn(&connection).await?);
            }
            let (send, recv) = self.shared.open(&connection, StreamKind::Transfer).await?;
            let totals =
                || (connection.stats().bytes_sent, self.sent_bytes.load(Ordering::Relaxed));
            let before = totals();
            // Boxed, so that a transfer takes little memory until it has its turn.
            let outcome =
                Box::pin(self.converse(&connection, send, recv, content, slot, turn)).await;
            // A stream takes megabytes after its receiver has died. If they have never left this
            // node, the receiver cannot have stored the chunk, and so can get another offer.
            if outcome.is_err() && connection.is_closed() && !content.is_relayed() {
                let (transmitted, written) = totals();
                if transmitted - before.0 < written - before.1 {
                    self.attempt.lock().whole = None;
                }
            }
            let has_replacement_flag = self.attempt.lock().has_replacement_flag;
            let refused = match outcome {
                Err(TransferError::Refused { refusal, .. })
                    if refusal.code == FailureCode::Protocol && has_replacement_flag =>
                {
                    self.omits_replacement_flags.store(true, Ordering::Relaxed);
                    continue;
                }
                Err(error) if is_busy(&error) => error,
                Err(TransferError::Refused { peer, refusal }) => {
                    return Err(TransferError::Refused {
                        peer,
                        refusal: explain_unparsed(refusal),
                    });
                }
                outcome => {
                    let open =
                        |(ack, send)| (ack, OpenStream { _connection: connection.clone(), send });
                    return outcome.map(|acknowledged| acknowledged.map(open));
                }
            };
            self.report_busy(content);
            slot.pause_after(refused, &self.shared.executor).await?;
        }
    }

    fn report_busy(&self, content: &mut dyn OutgoingContent) {
        // The other receivers of a chain must not wait for this one.
        if content.is_relayed() {
            content.interrupted();
        }
        self.report(Phase::Queued);
    }

    /// Returns the number of bytes that the receiver has verified.
    fn verified(&self) -> u64 {
        *self.verified.borrow()
    }

    fn outcome_unknown(&self, error: TransferError) -> TransferError {
        TransferError::OutcomeUnknown { peer: self.addr, error: Arc::new(error) }
    }

    /// Returns the id of the latest attempt.
    fn id(&self) -> TransferId {
        *self
            .attempt
            .lock()
            .id
            .get_or_insert_with(|| self.plan.id.unwrap_or_else(TransferId::random))
    }

    /// Returns size and digest of the content, if `done` was sent in the latest attempt.
    fn whole(&self) -> Option<SizeAndDigest> {
        self.attempt.lock().whole
    }

    fn set_position(&self, verified: u64) {
        self.sent.store(verified, Ordering::Relaxed);
        self.verified.send_replace(verified);
    }

    fn phase(&self) -> Phase {
        match self.whole() {
            Some((size, _)) if self.sent.load(Ordering::Relaxed) >= size => Phase::Finishing,
            _ => Phase::Sending,
        }
    }

    fn report(&self, phase: Phase) {
        let sent = self.sent.load(Ordering::Relaxed);
        let resumed = self.resumed.load(Ordering::Relaxed);
        self.tracked.advance(sent, resumed);
        self.plan.report_progress(|| Progress {
            peer: self.addr,
            phase,
            sent,
            verified: self.verified(),
            resumed,
            total: self.size,
            bytes_per_second: self.meter.rate(sent),
            tree: None,
        });
    }
}
