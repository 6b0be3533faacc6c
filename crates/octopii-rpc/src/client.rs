//! Client for the methods of peers.

mod attempt;
mod lane;
mod options;
mod retry;
mod schema;
mod stream;
mod typed;

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use octopii_transport::{
    Address, Connection, Endpoint, Executor, RecvStream, SendStream, StreamError, StreamKind,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::attempt::{Attempts, Progress};
use self::lane::{Lane, LaneCall, Lanes};
pub use self::options::{CallOptions, ClientOptions, RetryPolicy};
use self::retry::RetryBudget;
pub use self::stream::{Responses, Sender, Upload};
use self::typed::{CallTypes, Encoded, only_bincode};
use crate::call::context::Inherited;
use crate::codec::{Reencode, reencode};
use crate::reflection::explore;
use crate::wire::body::{Format, ReaderId};
use crate::wire::{Head, INLINE, REFUSED, RESPONSE_OVERHEAD, Response, read_response_extras};
use crate::{Code, CodecError, Encoding, Metadata, ResponseMetadata, Shape, Status};

/// Calls methods of peers. Clones are cheap, and share retry budget and lanes. Calls can be awaited on any
/// runtime.
///
/// Methods with call options also accept a [`Duration`], which becomes the deadline. Calls made by a handler
/// inherit the trace of the call that the handler answers. They also inherit its deadline, if it is earlier.
#[derive(Debug, Clone)]
pub struct Client {
    endpoint: Endpoint,
    kind: StreamKind,
    shared: Arc<ClientShared>,
    reencode: Option<Reencode>,
}

#[derive(Debug)]
struct ClientShared {
    options: ClientOptions,
    budget: RetryBudget,
    lanes: Lanes,
}

impl Client {
    /// Creates a client that opens streams of `kind` for its calls.
    pub fn new(endpoint: &Endpoint, kind: StreamKind) -> Self {
        Self::with_options(endpoint, kind, ClientOptions::default())
    }

    /// Creates a client with its own limits and retry policy.
    pub fn with_options(endpoint: &Endpoint, kind: StreamKind, options: ClientOptions) -> Self {
        let budget = RetryBudget::new(&options.retry, endpoint.executor().now());
        Self {
            endpoint: endpoint.clone(),
            kind,
            shared: Arc::new(ClientShared { options, budget, lanes: Lanes::default() }),
            reencode: None,
        }
    }

    /// For `service!`. Returns a client that refuses responses with a field that `Resp` drops from serde's
    /// buffer.
    #[doc(hidden)]
    #[must_use]
    pub fn verifying<Resp: Serialize + DeserializeOwned>(&self) -> Self {
        Self { reencode: Some(reencode::<Resp>), ..self.clone() }
    }

    /// Calls `method` at `addr` with a typed request and response.
    ///
    /// The first call of a method on a connection also exchanges types with the peer. If the peer would decode
    /// another value, the call fails before the handler starts. For example, `&700` is an `i32`, but the method
    /// takes a `u64`. Values that [`Bincode`](crate::Bincode) cannot carry travel as
    /// [`SelfDescribing`](crate::SelfDescribing). Both need a method with a description
    /// ([`Router::with_reflection`](crate::Router::with_reflection)).
    ///
    /// Fails with these codes, or with the status that the handler returns:
    ///
    /// - [`Code::InvalidArgument`]: the method has other types.
    /// - [`Code::DataLoss`]: the handler has run, but its response is no value of `Resp`.
    /// - [`Code::Unavailable`]: the request was certainly not executed, for example because there was no
    ///   connection.
    /// - [`Code::ResourceExhausted`]: the peer was full until the deadline, and has not executed the request.
    /// - [`Code::Unknown`]: the connection was lost after the request was sent.
    /// - [`Code::DeadlineExceeded`]: the deadline has passed.
    ///
    /// While the peer is full, the client waits and sends the request again. It retries other failed calls
    /// only if they are declared [idempotent](CallOptions::idempotent) and its [`RetryPolicy`] permits it.
    /// Dropping the future cancels the handler.
    pub async fn call<Req, Resp>(
        &self,
        addr: impl Into<Address>,
        method: &str,
        request: &Req,
        options: impl Into<CallOptions>,
    ) -> Result<Resp, Status>
    where
        Req: Serialize + Sync + ?Sized,
        Resp: DeserializeOwned,
    {
        let prepared = self.prepare(options.into());
        let encoding = prepared.options.encoding;
        let encoded = encoding.encode(request);
        let typed = Encoded { value: request, bincode: encoded.as_ref() };
        let types = CallTypes { request: Some(&typed), response: explore::<Resp> };
        let body = self.first_body(encoding, &encoded)?;
        let types = self.checks(encoding).then_some(types);
        let response = self.call_checked(addr.into(), method, body, &prepared, types).await;
        let format = Format { encoding, reader: prepared.reader(), reencode: self.reencode };
        format.decode(&response.map_err(with_remedy)?).map_err(|e| malformed(&e))
    }

    /// Returns the body of a request before the check of its types. The check decides about a request that
    /// bincode has refused.
    fn first_body<'a>(
        &self,
        encoding: Encoding,
        encoded: &'a Result<Bytes, CodecError>,
    ) -> Result<&'a Bytes, Status> {
        static UNDECIDED: Bytes = Bytes::new();
        match encoded {
            Ok(body) => Ok(body),
            Err(_) if self.checks(encoding) => Ok(&UNDECIDED),
            Err(e) => Err(e.clone().into()),
        }
    }

    /// Calls `method` at `addr` with raw bytes. Errors, retries and cancellation are those of
    /// [`call`](Self::call).
    pub async fn call_raw(
        &self,
        addr: impl Into<Address>,
        method: &str,
        request: Bytes,
        options: impl Into<CallOptions>,
    ) -> Result<Bytes, Status> {
        self.call_checked(addr.into(), method, &request, &self.prepare(options.into()), None).await
    }

    /// Calls `method` with raw bytes. Compares `types` with those of the method before it sends them.
    async fn call_checked(
        &self,
        addr: Address,
        method: &str,
        request: &Bytes,
        prepared: &PreparedCall,
        types: Option<CallTypes<'_>>,
    ) -> Result<Bytes, Status> {
        let progress = Progress::default();
        let call = Attempts { client: self, method, request, prepared, progress: &progress, types };
        // Pinned here, because `timeout` takes the future by value and would copy it several times.
        let calling = pin!(async {
            let mut attempt = 0;
            loop {
                let status = match call.attempt(&addr, attempt == 0).await {
                    Ok(response) => {
                        self.answered(prepared);
                        return Ok(response);
                    }
                    Err(status) => progress.failed(status),
                };
                attempt += 1;
                let Some(wait) = self.wait_before_retry(prepared, &status, attempt) else {
                    return Err(status);
                };
                tracing::debug!(%addr, method, attempt, "call failed, next attempt in {wait:?}: {status}");
                // The caller can run on another runtime, so the timer must belong to the endpoint's executor.
                self.endpoint.executor().sleep(wait).await;
            }
        });
        self.within(prepared, method, &progress, calling).await
    }

    /// Calls `method` on an existing connection with raw bytes, like [`call_raw`](Self::call_raw). Sends the
    /// request again only if the peer was full.
    pub async fn call_on(
        &self,
        connection: &Connection,
        method: &str,
        request: Bytes,
        options: impl Into<CallOptions>,
    ) -> Result<Bytes, Status> {
        let (prepared, progress) = (self.prepare(options.into()), Progress::on_connection());
        let call = Attempts {
            client: self,
            method,
            request: &request,
            prepared: &prepared,
            progress: &progress,
            types: None,
        };
        self.within(&prepared, method, &progress, call.in_turn(connection, false)).await
    }

    /// Determines the end and the trace of a call.
    fn prepare(&self, options: CallOptions) -> PreparedCall {
        let now = self.endpoint.executor().now();
        let mut end = Executor::after(now, options.deadline);
        let mut trace = options.trace;
        if let Some(inherited) = Inherited::current() {
            end = end.min(inherited.deadline);
            trace = trace.or_else(|| inherited.trace.map(|trace| trace.child()));
        }
        PreparedCall {
            end,
            limit: end.saturating_duration_since(now),
            options: CallOptions { trace, ..options },
            reader: 0.into(),
        }
    }

    async fn within<T>(
        &self,
        prepared: &PreparedCall,
        method: &str,
        progress: &Progress,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let late = || {
            if progress.was_refused() {
                let message = format!(
                    "the peer was busy with other calls for {:?} and has not started {method:?}: allow more time, or make fewer calls at once",
                    prepared.limit
                );
                return Status::new(Code::ResourceExhausted, message);
            }
            if progress.is_surely_unsent() && !prepared.limit.is_zero() {
                // A connected client first requests the types of the method.
                let missing = if progress.is_connected() { "answer" } else { "connection" };
                let message =
                    format!("no {missing} within {:?}, so {method:?} was not called", prepared.limit);
                return Status::new(Code::Unavailable, message);
            }
            Status::new(
                Code::DeadlineExceeded,
                format!("no answer to {method:?} within {:?}", prepared.limit),
            )
        };
        if prepared.limit.is_zero() {
            return Err(late().nested());
        }
        let outcome = self.endpoint.executor().timeout(prepared.limit, call).await;
        outcome.unwrap_or_else(|| Err(late())).map_err(Status::nested)
    }

    async fn connect(&self, addr: &Address) -> Result<Connection, Status> {
        self.endpoint.connect(addr).await.map_err(|e| Status::new(Code::Unavailable, e.to_string()))
    }

    async fn exchange(
        &self,
        connection: &Connection,
        method: &str,
        body: &Bytes,
        prepared: &PreparedCall,
    ) -> Result<Bytes, Status> {
        if self.may_share(connection, body) {
            let lane = self.shared.lanes.on(
                connection,
                self.kind,
                self.endpoint.executor(),
                self.shared.options.max_response,
            );
            let left = prepared.left(self.endpoint.executor());
            if let Some(call) = self.start_on_lane(&lane, method, body, prepared, left) {
                return call?.answer().await.into_result();
            }
        }
        let received = prepared.options.response_metadata.as_ref();
        if let Some(received) = received {
            received.clear();
        }
        let (mut send, mut recv) = self.open(connection, method, Shape::Unary, body, prepared).await?;
        // An error means that the peer has stopped reading. It may have answered before it read everything.
        let _ = send.finish();
        self.read_response(&mut recv, received).await?.single()
    }

    fn may_share(&self, connection: &Connection, body: &Bytes) -> bool {
        self.shared.options.lanes && body.len() <= INLINE && !connection.is_lossy()
    }

    /// Returns the existing lane for a small call, if any. The lane ends with its connection, so the caller
    /// need not check that the connection is open.
    fn lane_in_use(&self, addr: &Address, body: &Bytes) -> Option<(Connection, Arc<Lane>)> {
        let connection = self.endpoint.cached_connection(addr)?;
        if !self.may_share(&connection, body) {
            return None;
        }
        let lane = self.shared.lanes.in_use(&connection)?;
        Some((connection, lane))
    }

    /// Starts a call on a lane. Returns `None` if the lane accepts no calls now.
    fn start_on_lane(
        &self,
        lane: &Arc<Lane>,
        method: &str,
        body: &Bytes,
        prepared: &PreparedCall,
        left: Duration,
    ) -> Option<Result<LaneCall, Status>> {
        let received = prepared.options.response_metadata.as_ref();
        if let Some(received) = received {
            received.clear();
        }
        lane.start(&prepared.head(method, Shape::Unary, left), body, received)
    }

    /// Opens a stream and writes the head and the body of a request.
    async fn open(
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
            Shape::Unary => connection.open_with(self.kind, &first, Bytes::new()).await,
            _ => connection.open_lasting(self.kind, &first).await,
        };
        let (mut send, recv) = opened.map_err(|e| match e {
            StreamError::TooMany { .. } => Status::new(Code::ResourceExhausted, e.to_string()),
            _ => Status::new(Code::Unavailable, e.to_string()),
        })?;
        if !rest.is_empty() {
            // The call can succeed even if this write fails: the peer may have answered before it read
            // everything.
            let _ = send.write_chunk(rest).await;
        }
        if shape.streams_requests() {
            send.set_bulk();
        }
        Ok((send, recv))
    }

    /// Reads the next response. Adds the metadata before it to `received`.
    async fn read_response(
        &self,
        recv: &mut RecvStream,
        received: Option<&ResponseMetadata>,
    ) -> Result<Response, Status> {
        loop {
            match recv.read_frame(self.shared.options.max_response.saturating_add(RESPONSE_OVERHEAD)).await {
                Ok(Some(frame)) => match Response::decode(frame) {
                    Response::Extras(extras) => take_extras(extras, received)?,
                    response => return Ok(response),
                },
                Ok(None) => {
                    return Err(Status::new(Code::Unknown, "the peer ended the call without a response"));
                }
                Err(e) => return Err(unreadable(e, self.kind)),
            }
        }
    }
}

/// Stores the metadata of a response if the caller has asked for it.
fn take_extras(extras: Bytes, received: Option<&ResponseMetadata>) -> Result<(), Status> {
    match received {
        Some(received) if !read_response_extras(extras, |name, value| received.add(name, value)) => {
            Err(Status::new(Code::Unknown, "malformed response"))
        }
        _ => Ok(()),
    }
}

/// Converts a read error to a status. The code states whether the request may have been executed.
fn unreadable(error: StreamError, kind: impl std::fmt::Debug) -> Status {
    match error {
        StreamError::Reset(REFUSED) => {
            Status::new(Code::Unavailable, format!("the peer accepts no {kind:?} calls now"))
        }
        // Not `ResourceExhausted`, because that code permits a retry.
        StreamError::FrameTooLarge { len, limit } => Status::new(
            Code::Internal,
            format!("the response has {len} bytes, over the limit of {limit}: request less data, or a chunk"),
        ),
        e => Status::new(Code::Unknown, e.to_string()),
    }
}

/// A call in progress.
#[derive(Debug)]
struct PreparedCall {
    end: tokio::time::Instant,
    /// Maximum duration, counted from the start of the call.
    limit: Duration,
    options: CallOptions,
    /// Id of the response type at the peer of the current attempt, or 0.
    reader: AtomicU64,
}

impl PreparedCall {
    fn set_reader(&self, reader: Option<ReaderId>) {
        self.reader.store(reader.map_or(0, ReaderId::get), Ordering::Relaxed);
    }

    fn reader(&self) -> Option<ReaderId> {
        ReaderId::new(self.reader.load(Ordering::Relaxed))
    }

    fn left(&self, executor: &Executor) -> Duration {
        self.end.saturating_duration_since(executor.now())
    }

    fn head<'a>(&'a self, method: &'a str, shape: Shape, left: Duration) -> Head<&'a str, &'a Metadata> {
        Head {
            method,
            shape,
            encoding: self.options.encoding,
            deadline: left,
            trace: self.options.trace,
            metadata: &self.options.metadata,
            reader: self.reader(),
        }
    }
}

fn malformed(e: &CodecError) -> Status {
    Status::new(Code::DataLoss, format!("the handler has run, but its response is malformed: {e}"))
}

/// Adds the remedy to the error of a peer of 0.1.0 for a type that bincode cannot decode.
fn with_remedy(status: Status) -> Status {
    if status.code == Code::InvalidArgument && status.message == "cannot decode: Serde(AnyNotSupported)" {
        return only_bincode("the peer cannot decode this type from bincode");
    }
    status
}
