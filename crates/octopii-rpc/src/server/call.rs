//! Calls on streams of their own.

use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::{FutureExt, OptionFuture};
use futures_util::stream::{BoxStream, StreamExt};
use octopii_transport::StreamKind;
use octopii_transport::internal::ARRIVAL_PERIOD;
use octopii_transport::{
    Connection, Executor, Incoming, NodeId, RecvStream, SendStream, StreamError,
};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use crate::call::context::EndOnDrop;
use crate::call::late;
use crate::server::admission::MemoryPermit;
use crate::server::handler::{AdmittedCall, begin, catch_panic, context, cut_off, handle};
use crate::server::{ServerShared, lane};
use crate::wire::{
    INLINE, LaneKind, NOT_YET_ACCEPTED, REFUSED, REQUEST_OVERHEAD, failure_frame,
    put_response_extras, response_head,
};
use crate::{Body, Cancellation, Code, Reply, Request, Shape, Status};

/// Reason why a call ends without a complete response.
enum AbortReason {
    /// The request is incomplete, so nothing was executed.
    NotBegun,
    /// The caller has given up, or its connection is lost.
    Gone,

    Failed(Status),
}

impl From<Status> for AbortReason {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

pub(super) async fn serve(shared: Arc<ServerShared>, incoming: Incoming) {
    let Incoming { mut send, mut recv, connection } = incoming;
    let mut deadline = Instant::now();
    // A written response may not have arrived yet. A shutdown waits for it too.
    let flushing = shared.admission.flushing();
    recv.mark_arrived();
    // After the stop, nothing on this stream is admitted.
    let is_served = !shared.admission.is_stopped();
    if is_served && shared.kind == StreamKind::Rpc {
        connection.mark_served(&recv);
    }
    let first = read_first(&shared, connection.peer().node_id, &mut recv).await;
    let outcome = match first {
        Ok((frame, _)) if let Some(kind) = LaneKind::opened_by(&frame) => {
            let incoming = Incoming { send, recv, connection };
            return lane::serve(shared, kind, incoming, flushing, is_served).await;
        }
        Ok((frame, _memory)) => {
            run(&shared, &connection, &mut send, recv, frame, &mut deadline).await
        }
        Err(AbortReason::Failed(status)) => Err(status.declined().into()),
        Err(ending) => Err(ending),
    };
    let last = deadline.max(Executor::after(Instant::now(), shared.options.request_timeout));
    match outcome {
        Ok(()) => {}
        Err(AbortReason::NotBegun) => return send.reset(REFUSED),

        // Dropping the stream resets it. If the caller still reads, it receives an unknown outcome.
        Err(AbortReason::Gone) => return,
        Err(AbortReason::Failed(status)) => {
            // An error means that the caller is gone or does not read, so it cannot receive the
            // failure.
            if let Ok(Ok(())) = timeout_at(last, send.write_chunk(failure_frame(&status))).await {
                let _ = send.finish();
            }
        }
    }
    // Returns when the caller has received everything, has stopped reading, or is gone.
    let _ = timeout_at(last, send.stopped()).await;
    drop(flushing);
}

/// Runs a call and writes its responses. `deadline` is the time at which the request began to
/// arrive, and becomes that of the call as soon as it is known.
async fn run(
    shared: &Arc<ServerShared>,
    connection: &Connection,
    send: &mut SendStream,
    mut recv: RecvStream,
    frame: Bytes,
    deadline: &mut Instant,
) -> Result<(), AbortReason> {
    let AdmittedCall { method, head, body, mut permit, deadline: granted } =
        begin(shared, connection, frame, *deadline).map_err(Status::declined)?;
    *deadline = granted;
    if head.shape != Shape::Unary {
        send.set_bulk();
    }
    let body = if head.shape.streams_requests() {
        if !body.is_empty() {
            return Err(Status::new(
                Code::InvalidArgument,
                "the caller broke the RPC protocol: the first frame of a stream of requests must \
                 have no body",
            )
            .into());
        }
        recv.set_bulk();
        Body::Stream(requests(Arc::clone(shared), connection.peer().node_id, head.shape, recv))
    } else {
        Body::Whole(body)
    };
    let ended = EndOnDrop(Cancellation::default());
    let wants_confirmation = head.wants_confirmation;
    let mut context = context(shared, connection, connection.remote_addr(), head, granted, &ended);
    // Such a handler can wait for requests before it returns, so its start accepts the call.
    let started = (wants_confirmation && context.shape.streams_requests()).then(Arc::default);
    context.started.clone_from(&started);
    let inherited = context.inherited();
    let cancellation = ended.0.clone();
    let answer = async {
        let mut handling = pin!(handle(&method.handler, Request { context, body }));
        let early = if wants_confirmation {
            confirm(send, granted, handling.as_mut(), started.as_deref()).await?
        } else {
            None
        };
        let reply = match early {
            Some(reply) => reply,
            None => until(granted, send, handling).await??,
        };
        match reply {
            Reply::Whole(body) => respond(shared, send, body, granted, &cancellation).await,
            Reply::Stream(stream) => {
                let stream = stream
                    .inspect(|item| {
                        cancellation.set_can_fail_over(false);
                        if item.is_err() {
                            permit.fail();
                        }
                    })
                    .boxed();
                respond_with_stream(shared, send, stream, granted, &cancellation).await
            }
        }
    };
    let outcome = inherited.scope(answer).await;
    let Err(AbortReason::Failed(status)) = outcome else { return outcome };
    permit.fail();
    if let Some(extras) = cancellation.take_metadata() {
        let mut frame = BytesMut::new();
        put_response_extras(&extras, &mut frame);
        let last = granted.max(Executor::after(Instant::now(), shared.options.request_timeout));
        // A caller that does not read the metadata does not read the failure after it either.
        let _ = timeout_at(last, send.write_chunk(frame.freeze())).await;
    }
    Err(AbortReason::Failed(cancellation.advise(status)))
}

/// Tells the caller that this server has taken its call, and when the handler has accepted it: with
/// its reply, or with its start if there is a notice for that. Returns the reply if it is there.
async fn confirm(
    send: &mut SendStream,
    deadline: Instant,
    handling: Pin<&mut impl Future<Output = Result<Reply, Status>>>,
    started: Option<&Notify>,
) -> Result<Option<Reply>, AbortReason> {
    let mut accepting = pin!(async {
        tokio::select! {
            biased;
            reply = handling => reply.map(Some),
            Some(()) = OptionFuture::from(started.map(Notify::notified)) => Ok(None),
        }
    });
    let reply = match accepting.as_mut().now_or_never() {
        Some(reply) => reply?,
        None => {
            // A check refuses at once. The confirmation waits no longer, because middleware may
            // wait for the first request.
            write_extras(send, deadline, NOT_YET_ACCEPTED).await?;
            until(deadline, send, accepting).await??
        }
    };
    write_extras(send, deadline, &[]).await?;
    Ok(reply)
}

async fn write_extras(
    send: &mut SendStream,
    deadline: Instant,
    extras: &[u8],
) -> Result<(), AbortReason> {
    let mut frame = BytesMut::new();
    put_response_extras(extras, &mut frame);
    match timeout_at(deadline, send.write_chunk(frame.freeze())).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(AbortReason::Gone),
    }
}

/// Waits for the work of a handler, as long as the caller waits and the deadline has not passed.
async fn until<F: Future>(
    deadline: Instant,
    send: &mut SendStream,
    work: F,
) -> Result<F::Output, AbortReason> {
    tokio::select! {
        biased;
        output = timeout_at(deadline, work) => output.map_err(|_| late().into()),
        // The caller has stopped reading, because it gave up or ran out of time.
        _ = send.stopped() => Err(AbortReason::Gone),
    }
}

async fn read_first(
    shared: &ServerShared,
    peer: NodeId,
    recv: &mut RecvStream,
) -> Result<(Bytes, Option<MemoryPermit>), AbortReason> {
    let limit = shared.options.max_request + REQUEST_OVERHEAD;
    let time = shared.options.request_timeout;
    let late =
        |_| Status::new(Code::DeadlineExceeded, "the server timed out receiving the request");

    let len = timeout(time, recv.frame_len(limit)).await.map_err(late)?;
    let len = len.inspect_err(|e| shared.admission.count_oversized(e));
    let Some(len) = len.map_err(unreadable)? else {
        return Err(AbortReason::NotBegun);
    };
    // The number of streams limits the memory for small requests.
    let memory = if len > INLINE { Some(shared.admission.reserve(peer, len)?) } else { None };
    match recv.read_frame_within(limit, time).await.map_err(late)?.map_err(unreadable)? {
        Some(frame) => Ok((frame, memory)),
        None => Err(AbortReason::NotBegun),
    }
}

fn unreadable(error: StreamError) -> AbortReason {
    match error {
        StreamError::FrameTooLarge { .. } => AbortReason::Failed(cut_off(error)),
        _ => AbortReason::NotBegun,
    }
}

/// Returns the requests of a stream. Polling reads them from the network.
fn requests(
    shared: Arc<ServerShared>,
    peer: NodeId,
    shape: Shape,
    recv: RecvStream,
) -> BoxStream<'static, Result<Bytes, Status>> {
    futures_util::stream::unfold(Some((recv, None)), move |state| {
        let shared = Arc::clone(&shared);
        async move {
            let (mut recv, held) = state?;
            // The handler has taken the previous request.
            drop::<Option<MemoryPermit>>(held);
            match next_request(&shared, peer, shape, &mut recv).await {
                Ok(Some((item, memory))) => Some((Ok(item), Some((recv, memory)))),
                Ok(None) => None,
                Err(status) => Some((Err(status), None)),
            }
        }
    })
    .fuse()
    .boxed()
}

async fn next_request(
    shared: &ServerShared,
    peer: NodeId,
    shape: Shape,
    recv: &mut RecvStream,
) -> Result<Option<(Bytes, Option<MemoryPermit>)>, Status> {
    let options = &shared.options;
    let len = recv.frame_len(options.max_request);
    // While responses can still arrive, a caller may have no request for a long time.
    let len = if shape.streams_responses() {
        len.await
    } else {
        timeout(options.stream_idle, len).await.map_err(|_| {
            Status::new(Code::DeadlineExceeded, "the stream of requests was idle for too long")
        })?
    };
    let Some(len) = len.inspect_err(|e| shared.admission.count_oversized(e)).map_err(cut_off)?
    else {
        return Ok(None);
    };
    let memory = if len > INLINE {
        // The memory waits for the handlers of other calls, which is no silence of this caller.
        let is_total = options.request_timeout != ARRIVAL_PERIOD;
        let limit = if is_total { options.request_timeout } else { options.max_stream_deadline };
        Some(shared.admission.reserve_within(peer, len, limit).await?)
    } else {
        None
    };
    let item = recv
        .read_frame_within(options.max_request, options.request_timeout)
        .await
        .map_err(|_| {
            Status::new(
                Code::DeadlineExceeded,
                "the server timed out receiving one of the call's streamed requests",
            )
        })?
        .map_err(cut_off)?;
    Ok(item.map(|item| (item, memory)))
}

/// Writes a single response.
async fn respond(
    shared: &ServerShared,
    send: &mut SendStream,
    body: Bytes,
    deadline: Instant,
    cancellation: &Cancellation,
) -> Result<(), AbortReason> {
    let head = response_head(true, body.len())?;
    let last = deadline.max(Executor::after(Instant::now(), shared.options.request_timeout));
    let writing = async {
        let small = body.len() <= INLINE;
        let mut first = BytesMut::with_capacity(head.len() + if small { body.len() } else { 0 });
        if let Some(extras) = cancellation.take_metadata() {
            put_response_extras(&extras, &mut first);
        }
        first.put_slice(&head);
        if small {
            first.put_slice(&body);
            send.write_chunk(first.freeze()).await
        } else {
            send.write_chunks(&mut [first.freeze(), body]).await
        }
    };
    match timeout_at(last, writing).await {
        Ok(Ok(())) => {
            // An error means that the caller has stopped reading.
            let _ = send.finish();
            Ok(())
        }
        Ok(Err(_)) | Err(_) => Err(AbortReason::Gone),
    }
}

/// Number of bytes at which small responses are written.
const BATCH: usize = 32 << 10;

/// Writes responses as fast as the caller reads them, and then the end of the stream.
async fn respond_with_stream(
    shared: &ServerShared,
    send: &mut SendStream,
    mut stream: BoxStream<'_, Result<Bytes, Status>>,
    deadline: Instant,
    cancellation: &Cancellation,
) -> Result<(), AbortReason> {
    let mut batch = BytesMut::new();
    loop {
        let mut item = Some(until(deadline, send, catch_panic(stream.next())).await??);
        // All responses that are ready go into the same write.
        let mut end = None;
        let mut large = None;
        while let Some(ready) = item.take() {
            if let Some(extras) = cancellation.take_metadata() {
                put_response_extras(&extras, &mut batch);
            }
            match ready {
                Some(Ok(body)) => {
                    batch.put_slice(&response_head(false, body.len())?);
                    if body.len() > INLINE {
                        large = Some(body);
                        break;
                    }
                    batch.put_slice(&body);
                }
                Some(Err(status)) => {
                    end = Some(failure_frame(&cancellation.advise(status.of_handler())));
                }
                None => end = Some(Bytes::copy_from_slice(&response_head(true, 0)?)),
            }
            if end.is_none() && batch.len() < BATCH {
                item = catch_panic(stream.next()).now_or_never().transpose()?;
            }
        }
        let last = end.is_some();
        let mut parts = [batch.split().freeze(), large.or(end).unwrap_or_default()];
        let is_small_calls = false;
        let writing =
            send.write_unless_unread(&mut parts, is_small_calls, shared.options.stream_idle);
        match timeout_at(deadline, writing).await {
            Ok(Ok(Ok(()))) => {}
            // A caller that does not read cannot receive the reason.
            Ok(Ok(Err(_)) | Err(_)) | Err(_) => return Err(AbortReason::Gone),
        }
        if last {
            let _ = send.finish();
            return Ok(());
        }
    }
}
