//! What a `tower` layer needs, for [`Router::layer`] around handlers and [`Client::layer`] around
//! calls.
//!
//! For a check or a change before a call, [`Router::intercept`] and [`Client::intercept`] are
//! shorter.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use bytes::Bytes;
use futures_util::FutureExt;
pub use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use octopii_transport::Address;
use parking_lot::Mutex;
use tokio::time::sleep_until;
pub use tower_layer::{Layer, layer_fn};
pub use tower_service::Service;

use crate::call::context::{Context, InheritedContext};
use crate::call::intercept::InterceptService;
use crate::call::{late, span};
pub use crate::client::layers::{CallService, OutgoingCall};
use crate::router::{Handler, ReplyFuture};
use crate::{CallOptions, Client, Reply, Request, Router, Status};

/// A registered handler as a `tower::Service`, which a layer can wrap.
#[derive(Clone)]
pub struct HandlerService {
    handler: Handler,
}

impl std::fmt::Debug for HandlerService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HandlerService")
    }
}

impl Service<Request> for HandlerService {
    type Response = Reply;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Reply, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let call = request.context.cancellation.clone();
        call.start_run();
        let replying = in_scope(&self.handler, request);
        let mut is_refused = false;
        let convert = move |status: Status| {
            let status = status.of_handler();
            if status.code.is_retryable() && !std::mem::replace(&mut is_refused, true) {
                call.refuse_run();
            }
            status
        };
        Box::pin(async move { map_errors(replying.await, convert) })
    }
}

/// Starts a handler with the deadline, the trace and the extensions that a layer has left in its
/// context.
fn in_scope(handler: &Handler, mut request: Request) -> ReplyFuture {
    let context = &mut request.context;
    // There is none if the layer has moved the call to a task of its own.
    let outer = InheritedContext::current();
    let is_shorter = outer.as_ref().is_none_or(|outer| context.deadline < outer.deadline);
    if let Some(outer) = outer {
        context.deadline = context.deadline.min(outer.deadline);
        let new_trace = if context.trace == outer.trace { None } else { context.trace };
        span::record_trace(&context.span, new_trace);
    }
    let inherited = context.inherited();
    let mut replying = inherited.enter(|| handler(request));
    // The server enforces the original deadline, and a timer costs more than a small call.
    let mut timer = is_shorter.then(|| Box::pin(sleep_until(inherited.deadline)));
    let mut is_late = move |cx: &mut TaskContext<'_>| {
        timer.as_mut().is_some_and(|timer| timer.poll_unpin(cx).is_ready())
    };
    Box::pin(async move {
        let replying = std::future::poll_fn(|cx| match is_late(cx) {
            true => Poll::Ready(Err(late())),
            false => inherited.enter(|| replying.poll_unpin(cx)),
        });
        let mut responses = match replying.await? {
            Reply::Stream(responses) => responses,
            whole => return Ok(whole),
        };
        let mut has_ended = false;
        let next = move |cx: &mut TaskContext<'_>| {
            if has_ended {
                return Poll::Ready(None);
            }
            has_ended = is_late(cx);
            if has_ended {
                Poll::Ready(Some(Err(late())))
            } else {
                inherited.enter(|| responses.poll_next_unpin(cx))
            }
        };
        Ok(Reply::Stream(futures_util::stream::poll_fn(next).boxed()))
    })
}

/// Converts the failure of a call, or the failures in its stream of responses.
fn map_errors(
    reply: Result<Reply, Status>,
    convert: impl FnMut(Status) -> Status + Send + 'static,
) -> Result<Reply, Status> {
    match reply {
        Ok(Reply::Stream(stream)) => Ok(Reply::Stream(stream.map_err(convert).boxed())),
        reply => reply.map_err(convert),
    }
}

impl Router {
    /// Wraps all of your handlers in a layer, for example for authorization, limits or timing. It
    /// covers those that you register later too, but not the built-in methods that a node or a
    /// server adds. The last layer is the outermost.
    ///
    /// Calls of every shape pass through the layer. Streams are still polled after the layer has
    /// returned the reply. The server clones the service for each call and waits until it is ready,
    /// within the deadline of the call. A [`Status`] in a boxed error stays unchanged.
    ///
    /// An earlier deadline, a trace and extensions that the layer sets in the [`Context`] reach the
    /// handler and its nested calls.
    ///
    /// A layer can refuse a call with a [retryable](crate::Code::is_retryable) code until it starts
    /// the handler. After that, the caller receives [`Code::Unknown`](crate::Code::Unknown)
    /// instead, unless the handler has refused the call too.
    pub fn layer<L>(&mut self, layer: L) -> &mut Self
    where
        L: Layer<HandlerService> + Send + 'static,
        L::Service: Service<Request, Response = Reply> + Clone + Send + 'static,
        <L::Service as Service<Request>>::Error: Into<Status>,
        <L::Service as Service<Request>>::Future: Send,
    {
        // A layer need not be `Sync`.
        let layer = Mutex::new(layer);
        let wrap = move |handler| layered(layer.lock().layer(HandlerService { handler }));
        self.add_layer(Arc::new(wrap));
        self
    }

    /// Runs `check` before each of your handlers, as a [layer](Self::layer). It can change the
    /// context, and its error refuses the call. To leave a method public, test [`Context::method`].
    ///
    /// ```
    /// # use octopii_rpc::{Code, Router, Status};
    /// # let mut router = Router::new();
    /// router.intercept(|context| match context.metadata.get_str("tenant") {
    ///     Some("blue") => Ok(()),
    ///     _ => Err(Status::new(Code::PermissionDenied, "this server has only the tenant blue")),
    /// });
    /// ```
    pub fn intercept(
        &mut self,
        check: impl Fn(&mut Context) -> Result<(), Status> + Send + Sync + 'static,
    ) -> &mut Self {
        let check = Arc::new(move |request: &mut Request| check(&mut request.context));
        self.layer(layer_fn(move |inner| InterceptService { inner, check: check.clone() }))
    }
}

fn layered<S>(service: S) -> Handler
where
    S: Service<Request, Response = Reply> + Clone + Send + 'static,
    S::Error: Into<Status>,
    S::Future: Send,
{
    // A middleware need not be `Sync`.
    let service = Mutex::new(service);
    Arc::new(move |request: Request| -> ReplyFuture {
        let mut service = service.lock().clone();
        let call = request.context.cancellation.clone();
        // An outer layer counts this one as its handler.
        let before = call.runs();
        Box::pin(async move {
            let replying = async move {
                std::future::poll_fn(|cx| service.poll_ready(cx)).await.map_err(Into::into)?;
                service.call(request).await.map_err(Into::into)
            };
            let convert = move |status: Status| {
                if status.is_nested() {
                    // The layer may have forwarded the call.
                    call.decide_effect(true);
                }
                if call.runs() > before { status.after_start() } else { status.into_own() }
            };
            map_errors(replying.await, convert)
        })
    })
}

/// A peer as a `tower::Service` for unary calls with raw bytes.
#[derive(Debug, Clone)]
pub struct Channel {
    client: Client,
    addr: Address,
}

/// A unary call through a [`Channel`].
#[derive(Debug, Clone)]
pub struct Call {
    /// Name of the method.
    pub method: String,
    /// Body of the request.
    pub body: Bytes,
    /// Deadline, metadata and other options.
    pub options: CallOptions,
}

impl Client {
    /// Returns the peer at `addr` as a `tower::Service`.
    pub fn channel(&self, addr: impl Into<Address>) -> Channel {
        Channel { client: self.clone(), addr: addr.into() }
    }
}

impl Service<Call> for Channel {
    type Response = Bytes;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Status>> {
        // Always ready: each call itself waits for the stream limit of the connection.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: Call) -> Self::Future {
        let Self { client, addr } = self.clone();
        Box::pin(async move { client.call_raw(addr, &call.method, call.body, call.options).await })
    }
}
