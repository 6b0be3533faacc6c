//! Continues to open a stream after the caller has got it.
//!
//! A caller gets its stream as soon as the request is sent, because a subscription can be quiet for
//! hours. Layers wait until the server has accepted it, and retries until its first response. That
//! part runs in a task, so that it does not depend on when the caller reads.

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Poll;

use bytes::Bytes;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tracing::Instrument;

use super::Client;
use super::balance::Servers;
use super::halves::{OpenStreamFuture, RawResponses, RawSender};
use super::layers::CallService;
use super::open::{OpenProgress, is_repeatable};
use super::options::CallOptions;
use super::typed::{CallTypes, TypedRequest};
use super::unary::BorrowedCall;
use crate::call::context::InheritedContext;
use crate::codec::{CodecError, RecordedValue};
use crate::reflection::ProbeFn;
use crate::shape::Shape;
use crate::status::{Code, Status};

/// A copy of a [`BorrowedCall`] that borrows nothing from the caller.
struct OwnedCall {
    servers: Servers,
    method: String,
    shape: Shape,
    request: Bytes,
    typed_request: Option<(RecordedValue, Result<Bytes, CodecError>)>,
    /// `None` if the types are not checked.
    response: Option<ProbeFn>,
    progress: OpenProgress,
}

impl Client {
    /// Starts a call of any shape. Only a stream of requests has a sender.
    pub(super) async fn open_stream(
        &self,
        call: BorrowedCall<'_>,
        shape: Shape,
        options: CallOptions,
    ) -> Result<(Option<RawSender>, RawResponses), Status> {
        let progress =
            OpenProgress { has_layers: self.layers.is_some(), ..OpenProgress::default() };
        if !progress.has_layers && !is_repeatable(shape, &options) {
            let responses = self.open_raw(call, shape, options, &progress).await?;
            return Ok((progress.sender.into_inner(), responses));
        }

        let format = self.response_format(options.encoding, None);
        let call = Arc::new(OwnedCall::new(call, shape, progress));
        let opening = match self.layers.clone() {
            Some(layers) => self.clone().open_layered(layers, Arc::clone(&call), options).boxed(),
            None => Arc::clone(&call).open(self.clone(), options),
        };
        let rest = run_until(opening, &call.progress.is_open).await?;
        let responses = RawResponses::after(self.in_background(rest).await?, format);
        let sender = call.progress.sender.lock().take();
        Ok((sender, responses))
    }

    async fn open_layered(
        self,
        layers: CallService,
        call: Arc<OwnedCall>,
        options: CallOptions,
    ) -> Result<RawResponses, Status> {
        let OpenProgress { is_open, is_accepted, .. } = &call.progress;
        let latest_failure = &Mutex::new(Status::new(
            Code::Cancelled,
            "a middleware layer tried to repeat the call, but a call that streams its requests \
             cannot be retried",
        ));
        let attempt = |client: Self, options| {
            if call.shape.streams_requests() && is_open.load(Relaxed) {
                return ready(Err(latest_failure.lock().clone())).boxed();
            }
            is_accepted.store(false, Relaxed);
            let accepting = run_until(Arc::clone(&call).open(client, options), is_accepted);
            async move {
                accepting.await.inspect_err(|status| latest_failure.lock().clone_from(status))
            }
            .boxed()
        };
        let rest = self.through(&layers, &call.method, options, attempt).await?;
        rest.await
    }

    /// Continues an opening in a task, which ends when the result is dropped.
    async fn in_background(&self, rest: OpenStreamFuture) -> Result<OpenStreamFuture, Status> {
        let rest = match InheritedContext::current() {
            Some(inherited) => inherited.scope(rest).boxed(),
            None => rest,
        };
        let stopped = || Status::new(Code::Unknown, "the runtime has shut down during the call");
        let task = self.endpoint.executor().run(rest.in_current_span());
        let task = task.map(move |outcome| outcome.unwrap_or_else(|| Err(stopped())));
        // The first poll starts the task.
        run_until(task.boxed(), &AtomicBool::new(true)).await
    }
}

impl OwnedCall {
    fn new(call: BorrowedCall<'_>, shape: Shape, progress: OpenProgress) -> Self {
        let typed = call.types.and_then(|types| types.request);
        Self {
            servers: call.servers.clone(),
            method: call.method.to_owned(),
            shape,
            request: call.request.clone(),
            typed_request: typed
                .map(|typed| (RecordedValue::of(typed.value), typed.bincode.clone())),
            response: call.types.map(|types| types.response),
            progress,
        }
    }

    fn open(self: Arc<Self>, client: Client, options: CallOptions) -> OpenStreamFuture {
        Box::pin(async move {
            let typed = self.typed_request.as_ref();
            let typed = typed.map(|(value, bincode)| TypedRequest { value, bincode });
            let call = BorrowedCall {
                servers: &self.servers,
                method: &self.method,
                request: &self.request,
                types: self.response.map(|response| CallTypes { request: typed, response }),
            };
            client.open_raw(call, self.shape, options, &self.progress).await
        })
    }
}

/// Polls an opening until it has set its `milestone`, or has ended. Returns the rest of it. Fails
/// only with an error from before the milestone.
async fn run_until(
    mut opening: OpenStreamFuture,
    milestone: &AtomicBool,
) -> Result<OpenStreamFuture, Status> {
    let ended = poll_fn(|cx| match opening.poll_unpin(cx) {
        Poll::Pending if milestone.load(Relaxed) => Poll::Ready(None),
        polled => polled.map(Some),
    });
    match ended.await {
        None => Ok(opening),
        Some(Err(status)) if !milestone.load(Relaxed) => Err(status),
        Some(outcome) => Ok(ready(outcome).boxed()),
    }
}
