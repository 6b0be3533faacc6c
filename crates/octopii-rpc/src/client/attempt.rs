//! One attempt of a unary call.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use octopii_transport::{Address, Connection};

use super::lane::Answer;
use super::typed::{Agreement, Agreements, CallTypes};
use super::{Client, PreparedCall};
use crate::{Advice, Code, Status};

/// A unary call and its progress.
#[derive(Clone, Copy)]
pub(super) struct Attempts<'a> {
    pub(super) client: &'a Client,
    pub(super) method: &'a str,
    pub(super) request: &'a Bytes,
    pub(super) prepared: &'a PreparedCall,
    pub(super) progress: &'a Progress,
    /// Rust types of request and response. `None` if they are not checked.
    pub(super) types: Option<CallTypes<'a>>,
}

impl Attempts<'_> {
    /// Sends the request to `addr` and waits for the response. Connects first if necessary.
    pub(super) async fn attempt(self, addr: &Address, first: bool) -> Result<Bytes, Status> {
        let mut waited = false;
        if first && let Some(outcome) = self.at_once(addr, &mut waited).await {
            return outcome;
        }
        let connection = self.client.connect(addr).await?;
        self.progress.connected();
        let mut named = None;
        if let Some(types) = self.types {
            let agreement =
                self.client.agree(&connection, self.method, types.response, self.prepared).await?;
            named = types.named(&agreement)?;
        }
        Attempts { request: named.as_ref().unwrap_or(self.request), ..self }
            .in_turn(&connection, waited)
            .await
    }

    /// Sends a small request on an existing lane. Returns `None` if there is no lane, if the request needs
    /// another body, or if the peer has not executed the call.
    async fn at_once(self, addr: &Address, waited: &mut bool) -> Option<Result<Bytes, Status>> {
        let Self { client, method, request, prepared, progress, types } = self;
        let (connection, lane) = client.lane_in_use(addr, request)?;
        let queue = connection.queue(client.kind);
        if !queue.is_empty() {
            return None;
        }
        if let Some(types) = types {
            let check = |agreement: &Arc<Agreement>| {
                prepared.set_reader(agreement.reader);
                types.needs_names(agreement)
            };
            match connection.attached::<Agreements>()?.known(method, types.response, check)? {
                Ok(false) => {}
                Ok(true) => return None,
                Err(status) => return Some(Err(status)),
            }
        }
        let in_flight = queue.start();
        // The call has just started, so its whole time is left.
        let call = match client.start_on_lane(&lane, method, request, prepared, prepared.limit)? {
            Ok(call) => call,
            Err(status) => return Some(Err(status)),
        };
        progress.may_be_sent();
        match call.answer().await {
            // The connection was already lost, but not yet removed from the pool.
            Answer::Unsent(_) if connection.is_closed() => {
                progress.not_sent();
                None
            }
            answer => match answer.into_result() {
                Err(status) if status.advice == Advice::WhenFree => {
                    in_flight.refused();
                    progress.refused(status);
                    *waited = queue.wait(client.endpoint.executor()).await;
                    None
                }
                outcome => Some(outcome),
            },
        }
    }

    /// Sends the request on a connection, and repeats it while the peer has no capacity. If other requests
    /// wait, waits first, unless the caller has already `waited`.
    pub(super) async fn in_turn(self, connection: &Connection, waited: bool) -> Result<Bytes, Status> {
        let Self { client, method, request, prepared, progress, types: _ } = self;
        let (queue, executor) = (connection.queue(client.kind), client.endpoint.executor());
        if !waited && !queue.is_empty() {
            progress.queued();
            // If the queue is full, the peer decides.
            let _ = queue.wait(executor).await;
        }
        loop {
            progress.may_be_sent();
            let in_flight = queue.start();
            match client.exchange(connection, method, request, prepared).await {
                Err(status) if status.advice == Advice::WhenFree => {
                    in_flight.refused();
                    let status = progress.refused(status);
                    if !queue.wait(executor).await {
                        return Err(status);
                    }
                }
                outcome => return outcome,
            }
        }
    }
}

/// Progress of a call over all its attempts. Determines whether the peer can have executed a failed call.
#[derive(Debug, Default)]
pub(super) struct Progress {
    connected: AtomicBool,
    sent: AtomicBool,
    /// Whether an earlier attempt has an unknown outcome.
    unknown: AtomicBool,
    /// Whether the peer had no capacity.
    refused: AtomicBool,
}

impl Progress {
    /// Progress of a call on an existing connection.
    pub(super) fn on_connection() -> Self {
        Self { connected: true.into(), sent: true.into(), ..Self::default() }
    }

    pub(super) fn connected(&self) {
        self.connected.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected.load(Ordering::Relaxed)
    }

    pub(super) fn may_be_sent(&self) {
        self.sent.store(true, Ordering::Relaxed);
    }

    fn not_sent(&self) {
        self.sent.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_surely_unsent(&self) -> bool {
        !self.sent.load(Ordering::Relaxed)
    }

    /// Returns whether the call was not executed because the peer had no capacity.
    pub(super) fn was_refused(&self) -> bool {
        self.is_surely_unsent() && self.refused.load(Ordering::Relaxed)
    }

    /// Records that the request waits for capacity of the peer.
    fn queued(&self) {
        self.refused.store(true, Ordering::Relaxed);
        if !self.unknown.load(Ordering::Relaxed) {
            self.not_sent();
        }
    }

    fn refused(&self, status: Status) -> Status {
        self.queued();
        self.failed(status)
    }

    /// Converts the status of a failed attempt to that of the call. If the outcome of an earlier attempt is
    /// unknown, so is that of the call.
    pub(super) fn failed(&self, mut status: Status) -> Status {
        if status.code.is_outcome_unknown() {
            self.unknown.store(true, Ordering::Relaxed);
        } else if status.code.is_retryable() {
            if self.unknown.load(Ordering::Relaxed) {
                status.code = Code::Unknown;
            } else {
                self.sent.store(false, Ordering::Relaxed);
            }
        }
        status
    }
}
