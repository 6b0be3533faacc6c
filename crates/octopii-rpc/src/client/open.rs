//! Opens a call with a stream, at one server or at the best of several.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use octopii_transport::{Address, Connection, SendStream};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Client;
use super::attempt::Attempt;
use super::balance::{Choice, Lease, Target};
use super::halves::{RawResponses, RawSender};
use super::inquiry::Inquiry;
use super::options::CallOptions;
use super::prepared::Progress;
use super::reading::{Reading, Stage};
use super::typed::Agreements;
use super::unary::Outbound;
use crate::call::span;
use crate::shape::Shape;
use crate::status::{Code, Status};
use crate::wire::PROBE;

/// What the opening of a stream reports while it goes on.
#[derive(Default)]
pub(super) struct Milestones {
    /// Whether layers wait until the server has accepted the stream.
    pub(super) has_layers: bool,
    /// Whether the caller can go on. A later error is its first response.
    pub(super) is_open: AtomicBool,
    pub(super) is_accepted: AtomicBool,
    /// The half for a stream of requests, once the call is open.
    pub(super) sender: Mutex<Option<RawSender>>,
}

/// Returns whether a stream is retried until its first response.
pub(super) fn is_repeatable(shape: Shape, options: &CallOptions) -> bool {
    options.idempotent && !shape.streams_requests()
}

impl Client {
    /// Starts a call of any shape, without layers. Returns when nothing is left to decide: for a
    /// repeatable stream at its first response, and with layers when the server has accepted it.
    pub(super) async fn open_raw(
        &self,
        call: Outbound<'_>,
        shape: Shape,
        options: CallOptions,
        milestones: &Milestones,
    ) -> Result<RawResponses, Status> {
        let Outbound { servers, method, request, types } = call;
        let encoding = options.encoding;
        let prepared = &self.prepare(method, options, Progress::default());
        let attempt = Attempt { client: self, method, request, prepared, types };
        let opening = StreamAttempt { attempt, shape, milestones };
        let ((send, mut reading), server, lease) = match &servers.0 {
            Target::One(addr) => {
                let opening = attempt.with_retries(addr, |addr, _| opening.run(addr, None)).boxed();
                let (opened, server) =
                    prepared.within(self.endpoint.executor(), method, opening).await?;
                (opened, server, None)
            }
            Target::Several(set) => {
                let open = |choice: Choice| opening.run(choice.addr.into(), Some(choice));
                let (opened, lease) = set.call(attempt, true, open).boxed().await?;
                (opened, lease.addr().into(), Some(Arc::new(lease)))
            }
        };

        let agreement = reading.agreement.clone();
        let format = self.response_format(encoding, agreement.as_ref().and_then(|it| it.reader));
        if shape.streams_requests() {
            let sender = RawSender::new(self, send, agreement, prepared, lease.clone());
            *milestones.sender.lock() = Some(sender);
        }
        milestones.is_open.store(true, Relaxed);

        reading.unjudged.clone_from(&lease);
        let mut interruption = self.interruption(prepared.end, lease);
        if milestones.has_layers {
            let waited = tokio::select! {
                biased;
                waited = reading.wait_for(Stage::Accepted) => waited,
                status = &mut interruption => Err(status),
            };
            if let Err(status) = waited.and_then(|()| reading.check(|_| true)) {
                span::record_failure(&prepared.span, &status);
                return Err(status.nested());
            }
        }

        let mut bodies = reading.until(interruption);
        if !prepared.span.is_none() {
            bodies = span::around_stream(prepared.span.clone(), bodies);
        }
        Ok(RawResponses::new(bodies, format, Inquiry::new(self, &server, method, prepared)))
    }

    /// Waits for the deadline of a stream, or until the balancer has found its server dead.
    fn interruption(&self, end: Instant, lease: Option<Arc<Lease>>) -> BoxFuture<'static, Status> {
        // One timer for the whole stream. It runs on the endpoint's executor, because any runtime
        // can poll the stream.
        let timer =
            self.endpoint.executor().run(async move { tokio::time::sleep_until(end).await });

        Box::pin(async move {
            tokio::select! {
                biased;
                _ = timer => Status::new(Code::DeadlineExceeded, "the call did not finish before its deadline"),
                status = Lease::lost(lease.as_deref()) => status,
            }
        })
    }
}

/// One attempt to open a stream.
#[derive(Clone, Copy)]
struct StreamAttempt<'a> {
    attempt: Attempt<'a>,
    shape: Shape,
    milestones: &'a Milestones,
}

impl StreamAttempt<'_> {
    /// Sends the request, and waits for as long as a failure can lead to another attempt. `choice`
    /// is that of the balancer.
    async fn run(
        self,
        addr: Address,
        choice: Option<Choice>,
    ) -> Result<(SendStream, Reading), Status> {
        let confirms = choice.as_ref().map(|choice| choice.confirms_streams);
        let (send, mut reading) = self.send(&addr, confirms).await?;
        if choice.is_some() {
            // Once the caller sends requests, no other server could get them.
            reading.wait_for(Stage::Confirmed).await?;
            reading.check(Status::is_declined)?;
        }
        drop(choice);

        if is_repeatable(self.shape, &self.attempt.prepared.options) {
            self.milestones.is_open.store(true, Relaxed);
            reading.wait_for(Stage::Accepted).await?;
            reading.check(|_| true)?;
            self.milestones.is_accepted.store(true, Relaxed);
            reading.wait_for(Stage::Answered).await?;
            reading.check(|_| true)?;
        }
        Ok((send, reading))
    }

    /// `confirms` is whether the server confirms streams, if that is known.
    async fn send(
        self,
        addr: &Address,
        confirms: Option<bool>,
    ) -> Result<(SendStream, Reading), Status> {
        let Attempt { client, method, request, prepared, .. } = self.attempt;
        let received = prepared.fresh_metadata().cloned();
        let (connection, agreement, named) =
            self.attempt.connect(addr).await.map_err(Status::declined)?;
        let confirms = match confirms {
            Some(confirms) => confirms,
            None => self.milestones.has_layers && self.confirms_streams(&connection).await,
        };

        prepared.wants_confirmation.store(confirms, Relaxed);
        prepared.progress.may_be_sent();
        let body = named.as_ref().unwrap_or(request);
        let (mut send, recv) = client.open(&connection, method, self.shape, body, prepared).await?;
        if !self.shape.streams_requests() {
            // An error means that the peer has stopped reading. Its response contains the reason.
            let _ = send.finish();
        }

        let reading = Reading {
            client: client.clone(),
            connection,
            recv,
            stage: if confirms { Stage::Sent } else { Stage::Accepted },
            first: None,
            received,
            is_single: !self.shape.streams_responses(),
            agreement,
            unjudged: None,
        };
        Ok((send, reading))
    }

    /// Finds out with a probe, once for each connection.
    async fn confirms_streams(self, connection: &Connection) -> bool {
        let prepared = &self.attempt.prepared.preceding();
        let request = &Bytes::new();
        let probe = Attempt { method: PROBE, request, prepared, types: None, ..self.attempt };

        let uncached = Agreements::default();
        let capabilities = &connection.attached().unwrap_or(&uncached).capabilities;
        capabilities.confirms_streams(|| probe.exchange(connection)).await
    }
}
