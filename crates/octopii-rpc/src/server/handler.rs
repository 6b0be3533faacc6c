//! Steps of every call, on its own stream or on a lane: decodes the request, admits the call and
//! runs its handler.
//!
//! Most handlers run without a task of their own. A handler starts in the task that read its
//! request. If it has to wait, it continues as a separate task. A method with long computations
//! starts as one.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;
use octopii_transport::Connection;
use octopii_transport::{StreamError, StreamKind};
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::call::context::EndOnDrop;
use crate::call::extensions::Extensions;
use crate::call::span;
use crate::router::{Handler, RegisteredMethod};
use crate::server::ServerShared;
use crate::server::admission::CallPermit;
use crate::server::admission::draining;
use crate::wire::{self, RequestHead};
use crate::{Code, Context, Metadata, Reply, Request, Shape, Status};

/// An admitted call.
pub(super) struct AdmittedCall<'a> {
    pub(super) method: &'a RegisteredMethod,
    pub(super) head: RequestHead<String, Metadata>,
    pub(super) body: Bytes,
    /// Held until the caller has taken the response. Unread responses therefore count as calls,
    /// which limits their memory.
    pub(super) permit: CallPermit,
    pub(super) deadline: Instant,
}

/// Decodes a request and admits its call.
pub(super) fn begin<'a>(
    shared: &'a ServerShared,
    connection: &Connection,
    frame: Bytes,
    now: Instant,
) -> Result<AdmittedCall<'a>, Status> {
    let wire::RequestFrame { mut head, body } = wire::RequestFrame::decode(frame)?;
    if head.method == wire::PROBE && shared.admission.is_stopped() {
        return Err(draining());
    }
    let method = shared.router.method(&mut head.method, head.shape)?;
    shared.router.check_rights(&head.method, connection.rights())?;
    let admission = &shared.admission;
    let peer = connection.peer().node_id;
    let class = shared.router.class_of(&head.method);
    let mut permit = if head.shape == Shape::Unary {
        admission.begin(peer, class)
    } else {
        admission.begin_stream(peer, class)
    }?;
    if method.is_long_poll {
        permit.skip_timing();
    }
    let options = &shared.options;
    let longest =
        if head.shape == Shape::Unary { options.max_deadline } else { options.max_stream_deadline };
    let deadline = now + if method.is_long { head.deadline } else { head.deadline.min(longest) };
    Ok(AdmittedCall { method, head, body, permit, deadline })
}

/// Returns the status of a request that could not be read.
pub(super) fn cut_off(error: StreamError) -> Status {
    match error {
        StreamError::FrameTooLarge { len, limit } => Status::new(
            Code::InvalidArgument,
            format!(
                "a request of {len} bytes is too large, the limit is {limit}: send the data as a \
                 file transfer"
            ),
        ),
        other => {
            Status::new(Code::Cancelled, format!("the stream of requests is incomplete: {other}"))
        }
    }
}

pub(super) fn context(
    shared: &ServerShared,
    connection: &Connection,
    remote_addr: SocketAddr,
    head: RequestHead<String, Metadata>,
    deadline: Instant,
    ended: &EndOnDrop,
) -> Context {
    let span = match shared.kind {
        StreamKind::Rpc => span::of_server(&head.method, connection.peer().node_id, head.trace),
        _ => Span::none(),
    };
    ended.0.set_can_fail_over(head.can_fail_over);
    Context {
        peer: *connection.peer(),
        rights: connection.rights().clone(),
        remote_addr,
        deadline,
        method: head.method,
        shape: head.shape,
        encoding: head.encoding,
        metadata: head.metadata,
        trace: head.trace,
        reader: head.reader,
        started: None,
        stopped: Arc::clone(&shared.admission.stopped),
        extensions: Extensions::default(),
        span,
        cancellation: ended.0.clone(),
    }
}

/// Runs the handler of a call, and converts its failure to the status for the caller.
pub(super) fn handle(
    handler: &Handler,
    request: Request,
) -> impl Future<Output = Result<Reply, Status>> {
    let span = request.context.span.clone();
    let call = request.context.cancellation.clone();
    let decline_if_without_effect = move |status: Status| {
        let is_refusal = status.is_declined() || status.code.is_retryable();
        if is_refusal && call.try_decline() { status.declined() } else { status.not_declined() }
    };
    // The handler function can panic as well as its future.
    let caught = catch_panic(async move { handler(request).await }).instrument(span.clone());
    caught.map(move |reply| {
        match reply.flatten().map_err(Status::of_handler).map_err(decline_if_without_effect) {
            Ok(Reply::Stream(responses)) if !span.is_none() => {
                Ok(Reply::Stream(span::around_stream(span, responses)))
            }
            reply => reply.inspect_err(|status| span::record_failure(&span, status)),
        }
    })
}

/// Runs code of a handler. Its panic fails only this call.
pub(super) fn catch_panic<F: Future>(work: F) -> impl Future<Output = Result<F::Output, Status>> {
    let caught = AssertUnwindSafe(work).catch_unwind();
    caught.map(|output| output.map_err(|_| Status::new(Code::Internal, "the handler panicked")))
}
