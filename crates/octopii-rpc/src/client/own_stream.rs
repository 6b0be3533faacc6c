//! Requests and responses on a stream that belongs to one call.

use bytes::{BufMut, Bytes};
use octopii_transport::StreamKind;
use octopii_transport::{Connection, RecvStream, SendStream, StreamError};

use super::Client;
use super::prepared::PreparedCall;
use crate::status::{Advice, Cause};
use crate::wire::{INLINE, REFUSED, RESPONSE_OVERHEAD, ResponseFrame, read_response_extras};
use crate::{Code, ResponseMetadata, Shape, Status};

impl Client {
    /// Opens a stream and writes the head and the body of a request.
    pub(super) async fn open(
        &self,
        connection: &Connection,
        method: &str,
        shape: Shape,
        body: &Bytes,
        prepared: &PreparedCall,
    ) -> Result<(SendStream, RecvStream), Status> {
        let left = prepared.left(self.endpoint.executor());
        let mut first = prepared.head(method, shape, left).encode(body.len())?;
        let rest = if body.len() <= INLINE {
            first.put_slice(body);
            Bytes::new()
        } else {
            body.clone()
        };
        let opened = match shape {
            Shape::Unary => {
                connection.open_for(prepared.class, self.kind, &first, Bytes::new()).await
            }
            _ => connection.open_lasting_for(prepared.class, self.kind, &first).await,
        };
        let (mut send, recv) = opened.map_err(|e| match e {
            StreamError::TooMany { .. } => {
                Status::new(Code::ResourceExhausted, e.to_string()).declined()
            }
            _ => Status::new(Code::Unavailable, e.to_string()).declined(),
        })?;
        if !rest.is_empty() {
            // The call can succeed even if this write fails: the peer may have answered before it
            // read everything.
            let _ = send.write_chunk(rest).await;
        }
        if shape.streams_requests() {
            send.set_bulk();
        }
        Ok((send, recv))
    }

    /// Reads the response of a unary call. Adds the metadata before it to `received`.
    pub(super) async fn read_response(
        &self,
        connection: &Connection,
        recv: &mut RecvStream,
        received: Option<&ResponseMetadata>,
    ) -> Result<ResponseFrame, Status> {
        loop {
            let frame = recv.read_frame(self.max_frame()).await;
            match self.decode_frame(connection, recv, frame)? {
                ResponseFrame::Extras(extras) => take_extras(extras, received)?,
                response => return Ok(response),
            }
        }
    }

    pub(super) fn max_frame(&self) -> usize {
        self.shared.options.max_response.saturating_add(RESPONSE_OVERHEAD)
    }

    pub(super) fn decode_frame(
        &self,
        connection: &Connection,
        recv: &RecvStream,
        frame: Result<Option<Bytes>, StreamError>,
    ) -> Result<ResponseFrame, Status> {
        match frame {
            Ok(Some(frame)) => Ok(ResponseFrame::decode(frame)),
            Ok(None) => {
                Err(Status::new(Code::Unknown, "the peer ended the call without a response"))
            }
            Err(_) if self.kind == StreamKind::Rpc && connection.was_unserved(recv) => {
                Err(drained())
            }
            Err(StreamError::FrameTooLarge { .. }) => {
                Err(oversized(self.shared.options.max_response))
            }
            Err(e) => Err(unreadable(e, self.kind)),
        }
    }
}

/// Stores the metadata of a response if the caller has asked for it.
pub(super) fn take_extras(
    extras: Bytes,
    received: Option<&ResponseMetadata>,
) -> Result<(), Status> {
    match received {
        Some(received)
            if !read_response_extras(extras, |name, value| received.add(name, value)) =>
        {
            Err(Status::new(Code::Unknown, "malformed response"))
        }
        _ => Ok(()),
    }
}

/// Converts a read error to a status. The code states whether the request may have been executed.
pub(super) fn unreadable(error: StreamError, kind: impl std::fmt::Debug) -> Status {
    match error {
        StreamError::Reset(REFUSED) => Status::new(
            Code::Unavailable,
            format!(
                "the peer is not accepting {kind:?} calls; it may be starting or stopping: try \
                 again"
            ),
        )
        .with_cause(Cause::NotServing)
        .declined(),
        StreamError::FrameTooLarge { limit, .. } => oversized(limit),
        e => Status::new(Code::Unknown, e.to_string()),
    }
}

/// Returns the status of a response that is longer than `limit`. A lane does not announce the
/// length of a response, so the message cannot name it.
pub(super) fn oversized(limit: usize) -> Status {
    let message = format!(
        "the response is over the limit of {limit} bytes: request less data, use a file transfer, \
         or raise client.max_response"
    );
    // Not `ResourceExhausted`, because that code says that the handler has not run.
    Status::new(Code::Internal, message).with_advice(Advice::Never)
}

/// Returns the status of a call that a server has left unstarted when it stopped.
pub(super) fn drained() -> Status {
    Status::new(
        Code::Unavailable,
        "the peer is shutting down and accepts no more calls: call another node",
    )
    .with_advice(Advice::Elsewhere)
    .declined()
}
