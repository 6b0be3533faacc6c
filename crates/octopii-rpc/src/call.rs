//! Calls in the form that handlers and middleware receive: any shape, with bodies as bytes.

pub(crate) mod context;
pub(crate) mod extensions;
pub(crate) mod intercept;
pub(crate) mod span;

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt};
use serde::de::DeserializeOwned;

use crate::status::Code;
use crate::wire::body::BodyFormat;
use crate::{Context, Status};

/// A call, as a handler or a middleware receives it.
#[derive(Debug)]
pub struct Request {
    /// Caller, deadline and other properties of the call.
    pub context: Context,
    /// The request, or the stream of requests.
    pub body: Body,
}

/// Stream of responses that a method of a [`service!`](crate::service!) returns. `stream.boxed()`
/// creates one.
pub type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Request body, in the encoding [`Context::encoding`].
///
/// In a typed call of a typed method, middleware also receives the values that bincode cannot
/// carry. These have the format that `formats/rpc.md` describes.
pub enum Body {
    /// One request.
    Whole(Bytes),
    /// A stream of requests. Polling it reads from the network. While the handler does not poll,
    /// the caller waits.
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

/// Successful result of a handler.
pub enum Reply {
    /// One response.
    Whole(Bytes),
    /// A stream of responses. The server polls it as fast as the caller reads. An error ends the
    /// stream and becomes the status of the call.
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

impl std::fmt::Debug for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Whole(body) => write!(f, "{} bytes", body.len()),
            Self::Stream(_) => f.write_str("a stream"),
        }
    }
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Whole(body) => write!(f, "{} bytes", body.len()),
            Self::Stream(_) => f.write_str("a stream"),
        }
    }
}

/// Requests of a call with a stream of requests.
///
/// The stream ends after the caller has finished it. If the caller was cut off, the last item is an
/// error. Dropping this value makes the caller stop sending.
///
/// Unread requests stay in the flow-control windows of the connection, so a slow handler slows its
/// caller down.
pub struct Requests<T> {
    inner: Fuse<BoxStream<'static, Result<Bytes, Status>>>,
    format: BodyFormat,
    decoded: PhantomData<fn() -> T>,
}

impl<T> std::fmt::Debug for Requests<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Requests")
    }
}

impl<T: DeserializeOwned> Requests<T> {
    pub(crate) fn new(
        inner: BoxStream<'static, Result<Bytes, Status>>,
        format: BodyFormat,
    ) -> Self {
        Self { inner: inner.fuse(), format, decoded: PhantomData }
    }

    /// Returns the next request, or `None` after the caller has finished. Cancel-safe.
    pub async fn next(&mut self) -> Option<Result<T, Status>> {
        StreamExt::next(self).await
    }
}

impl<T: DeserializeOwned> Stream for Requests<T> {
    type Item = Result<T, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> Poll<Option<Result<T, Status>>> {
        let item = ready!(self.inner.poll_next_unpin(cx));
        let format = self.format;
        Poll::Ready(item.map(|item| Ok(format.decode(&item?)?)))
    }
}

pub(crate) fn late() -> Status {
    Status::new(Code::DeadlineExceeded, "the handler exceeded the deadline")
}
