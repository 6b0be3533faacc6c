//! Calls from this process, for a caller without a certificate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use octopii_transport::{Executor, PeerIdentity};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout_at};

use crate::call::context::EndOnDrop;
use crate::call::late;
use crate::server::handler::{catch_panic, handle};
use crate::server::{Server, ServerShared};
use crate::status::Cause;
use crate::{
    Body, Code, Context, Encoding, MethodInfo, Reply, Request, ResponseStream, Shape, Status,
};

/// A call in JSON for [`Server::call_local`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LocalCall {
    /// Name of the method.
    pub method: String,
    /// Shape of the method.
    pub shape: Shape,
    /// One request, or any number for a method with a stream of requests.
    pub requests: Vec<Bytes>,
    /// Time limit of the whole call.
    pub timeout: Duration,
    started: Option<Arc<Notify>>,
}

impl LocalCall {
    /// Creates a call of `method`.
    pub fn new(method: &MethodInfo, requests: Vec<Bytes>, timeout: Duration) -> Self {
        Self {
            method: method.name.clone(),
            shape: method.shape(),
            requests,
            timeout,
            started: None,
        }
    }

    /// Notifies `started` when the limits, the middleware and the decoder have let the call through
    /// to its handler.
    #[doc(hidden)]
    #[must_use]
    pub fn notify_start(self, started: Arc<Notify>) -> Self {
        Self { started: Some(started), ..self }
    }
}

/// `None` is the regular end. Without it, the node has shut down.
type LocalResponses = mpsc::Sender<Option<Result<Bytes, Status>>>;

impl Server {
    /// Returns the descriptions of all methods. Can take tens of milliseconds.
    pub fn methods(&self) -> Vec<MethodInfo> {
        self.shared.upgrade().map(|shared| shared.router.infos()).unwrap_or_default()
    }

    /// Runs a handler, with its middleware and within the limits of this server, as if `peer` had
    /// called it from `addr`. The caller must have authenticated `peer`.
    ///
    /// Returns the responses. An error ends them. Dropping the stream cancels the call.
    #[doc(hidden)]
    pub fn call_local(
        &self,
        peer: PeerIdentity,
        addr: SocketAddr,
        call: LocalCall,
    ) -> ResponseStream<Bytes> {
        let Some(shared) = self.shared.upgrade() else {
            return stream::iter([Err(Status::new(Code::Unavailable, "this node has shut down"))])
                .boxed();
        };
        let (responses, received) = mpsc::channel(1);
        let closed = self.endpoint.closed();
        self.endpoint.executor().spawn(async move {
            let outcome = tokio::select! {
                biased;
                () = responses.closed() => return,
                () = closed => return,
                outcome = run(&shared, peer, addr, call, &responses) => outcome,
            };
            // An error means that the caller has given up.
            let _ = responses.send(outcome.err().map(Status::not_declined).map(Err)).await;
        });
        let next = async |received: Option<mpsc::Receiver<Option<Result<Bytes, Status>>>>| {
            let mut received = received?;
            let cut_off =
                || Some(Err(Status::new(Code::Unknown, "this node has shut down during the call")));
            let item = received.recv().await.unwrap_or_else(cut_off)?;
            let rest = item.is_ok().then_some(received);
            Some((item, rest))
        };
        stream::unfold(Some(received), next).fuse().boxed()
    }
}

async fn run(
    shared: &Arc<ServerShared>,
    peer: PeerIdentity,
    remote_addr: SocketAddr,
    LocalCall { method: mut name, shape, mut requests, timeout, started }: LocalCall,
    responses: &LocalResponses,
) -> Result<(), Status> {
    let method = shared.router.method(&mut name, shape)?;
    let options = &shared.options;
    if requests.iter().any(|request| request.len() > options.max_request) {
        let message =
            format!("a request can have at most {} bytes: send less data", options.max_request);
        return Err(Status::new(Code::InvalidArgument, message).with_cause(Cause::TooLarge));
    }
    let body = match requests.len() {
        _ if shape.streams_requests() => Body::Stream(stream::iter(requests).map(Ok).boxed()),
        1 => Body::Whole(requests.remove(0)),
        _ => {
            return Err(Status::new(
                Code::InvalidArgument,
                "this method takes exactly one request",
            ));
        }
    };
    let class = shared.router.class_of(&name);
    let (mut permit, longest) = match shape {
        Shape::Unary => (shared.admission.begin(peer.node_id, class)?, options.max_deadline),
        _ => (shared.admission.begin_stream(peer.node_id, class)?, options.max_stream_deadline),
    };
    let deadline = Executor::after(Instant::now(), timeout.min(longest));
    let context = Context {
        shape,
        encoding: Encoding::Json,
        started,
        stopped: Arc::clone(&shared.admission.stopped),
        ..Context::new(peer, remote_addr, name, deadline)
    };
    let _ended = EndOnDrop(context.cancellation.clone());
    let inherited = context.inherited();
    let answering = async {
        let mut replies = match handle(&method.handler, Request { context, body }).await? {
            Reply::Whole(reply) => stream::iter([Ok(reply)]).boxed(),
            Reply::Stream(replies) => replies,
        };
        while let Some(reply) = catch_panic(replies.next()).await? {
            if responses.send(Some(Ok(reply.map_err(Status::after_start)?))).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    let outcome =
        timeout_at(deadline, inherited.scope(answering)).await.unwrap_or_else(|_| Err(late()));
    outcome.inspect_err(|_| permit.fail())
}
