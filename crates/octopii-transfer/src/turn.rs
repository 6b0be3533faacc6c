//! The turns of this node's transfers at one peer. Chunks and directories follow the same rules.
//!
//! Only a few offers at a time wait for the answer of a peer, and the others wait here. A transfer
//! that the peer has accepted holds no turn. So the peer decides how many run at once, as far
//! as this process has descriptors for their sources.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use octopii_transport::internal::{InFlight, RequestQueue};
use octopii_transport::{ConnectError, Connection, Executor};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::protocol::queued::Queued;
use crate::{FailureCode, TransferError, TransferPlan};

/// Maximum number of offers that wait for the answer of one peer.
pub(crate) const MAX_OFFERS: usize = 64;

/// Interval in which a transfer that has lost its patience looks for an error to report.
const RECHECK: Duration = Duration::from_millis(500);

/// What the transfers of one class to one peer share.
pub(crate) struct PeerTurns {
    offers: Semaphore,
    /// Counts the accepted transfers, and paces the repetition of refused offers.
    requests: RequestQueue,
    news: Mutex<PeerNews>,
    /// Signals that a transfer has given up because the peer is unreachable.
    unreachable: Notify,
    /// The retries that the latest such transfer has had.
    retries_spent: AtomicU32,
    has_accepted: AtomicBool,
    /// Number of pushes that have a file or a directory open for this peer.
    pub(crate) open_sources: AtomicUsize,
}

struct PeerNews {
    /// The last time at which the peer was serving a transfer of this node.
    served: Instant,
    /// Why it has served none since then, if that is known.
    obstacle: Option<TransferError>,
}

/// A transfer that the peer has accepted.
pub(crate) struct AcceptedTransfer<'a> {
    peer: &'a PeerTurns,
    _in_flight: InFlight<'a>,
}

/// The wait of one transfer for a slot at its receiver.
///
/// A transfer waits for this node's other transfers of its class for any time. It gives up if the
/// receiver has served none of them for its [`patience`].
pub(crate) struct SlotWait<'a> {
    pub(crate) peer: &'a PeerTurns,
    pub(crate) patience: Duration,
    pub(crate) since: Instant,
    pub(crate) retries: u32,
}

/// Returns the idle timeout, or most of a longer time limit: a refusal says more than a timeout.
pub(crate) fn patience(plan: &TransferPlan) -> Duration {
    plan.idle_timeout.max(plan.timeout.unwrap_or_default() / 10 * 9)
}

/// Returns the [`patience`] of all attempts together, for a wait that precedes them.
pub(crate) fn total_patience(plan: &TransferPlan) -> Duration {
    let total = patience(plan).saturating_mul(plan.retries.saturating_add(1));
    total.min(plan.timeout.unwrap_or(Duration::MAX))
}

impl PeerTurns {
    pub(crate) fn new() -> Self {
        Self {
            offers: Semaphore::new(MAX_OFFERS),
            requests: RequestQueue::default(),
            news: Mutex::new(PeerNews { served: Instant::now(), obstacle: None }),
            unreachable: Notify::new(),
            retries_spent: AtomicU32::new(0),
            has_accepted: AtomicBool::new(false),
            open_sources: AtomicUsize::new(0),
        }
    }

    /// Returns whether an offer would have to wait for its turn.
    pub(crate) fn has_queue(&self) -> bool {
        self.offers.available_permits() == 0
    }

    /// Returns whether the peer hangs, and an open offer will show when that ends.
    pub(crate) fn is_tried_again(&self) -> bool {
        let hangs = matches!(self.news.lock().obstacle, Some(TransferError::Stalled { .. }));
        hangs && self.requests.in_flight() == 0 && self.offers.available_permits() < MAX_OFFERS
    }

    /// Returns whether the peer has accepted one of these transfers. Its address is then right, so
    /// those that have only waited so far use their retries too.
    pub(crate) fn has_accepted(&self) -> bool {
        self.has_accepted.load(Relaxed)
    }

    /// Counts a transfer as running until the result is dropped.
    pub(crate) fn accepted(&self) -> AcceptedTransfer<'_> {
        self.has_accepted.store(true, Relaxed);
        self.record_service();
        AcceptedTransfer { peer: self, _in_flight: self.requests.start() }
    }

    /// Records the error of an offer or of an attempt, for the transfers that wait behind it.
    pub(crate) fn record(&self, error: &TransferError) {
        match error {
            TransferError::Refused { refusal, .. } if refusal.code == FailureCode::Busy => {
                // After an early acknowledgement, a chunk has ended here, but still has its slot.
                if refusal.cause.is_still_storing {
                    self.record_service();
                }
                self.news.lock().obstacle = Some(error.clone());
            }
            TransferError::Stalled { .. }
            | TransferError::Connect(ConnectError::Unreachable(_)) => {
                self.news.lock().obstacle = Some(error.clone());
            }
            _ => self.record_service(),
        }
    }

    /// Records the error of a transfer that makes no further attempt. If the peer is unreachable,
    /// the transfers that wait for their turn do not try that again.
    pub(crate) fn record_final(&self, error: &TransferError, retries: u32) {
        if let TransferError::Connect(ConnectError::Unreachable(_)) = error {
            self.record_unreachable(error, retries);
        }
    }

    /// Lets the transfers that wait for their turn fail with this error, unless they have more
    /// `retries` than the one that has met it.
    pub(crate) fn record_unreachable(&self, error: &TransferError, retries: u32) {
        self.retries_spent.store(retries, Relaxed);
        self.news.lock().obstacle = Some(error.clone());
        self.unreachable.notify_waiters();
    }

    fn record_service(&self) {
        *self.news.lock() = PeerNews { served: Instant::now(), obstacle: None };
    }
}

impl Drop for AcceptedTransfer<'_> {
    fn drop(&mut self) {
        self.peer.record_service();
    }
}

impl<'a> SlotWait<'a> {
    /// Waits for the right to make an offer. Drop it when the offer has its answer.
    ///
    /// A waiting offer has a stream, and running directories need streams for their files. So the
    /// offers take at most a quarter of them.
    pub(crate) async fn turn(
        &self,
        connection: &Connection,
    ) -> Result<SemaphorePermit<'a>, TransferError> {
        let permits = (4 * MAX_OFFERS).div_ceil(connection.transfer_streams().max(4));
        tokio::select! {
            biased;
            turn = self.peer.offers.acquire_many(permits as u32) => Ok(turn.expect("never closed")),
            error = self.give_up() => Err(error),
        }
    }

    /// Processes the report that the offer waits at the receiver. Fails if the transfer gives up.
    pub(crate) fn queued(&self, peer: SocketAddr, report: Queued) -> Result<(), TransferError> {
        let busy = TransferError::Refused { peer, refusal: report.to_refusal() };
        self.peer.record(&busy);
        if self.time_left().is_zero() { Err(busy) } else { Ok(()) }
    }

    /// Pauses before the repetition of a refused offer. Fails if the transfer gives up.
    pub(crate) async fn pause_after(
        &self,
        busy: TransferError,
        executor: &Executor,
    ) -> Result<(), TransferError> {
        self.peer.record(&busy);
        let left = self.time_left();
        // At the end of its patience, the transfer makes a last offer.
        if left.is_zero() || timeout(left, self.peer.requests.wait(executor)).await == Ok(false) {
            return Err(busy);
        }
        Ok(())
    }

    /// Waits until a transfer that has made no offer gives up. Returns the error that the transfers
    /// ahead of it have met.
    pub(crate) async fn give_up(&self) -> TransferError {
        let mut is_unreachable = false;
        loop {
            let left = self.time_left();
            if (is_unreachable || left.is_zero())
                && let Some(obstacle) = self.peer.news.lock().obstacle.clone()
            {
                return obstacle;
            }
            let pause = if left.is_zero() { RECHECK } else { left };
            is_unreachable = timeout(pause, self.peer.unreachable.notified()).await.is_ok()
                && self.retries <= self.peer.retries_spent.load(Relaxed);
        }
    }

    fn time_left(&self) -> Duration {
        if self.peer.requests.in_flight() > 0 {
            return self.patience;
        }
        let served = self.peer.news.lock().served;
        self.patience.saturating_sub(served.max(self.since).elapsed())
    }
}
