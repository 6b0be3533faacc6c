//! One attempt of a unary call: connects, agrees on the types, waits for its turn and sends the
//! request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use octopii_transport::StreamKind;
use octopii_transport::internal::WorkClass;
use octopii_transport::{Address, Connection, Executor};

use super::Client;
use super::lane::{Lane, LaneCall, LaneOutcome};
use super::prepared::PreparedCall;
use super::typed::{AgreementCache, CallTypes, TypeAgreement};
use crate::status::dial_status;
use crate::wire::INLINE;
use crate::{Shape, Status};

/// Time that a call must have left to use a bulk connection. If TCP stalls, each direction needs up
/// to a second to return to QUIC.
const OUTLASTS_STALL: Duration = Duration::from_secs(3);

/// The inputs of an attempt. They are the same for all attempts of a call.
#[derive(Clone, Copy)]
pub(super) struct CallAttempt<'a> {
    pub(super) client: &'a Client,
    pub(super) method: &'a str,
    pub(super) request: &'a Bytes,
    pub(super) prepared: &'a PreparedCall,
    /// Rust types of request and response. `None` if they are not checked.
    pub(super) types: Option<CallTypes<'a>>,
}

impl<'a> CallAttempt<'a> {
    /// Sends the request to `addr` and waits for the response. Connects first if necessary.
    pub(super) async fn run(&self, addr: &Address, first: bool) -> Result<Bytes, Status> {
        let mut waited = false;
        if first && let Some(outcome) = self.try_existing_lane(addr, &mut waited).await {
            return outcome;
        }
        // Most small calls never come here, so their futures need no room for it.
        self.connect_and_send(addr, waited).boxed().await
    }

    async fn connect_and_send(&self, addr: &Address, waited: bool) -> Result<Bytes, Status> {
        let (connection, _, named) = self.connect(addr).await.map_err(Status::declined)?;
        let attempt = CallAttempt { request: named.as_ref().unwrap_or(self.request), ..*self };
        attempt.in_turn(&connection, waited).await
    }

    /// Connects and agrees on the types. Also returns the request with names, if the peer needs
    /// that.
    pub(super) async fn connect(
        &self,
        addr: &Address,
    ) -> Result<(Connection, Option<Arc<TypeAgreement>>, Option<Bytes>), Status> {
        let endpoint = &self.client.endpoint;
        let connected = match endpoint.connect(addr).await {
            Ok(doubted) if self.avoids(&doubted) => endpoint.resolve_doubt(&doubted, addr).await,
            connected => connected,
        };
        let connection = connected.map_err(|error| dial_status(endpoint, &error))?;
        self.prepared.progress.connected();
        let Some(types) = self.types else { return Ok((connection, None, None)) };
        let agreement =
            self.client.agree(&connection, self.method, types.response, self.prepared).await?;
        let named = types.named(&agreement)?;
        Ok((connection, Some(agreement), named))
    }

    /// Sends a small request on an existing lane. Returns `None` if there is no lane, if the
    /// request needs another body or its error an explanation, or if the peer has not executed the
    /// call. If the peer was full, first waits for a turn in its queue, and sets `waited`.
    async fn try_existing_lane(
        &self,
        addr: &Address,
        waited: &mut bool,
    ) -> Option<Result<Bytes, Status>> {
        let Self { client, method, prepared, types, .. } = *self;
        let progress = &prepared.progress;
        // A lane ends with its connection, so the connection needs no check.
        let connection = client
            .endpoint
            .cached_connection(addr)
            .filter(|open| self.may_share(open) && !self.avoids(open))?;
        let lane = client.shared.lanes.in_use(&connection, prepared.class)?;
        let queue = connection.queue_for(prepared.class, client.kind);
        if !queue.is_empty() {
            return None;
        }
        if let Some(types) = types {
            let check = |agreement: &Arc<TypeAgreement>| {
                prepared.set_terms(agreement.reader, agreement.is_extensible);
                types.needs_names(agreement)
            };
            match connection.attached::<AgreementCache>()?.known(
                method,
                client.versions(types.response),
                check,
            )? {
                Ok(false) => {}
                Ok(true) => return None,
                Err(status) => return Some(Err(status.declined())),
            }
        }
        let in_flight = queue.start();
        // The call has just started, so its whole time is left.
        let call = match self.start_on_lane(&lane, prepared.limit)? {
            Ok(call) => call,
            Err(status) => return Some(Err(status)),
        };
        progress.may_be_sent();
        match call.answer().await {
            // The connection was already lost, but not yet removed from the pool.
            LaneOutcome::Unsent(_) if connection.is_closed() => {
                progress.not_sent();
                None
            }
            answer => match answer.into_result() {
                Err(status) if self.prepared.waits_after(&status) => {
                    in_flight.refused();
                    progress.refused(status);
                    *waited = queue.wait(client.endpoint.executor()).await;
                    None
                }
                outcome => Some(outcome),
            },
        }
    }

    /// Sends the request on a connection, and repeats it while the peer has no capacity. If other
    /// requests wait, waits first, unless the caller has already `waited`.
    pub(super) async fn in_turn(
        &self,
        connection: &Connection,
        waited: bool,
    ) -> Result<Bytes, Status> {
        let client = self.client;
        let progress = &self.prepared.progress;
        let queue = connection.queue_for(self.prepared.class, client.kind);
        let executor = client.endpoint.executor();
        if !waited && !queue.is_empty() {
            progress.queued();
            // If the queue is full, the peer decides.
            let _ = queue.wait(executor).await;
        }
        loop {
            progress.may_be_sent();
            let in_flight = queue.start();
            match self.exchange(connection).await {
                Err(status) if self.prepared.waits_after(&status) => {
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

    /// Sends the request once, on a lane if possible, and waits for the response.
    pub(super) async fn exchange(&self, connection: &Connection) -> Result<Bytes, Status> {
        let Self { client, method, request, prepared, .. } = *self;
        if self.may_share(connection) {
            let shared = &client.shared;
            let executor = client.endpoint.executor();
            let max_response = shared.options.max_response;
            let lane =
                shared.lanes.on(connection, prepared.class, client.kind, executor, max_response);
            if let Some(call) = self.start_on_lane(&lane, prepared.left(executor)) {
                return call?.answer().await.into_result();
            }
        }
        if let Some(call) = self.start_on_large_lane(connection) {
            return call?.answer().await.into_result();
        }
        let received = prepared.fresh_metadata();
        let (mut send, mut recv) =
            client.open(connection, method, Shape::Unary, request, prepared).await?;
        // An error means that the peer has stopped reading. It may have answered before it read
        // everything.
        let _ = send.finish();
        client.read_response(connection, &mut recv, received).await?.single()
    }

    pub(super) fn executor(&self) -> &'a Executor {
        self.client.endpoint.executor()
    }

    pub(super) fn max_attempts(&self) -> u32 {
        self.client.retry_policy().max_attempts
    }

    pub(super) fn is_idempotent(&self) -> bool {
        self.prepared.options.idempotent
    }

    fn may_share(&self, connection: &Connection) -> bool {
        self.client.uses_lanes() && self.request.len() <= INLINE && !connection.is_lossy()
    }

    /// Returns whether the peer has probably ended. A request would only get an unknown outcome.
    fn avoids(&self, connection: &Connection) -> bool {
        self.client.kind == StreamKind::Rpc && connection.is_in_doubt()
    }

    /// Starts the call on a lane. Returns `None` if the lane accepts no calls now.
    fn start_on_lane(&self, lane: &Arc<Lane>, left: Duration) -> Option<Result<LaneCall, Status>> {
        let head = self.prepared.head(self.method, Shape::Unary, left);
        lane.start(&head, self.request, self.prepared.fresh_metadata())
    }

    /// Starts a large call of the application on a bulk connection. Returns `None` without one.
    fn start_on_large_lane(&self, connection: &Connection) -> Option<Result<LaneCall, Status>> {
        let Self { client, method, request, prepared, .. } = *self;
        let is_of_application =
            client.kind == StreamKind::Rpc && prepared.class == WorkClass::Application;
        // A full server can stop a stream, but a lane carries the whole body before each refusal.
        let may_be_refused = prepared.progress.has_waited();
        if !is_of_application || !client.uses_lanes() || connection.is_lossy() || may_be_refused {
            return None;
        }

        let executor = self.executor();
        let left = prepared.left(executor);
        if left < OUTLASTS_STALL {
            return None;
        }

        let max_response = client.shared.options.max_response;
        let lane = client.shared.lanes.large(connection, request.len(), executor, max_response)?;
        let head = prepared.head(method, Shape::Unary, left);
        lane.start_large(&head, request, prepared.fresh_metadata())
    }
}
