//! Client for the methods of peers.
//!
//! A unary call passes these modules in order: `unary`, `retry` or `balance`, `attempt`, and then
//! `lane` or `own_stream`. A stream passes `stream`, `supervised`, `open` and `response_reader`.

mod attempt;
mod balance;
mod halves;
mod lane;
pub(crate) mod layers;
mod open;
mod options;
mod own_stream;
mod prepared;
mod response_reader;
mod retry;
mod schema;
mod stream;
mod supervised;
mod typed;
mod unary;
mod unknown_fields;

use std::any::Any;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_transport::internal::WorkClass;
use octopii_transport::{Connection, Endpoint, StreamKind};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::attempt::CallAttempt;
pub use self::balance::{ServerRegistry, Servers, changing_servers};
use self::lane::Lanes;
use self::layers::CallService;
pub use self::options::{CallOptions, ClientOptions, RetryPolicy};
use self::prepared::CallProgress;
use self::retry::RetryBudget;
pub use self::stream::{Responses, Sender, Upload};
use self::typed::{CallTypes, TypedRequest};
use self::unary::{BorrowedCall, UnaryResponse};
use crate::codec::Writable;
use crate::evolution::MethodTypes;
use crate::reflection::{ProbeFn, explore};
use crate::router::MethodClassifier;
use crate::wire::body::{BodyFormat, ReaderId};
use crate::{Code, CodecError, Encoding, Status};

/// Calls methods of peers. Clones are cheap, and share retry budget and lanes. Calls can be awaited
/// on any runtime.
///
/// Methods with call options also accept a [`Duration`](std::time::Duration), which becomes the
/// deadline. Calls made by a handler inherit the trace of the call that the handler answers. They
/// also inherit its deadline, if it is earlier.
#[derive(Debug, Clone)]
pub struct Client {
    endpoint: Endpoint,
    kind: StreamKind,
    shared: Arc<ClientShared>,
    /// The types of the next call, if `service!` makes it.
    declared: Option<&'static MethodTypes>,
    layers: Option<CallService>,
    /// Whether all servers run this program, so that no call needs a check of its types.
    has_same_types: bool,
}

#[derive(Debug)]
struct ClientShared {
    options: ClientOptions,
    budget: RetryBudget,
    lanes: Lanes,
    classifier: MethodClassifier,
    /// See [`Client::keep_alive`].
    owner: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl Client {
    /// Creates a client that opens streams of `kind` for its calls.
    pub fn new(endpoint: &Endpoint, kind: StreamKind) -> Self {
        Self::with_options(endpoint, kind, ClientOptions::default())
    }

    /// Creates a client with its own limits and retry policy.
    pub fn with_options(endpoint: &Endpoint, kind: StreamKind, options: ClientOptions) -> Self {
        Self::with_classes(endpoint, kind, options, |_| WorkClass::Application)
    }

    /// Like [`with_options`](Self::with_options). A call then waits only for calls of its own
    /// class, as at a server with [`Router::classify`](crate::Router::classify).
    #[doc(hidden)]
    pub fn with_classes(
        endpoint: &Endpoint,
        kind: StreamKind,
        options: ClientOptions,
        classifier: fn(&str) -> WorkClass,
    ) -> Self {
        let budget = RetryBudget::new(&options.retry, endpoint.executor().now());
        Self {
            endpoint: endpoint.clone(),
            kind,
            shared: Arc::new(ClientShared {
                options,
                budget,
                lanes: Lanes::default(),
                classifier,
                owner: OnceLock::new(),
            }),
            declared: None,
            layers: None,
            has_same_types: false,
        }
    }

    /// Returns a client for servers that run this very program. It saves the round trip in which
    /// both sides compare the types of a method.
    #[doc(hidden)]
    #[must_use]
    pub fn for_same_program(self) -> Self {
        Self { has_same_types: true, ..self }
    }

    /// For `service!`. Returns a client that can tell whether another version of these types loses
    /// a field.
    #[doc(hidden)]
    #[must_use]
    pub fn declaring(&self, types: &'static MethodTypes) -> Self {
        Self { declared: Some(types), ..self.clone() }
    }

    /// Keeps `runtime` as long as this client or one of its clones exists.
    #[doc(hidden)]
    pub fn keep_alive(&self, runtime: impl Any + Send + Sync) {
        self.shared.owner.get_or_init(|| Box::new(runtime));
    }

    fn response_format(&self, encoding: Encoding, reader: Option<ReaderId>) -> BodyFormat {
        let reencode = self.declared.map(|types| types.response.reencode);
        BodyFormat { encoding, reader, reencode, arguments: None, is_request: false }
    }

    /// Calls `method` with a typed request and response, at an address or at one of several
    /// [`Servers`].
    ///
    /// The first call of a method on a connection also exchanges types with the peer. If the peer
    /// would decode another value, the call fails before the handler starts. For example, `&700` is
    /// an `i32`, but the method takes a `u64`. Values that [`Bincode`](crate::Bincode) cannot carry
    /// are sent as [`SelfDescribing`](crate::SelfDescribing). Both need a method with a description
    /// ([`Router::with_reflection`](crate::Router::with_reflection)).
    ///
    /// Fails with these codes, or with the status that the handler returns:
    ///
    /// - [`Code::InvalidArgument`]: the method has different types.
    /// - [`Code::DataLoss`]: the handler has run, but its response is not a valid `Resp`.
    /// - [`Code::Unavailable`]: the request was certainly not executed, for example because there
    ///   was no connection.
    /// - [`Code::ResourceExhausted`]: the peer was full until the deadline, and has not executed
    ///   the request.
    /// - [`Code::Unknown`]: the connection was lost after the request was sent.
    /// - [`Code::DeadlineExceeded`]: the deadline has passed.
    ///
    /// While the peer is full, the client waits and sends the request again. It retries other
    /// failed calls only if they are declared [idempotent](CallOptions::idempotent) and its
    /// [`RetryPolicy`] permits it. Dropping the future cancels the handler.
    pub async fn call<Req, Resp>(
        &self,
        addr: impl Into<Servers>,
        method: &str,
        request: &Req,
        options: impl Into<CallOptions>,
    ) -> Result<Resp, Status>
    where
        Req: Serialize + Sync + ?Sized,
        Resp: DeserializeOwned,
    {
        let options = options.into();
        let encoding = options.encoding;
        let calling = self.call_erased(addr.into(), method, &request, explore::<Resp>, options);
        let UnaryResponse { body, reader, fallback } = calling.await?;

        let format = self.response_format(encoding, reader);
        let error = match format.decode(&body) {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let Some(fallback) = fallback else { return Err(malformed(&error)) };
        let reduced = fallback.reduce(body, error).await?;
        format.decode(&reduced).map_err(|error| malformed(&error))
    }

    /// Does the part of [`call`](Self::call) that is the same for all types.
    #[compile_once]
    async fn call_erased(
        &self,
        servers: Servers,
        method: &str,
        request: &(dyn Writable + Sync),
        response: ProbeFn,
        options: CallOptions,
    ) -> Result<UnaryResponse, Status> {
        let encoding = options.encoding;
        let encoded = encoding.encode(request);
        let typed = TypedRequest { value: request, bincode: &encoded };
        let types = CallTypes { request: Some(typed), response };
        let request = self.first_body(encoding, &encoded)?;
        let types = self.checks(encoding).then_some(types);

        self.unary(BorrowedCall { servers: &servers, method, request, types }, options).await
    }

    /// Returns the body of a request before the check of its types. The check decides about a
    /// request that bincode has refused.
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
        addr: impl Into<Servers>,
        method: &str,
        request: Bytes,
        options: impl Into<CallOptions>,
    ) -> Result<Bytes, Status> {
        self.call_servers(addr.into(), method, request, options.into()).await
    }

    #[compile_once]
    async fn call_servers(
        &self,
        servers: Servers,
        method: &str,
        request: Bytes,
        options: CallOptions,
    ) -> Result<Bytes, Status> {
        let call = BorrowedCall { servers: &servers, method, request: &request, types: None };
        Ok(self.unary(call, options).await?.body)
    }

    /// Calls `method` on an existing connection with raw bytes, like [`call_raw`](Self::call_raw).
    /// Sends the request again only if the peer was full.
    #[doc(hidden)]
    pub async fn call_on(
        &self,
        connection: &Connection,
        method: &str,
        request: Bytes,
        options: impl Into<CallOptions>,
    ) -> Result<Bytes, Status> {
        self.call_connection(connection, method, request, options.into()).await
    }

    #[compile_once]
    async fn call_connection(
        &self,
        connection: &Connection,
        method: &str,
        request: Bytes,
        options: CallOptions,
    ) -> Result<Bytes, Status> {
        let prepared = &self.prepare(method, options, CallProgress::on_connection());
        let attempt =
            CallAttempt { client: self, method, request: &request, prepared, types: None };
        prepared.within(self.endpoint.executor(), method, attempt.in_turn(connection, false)).await
    }

    fn uses_lanes(&self) -> bool {
        self.shared.options.lanes
    }

    fn retry_policy(&self) -> &RetryPolicy {
        &self.shared.options.retry
    }

    fn retry_budget(&self) -> &RetryBudget {
        &self.shared.budget
    }
}

fn malformed(e: &CodecError) -> Status {
    Status::new(Code::DataLoss, format!("the handler has run, but its response is malformed: {e}"))
}
