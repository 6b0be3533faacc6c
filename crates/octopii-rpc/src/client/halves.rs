//! The two halves of a call with a stream, without the types of their messages.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use octopii_macros::compile_once;
use octopii_transport::{Executor, SendStream, StreamError};
use tokio::time::Instant;

use super::Client;
use super::balance::LoadGuard;
use super::prepared::PreparedCall;
use super::typed::TypeAgreement;
use super::unknown_fields::UnknownFieldFallback;
use crate::codec::Writable;
use crate::wire::INLINE;
use crate::wire::body::BodyFormat;
use crate::{Code, Encoding, Status};

/// The rest of an opening.
pub(super) type OpenStreamFuture = BoxFuture<'static, Result<RawResponses, Status>>;

pub(super) struct RawResponses {
    /// If present, its result takes the place of these responses.
    pub(super) opening: Option<OpenStreamFuture>,
    pub(super) bodies: BoxStream<'static, Result<Bytes, Status>>,
    pub(super) format: BodyFormat,
    pub(super) fallback: Option<Box<UnknownFieldFallback>>,
    /// The running fallback for the next response.
    pub(super) reducing: Option<BoxFuture<'static, Result<Bytes, Status>>>,
}

impl RawResponses {
    pub(super) fn new(
        bodies: BoxStream<'static, Result<Bytes, Status>>,
        format: BodyFormat,
        fallback: Option<Box<UnknownFieldFallback>>,
    ) -> Self {
        Self { opening: None, bodies, format, fallback, reducing: None }
    }

    /// Returns the responses that follow the rest of an opening.
    pub(super) fn after(opening: OpenStreamFuture, format: BodyFormat) -> Self {
        Self { opening: Some(opening), ..Self::new(stream::empty().boxed(), format, None) }
    }
}

/// Number of buffered bytes at which small requests are written.
const BATCH: usize = 32 << 10;

pub(super) struct RawSender {
    send: SendStream,
    /// `None` if the requests need no check.
    agreement: Option<Arc<TypeAgreement>>,
    encoding: Encoding,
    batch: BytesMut,
    /// A write may be incomplete. Nothing may follow it, and above all not the regular end of the
    /// stream.
    broken: bool,
    executor: Executor,
    end: Instant,
    guard: Option<Arc<LoadGuard>>,
}

impl RawSender {
    pub(super) fn new(
        client: &Client,
        send: SendStream,
        agreement: Option<Arc<TypeAgreement>>,
        prepared: &PreparedCall,
        guard: Option<Arc<LoadGuard>>,
    ) -> Self {
        Self {
            send,
            agreement,
            encoding: prepared.options.encoding,
            batch: BytesMut::new(),
            broken: false,
            executor: client.endpoint.executor().clone(),
            end: prepared.end,
            guard,
        }
    }

    pub(super) fn encode(&self, request: &dyn Writable) -> Result<Bytes, Status> {
        let encoded = self.encoding.encode(request);
        match &self.agreement {
            Some(terms) if terms.needs_names(request, &encoded)? => terms.named(request),
            _ => Ok(encoded?),
        }
    }

    pub(super) async fn feed(&mut self, body: Bytes) -> Result<(), Status> {
        let len = u32::try_from(body.len()).map_err(|_| {
            Status::new(
                Code::InvalidArgument,
                "a request can have at most 4 GiB; send larger data as a file transfer",
            )
        })?;
        self.whole()?;
        self.batch.put_u32_le(len);
        if body.len() <= INLINE {
            self.batch.put_slice(&body);
            if self.batch.len() >= BATCH { self.flush().await } else { Ok(()) }
        } else {
            self.write(body).await
        }
    }

    pub(super) async fn flush(&mut self) -> Result<(), Status> {
        self.whole()?;
        if self.batch.is_empty() { Ok(()) } else { self.write(Bytes::new()).await }
    }

    fn whole(&self) -> Result<(), Status> {
        if self.broken {
            return Err(Status::new(
                Code::Cancelled,
                "an earlier request on this call was only partly sent: start a new call",
            ));
        }
        Ok(())
    }

    /// Writes the buffered requests, and then `behind`.
    #[compile_once]
    async fn write(&mut self, behind: Bytes) -> Result<(), Status> {
        let mut parts = [self.batch.split().freeze(), behind];
        let left = self.end.saturating_duration_since(self.executor.now());
        self.broken = true;
        let written = tokio::select! {
            biased;
            written = self.executor.timeout(left, self.send.write_chunks(&mut parts)) => written,
            status = LoadGuard::lost(self.guard.as_deref()) => return Err(status),
        };
        match written {
            Some(Ok(())) => {
                self.broken = false;
                Ok(())
            }
            Some(Err(StreamError::Stopped(_))) => Err(Status::new(
                Code::Cancelled,
                "the peer accepts no more requests on this call: read the call's response for the \
                 reason",
            )),
            Some(Err(e)) => Err(Status::new(Code::Unknown, e.to_string())),
            None => Err(Status::new(
                Code::DeadlineExceeded,
                "the peer did not read the request before the deadline",
            )),
        }
    }

    pub(super) fn end(&mut self) {
        // An error means that the peer has stopped reading. Its response contains the reason.
        let _ = self.send.finish();
    }
}
