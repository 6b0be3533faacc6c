//! Handlers by method name.

pub(crate) mod compute_score;
mod describe;
mod raw_name;

use std::any::type_name;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use octopii_transport::internal::WorkClass;
use octopii_transport::{Right, Rights};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{ReencodeFn, reencode};
use crate::reflection::{TYPES, TypeProbes, brief_type_name};
use crate::router::compute_score::ComputeScore;
use crate::wire::body::{BodyFormat, MethodBodies};
use crate::{Body, Code, Context, Encoding, MethodInfo, Reply, Request, Requests, Shape, Status};

pub(crate) type ReplyFuture = Pin<Box<dyn Future<Output = Result<Reply, Status>> + Send>>;
pub(crate) type Handler = Arc<dyn Fn(Request) -> ReplyFuture + Send + Sync>;

/// Wraps a handler in a layer.
pub(crate) type HandlerLayer = Arc<dyn Fn(Handler) -> Handler + Send + Sync>;

/// Returns the class of work of a method. Client and server must use the same function.
pub(crate) type MethodClassifier = fn(&str) -> WorkClass;

type RawHandler = Box<dyn Fn(Context, Bytes) -> ReplyFuture + Send + Sync>;

/// Handlers by method name. Registering a name again replaces its handler.
///
/// Typed handlers accept [`Bincode`](crate::Bincode) and [`Json`](crate::Json), and respond in the
/// encoding of the request. Typed calls also carry the values that bincode cannot, and their types
/// are [checked](Self::with_reflection). A request that cannot be decoded, or that would lose a
/// field, fails with [`Code::InvalidArgument`], without a call to the handler.
///
/// If the caller gives up or the deadline passes, the server drops the future of the handler, and
/// the stream that it returned. If either of them panics, the call fails with [`Code::Internal`].
///
/// A handler must not block its thread. Small calls of one caller share a task, so the others would
/// wait too, however many threads the runtime has. Move blocking work to
/// `tokio::task::spawn_blocking`, and await its result.
#[derive(Clone, Default)]
pub struct Router {
    methods: BTreeMap<String, RegisteredMethod>,
    required: BTreeMap<String, Right>,
    classifier: Option<MethodClassifier>,
    /// From the innermost to the outermost.
    layers: Vec<HandlerLayer>,
    /// Whether reflection knows all methods.
    pub(crate) is_reflected: bool,
}

#[derive(Clone)]
pub(crate) struct RegisteredMethod {
    pub(crate) shape: Shape,
    /// Whether only the deadline of the caller limits a call.
    pub(crate) is_long: bool,
    /// Whether a call waits for a change, so that its duration is no latency.
    pub(crate) is_long_poll: bool,
    pub(crate) handler: Handler,
    /// Computing time of the handler. Calls with a long one start in tasks of their own, so that
    /// they do not delay others.
    pub(crate) compute_score: Arc<ComputeScore>,
    info: MethodInfo,
    probes: TypeProbes,
    /// `None` for a handler of raw bytes.
    bodies: Option<Arc<MethodBodies>>,
}

impl RegisteredMethod {
    fn set_types(&mut self, request: &str, response: &str, bodies: Arc<MethodBodies>) {
        let side = |streams, name| {
            format!("{}{}", if streams { "stream " } else { "" }, brief_type_name(name))
        };
        let request = side(self.shape.streams_requests(), request);
        self.info.signature =
            format!("({request}) -> {}", side(self.shape.streams_responses(), response));
        self.info.json = true;
        self.bodies = Some(bodies);
    }
}

impl Router {
    /// Creates a router without methods.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a handler with one request and one response.
    pub fn register<Req, Resp, F, Fut>(
        &mut self,
        method: impl Into<String>,
        handler: F,
    ) -> &mut Self
    where
        Req: Serialize + DeserializeOwned + Send + 'static,
        Resp: Serialize + Send + 'static,
        F: Fn(Context, Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        self.typed::<Req, Resp, _, _, _, _>(method, Shape::Unary, whole, handler, whole_reply)
    }

    /// Registers a handler with one request and a stream of responses.
    ///
    /// The server polls the stream as fast as the caller reads. The end of the stream ends the
    /// call. An error in the stream becomes the status of the call.
    pub fn register_server_stream<Req, Resp, F, Fut, S>(
        &mut self,
        method: impl Into<String>,
        handler: F,
    ) -> &mut Self
    where
        Req: Serialize + DeserializeOwned + Send + 'static,
        Resp: Serialize + Send + 'static,
        F: Fn(Context, Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, Status>> + Send + 'static,
        S: Stream<Item = Result<Resp, Status>> + Send + 'static,
    {
        self.typed::<Req, Resp, _, _, _, _>(
            method,
            Shape::ServerStream,
            whole,
            handler,
            stream_reply,
        )
    }

    /// Registers a handler with a stream of requests and one response. The handler can respond
    /// before it has read all requests.
    pub fn register_client_stream<Req, Resp, F, Fut>(
        &mut self,
        method: impl Into<String>,
        handler: F,
    ) -> &mut Self
    where
        Req: Serialize + DeserializeOwned + Send + 'static,
        Resp: Serialize + Send + 'static,
        F: Fn(Context, Requests<Req>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        self.typed::<Req, Resp, _, _, _, _>(
            method,
            Shape::ClientStream,
            streamed,
            handler,
            whole_reply,
        )
    }

    /// Registers a handler with a stream of requests and a stream of responses. The two streams are
    /// independent of each other.
    pub fn register_bidirectional<Req, Resp, F, Fut, S>(
        &mut self,
        method: impl Into<String>,
        handler: F,
    ) -> &mut Self
    where
        Req: Serialize + DeserializeOwned + Send + 'static,
        Resp: Serialize + Send + 'static,
        F: Fn(Context, Requests<Req>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, Status>> + Send + 'static,
        S: Stream<Item = Result<Resp, Status>> + Send + 'static,
    {
        self.typed::<Req, Resp, _, _, _, _>(
            method,
            Shape::Bidirectional,
            streamed,
            handler,
            stream_reply,
        )
    }

    /// Registers a handler of raw bytes, with one request and one response. Calls with JSON fail
    /// with [`Code::InvalidArgument`].
    pub fn register_raw<F, Fut>(&mut self, method: impl Into<String>, handler: F) -> &mut Self
    where
        F: Fn(Context, Bytes) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Bytes, Status>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let handler: RawHandler = Box::new(move |context, body| {
            let handler = Arc::clone(&handler);
            Box::pin(async move { Ok(Reply::Whole(handler(context, body).await?)) })
        });
        self.insert(method.into(), Shape::Unary, unary_of_raw_bytes(handler));
        self
    }

    /// Registers a handler of raw bytes for calls of any shape. The bodies have the encoding
    /// [`Context::encoding`], which the handler can refuse.
    pub fn register_call<F, Fut>(
        &mut self,
        method: impl Into<String>,
        shape: Shape,
        handler: F,
    ) -> &mut Self
    where
        F: Fn(Request) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Reply, Status>> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |request| match request.context.announce_start() {
            Ok(()) => Box::pin(handler(request)),
            Err(status) => Box::pin(async { Err(status) }),
        });
        self.insert(method.into(), shape, handler);
        self
    }

    /// Sets the permission that a caller with a restricted certificate needs for a method. You can
    /// call this before or after you register the method.
    ///
    /// The default is [`Right::Call`], and [`Right::Unlimited`] for names that begin with
    /// `octopii.`. With [`Right::Connect`], every caller reaches the handler, which can then check
    /// [`Context::rights`].
    pub fn require(&mut self, method: impl Into<String>, right: Right) -> &mut Self {
        self.required.insert(method.into(), right);
        self
    }

    /// Gives the calls of each class their own limits. Without this, all calls are the
    /// application's.
    #[doc(hidden)]
    pub fn classify(&mut self, classifier: fn(&str) -> WorkClass) -> &mut Self {
        self.classifier = Some(classifier);
        self
    }

    pub(crate) fn class_of(&self, method: &str) -> WorkClass {
        match self.classifier {
            None => WorkClass::Application,
            // A typed call of any class begins with one of these. They answer at once.
            Some(_) if method == TYPES => WorkClass::Control,
            Some(classify) => classify(method),
        }
    }

    pub(crate) fn check_rights(&self, method: &str, rights: &Rights) -> Result<(), Status> {
        if rights.is_limited() {
            let default =
                if method.starts_with("octopii.") { Right::Unlimited } else { Right::Call };
            let required =
                self.required.get(method).or_else(|| self.required.get(&raw_name::strip(method)?));
            rights.check(required.copied().unwrap_or(default))?;
        }
        Ok(())
    }

    fn insert(
        &mut self,
        name: String,
        shape: Shape,
        mut handler: Handler,
    ) -> &mut RegisteredMethod {
        handler = self.layers.iter().fold(handler, |inner, layer| layer(inner));
        self.is_reflected &= name == TYPES;
        let info = MethodInfo {
            name: name.clone(),
            streams_requests: shape.streams_requests(),
            streams_responses: shape.streams_responses(),
            signature: "(bytes) -> bytes".to_owned(),
            doc: String::new(),
            idempotent: false,
            json: false,
            arguments: Vec::new(),
            types: Vec::new(),
            request: None,
            response: None,
        };
        let method = RegisteredMethod {
            shape,
            handler,
            compute_score: Arc::default(),
            info,
            probes: TypeProbes::default(),
            bodies: None,
            is_long: false,
            is_long_poll: false,
        };
        self.methods.entry(name).insert_entry(method).into_mut()
    }

    /// Registers a typed handler. `take` decodes a request for it, and `give` encodes its result.
    fn typed<Req, Resp, In, Out, F, Fut>(
        &mut self,
        method: impl Into<String>,
        shape: Shape,
        take: fn(BodyFormat, Request) -> Result<(Context, In), Status>,
        handler: F,
        give: fn(&Arc<MethodBodies>, BodyFormat, Out) -> Result<Reply, Status>,
    ) -> &mut Self
    where
        Req: Serialize + DeserializeOwned,
        In: Send + 'static,
        Out: Send + 'static,
        F: Fn(Context, In) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Out, Status>> + Send + 'static,
    {
        let bodies = Arc::<MethodBodies>::default();
        let shared = Arc::new((handler, Arc::clone(&bodies)));
        let handler: Handler = Arc::new(move |request| {
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (handler, bodies) = &*shared;
                let Context { encoding, reader, .. } = request.context;
                let reencode: Option<ReencodeFn> = Some(reencode::<Req>);
                let arguments = bodies.declared.get().filter(|_| !shape.streams_requests());
                let arguments = arguments.map(|types| types.arguments);
                let format = BodyFormat { encoding, reader, reencode, arguments, is_request: true };
                let (context, taken) = take(format, request).map_err(Status::declined)?;
                context.announce_start()?;
                give(bodies, format, handler(context, taken).await?)
            })
        });
        let method = self.insert(method.into(), shape, handler);
        method.set_types(type_name::<Req>(), type_name::<Resp>(), bodies);
        method.probes.set_request::<Req>();
        self
    }

    pub(crate) fn info_mut(&mut self, method: &str) -> Option<&mut MethodInfo> {
        self.methods.get_mut(method).map(|method| &mut method.info)
    }

    /// Leaves the methods that are registered from now on outside the layers, for those of a node.
    #[doc(hidden)]
    pub fn end_layers(&mut self) {
        self.layers.clear();
    }

    pub(crate) fn add_layer(&mut self, layer: HandlerLayer) {
        for method in self.methods.values_mut() {
            method.handler = layer(Arc::clone(&method.handler));
        }
        self.layers.push(layer);
    }

    /// Returns the registered names, sorted.
    pub fn methods(&self) -> impl Iterator<Item = &str> {
        self.methods.keys().map(String::as_str)
    }

    /// Finds a method, and sets `name` to its registered form. Rights and middleware thus see one
    /// name for each method.
    pub(crate) fn method(
        &self,
        name: &mut String,
        shape: Shape,
    ) -> Result<&RegisteredMethod, Status> {
        let method = match self.methods.get(name) {
            Some(method) => method,
            None => {
                let unknown = || {
                    Status::new(
                        Code::Unimplemented,
                        format!("there is no method {:?}", TruncatedName(name)),
                    )
                };
                let method = raw_name::add(name)
                    .and_then(|raw| self.methods.get(&raw))
                    .ok_or_else(unknown)?;
                name.clone_from(&method.info.name);
                method
            }
        };
        if method.shape == shape {
            Ok(method)
        } else {
            Err(Status::new(
                Code::InvalidArgument,
                format!(
                    "{name:?} is a method of the kind {:?}, but was called as {shape:?}",
                    method.shape
                ),
            ))
        }
    }
}

/// An untrusted name. Its `Debug` form is truncated.
struct TruncatedName<'a>(&'a str);

impl std::fmt::Debug for TruncatedName<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", &self.0[..self.0.floor_char_boundary(64)])
    }
}

fn unary_of_raw_bytes(handler: RawHandler) -> Handler {
    Arc::new(move |request| match raw_body(request) {
        Ok((context, body)) => handler(context, body),
        Err(status) => Box::pin(async { Err(status) }),
    })
}

fn raw_body(request: Request) -> Result<(Context, Bytes), Status> {
    request.context.announce_start()?;
    if request.context.encoding != Encoding::Native {
        return Err(Status::new(
            Code::InvalidArgument,
            "this method accepts raw bytes, not JSON: use the client of its service",
        ));
    }
    match request.body {
        Body::Whole(body) => Ok((request.context, body)),
        Body::Stream(_) => Err(mismatch()),
    }
}

fn mismatch() -> Status {
    Status::new(
        Code::Internal,
        "a middleware layer replaced a single request with a stream, or the reverse",
    )
}

fn whole<Req: DeserializeOwned>(
    format: BodyFormat,
    request: Request,
) -> Result<(Context, Req), Status> {
    match request.body {
        Body::Whole(body) => {
            let decoded = format.decode(&body)?;
            Ok((request.context, decoded))
        }
        Body::Stream(_) => Err(mismatch()),
    }
}

fn streamed<Req: DeserializeOwned>(
    format: BodyFormat,
    request: Request,
) -> Result<(Context, Requests<Req>), Status> {
    match request.body {
        Body::Stream(stream) => {
            let requests = Requests::new(stream, format);
            Ok((request.context, requests))
        }
        Body::Whole(_) => Err(mismatch()),
    }
}

fn whole_reply<Resp: Serialize>(
    bodies: &Arc<MethodBodies>,
    format: BodyFormat,
    response: Resp,
) -> Result<Reply, Status> {
    Ok(Reply::Whole(bodies.encode(format, &response)?))
}

fn stream_reply<Resp, S>(
    bodies: &Arc<MethodBodies>,
    format: BodyFormat,
    stream: S,
) -> Result<Reply, Status>
where
    Resp: Serialize,
    S: Stream<Item = Result<Resp, Status>> + Send + 'static,
{
    let bodies = Arc::clone(bodies);
    Ok(Reply::Stream(stream.map(move |item| bodies.encode(format, &item?)).boxed()))
}

impl std::fmt::Debug for Router {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.methods()).finish()
    }
}
