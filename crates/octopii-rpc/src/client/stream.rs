//! Caller's side of calls with streams.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context as TaskContext, Poll, ready};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use octopii_macros::compile_once;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::balance::Servers;
use super::halves::{RawResponses, RawSender};
use super::typed::{CallTypes, TypedRequest};
use super::unary::BorrowedCall;
use super::{CallOptions, Client, malformed};
use crate::codec::Writable;
use crate::reflection::{ProbeFn, explore};
use crate::{Code, Shape, Status};

impl Client {
    /// Calls a method with a stream of responses. Returns after the request was sent. If the method
    /// does not exist or refuses the call, the first response is an error. Until its first
    /// response, an [idempotent](CallOptions::idempotent) call is retried like a unary one.
    ///
    /// Calls with streams never wait for room. At the limit of the connection or of the peer, they
    /// fail with [`Code::ResourceExhausted`]. Dropping the future or the responses cancels the
    /// handler.
    ///
    /// By default, the limit is 1,040 such calls to one peer.
    pub async fn server_stream<Req, Resp>(
        &self,
        addr: impl Into<Servers>,
        method: &str,
        request: &Req,
        options: impl Into<CallOptions>,
    ) -> Result<Responses<Resp>, Status>
    where
        Req: Serialize + Sync + ?Sized,
        Resp: DeserializeOwned,
    {
        let opening =
            self.open_server_stream(addr.into(), method, &request, explore::<Resp>, options.into());
        Ok(opening.await?.decoding())
    }

    /// Calls a method with a stream of requests and one response. Dropping the future cancels the
    /// handler.
    pub async fn client_stream<Req, Resp>(
        &self,
        addr: impl Into<Servers>,
        method: &str,
        options: impl Into<CallOptions>,
    ) -> Result<Upload<Req, Resp>, Status>
    where
        Req: Serialize + Sync,
        Resp: DeserializeOwned,
    {
        let (sender, responses) =
            self.open_typed(addr.into(), method, Shape::ClientStream, options.into()).await?;
        Ok(Upload { sender, responses })
    }

    /// Calls a method with a stream of requests and a stream of responses.
    ///
    /// Use the two halves from different tasks. In a single task, both peers can block: each waits
    /// to write, and neither reads. Dropping the future cancels the handler.
    pub async fn bidirectional<Req, Resp>(
        &self,
        addr: impl Into<Servers>,
        method: &str,
        options: impl Into<CallOptions>,
    ) -> Result<(Sender<Req>, Responses<Resp>), Status>
    where
        Req: Serialize + Sync,
        Resp: DeserializeOwned,
    {
        self.open_typed(addr.into(), method, Shape::Bidirectional, options.into()).await
    }

    #[compile_once]
    async fn open_server_stream(
        &self,
        servers: Servers,
        method: &str,
        request: &(dyn Writable + Sync),
        response: ProbeFn,
        options: CallOptions,
    ) -> Result<RawResponses, Status> {
        let encoded = options.encoding.encode(request);
        let body = self.first_body(options.encoding, &encoded)?;
        let typed = TypedRequest { value: request, bincode: &encoded };
        let types = CallTypes { request: Some(typed), response };

        let opening = self.open_halves(servers, method, Shape::ServerStream, body, types, options);
        opening.await.map(|(_, responses)| responses)
    }

    /// Opens a call with a stream of requests.
    async fn open_typed<Req, Resp: DeserializeOwned>(
        &self,
        servers: Servers,
        method: &str,
        shape: Shape,
        options: CallOptions,
    ) -> Result<(Sender<Req>, Responses<Resp>), Status> {
        let types = CallTypes { request: None, response: explore::<Resp> };
        let (sender, responses) =
            self.open_halves(servers, method, shape, &Bytes::new(), types, options).await?;
        let sender = sender.expect("an open stream of requests has a sender");
        Ok((Sender { inner: sender, encoded: PhantomData }, responses.decoding()))
    }

    #[compile_once]
    async fn open_halves(
        &self,
        servers: Servers,
        method: &str,
        shape: Shape,
        body: &Bytes,
        types: CallTypes<'_>,
        options: CallOptions,
    ) -> Result<(Option<RawSender>, RawResponses), Status> {
        let types = self.checks(options.encoding).then_some(types);
        let call = BorrowedCall { servers: &servers, method, request: body, types };
        self.open_stream(call, shape, options).await
    }
}

/// Responses of a call with a stream of responses. Dropping it cancels the handler.
///
/// An error ends the stream and is the status of the call. After `None`, all responses have arrived
/// and the handler has succeeded. Only after a response that `T` cannot decode, further ones can
/// follow.
///
/// Unread responses stay in the flow-control windows of the connection, so a slow reader slows the
/// handler down.
pub struct Responses<T> {
    inner: RawResponses,
    decoded: PhantomData<fn() -> T>,
}

impl<T> std::fmt::Debug for Responses<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Responses")
    }
}

impl<T: DeserializeOwned> Responses<T> {
    /// Returns the next response, or `None` after the call has succeeded. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<T, Status>> {
        StreamExt::next(self).await
    }
}

impl<T: DeserializeOwned> Stream for Responses<T> {
    type Item = Result<T, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<T, Status>>> {
        let raw = &mut self.inner;
        if let Some(opening) = &mut raw.opening {
            let opened = ready!(opening.as_mut().poll(cx));
            raw.opening = None;
            *raw = opened?;
        }

        loop {
            if let Some(reducing) = &mut raw.reducing {
                let reduced = ready!(reducing.as_mut().poll(cx));
                raw.reducing = None;
                return Poll::Ready(Some(
                    raw.format.decode(&reduced?).map_err(|error| malformed(&error)),
                ));
            }
            let Some(body) = ready!(raw.bodies.poll_next_unpin(cx)?) else {
                return Poll::Ready(None);
            };
            match (raw.format.decode(&body), &raw.fallback) {
                (Err(error), Some(fallback)) => {
                    raw.reducing = Some(fallback.clone().reduce(body, error));
                }
                (decoded, _) => {
                    return Poll::Ready(Some(decoded.map_err(|error| malformed(&error))));
                }
            }
        }
    }
}

/// Sending half of a call with a stream of requests.
///
/// If it is dropped before [`finish`](Self::finish), the handler receives an error, not a truncated
/// stream that looks complete.
pub struct Sender<T> {
    inner: RawSender,
    encoded: PhantomData<fn(T)>,
}

impl<T> std::fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sender")
    }
}

impl<T: Serialize> Sender<T> {
    /// Sends a request. Waits while the handler is behind.
    ///
    /// Fails with [`Code::Cancelled`] if the peer accepts no more requests. The response of the
    /// call, or the end of its responses, contains the reason.
    ///
    /// Not cancel-safe: a dropped or failed call may have sent a part of the request. After that,
    /// this half sends nothing more, and the handler receives an error.
    pub async fn send(&mut self, request: &T) -> Result<(), Status> {
        self.feed(request).await?;
        self.inner.flush().await
    }

    /// Buffers small requests, up to 32 KiB, so that they are sent together. Otherwise like
    /// [`send`](Self::send). [`flush`](Self::flush) and [`finish`](Self::finish) send the buffered
    /// requests.
    pub async fn feed(&mut self, request: &T) -> Result<(), Status> {
        let body = self.inner.encode(request)?;
        self.inner.feed(body).await
    }

    /// Sends the requests that [`feed`](Self::feed) has buffered. Not cancel-safe, like
    /// [`send`](Self::send).
    pub async fn flush(&mut self) -> Result<(), Status> {
        self.inner.flush().await
    }

    /// Ends the stream of requests. The remaining responses still arrive. If the future is dropped,
    /// the handler receives an error instead of the end.
    pub async fn finish(mut self) -> Result<(), Status> {
        self.inner.flush().await?;
        self.inner.end();
        Ok(())
    }
}

/// A call with a stream of requests and one response. Dropping it cancels the handler.
#[derive(Debug)]
pub struct Upload<Req, Resp> {
    sender: Sender<Req>,
    responses: Responses<Resp>,
}

impl<Req: Serialize, Resp: DeserializeOwned> Upload<Req, Resp> {
    /// Sends a request, like [`Sender::send`]. After [`Code::Cancelled`], [`finish`](Self::finish)
    /// returns the response.
    pub async fn send(&mut self, request: &Req) -> Result<(), Status> {
        self.sender.send(request).await
    }

    /// Sends a request, but buffers small ones, like [`Sender::feed`].
    pub async fn feed(&mut self, request: &Req) -> Result<(), Status> {
        self.sender.feed(request).await
    }

    /// Splits the call into its two halves, for use in different tasks. The single response can
    /// arrive before all requests were sent.
    pub fn split(self) -> (Sender<Req>, Responses<Resp>) {
        (self.sender, self.responses)
    }

    /// Ends the stream of requests and waits for the response. Dropping the future cancels the
    /// handler.
    pub async fn finish(self) -> Result<Resp, Status> {
        let Self { sender, mut responses } = self;
        let sent = sender.finish().await;
        match responses.next().await {
            Some(response) => response,
            None => Err(sent
                .err()
                .unwrap_or_else(|| Status::new(Code::Unknown, "the peer sent no response"))),
        }
    }
}

impl RawResponses {
    fn decoding<T>(self) -> Responses<T> {
        Responses { inner: self, decoded: PhantomData }
    }
}
