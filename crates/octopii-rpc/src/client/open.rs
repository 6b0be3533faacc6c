//! Opens a call with a stream, at one server or at the best of several.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use octopii_transport::{Address, SendStream};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Client;
use super::attempt::CallAttempt;
use super::balance::{CallTarget, ChosenServer, LoadGuard};
use super::halves::{RawResponses, RawSender};
use super::options::CallOptions;
use super::prepared::CallProgress;
use super::response_reader::{ResponseReader, StreamStage};
use super::unary::BorrowedCall;
use super::unknown_fields::UnknownFieldFallback;
use crate::call::span;
use crate::shape::Shape;
use crate::status::{Code, Status};

/// What the opening of a stream reports while it goes on.
#[derive(Default)]
pub(super) struct OpenProgress {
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
        call: BorrowedCall<'_>,
        shape: Shape,
        options: CallOptions,
        progress: &OpenProgress,
    ) -> Result<RawResponses, Status> {
        let BorrowedCall { servers, method, request, types } = call;
        let encoding = options.encoding;
        let prepared = &self.prepare(method, options, CallProgress::default());
        let attempt = CallAttempt { client: self, method, request, prepared, types };
        let opening = StreamAttempt { attempt, shape, progress };
        let ((send, mut reader), server, guard) = match &servers.0 {
            CallTarget::One(addr) => {
                let opening = attempt.with_retries(addr, |addr, _| opening.run(addr, None)).boxed();
                let (opened, server) =
                    prepared.within(self.endpoint.executor(), method, opening).await?;
                (opened, server, None)
            }
            CallTarget::Several(set) => {
                let open = |choice: ChosenServer| opening.run(choice.addr.into(), Some(choice));
                let (opened, guard) = set.call(attempt, true, open).boxed().await?;
                (opened, guard.addr().into(), Some(Arc::new(guard)))
            }
        };

        let agreement = reader.agreement.clone();
        let format = self.response_format(encoding, agreement.as_ref().and_then(|it| it.reader));
        if shape.streams_requests() {
            let sender = RawSender::new(self, send, agreement, prepared, guard.clone());
            *progress.sender.lock() = Some(sender);
        }
        progress.is_open.store(true, Relaxed);

        reader.unjudged.clone_from(&guard);
        let mut interruption = self.interruption(prepared.end, guard);
        if progress.has_layers {
            let waited = tokio::select! {
                biased;
                waited = reader.wait_for(StreamStage::Accepted) => waited,
                status = &mut interruption => Err(reader.interrupted(status)),
            };
            if let Err(status) = waited.and_then(|()| reader.check(|_| true)) {
                span::record_failure(&prepared.span, &status);
                return Err(status.nested());
            }
        }

        let mut bodies = reader.until(interruption);
        if !prepared.span.is_none() {
            bodies = span::around_stream(prepared.span.clone(), bodies);
        }
        Ok(RawResponses::new(
            bodies,
            format,
            UnknownFieldFallback::new(self, &server, method, prepared),
        ))
    }

    /// Waits for the deadline of a stream, or until the balancer has found its server dead.
    fn interruption(
        &self,
        end: Instant,
        guard: Option<Arc<LoadGuard>>,
    ) -> BoxFuture<'static, Status> {
        // One timer for the whole stream. It runs on the endpoint's executor, because any runtime
        // can poll the stream.
        let timer =
            self.endpoint.executor().run(async move { tokio::time::sleep_until(end).await });

        Box::pin(async move {
            tokio::select! {
                biased;
                _ = timer => Status::new(Code::DeadlineExceeded, "the call did not finish before its deadline"),
                status = LoadGuard::lost(guard.as_deref()) => status,
            }
        })
    }
}

/// One attempt to open a stream.
#[derive(Clone, Copy)]
struct StreamAttempt<'a> {
    attempt: CallAttempt<'a>,
    shape: Shape,
    progress: &'a OpenProgress,
}

impl StreamAttempt<'_> {
    /// Sends the request, and waits for as long as a failure can lead to another attempt. `choice`
    /// is that of the balancer.
    async fn run(
        self,
        addr: Address,
        choice: Option<ChosenServer>,
    ) -> Result<(SendStream, ResponseReader), Status> {
        let confirms = choice.is_some() || self.progress.has_layers;
        let (send, mut reader) = self.send(&addr, confirms).await?;
        if choice.is_some() {
            // Once the caller sends requests, no other server could get them.
            reader.wait_for(StreamStage::Confirmed).await?;
            reader.check(Status::is_declined)?;
        }
        drop(choice);

        if is_repeatable(self.shape, &self.attempt.prepared.options) {
            self.progress.is_open.store(true, Relaxed);
            reader.wait_for(StreamStage::Accepted).await?;
            reader.check(|_| true)?;
            self.progress.is_accepted.store(true, Relaxed);
            reader.wait_for(StreamStage::Answered).await?;
            reader.check(|_| true)?;
        }
        Ok((send, reader))
    }

    /// With `confirms`, the server says when it has taken the stream.
    async fn send(
        self,
        addr: &Address,
        confirms: bool,
    ) -> Result<(SendStream, ResponseReader), Status> {
        let CallAttempt { client, method, request, prepared, .. } = self.attempt;
        let received = prepared.fresh_metadata().cloned();
        let (connection, agreement, named) =
            self.attempt.connect(addr).await.map_err(Status::declined)?;

        prepared.wants_confirmation.store(confirms, Relaxed);
        prepared.progress.may_be_sent();
        let body = named.as_ref().unwrap_or(request);
        let (mut send, recv) = client.open(&connection, method, self.shape, body, prepared).await?;
        if !self.shape.streams_requests() {
            // An error means that the peer has stopped reading. Its response contains the reason.
            let _ = send.finish();
        }

        let reader = ResponseReader {
            client: client.clone(),
            connection,
            recv,
            stage: if confirms { StreamStage::Sent } else { StreamStage::Accepted },
            first: None,
            received,
            is_single: !self.shape.streams_responses(),
            agreement,
            unjudged: None,
        };
        Ok((send, reader))
    }
}
