//! Server's side of lanes: many unary calls on one stream, answered in any order.

mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::FutureExt;
use octopii_transport::internal::ARRIVAL_PERIOD;
use octopii_transport::{Connection, Incoming, SendStream};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};

use self::requests::{LaneMessage, LaneRequests, ReceivedRequest};
use crate::call::context::EndOnDrop;
use crate::call::late;
use crate::server::ServerShared;
use crate::server::admission::{CallPermit, FlushGuard};
use crate::server::handler::{AdmittedCall, begin, context, handle};
use crate::wire::{
    INLINE, LaneKind, REFUSED, put_lane_extras, put_lane_failure, put_lane_response,
};
use crate::{Body, Cancellation, Code, Reply, Request, ServerOptions, Shape, Status};

/// Number of response bytes at which the lane accepts no more calls until it has written them.
const BATCH: usize = 32 << 10;
/// The same limit as a number of responses. They count as calls in progress until they are written.
const BATCH_CALLS: usize = 256;

/// Serves a lane until it ends, and then cancels its calls in progress.
///
/// `flushing` makes a shutdown wait for the lane. The lane can then refuse requests that have
/// already arrived, instead of cutting them off.
pub(super) async fn serve(
    shared: Arc<ServerShared>,
    kind: LaneKind,
    incoming: Incoming,
    flushing: FlushGuard,
    is_served: bool,
) {
    let Incoming { mut send, mut recv, connection } = incoming;
    let mut _place = None;
    if kind == LaneKind::Large {
        _place = shared.large_lanes.try_acquire().ok();
        let is_impatient = shared.options.request_timeout < STALL_REPAIRED;
        if _place.is_none()
            || is_impatient
            || !connection.allow_detours(&mut send, &mut recv, shared.kind)
        {
            return send.reset(REFUSED);
        }
        // An empty frame accepts the lane.
        let accepting = timeout(shared.options.request_timeout, send.write_frame(&[]));
        let Ok(Ok(())) = accepting.await else { return };
    }

    let mut recv = LaneRequests::new(kind, &shared, connection.peer().node_id, recv);
    let remote_addr = connection.remote_addr();
    let queue = Arc::default();
    let running = RunningCalls::default();
    let mut lane = LaneServer { shared: &shared, connection, remote_addr, queue, running };
    let mut stopping = std::pin::pin!(shared.admission.stopping());
    let mut stopped = false;
    // The end of the connection vouches only for a lane that was never served. Any other needs its
    // regular end.
    let mut written = is_served.then(Instant::now);
    let mut held = BatchPermits::default();
    loop {
        while let Some(batch) = lane.queue.take(&mut held, kind.max_part()) {
            for id in held.ended.drain(..) {
                lane.running.tasks.remove(&id);
            }
            // If the caller reads no responses, the lane ends with all its calls.
            if !batch.write(&mut send, write_limit(&shared.options)).await {
                return;
            }
            held.permits.clear();
            written = Some(Instant::now());
            // Accepts new calls between the parts of a long response.
            if !lane.take_received(&mut recv) {
                return;
            }
        }
        if stopped && lane.running.tasks.is_empty() {
            break;
        }
        let message = tokio::select! {
            message = recv.next() => message,
            () = &mut stopping, if !stopped => {
                stopped = true;
                // Refuses the requests that have already arrived.
                if !lane.take_received(&mut recv) {
                    return;
                }
                continue;
            }
            () = lane.queue.made.notified() => {
                // Lets other calls add their responses to the same write.
                tokio::task::yield_now().await;
                continue;
            }
        };
        let Some(message) = message else { return };
        // The address can change. Reading it for each call would need the lock of the connection
        // each time.
        lane.remote_addr = lane.connection.remote_addr();
        if !lane.take(message) || !lane.take_received(&mut recv) {
            return;
        }
    }
    // A regular end of the lane means that every call that was started has its response.
    let _ = send.finish();
    let limit = match written {
        Some(at) if at.elapsed() < SURELY_ARRIVED => Some(shared.options.request_timeout),
        // An idle large lane is still open at its caller, which must learn of the end.
        Some(_) if kind == LaneKind::Large => Some(SURELY_ARRIVED),
        _ => None,
    };
    if let Some(limit) = limit {
        // Returns when the caller has received everything or is gone.
        let _ = timeout(limit, send.stopped()).await;
    }
    drop(flushing);
}

/// Returns how long a write can wait for room. A caller announces room only in steps of megabytes,
/// so on a slow link, the default of `request_timeout` would pass although it reads.
fn write_limit(options: &ServerOptions) -> Duration {
    if options.request_timeout == ARRIVAL_PERIOD {
        options.stream_idle.max(ARRIVAL_PERIOD)
    } else {
        options.request_timeout
    }
}

/// Time in which a stream continues on QUIC after its bulk connection has stalled. A shorter limit
/// for one request would end the whole lane.
const STALL_REPAIRED: Duration = Duration::from_secs(5);

/// Time after which a written response has arrived, or the caller is gone.
const SURELY_ARRIVED: Duration = Duration::from_secs(3);

struct LaneServer<'a> {
    shared: &'a Arc<ServerShared>,
    connection: Connection,
    remote_addr: SocketAddr,
    queue: Arc<ResponseQueue>,
    running: RunningCalls,
}

impl LaneServer<'_> {
    /// Processes the frames that have arrived, as long as there is room for responses. Returns
    /// `false` if the lane must end.
    fn take_received(&mut self, recv: &mut LaneRequests<'_>) -> bool {
        while self.queue.has_room()
            && let Some(message) = recv.received()
        {
            if !message.is_some_and(|message| self.take(message)) {
                return false;
            }
        }
        true
    }

    /// Processes one message. Returns `false` if it is invalid and the lane must end.
    fn take(&mut self, message: LaneMessage) -> bool {
        match message {
            LaneMessage::Call(id, request) => {
                if self.running.tasks.contains_key(&id) {
                    return false;
                }
                if let Err(status) = request.and_then(|request| self.call(id, request)) {
                    self.queue.respond(id, (Err(status.declined()), None), None, false);
                }
            }
            LaneMessage::Cancel(id) => {
                if let Some(task) = self.running.tasks.remove(&id) {
                    task.abort();
                    self.queue.state.lock().ended.retain(|ended| *ended != id);
                }
            }
        }
        true
    }

    fn call(&mut self, id: u32, request: ReceivedRequest) -> Result<(), Status> {
        let ReceivedRequest { frame, memory, begun } = request;
        // A small request has arrived just now.
        let now = if memory.is_some() { Instant::now() } else { begun };
        let AdmittedCall { method, head, body, mut permit, deadline } =
            begin(self.shared, &self.connection, frame, begun)?;
        permit.memory = memory;
        if head.shape != Shape::Unary {
            return Err(Status::new(Code::InvalidArgument, "a lane accepts only unary calls"));
        }
        let ended = EndOnDrop(Cancellation::default());
        let request = Request {
            context: context(
                self.shared,
                &self.connection,
                self.remote_addr,
                head,
                deadline,
                &ended,
            ),
            body: Body::Whole(body),
        };
        let handler = Arc::clone(&method.handler);
        let inherited = request.context.inherited();
        let cancellation = ended.0.clone();
        let call = async move {
            let result = handle(&handler, request).await.and_then(|reply| match reply {
                Reply::Whole(body) => Ok(body),
                Reply::Stream(_) => Err(Status::new(
                    Code::Internal,
                    "the handler returned a stream for a unary call",
                )),
            });
            (result.map_err(|status| ended.0.advise(status)), ended.0.take_metadata())
        };
        let mut call = Box::pin(inherited.scope(call));
        // Most handlers finish at once. A task for each call would cost more than the call itself.
        let mut not_begun = None;
        if method.compute_score.is_long() {
            not_begun = Some(Arc::clone(&method.compute_score));
        } else {
            let done = call.as_mut().now_or_never();
            method.compute_score.record(now.elapsed());
            if let Some(result) = done {
                self.queue.respond(id, result, Some(permit), false);
                return Ok(());
            }
        }
        let queue = Arc::clone(&self.queue);
        let task = self.shared.executor.spawn(async move {
            let call = std::future::poll_fn(move |cx| {
                let Some(score) = not_begun.take() else { return call.as_mut().poll(cx) };
                let begun = Instant::now();
                let polled = call.as_mut().poll(cx);
                score.record(begun.elapsed());
                polled
            });
            let result = timeout_at(deadline, call)
                .await
                .unwrap_or_else(|_| (Err(late()), cancellation.take_metadata()));
            queue.respond(id, result, Some(permit), true);
            queue.made.notify_one();
        });
        self.running.tasks.insert(id, task.abort_handle());
        Ok(())
    }
}

/// Calls in tasks of their own, until their responses are taken for writing. Dropping this cancels
/// them.
#[derive(Default)]
struct RunningCalls {
    tasks: BTreeMap<u32, AbortHandle>,
}

impl Drop for RunningCalls {
    fn drop(&mut self) {
        self.tasks.values().for_each(AbortHandle::abort);
    }
}

/// A response, and the metadata for the caller.
type FinishedResponse = (Result<Bytes, Status>, Option<BytesMut>);

/// Responses that are not written yet.
#[derive(Default)]
struct ResponseQueue {
    state: Mutex<ResponseQueueState>,
    made: Notify,
}

#[derive(Default)]
struct ResponseQueueState {
    small: BytesMut,
    /// Permits of the responses in `small`. Unread responses therefore count as calls, which limits
    /// their memory.
    permits: Vec<CallPermit>,
    /// Long responses. Each write contains one part of one of them, in turn.
    large: VecDeque<LargeResponse>,
    /// Finished calls that had tasks of their own.
    ended: Vec<u32>,
}

/// Permits and call numbers that belong to a batch of responses until it is written.
#[derive(Default)]
struct BatchPermits {
    permits: Vec<CallPermit>,
    ended: Vec<u32>,
}

/// The next data of a lane.
struct ResponseBatch {
    small: Bytes,
    /// The head and the content of one part of a long response, or nothing.
    part: [Bytes; 2],
}

impl ResponseBatch {
    /// Returns false if the caller is gone, or has made no room within the `limit`.
    async fn write(mut self, send: &mut SendStream, limit: Duration) -> bool {
        // They are two writes, because the link treats small calls and large bodies differently.
        let small = std::slice::from_mut(&mut self.small);
        for (data, is_small_calls) in [(small, true), (&mut self.part[..], false)] {
            if data[0].is_empty() {
                continue;
            }
            if !matches!(send.write_unless_unread(data, is_small_calls, limit).await, Ok(Ok(()))) {
                return false;
            }
        }
        true
    }
}

struct LargeResponse {
    id: u32,
    rest: Bytes,
    permit: Option<CallPermit>,
}

impl ResponseQueue {
    fn has_room(&self) -> bool {
        let state = self.state.lock();
        state.small.len() < BATCH && state.permits.len() < BATCH_CALLS
    }

    fn respond(
        &self,
        id: u32,
        (result, extras): FinishedResponse,
        mut permit: Option<CallPermit>,
        task: bool,
    ) {
        let mut state = self.state.lock();
        if let Some(extras) = extras {
            put_lane_extras(id, &extras, &mut state.small);
        }
        if task {
            // Under the same lock as the response, because a caller that has read it can reuse the
            // number.
            state.ended.push(id);
        }
        match result {
            Ok(body) if body.len() > INLINE => {
                return state.large.push_back(LargeResponse { id, rest: body, permit });
            }
            Ok(body) => {
                put_lane_response(id, true, body.len(), &mut state.small);
                state.small.extend_from_slice(&body);
            }
            Err(status) => {
                permit.iter_mut().for_each(CallPermit::fail);
                put_lane_failure(id, &status, &mut state.small);
            }
        }
        state.permits.extend(permit);
    }

    /// Returns the next data to write: all small responses, and one part of a long one.
    fn take(&self, held: &mut BatchPermits, max_part: usize) -> Option<ResponseBatch> {
        let mut state = self.state.lock();
        std::mem::swap(&mut state.ended, &mut held.ended);
        let small = state.small.split().freeze();
        let mut part = [Bytes::new(), Bytes::new()];
        if let Some(mut large) = state.large.pop_front() {
            let len = large.rest.len().min(max_part);
            let last = len == large.rest.len();
            put_lane_response(large.id, last, len, &mut state.small);
            part = [state.small.split().freeze(), large.rest.split_to(len)];
            if last {
                state.permits.extend(large.permit);
            } else {
                state.large.push_back(large);
            }
        }
        // `held.permits` is empty since the last batch was written. Swapping reuses its memory.
        std::mem::swap(&mut state.permits, &mut held.permits);
        let is_empty = small.is_empty() && part[0].is_empty();
        (!is_empty).then_some(ResponseBatch { small, part })
    }
}
