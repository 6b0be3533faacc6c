//! Caller's side of lanes. Small unary calls to one peer share a stream, so that many of them leave
//! in one packet.
//!
//! Large and streaming calls have their own streams, so they do not wait for a lost packet of
//! another call. On a path with loss, small calls have their own streams too. That begins above 1 %
//! of loss and 2 ms of round trip, and ends after ten seconds without loss.
//!
//! The exception is a clean and fast path, on which [`large`] calls share a second lane.

mod large;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use octopii_transport::internal::{DetourStatus, WorkClass};
use octopii_transport::{Connection, Executor, RecvStream, SendStream, StreamError, StreamKind};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use self::large::QueuedRequest;
use super::own_stream::{drained, oversized, take_extras, unreadable};
use crate::wire::{self, LaneKind, LaneResponse, REFUSED, RequestHead, ResponseFrame};
use crate::{Code, Metadata, ResponseMetadata, Status};

/// Maximum number of request bytes that wait to be written. Beyond it, calls use streams of their
/// own, where flow control makes them wait.
const MAX_UNWRITTEN: usize = 64 << 10;

/// Lanes of a client: one of each kind for each connection and class of work.
#[derive(Debug, Default)]
pub(super) struct Lanes(Mutex<BTreeMap<(usize, WorkClass, LaneKind), Arc<Lane>>>);

impl Drop for Lanes {
    fn drop(&mut self) {
        for lane in self.0.get_mut().values() {
            lane.close(&Status::new(Code::Cancelled, "the client was dropped"));
        }
    }
}

impl Lanes {
    /// Returns the small lane on `connection`, if any. A closed lane accepts no calls.
    pub(super) fn in_use(&self, connection: &Connection, class: WorkClass) -> Option<Arc<Lane>> {
        self.0.lock().get(&(connection.id(), class, LaneKind::Small)).cloned()
    }

    /// Returns the small lane on `connection`. Opens one if there is none.
    pub(super) fn on(
        &self,
        connection: &Connection,
        class: WorkClass,
        kind: StreamKind,
        executor: &Executor,
        max_response: usize,
    ) -> Arc<Lane> {
        let (lane, is_new) = self.open_or_new(connection, class, LaneKind::Small, max_response);
        if is_new {
            executor.spawn(run(Arc::clone(&lane), connection.clone(), class, kind));
        }
        lane
    }

    /// Also returns whether the lane is new. The caller must then start its task.
    fn open_or_new(
        &self,
        connection: &Connection,
        class: WorkClass,
        kind: LaneKind,
        max_response: usize,
    ) -> (Arc<Lane>, bool) {
        let key = (connection.id(), class, kind);
        let mut lanes = self.0.lock();
        if let Some(lane) = lanes.get(&key).filter(|lane| !lane.is_closed()) {
            return (Arc::clone(lane), false);
        }

        lanes.retain(|_, lane| !lane.is_closed());
        let lane = Lane { kind, state: Mutex::default(), wake_writer: Notify::new(), max_response };
        (Arc::clone(lanes.entry(key).or_insert(Arc::new(lane))), true)
    }
}

#[derive(Debug)]
pub(super) struct Lane {
    kind: LaneKind,
    state: Mutex<LaneState>,
    /// Wakes the writer after new requests, or after the lane was closed.
    wake_writer: Notify,
    max_response: usize,
}

#[derive(Debug, Default)]
struct LaneState {
    unwritten: BytesMut,
    /// The unwritten calls of a large lane. Their bodies are not copied.
    queued: VecDeque<QueuedRequest>,
    /// Set as soon as a large lane dials its bulk connection.
    detour: Option<DetourStatus>,
    /// Bytes of the calls that a large lane has left to streams of their own.
    passed: u64,
    waiting: BTreeMap<u32, WaitingCall>,
    last_id: u32,
    /// Number of the last written call. Later calls are still in `unwritten` or `queued`.
    written_id: u32,
    answered: bool,
    closed: bool,
}

impl LaneState {
    fn is_unused(&self) -> bool {
        self.waiting.is_empty() && self.unwritten.is_empty()
    }

    fn next_id(&mut self) -> u32 {
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if !self.waiting.contains_key(&self.last_id) {
                return self.last_id;
            }
        }
    }

    /// Moves the data of the next write to `batch`.
    fn take_batch(&mut self, batch: &mut Vec<Bytes>) {
        if !self.unwritten.is_empty() {
            batch.push(self.unwritten.split().freeze());
        }
        large::take_requests(&mut self.queued, batch);
        self.written_id = self.queued.front().map_or(self.last_id, |next| next.id.wrapping_sub(1));
    }
}

#[derive(Debug)]
struct WaitingCall {
    answer: oneshot::Sender<LaneOutcome>,
    received: Option<ResponseMetadata>,
    /// Parts of the response that have arrived.
    parts: BytesMut,
}

/// A call on a lane. Dropping it cancels the handler.
pub(super) struct LaneCall {
    lane: Arc<Lane>,
    id: u32,
    answer: oneshot::Receiver<LaneOutcome>,
    answered: bool,
}

/// Outcome of a call on a lane.
#[derive(Debug)]
pub(super) enum LaneOutcome {
    /// Response of the peer, or a failure with an unknown outcome.
    Received(Result<Bytes, Status>),
    /// The lane ended before the request was written, so the peer has never received it.
    Unsent(Status),
}

impl LaneOutcome {
    pub(super) fn into_result(self) -> Result<Bytes, Status> {
        match self {
            Self::Received(result) => result,
            Self::Unsent(status) => Err(status),
        }
    }
}

impl Drop for LaneCall {
    fn drop(&mut self) {
        if self.answered {
            // The call has already left the lane.
            return;
        }
        let mut state = self.lane.state.lock();
        if state.waiting.remove(&self.id).is_none() || state.closed {
            return;
        }
        match state.queued.iter().position(|request| request.id == self.id) {
            Some(at) => drop(state.queued.remove(at)),
            None => {
                wire::put_cancel(self.id, &mut state.unwritten);
                self.lane.wake_writer.notify_one();
            }
        }
    }
}

impl LaneCall {
    pub(super) async fn answer(mut self) -> LaneOutcome {
        let answer = (&mut self.answer).await;
        self.answered = true;
        answer.unwrap_or_else(|_| {
            let message = "the async runtime shut down before the response arrived";
            LaneOutcome::Received(Err(Status::new(Code::Unknown, message)))
        })
    }
}

impl Lane {
    fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Starts a call. Returns `None` if the lane accepts no calls now.
    pub(super) fn start(
        self: &Arc<Self>,
        head: &RequestHead<&str, &Metadata>,
        body: &[u8],
        received: Option<&ResponseMetadata>,
    ) -> Option<Result<LaneCall, Status>> {
        let mut state = self.state.lock();
        if state.closed || state.unwritten.len() > MAX_UNWRITTEN {
            return None;
        }
        let id = state.next_id();
        if let Err(status) = head.put_on_lane(id, body, &mut state.unwritten) {
            return Some(Err(status));
        }
        Some(Ok(self.await_answer(state, id, received)))
    }

    /// Lets the writer send the call `id`, which `state` has just received.
    fn await_answer(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, LaneState>,
        id: u32,
        received: Option<&ResponseMetadata>,
    ) -> LaneCall {
        let (answer, answered) = oneshot::channel();
        state.waiting.insert(
            id,
            WaitingCall { answer, received: received.cloned(), parts: BytesMut::new() },
        );
        drop(state);
        self.wake_writer.notify_one();
        LaneCall { lane: Arc::clone(self), id, answer: answered, answered: false }
    }

    /// Closes the lane. Waiting calls fail with `status`. Calls that were never written fail as not
    /// executed.
    fn close(&self, status: &Status) {
        let mut state = self.state.lock();
        state.closed = true;
        state.queued.clear();
        let written_id = state.written_id;
        for (id, waiting) in std::mem::take(&mut state.waiting) {
            let mut status = status.clone();
            // Call numbers wrap around.
            let unwritten = (1..=u32::MAX / 2).contains(&id.wrapping_sub(written_id));
            if unwritten && status.code == Code::Unknown {
                status.code = Code::Unavailable;
            }
            // An error means that the caller has just given up.
            let answer = if unwritten {
                LaneOutcome::Unsent(status.declined())
            } else {
                LaneOutcome::Received(Err(status))
            };
            let _ = waiting.answer.send(answer);
        }
        drop(state);
        self.wake_writer.notify_one();
    }

    /// Passes a response to its caller. Returns `false` if the frame is invalid and the lane must
    /// end.
    fn take(&self, frame: Bytes) -> bool {
        let Some((id, content)) = wire::decode_lane_response(frame) else { return false };
        let mut state = self.state.lock();
        state.answered = true;
        // The caller has given up.
        let Some(waiting) = state.waiting.get_mut(&id) else { return true };
        let more = match &content {
            LaneResponse::Part(bytes) | LaneResponse::Last(ResponseFrame::Done(bytes)) => {
                bytes.len()
            }
            LaneResponse::Last(_) => 0,
        };
        if waiting.parts.len() + more > self.max_response {
            let failed = state.waiting.remove(&id);
            wire::put_cancel(id, &mut state.unwritten);
            drop(state);
            self.wake_writer.notify_one();
            if let Some(waiting) = failed {
                let _ =
                    waiting.answer.send(LaneOutcome::Received(Err(oversized(self.max_response))));
            }
            return true;
        }
        let response = match content {
            LaneResponse::Part(bytes) => {
                waiting.parts.extend_from_slice(&bytes);
                return true;
            }
            LaneResponse::Last(ResponseFrame::Extras(extras)) => {
                match take_extras(extras, waiting.received.as_ref()) {
                    Ok(()) => return true,
                    Err(status) => ResponseFrame::Failed(status),
                }
            }
            LaneResponse::Last(response) => response,
        };
        let Some(WaitingCall { answer, mut parts, received: _ }) = state.waiting.remove(&id) else {
            return true;
        };
        drop(state);
        let result = match response.single() {
            Ok(rest) if !parts.is_empty() => {
                parts.extend_from_slice(&rest);
                Ok(parts.freeze())
            }
            result => result,
        };
        let _ = answer.send(LaneOutcome::Received(result));
        true
    }
}

async fn run(lane: Arc<Lane>, connection: Connection, class: WorkClass, kind: StreamKind) {
    match connection.open_for(class, kind, &lane.kind.opening(), Bytes::new()).await {
        Ok((send, recv)) => carry_calls(&lane, &connection, kind, send, recv).await,
        // Nothing was sent.
        Err(e) => lane.close(&Status::new(Code::Unavailable, e.to_string())),
    }
}

/// Runs an open lane until it ends, and then closes it.
async fn carry_calls(
    lane: &Lane,
    connection: &Connection,
    kind: StreamKind,
    send: SendStream,
    mut recv: RecvStream,
) {
    // Both run concurrently, so that reading continues while a write waits.
    let end = tokio::select! {
        // Reading comes first, because it detects a lost connection before requests are written to
        // it.
        biased;
        end = read(lane, &mut recv) => end,
        end = write(lane, send) => end,
    };
    let status = match end {
        // No caller waits any more.
        LaneEnd::Closed => Status::new(Code::Cancelled, "the client was dropped"),
        LaneEnd::Drained => drained(),
        LaneEnd::Lost(_) if kind == StreamKind::Rpc && connection.was_unserved(&recv) => drained(),
        // The peer has never answered on this lane, so it has not accepted any call.
        LaneEnd::Lost(StreamError::Reset(REFUSED)) if !lane.state.lock().answered => {
            unreadable(StreamError::Reset(REFUSED), kind)
        }
        LaneEnd::Lost(error @ StreamError::Reset(_)) => {
            Status::new(Code::Unknown, error.to_string())
        }
        LaneEnd::Lost(error) => unreadable(error, kind),
    };
    lane.close(&status);
}

/// Reason for the end of a lane.
enum LaneEnd {
    /// This side has closed the lane, because it was unused or its client was dropped.
    Closed,
    /// The peer has answered every call that it started, and accepts no more.
    Drained,
    Lost(StreamError),
}

/// Reads responses until the lane ends. Returns the reason.
async fn read(lane: &Lane, recv: &mut RecvStream) -> LaneEnd {
    loop {
        match recv.read_frame(lane.kind.max_response()).await {
            Ok(Some(frame)) => {
                let mut next = Some(frame);
                while let Some(frame) = next {
                    if !lane.take(frame) {
                        return LaneEnd::Lost(StreamError::UnexpectedEnd);
                    }
                    next = recv.received_frame(lane.kind.max_response());
                }
            }
            Ok(None) => return LaneEnd::Drained,
            Err(e) => return LaneEnd::Lost(e),
        }
    }
}

/// Interval of the check for unused lanes. A lane without calls closes after one to two intervals,
/// so that its connection can count as unused.
const IDLE: Duration = Duration::from_secs(1);

/// Writes requests until the lane ends. Returns the reason.
async fn write(lane: &Lane, mut send: SendStream) -> LaneEnd {
    // One timer for the whole lane. A timer for each call would cost more than writing the call.
    let idle = if lane.kind == LaneKind::Large { large::IDLE } else { IDLE };
    let mut next_check = std::pin::pin!(sleep(idle));
    let mut batch = Vec::new();
    let mut last_check = None;
    // Whether the latest write has found several calls in progress.
    let mut is_crowded = false;
    loop {
        batch.clear();
        let closed = {
            let mut state = lane.state.lock();
            state.take_batch(&mut batch);
            if !batch.is_empty() {
                is_crowded = state.waiting.len() > 1;
            }
            state.closed
        };
        if closed {
            return LaneEnd::Closed;
        }
        if batch.is_empty() {
            tokio::select! {
                biased;
                () = lane.wake_writer.notified() => {}
                () = &mut next_check => {
                    let mut state = lane.state.lock();
                    if last_check == Some(state.last_id) && state.is_unused() {
                        state.closed = true;
                        drop(state);
                        // An error means that the peer has already ended the lane.
                        let _ = send.finish();
                        return LaneEnd::Closed;
                    }
                    last_check = Some(state.last_id);
                    next_check.as_mut().reset(Instant::now() + idle);
                    continue;
                }
            }
            // Lets other callers add their requests to the same write.
            if is_crowded {
                tokio::task::yield_now().await;
            }
        } else if send.write_small_calls(&mut batch).await.is_err() {
            // The reader receives the reason from the peer. Until then, new calls use another lane.
            lane.state.lock().closed = true;
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Encoding, Shape};

    #[tokio::test]
    async fn unwritten_calls_fail_as_not_executed() {
        let state =
            LaneState { last_id: u32::MAX - 1, written_id: u32::MAX - 1, ..LaneState::default() };
        let lane = Arc::new(Lane {
            kind: LaneKind::Small,
            state: Mutex::new(state),
            wake_writer: Notify::new(),
            max_response: 100,
        });
        let metadata = Metadata::new();
        let head = RequestHead {
            method: "x",
            shape: Shape::Unary,
            encoding: Encoding::Native,
            reader: None,
            wants_confirmation: false,
            can_fail_over: false,
            deadline: Duration::from_secs(1),
            trace: None,
            metadata: &metadata,
        };
        let call =
            || lane.start(&head, b"body", None).expect("the lane is open").expect("a valid head");
        let written = [call(), call()];
        {
            // Simulates the writer.
            let mut state = lane.state.lock();
            state.written_id = state.last_id;
            state.unwritten.clear();
        }
        let unwritten = [call(), call()];
        lane.close(&Status::new(Code::Unknown, "lost"));
        for call in written {
            assert_eq!(call.answer().await.into_result().unwrap_err().code, Code::Unknown);
        }
        for call in unwritten {
            let answer = call.answer().await;
            assert!(
                matches!(&answer, LaneOutcome::Unsent(status) if status.code == Code::Unavailable)
            );
        }
        assert!(lane.start(&head, b"body", None).is_none());
    }
}
