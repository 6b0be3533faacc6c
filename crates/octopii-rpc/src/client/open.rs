//! Opens a call with a stream, and reads its responses as bytes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use octopii_transport::StreamError;
use octopii_transport::{Address, Connection, RecvStream, SendStream};
use tokio::time::Instant;

use super::Client;
use super::attempt::Attempt;
use super::balance::{Choice, Lease, Target};
use super::inquiry::Inquiry;
use super::layers::CallService;
use super::options::CallOptions;
use super::own_stream::take_extras;
use super::prepared::Progress;
use super::typed::Agreement;
use super::unary::Outbound;
use crate::call::{ResponseStream, span};
use crate::shape::Shape;
use crate::status::{Code, Status};
use crate::wire::Response;
use crate::wire::UNREAD;
use crate::wire::metadata::ResponseMetadata;

/// Both sides of a call, and the terms of its method.
pub(super) struct Opened {
    pub(super) send: SendStream,
    pub(super) responses: ResponseStream<Bytes>,
    pub(super) end: Instant,
    pub(super) lease: Option<Arc<Lease>>,
    pub(super) agreement: Option<Arc<Agreement>>,
    pub(super) inquiry: Option<Box<Inquiry>>,
}

impl Client {
    /// Starts a call of any shape with raw bytes.
    pub(super) async fn open_raw(
        &self,
        call: Outbound<'_>,
        shape: Shape,
        options: CallOptions,
    ) -> Result<Opened, Status> {
        if let Some(layers) = &self.layers {
            return self.open_layered(layers, call, shape, options).await;
        }
        let Outbound { servers, method, request, types } = call;
        let prepared = &self.prepare(method, options, Progress::default());
        let attempt = Attempt { client: self, method, request, prepared, types };
        let (send, reading, server, lease) = match &servers.0 {
            Target::One(addr) => {
                let (send, reading) = prepared
                    .within(self.endpoint.executor(), method, attempt.open(addr, shape))
                    .await?;
                (send, reading, addr.clone(), None)
            }
            Target::Several(set) => {
                let opening =
                    set.call(attempt, true, |choice| attempt.open_confirmed(choice, shape));
                let ((send, reading), lease) = opening.boxed().await?;
                (send, reading, lease.addr().into(), Some(Arc::new(lease)))
            }
        };
        let agreement = reading.agreement.clone();
        let mut responses = reading.until(self.interruption(prepared.end, lease.clone()));
        if !prepared.span.is_none() {
            responses = span::around_stream(prepared.span.clone(), responses);
        }
        Ok(Opened {
            send,
            responses,
            end: prepared.end,
            lease,
            agreement,
            inquiry: Inquiry::new(self, &server, method, prepared),
        })
    }

    fn open_layered<'a>(
        &'a self,
        layers: &'a CallService,
        call: Outbound<'a>,
        shape: Shape,
        options: CallOptions,
    ) -> BoxFuture<'a, Result<Opened, Status>> {
        let attempt = move |client: Self, options| {
            async move { client.open_raw(call, shape, options).await }.boxed()
        };
        self.through(layers, call.method, options, attempt).boxed()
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
                _ = timer => Status::new(Code::DeadlineExceeded, "the call did not end before its deadline"),
                status = Lease::lost(lease.as_deref()) => status,
            }
        })
    }
}

impl Attempt<'_> {
    async fn open(self, addr: &Address, shape: Shape) -> Result<(SendStream, Reading), Status> {
        let Self { client, method, request, prepared, .. } = self;
        let received = prepared.fresh_metadata().cloned();
        let (connection, agreement, named) = self.connect(addr).await.map_err(Status::declined)?;
        prepared.progress.may_be_sent();
        let (send, recv) = client
            .open(&connection, method, shape, named.as_ref().unwrap_or(request), prepared)
            .await?;
        let is_single = !shape.streams_responses();
        Ok((
            send,
            Reading {
                client: client.clone(),
                connection,
                recv,
                first: None,
                received,
                is_single,
                agreement,
            },
        ))
    }

    /// Also waits until the server has taken the call. Afterwards, no other server could get the
    /// requests of a stream.
    async fn open_confirmed(
        self,
        choice: Choice,
        shape: Shape,
    ) -> Result<(SendStream, Reading), Status> {
        self.prepared.wants_confirmation.store(choice.confirms_streams, Ordering::Relaxed);
        let (send, mut reading) = self.open(&choice.addr.into(), shape).await?;
        if choice.confirms_streams {
            match reading.frame().await? {
                Some(Response::Failed(status)) if status.is_declined() => return Err(status),
                first => reading.first = first,
            }
        }
        Ok((send, reading))
    }
}

struct Reading {
    client: Client,
    connection: Connection,
    recv: RecvStream,
    /// A response that has arrived in place of the confirmation.
    first: Option<Response>,
    received: Option<ResponseMetadata>,
    /// Whether the call has a single response.
    is_single: bool,
    agreement: Option<Arc<Agreement>>,
}

impl Reading {
    fn until(self, interruption: BoxFuture<'static, Status>) -> ResponseStream<Bytes> {
        let responses =
            futures_util::stream::unfold(Some((self, interruption)), |state| async move {
                let (mut reading, mut interruption) = state?;
                let next = tokio::select! {
                    biased;
                    next = reading.next() => next,
                    status = &mut interruption => Err(status),
                };
                match next.transpose()? {
                    Ok(body) if reading.is_single => Some((Ok(body), None)),
                    Ok(body) => Some((Ok(body), Some((reading, interruption)))),
                    Err(status) => Some((Err(status.nested()), None)),
                }
            });
        responses.fuse().boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let response = loop {
            match self.first.take() {
                Some(response) => break response,
                None => self.first = self.frame().await?,
            }
        };
        match response {
            Response::Item(body) if !self.is_single => Ok(Some(body)),
            Response::Done(body) if self.is_single => Ok(Some(body)),
            Response::Done(_) => Ok(None),
            Response::Failed(status) => Err(Agreement::explain(self.agreement.as_deref(), status)),
            Response::Item(_) | Response::Extras(_) => {
                Err(Status::new(Code::Unknown, "the response has another shape than the call"))
            }
        }
    }

    /// Reads one frame. Returns `None` if it has only extras.
    async fn frame(&mut self) -> Result<Option<Response>, Status> {
        let frame = self.recv.read_frame(self.client.max_frame()).await;
        if !self.is_single && matches!(frame, Err(StreamError::Reset(UNREAD))) {
            let message = "the responses were not read in time: read faster, or raise the deadline or the server's rpc.stream_idle";
            return Err(Status::new(Code::DeadlineExceeded, message));
        }
        match self.client.decode_frame(&self.connection, &self.recv, frame)? {
            Response::Extras(extras) => take_extras(extras, self.received.as_ref()).map(|()| None),
            response => Ok(Some(response)),
        }
    }
}
