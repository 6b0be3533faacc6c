//! Middleware around the calls of a client.
//!
//! A typed call borrows its request, and a `tower` service must own what it gets. The innermost
//! service therefore only sends the options back to the future of the call, which makes the call
//! and reports its outcome.

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tower_layer::{Layer, layer_fn};
use tower_service::Service;

use super::Client;
use super::options::CallOptions;
use crate::call::context::InheritedContext;
use crate::call::extensions::Extensions;
use crate::call::intercept::InterceptService;
use crate::status::{Code, Status};

type LayerOutcome = Result<(), Status>;

/// Time for the layers to return after a call that has used up its deadline.
const GRACE: Duration = Duration::from_millis(100);

/// A call on its way through the layers of a client. A layer can clone it for another attempt.
#[derive(Debug, Clone)]
pub struct OutgoingCall {
    method: String,
    options: CallOptions,
    extensions: Extensions,
    attempts: mpsc::Sender<(CallOptions, oneshot::Sender<LayerOutcome>)>,
}

impl OutgoingCall {
    /// Returns the name of the method.
    pub fn method(&self) -> &str {
        &self.method
    }

    /// Returns the options of the call.
    pub fn options(&self) -> &CallOptions {
        &self.options
    }

    /// Returns the options for a change. The deadline counts from the start of the call. The
    /// encoding stays as it was.
    pub fn options_mut(&mut self) -> &mut CallOptions {
        &mut self.options
    }

    /// Returns the extensions of the call whose handler makes this one. Outside a handler, there
    /// are none.
    pub fn extensions(&self) -> &Extensions {
        &self.extensions
    }

    async fn attempt(self) -> LayerOutcome {
        let gone = || Status::new(Code::Cancelled, "the caller has given up");
        let (report, outcome) = oneshot::channel();
        self.attempts.send((self.options, report)).await.map_err(|_| gone())?;
        outcome.await.map_err(|_| gone())?
    }
}

/// The calls of a client as a `tower::Service`, which a layer can wrap. It ends when the response
/// has arrived. The response itself goes straight to the caller.
///
/// For a stream, it ends when the server has refused or accepted the call: when the handler has
/// returned its stream of responses, or has started on a stream of requests. So a timeout never
/// ends a quiet subscription. The caller has its stream by then, and gets a refusal as the first
/// response. A stream of requests cannot be repeated: a further attempt fails like the first.
#[derive(Clone)]
pub struct CallService(Arc<dyn Fn(OutgoingCall) -> BoxFuture<'static, LayerOutcome> + Send + Sync>);

impl fmt::Debug for CallService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallService")
    }
}

impl Service<OutgoingCall> for CallService {
    type Response = ();
    type Error = Status;
    type Future = BoxFuture<'static, LayerOutcome>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<LayerOutcome> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, call: OutgoingCall) -> Self::Future {
        (self.0)(call)
    }
}

impl Client {
    /// Returns a client whose calls pass through a layer, also those of the typed clients that you
    /// make from it. The last layer is the outermost. Only [`call_on`](Self::call_on) passes
    /// through none.
    ///
    /// The layer sees each call once, however many attempts and servers it takes. If the layer
    /// fails with a [retryable](Code::is_retryable) code after the call may have run, the caller
    /// receives [`Code::Unknown`].
    #[must_use]
    pub fn layer<L>(&self, layer: L) -> Self
    where
        L: Layer<CallService>,
        L::Service: Service<OutgoingCall, Response = (), Error: Into<Status>, Future: Send>
            + Clone
            + Send
            + 'static,
    {
        let innermost = || CallService(Arc::new(|call| Box::pin(call.attempt())));
        // A middleware need not be `Sync`.
        let service = Mutex::new(layer.layer(self.layers.clone().unwrap_or_else(innermost)));
        let outermost = CallService(Arc::new(move |call| {
            let mut service = service.lock().clone();
            Box::pin(async move {
                poll_fn(|cx| service.poll_ready(cx)).await.map_err(Into::into)?;
                service.call(call).await.map_err(Into::into)
            })
        }));
        Self { layers: Some(outermost), ..self.clone() }
    }

    /// Returns a client that runs `check` before each call, as a [layer](Self::layer). It can
    /// change the options, and its error fails the call.
    ///
    /// ```
    /// # fn example(rpc: octopii_rpc::Client) {
    /// let rpc = rpc.intercept(|call| Ok(call.options_mut().metadata.set("tenant", "blue")?));
    /// # }
    /// ```
    #[must_use]
    pub fn intercept(
        &self,
        check: impl Fn(&mut OutgoingCall) -> Result<(), Status> + Send + Sync + 'static,
    ) -> Self {
        let check = Arc::new(check);
        self.layer(layer_fn(|inner| InterceptService { inner, check: check.clone() }))
    }

    /// Passes a call through `layers`. Whenever they ask for it, `attempt` makes the call with a
    /// client that has no layers.
    pub(super) async fn through<'a, T>(
        &self,
        layers: &CallService,
        method: &str,
        options: CallOptions,
        attempt: impl Fn(Self, CallOptions) -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Status> {
        let executor = self.endpoint.executor();
        let start = executor.now();
        let CallOptions { deadline, encoding, .. } = options;
        let left_of = |deadline: Duration| deadline.saturating_sub(executor.now() - start);
        let extensions =
            InheritedContext::current().map(|inherited| inherited.extensions).unwrap_or_default();
        let (attempts, mut asked) = mpsc::channel(1);
        let call = OutgoingCall {
            method: method.to_owned(),
            options,
            extensions,
            attempts: attempts.clone(),
        };

        let mut response = None;
        let mut possible_runs = 0;
        let serving = async {
            while let Some(Some((options, mut report))) =
                executor.timeout(left_of(deadline).max(GRACE), asked.recv()).await
            {
                let options =
                    CallOptions { deadline: left_of(options.deadline), encoding, ..options };
                possible_runs += 1;
                let outcome = tokio::select! {
                    biased;
                    outcome = attempt(Self { layers: None, ..self.clone() }, options) => outcome,
                    () = report.closed() => continue,
                };
                if outcome.as_ref().is_err_and(|status| status.code.is_retryable()) {
                    possible_runs -= 1;
                }
                // An error means that the layers no longer wait for this attempt.
                let _ = report.send(outcome.map(|received| response = Some(received)));
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = (layers.0)(call) => outcome,
            () = serving => Err(Status::new(
                Code::Unavailable,
                format!(
                    "a middleware layer has delayed the call of {method:?} beyond its deadline"
                ),
            )),
        };
        match outcome {
            Ok(()) => response.ok_or_else(|| {
                Status::new(
                    Code::Internal,
                    "a middleware layer has reported success, but the call has received no \
                     response",
                )
            }),
            Err(status) if possible_runs > 0 => Err(status.after_start()),
            Err(status) => Err(status.nested()),
        }
    }
}
