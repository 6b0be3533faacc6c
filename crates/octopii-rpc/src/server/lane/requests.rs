//! Reads the requests of a lane.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{BoxStream, unfold};
use futures_util::{FutureExt, StreamExt};
use octopii_transport::{NodeId, RecvStream, StreamError};
use tokio::time::{Instant, timeout};

use crate::Status;
use crate::server::ServerShared;
use crate::server::admission::MemoryPermit;
use crate::server::handler::cut_off;
use crate::wire::{LaneKind, LaneRequest, MAX_LANE_REQUEST, REQUEST_OVERHEAD};

/// A request that has arrived completely.
pub(super) struct ReceivedRequest {
    pub(super) frame: Bytes,
    pub(super) memory: Option<MemoryPermit>,
    /// When it began to arrive. Its deadline counts from then.
    pub(super) begun: Instant,
}

/// What the caller says on a lane.
pub(super) enum LaneMessage {
    /// The error says why the server has discarded the request.
    Call(u32, Result<ReceivedRequest, Status>),
    Cancel(u32),
}

/// The messages of a lane. `None` in the place of one means that the lane must end.
pub(super) enum LaneRequests<'a> {
    Small(&'a ServerShared, RecvStream),
    /// A message takes several reads, so its future must outlive a wait for something else.
    Large(BoxStream<'a, LaneMessage>),
}

impl<'a> LaneRequests<'a> {
    pub(super) fn new(
        kind: LaneKind,
        shared: &'a Arc<ServerShared>,
        peer: NodeId,
        recv: RecvStream,
    ) -> Self {
        if kind == LaneKind::Small {
            return Self::Small(shared, recv);
        }
        let next = move |mut recv| async move {
            let message = next_large(shared, peer, &mut recv).await?;
            Some((message, recv))
        };
        Self::Large(unfold(recv, next).fuse().boxed())
    }

    /// Waits for the next message. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<LaneMessage> {
        match self {
            Self::Small(shared, recv) => decode_small(next_frame(shared, recv).await?),
            Self::Large(messages) => messages.next().await,
        }
    }

    /// Returns the result of [`next`](Self::next), if that would not wait.
    pub(super) fn received(&mut self) -> Option<Option<LaneMessage>> {
        match self {
            Self::Small(_, recv) => {
                let frame = recv.read_frame(MAX_LANE_REQUEST).now_or_never()?;
                Some(frame.ok().flatten().and_then(decode_small))
            }
            Self::Large(messages) => messages.next().now_or_never(),
        }
    }
}

fn decode_small(frame: Bytes) -> Option<LaneMessage> {
    match LaneRequest::decode(frame)? {
        LaneRequest::Call(id, frame) => {
            let request = ReceivedRequest { frame, memory: None, begun: Instant::now() };
            Some(LaneMessage::Call(id, Ok(request)))
        }
        LaneRequest::Cancel(id) => Some(LaneMessage::Cancel(id)),
        LaneRequest::Announce(_) => None,
    }
}

/// Waits for the start of a frame without limit, but its rest has a timeout. Cancel-safe.
async fn next_frame(shared: &ServerShared, recv: &mut RecvStream) -> Option<Bytes> {
    recv.frame_len(MAX_LANE_REQUEST).await.ok()??;
    recv.read_frame_within(MAX_LANE_REQUEST, shared.options.request_timeout).await.ok()?.ok()?
}

async fn next_large(
    shared: &ServerShared,
    peer: NodeId,
    recv: &mut RecvStream,
) -> Option<LaneMessage> {
    match LaneRequest::decode(next_frame(shared, recv).await?)? {
        LaneRequest::Announce(id) => {
            Some(LaneMessage::Call(id, read_announced(shared, peer, recv).await?))
        }
        LaneRequest::Cancel(id) => Some(LaneMessage::Cancel(id)),
        LaneRequest::Call(..) => None,
    }
}

/// Reads a request, or discards it if it is over a limit, so that the later ones go on.
async fn read_announced(
    shared: &ServerShared,
    peer: NodeId,
    recv: &mut RecvStream,
) -> Option<Result<ReceivedRequest, Status>> {
    let begun = Instant::now();
    let time = shared.options.request_timeout;
    let limit = shared.options.max_request + REQUEST_OVERHEAD;
    let len = timeout(time, recv.frame_len(usize::MAX)).await.ok()?.ok()??;
    let memory = if len > limit {
        let error = StreamError::FrameTooLarge { len: len as u64, limit };
        shared.admission.count_oversized(&error);
        Err(cut_off(error))
    } else {
        shared.admission.reserve(peer, len)
    };

    match memory {
        Ok(memory) => {
            let frame = recv.read_frame_within(limit, time).await.ok()?.ok()??;
            Some(Ok(ReceivedRequest { frame, memory: Some(memory), begun }))
        }
        Err(refusal) => {
            let mut left = size_of::<u32>() + len;
            while left > 0 {
                left -= timeout(time, recv.read_chunk(left)).await.ok()?.ok()??.len();
            }
            Some(Err(refusal))
        }
    }
}
