//! Caller's side of large lanes, which carry large unary calls over a bulk connection.
//!
//! The lane accepts calls only while it has that connection. Until then, and after its loss, calls
//! keep their own streams, so none waits for a dial. The calls on the lane survive the loss: the
//! transport continues their stream on QUIC.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use octopii_transport::internal::{BulkGauge, DetourStatus, WorkClass};
use octopii_transport::{Connection, Executor, RecvStream, SendStream, StreamKind};
use tokio::time::{Instant, sleep, timeout};

use super::{Lane, LaneCall, Lanes, carry_calls};
use crate::wire::{INLINE, LaneKind, RequestHead, shorten_deadline};
use crate::{Metadata, ResponseMetadata, Status};

/// Maximum length of a body on the lane. It takes 100 ms on the slowest link that the gauge admits.
const MAX_BODY: usize = 16 << 20;

/// A call waits behind this many times its own bytes, or behind [`SHORT_QUEUE`]. Beyond that, it
/// passes the longer calls on a stream of its own.
const QUEUE_FACTOR: usize = 256;
const SHORT_QUEUE: usize = 4 << 20;

/// Bytes at which a write takes no further request. A cancellation follows the current write.
const BATCH: usize = 192 << 10;

/// Interval of the check for unused lanes. A new one must measure the path and dial again.
pub(super) const IDLE: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub(super) id: u32,
    head: BytesMut,
    body: Bytes,
    since: Instant,
}

impl Lanes {
    /// Returns the large lane for a body of `len` bytes, unless it must have its own stream.
    pub(in crate::client) fn large(
        &self,
        connection: &Connection,
        len: usize,
        executor: &Executor,
        max_response: usize,
    ) -> Option<Arc<Lane>> {
        if len <= INLINE || len > MAX_BODY {
            return None;
        }

        let gauge = connection.bulk_gauge()?;
        let (lane, is_new) =
            self.open_or_new(connection, WorkClass::Application, LaneKind::Large, max_response);
        if is_new {
            executor.spawn(run(Arc::clone(&lane), connection.clone(), gauge));
        }
        Some(lane)
    }
}

impl Lane {
    /// Starts a call on a large lane. Returns `None` if the lane has no bulk connection now, or too
    /// long a queue.
    pub(in crate::client) fn start_large(
        self: &Arc<Self>,
        head: &RequestHead<&str, &Metadata>,
        body: &Bytes,
        received: Option<&ResponseMetadata>,
    ) -> Option<Result<LaneCall, Status>> {
        let mut state = self.state.lock();
        if state.closed || !state.detour.as_ref().is_some_and(DetourStatus::is_on_detour) {
            state.passed += body.len() as u64;
            self.wake_writer.notify_one();
            return None;
        }

        let ahead: usize = state.queued.iter().map(|request| request.body.len()).sum();
        if ahead > SHORT_QUEUE.max(body.len().saturating_mul(QUEUE_FACTOR)) {
            return None;
        }

        let id = state.next_id();
        let head = match head.announce(id, body.len()) {
            Ok(head) => head,
            Err(status) => return Some(Err(status)),
        };
        state.queued.push_back(QueuedRequest {
            id,
            head,
            body: body.clone(),
            since: Instant::now(),
        });
        Some(Ok(self.await_answer(state, id, received)))
    }

    /// Waits for the next calls that pass the lane, and returns the bytes of all such calls.
    /// Returns `None` if the lane is idle or closed.
    async fn passed_bytes(&self) -> Option<u64> {
        timeout(IDLE, self.wake_writer.notified()).await.ok()?;
        let state = self.state.lock();
        (!state.closed).then_some(state.passed)
    }
}

/// Moves the requests for the next write to `batch`.
pub(super) fn take_requests(queued: &mut VecDeque<QueuedRequest>, batch: &mut Vec<Bytes>) {
    let mut len = 0;
    while len < BATCH
        && let Some(QueuedRequest { mut head, body, since, .. }) = queued.pop_front()
    {
        len += body.len();
        shorten_deadline(&mut head, since.elapsed());
        batch.extend([head.freeze(), body]);
    }
}

async fn run(lane: Arc<Lane>, connection: Connection, mut gauge: BulkGauge) {
    while let Some(passed) = lane.passed_bytes().await {
        if !gauge.admits(passed) {
            continue;
        }
        if let Ok(Some((mut send, recv))) = timeout(IDLE, open(&connection)).await {
            lane.state.lock().detour = Some(send.divert(gauge));
            return carry_calls(&lane, &connection, StreamKind::Rpc, send, recv).await;
        }
        // The next lane asks the server again.
        sleep(IDLE).await;
        break;
    }
    lane.state.lock().closed = true;
}

/// Returns `None` if the server does not accept the lane.
async fn open(connection: &Connection) -> Option<(SendStream, RecvStream)> {
    let opening = LaneKind::Large.opening();
    let opened =
        connection.open_for(WorkClass::Application, StreamKind::Rpc, &opening, Bytes::new());
    let (mut send, mut recv) = opened.await.ok()?;
    let is_allowed = connection.allow_detours(&mut send, &mut recv, StreamKind::Rpc);
    // An empty frame accepts the lane.
    let is_accepted = matches!(recv.read_frame(0).await, Ok(Some(_)));
    (is_allowed && is_accepted).then_some((send, recv))
}
