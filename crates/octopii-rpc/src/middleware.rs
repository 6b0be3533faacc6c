//! Integration of `tower`: layers around handlers, and peers as services.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use octopii_transport::Address;
use parking_lot::Mutex;
use tower_layer::Layer;
use tower_service::Service;

use crate::router::{Handler, Replying};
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
        let replying = (self.handler)(request);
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
    /// Wraps every handler registered so far in a layer, for example for authorization, limits or timing. The
    /// last layer is the outermost.
    ///
    /// Calls of every shape pass through the layer. Streams are still polled after the layer has returned the
    /// reply. The server clones the service for each call and waits until it is ready, within the deadline of
    /// the call. A [`Status`] in a boxed error stays unchanged.
    ///
    /// A layer can refuse a call with a [retryable](crate::Code::is_retryable) code until it starts the
    /// handler. After that, the caller receives [`Code::Unknown`](crate::Code::Unknown) instead, unless the
    /// handler has refused the call too.
    pub fn layer<L>(&mut self, layer: L) -> &mut Self
    where
        L: Layer<HandlerService>,
        L::Service: Service<Request, Response = Reply> + Clone + Send + 'static,
        <L::Service as Service<Request>>::Error: Into<Status>,
        <L::Service as Service<Request>>::Future: Send,
    {
        for method in self.handlers() {
            let service = layer.layer(HandlerService { handler: Arc::clone(method) });
            *method = layered(service);
        }
        self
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
    Arc::new(move |request: Request| -> Replying {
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
