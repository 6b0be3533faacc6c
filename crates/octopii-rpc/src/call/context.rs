//! Context of a call for its handler, and for the calls that the handler makes.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use octopii_transport::PeerRole;
use octopii_transport::{PeerIdentity, Rights};
use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce};
use tokio::task::futures::TaskLocalFuture;
use tokio::time::Instant;
use tracing::{Instrument, Span};

use super::extensions::Extensions;
use super::span;
use crate::status::{Advice, Code, Status};
use crate::wire::body::ReaderId;
use crate::wire::put_entry;
use crate::{Encoding, Metadata, MetadataError, Shape, TraceContext};

/// Properties of a call, apart from its request.
///
/// Calls that the handler makes with a [`Client`](crate::Client) inherit deadline and trace. This
/// works only inside the future of the handler. For spawned tasks, use [`Context::scope`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Context {
    /// Identity of the caller, from its verified certificate.
    pub peer: PeerIdentity,
    /// Permissions in the caller's certificate. The server has checked the permission that the
    /// method [requires](crate::Router::require).
    pub rights: Rights,
    /// Address of the caller.
    pub remote_addr: SocketAddr,
    /// Deadline of the caller or limit of this server, whichever is earlier.
    pub deadline: Instant,
    /// Name of the method.
    pub method: String,
    /// Shape of the call.
    pub shape: Shape,
    /// Encoding of the bodies.
    pub encoding: Encoding,
    /// Metadata from the caller.
    pub metadata: Metadata,
    /// Trace of the call, with the span id of the caller.
    pub trace: Option<TraceContext>,
    /// Signals the end of the call to work outside the future of the handler.
    pub cancellation: Cancellation,
    /// Values from middleware. The middleware of nested calls sees them too.
    pub extensions: Extensions,
    pub(crate) span: Span,
    pub(crate) reader: Option<ReaderId>,
    /// Present if the caller waits for the start of the handler.
    pub(crate) started: Option<Arc<Notify>>,
    /// Set when the server takes no more calls.
    pub(crate) stopped: Arc<SetOnce<()>>,
}

impl Context {
    /// Returns the context of a unary call from member 1 with a minute left, for a unit test that
    /// calls a handler directly. Set its fields as the test needs them.
    pub fn for_test(method: &str) -> Self {
        let cluster = "0".repeat(32).parse().expect("an id has 32 digits");
        let peer = PeerIdentity { node_id: 1, cluster, role: PeerRole::Member };
        Self::new(
            peer,
            ([127, 0, 0, 1], 0).into(),
            method.to_owned(),
            Instant::now() + Duration::from_secs(60),
        )
    }

    /// Returns the context of a unary call with all rights, and without any extras.
    pub(crate) fn new(
        peer: PeerIdentity,
        remote_addr: SocketAddr,
        method: String,
        deadline: Instant,
    ) -> Self {
        let span = span::of_server(&method, peer.node_id, None);
        Self {
            peer,
            rights: Rights::default(),
            remote_addr,
            deadline,
            method,
            shape: Shape::Unary,
            encoding: Encoding::Native,
            metadata: Metadata::new(),
            trace: None,
            cancellation: Cancellation::default(),
            extensions: Extensions::default(),
            span,
            reader: None,
            started: None,
            stopped: Arc::default(),
        }
    }

    /// Returns the time left until the deadline.
    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Waits until the server has begun to shut down. Cancel-safe.
    ///
    /// A shutdown waits for the calls in progress, and cuts them off after
    /// [`drain_timeout`](crate::ServerOptions::drain_timeout). A subscription can finish gracefully
    /// instead, so that its caller moves to another server at once:
    ///
    /// ```
    /// use futures_util::{StreamExt, stream};
    /// use octopii_rpc::{Code, Context, ResponseStream, Status};
    ///
    /// fn until_shutdown(context: &Context, events: ResponseStream<u64>) -> ResponseStream<u64> {
    ///     let farewell = Status::new(Code::Aborted, "the server is shutting down: subscribe again");
    ///     // These events never end by themselves.
    ///     events.take_until(context.shutting_down()).chain(stream::iter([Err(farewell)])).boxed()
    /// }
    /// ```
    pub fn shutting_down(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = Arc::clone(&self.stopped);
        async move { *stopped.wait().await }
    }

    /// Runs `future`. Calls made in it inherit the deadline and the trace of this call. For tasks
    /// that a handler spawns. As cancel-safe as `future`.
    pub async fn scope<F: Future>(&self, future: F) -> F::Output {
        self.inherited().scope(future).instrument(self.span.clone()).await
    }

    /// Sends a metadata entry back to the caller.
    ///
    /// The entry arrives before the response or the failure. In a stream of responses, it arrives
    /// before the next response or the end. Entries that are added after the end are dropped.
    ///
    /// The limits of [`Metadata`] apply to all entries of a call together.
    pub fn respond_with(&self, name: &str, value: impl Into<Bytes>) -> Result<(), MetadataError> {
        self.cancellation.0.respond_with(name, value.into())
    }

    /// Must precede the function of the application.
    pub(crate) fn announce_start(&self) -> Result<(), Status> {
        if !self.cancellation.decide_effect(true) {
            return Err(Status::new(
                Code::Cancelled,
                "a middleware layer has already refused this call",
            ));
        }
        if let Some(started) = &self.started {
            started.notify_one();
        }
        Ok(())
    }

    pub(crate) fn inherited(&self) -> InheritedContext {
        InheritedContext {
            deadline: self.deadline,
            trace: self.trace,
            extensions: self.extensions.clone(),
            failover: self.cancellation.can_fail_over().then(|| self.cancellation.clone()),
        }
    }
}

/// Properties that a call inherits from the handler that makes it.
#[derive(Debug, Clone)]
pub(crate) struct InheritedContext {
    pub(crate) deadline: Instant,
    pub(crate) trace: Option<TraceContext>,
    pub(crate) extensions: Extensions,
    /// Present if the caller has offered a failover.
    failover: Option<Cancellation>,
}

tokio::task_local! {
    static CURRENT: InheritedContext;
}

impl InheritedContext {
    pub(crate) fn scope<F: Future>(self, future: F) -> TaskLocalFuture<Self, F> {
        CURRENT.scope(self, future)
    }

    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), work)
    }

    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }
}

/// Returns the deadline of the call whose handler runs this code, if its caller would still repeat
/// the call at another server.
pub fn deadline_for_failover() -> Option<Instant> {
    let deadline =
        |call: &InheritedContext| call.failover.as_ref()?.can_fail_over().then_some(call.deadline);
    CURRENT.try_with(deadline).ok().flatten()
}

/// Records that the handler which runs this code has given up a wait, and relies on the failover.
pub fn request_failover() {
    if let Some(InheritedContext { failover: Some(call), .. }) = InheritedContext::current() {
        call.0.wants_failover.store(true, Ordering::Relaxed);
    }
}

/// Records that the handler which runs this code begins a write, which a failover would repeat.
pub fn forgo_failover() {
    if let Some(InheritedContext { failover: Some(call), .. }) = InheritedContext::current() {
        call.set_can_fail_over(false);
        call.0.wants_failover.store(false, Ordering::Relaxed);
    }
}

/// Signals the end of a call: it was answered, the caller gave up, or the deadline has passed.
/// Cloning is cheap.
///
/// If the caller gives up, the server drops the future of the handler. This type is for work that
/// the handler has started elsewhere, for example on a blocking thread.
#[derive(Debug, Clone, Default)]
pub struct Cancellation(Arc<CallState>);

#[derive(Debug, Default)]
struct CallState {
    is_ended: AtomicBool,
    ended: Notify,
    /// Whether the caller has offered a failover, and the handler has not responded or written.
    can_fail_over: AtomicBool,
    wants_failover: AtomicBool,
    /// Whether `metadata` has entries. Most calls send none, and the flag saves them the lock.
    responds: AtomicBool,
    metadata: Mutex<OutgoingMetadata>,
    /// Number of handlers that middleware has started for this call, without those that have
    /// refused it.
    runs: AtomicU32,
    /// Whether the call can have had an effect. The first answer is final: a layer can refuse a
    /// call, and its task start it later.
    may_have_effect: OnceLock<bool>,
}

/// Metadata for the caller, and the number of entries already sent.
#[derive(Debug, Default)]
struct OutgoingMetadata {
    metadata: Metadata,
    sent: usize,
}

impl CallState {
    fn respond_with(&self, name: &str, value: Bytes) -> Result<(), MetadataError> {
        self.metadata.lock().metadata.insert(name, value)?;
        self.responds.store(true, Ordering::Release);
        Ok(())
    }
}

impl Cancellation {
    /// Returns whether the call has ended.
    pub fn is_cancelled(&self) -> bool {
        self.0.is_ended.load(Ordering::Acquire)
    }

    pub(crate) fn set_can_fail_over(&self, can_fail_over: bool) {
        self.0.can_fail_over.store(can_fail_over, Ordering::Relaxed);
    }

    /// Adds the handler's [request for a failover](request_failover) to its failure.
    pub(crate) fn advise(&self, failure: Status) -> Status {
        if self.0.wants_failover.load(Ordering::Relaxed) && failure.advice == Advice::Default {
            return failure.with_advice(Advice::Elsewhere);
        }
        failure
    }

    fn can_fail_over(&self) -> bool {
        self.0.can_fail_over.load(Ordering::Relaxed) && !self.is_cancelled()
    }

    /// Records that middleware has started a handler.
    pub(crate) fn start_run(&self) {
        self.0.runs.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a started handler has not executed the request.
    pub(crate) fn refuse_run(&self) {
        self.0.runs.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the number of handlers below middleware that may have executed the request.
    pub(crate) fn runs(&self) -> u32 {
        self.0.runs.load(Ordering::Relaxed)
    }

    /// Decides whether the call can have had an effect, unless that is decided. Returns the
    /// decision.
    pub(crate) fn decide_effect(&self, may_have_effect: bool) -> bool {
        *self.0.may_have_effect.get_or_init(|| may_have_effect)
    }

    /// Decides that the call has no effect. Returns false if it may have had one already.
    pub(crate) fn try_decline(&self) -> bool {
        !self.decide_effect(false)
    }

    /// Encodes the metadata entries that were not sent yet. Returns `None` if there are none.
    pub(crate) fn take_metadata(&self) -> Option<BytesMut> {
        if !self.0.responds.load(Ordering::Acquire) {
            return None;
        }
        let mut responding = self.0.metadata.lock();
        let mut extras = BytesMut::new();
        let entries = responding.metadata.iter().skip(responding.sent);
        let sent = entries.map(|(name, value)| put_entry(name, value, &mut extras)).count();
        responding.sent += sent;
        (sent > 0).then_some(extras)
    }

    /// Waits for the end of the call. Cancel-safe.
    pub async fn cancelled(&self) {
        loop {
            let mut ended = std::pin::pin!(self.0.ended.notified());
            ended.as_mut().enable();
            if self.is_cancelled() {
                return;
            }
            ended.await;
        }
    }
}

/// Marks its call as ended when dropped.
pub(crate) struct EndOnDrop(pub(crate) Cancellation);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.0.is_ended.store(true, Ordering::Release);
        self.0.0.ended.notify_waiters();
    }
}
