//! Admission of calls and memory for requests: limits for all peers together and for each peer,
//! with fair shares.
//!
//! Each class of work has these limits for itself. Memory is reserved before the method is known,
//! so it always counts as the application's.
//!
//! A call counts as active only when its request is complete. Before that, it only uses memory from
//! its sender's share.
//!
//! Counting a call takes no extra lock. The server counts under the lock of its admission, and
//! times only a sample of many calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::internal::{PerClass, Sample, Sampler, WorkClass};
use octopii_transport::{Histogram, Monitor, NodeId, StreamError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, SetOnce};
use tokio::time::timeout;

use crate::{Advice, Code, ServerOptions, Status};

/// Calls of a [`Server`](crate::Server) since its start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerStats {
    /// Calls that the server has admitted.
    pub total: u64,
    /// The calls among them that have ended with an error status.
    pub failed: u64,
    /// Calls in progress.
    pub active: usize,
    /// The calls in progress that have a stream.
    pub streams: usize,
    /// Time from the admission of a unary call until its response is written. Beyond 1,000 calls
    /// per second, the server measures a sample of them. The long polls of watches and followers do
    /// not count.
    pub latency: Histogram,
}

/// Counts calls and request bytes by peer. A peer is a node id, so more connections do not raise
/// its limits.
#[derive(Debug)]
pub(crate) struct AdmissionControl {
    state: Mutex<AdmissionState>,
    idle: Notify,
    freed: Notify,
    pub(super) stopped: Arc<SetOnce<()>>,
    calls: PerClass<ShareLimit>,
    bytes: ShareLimit,
    monitor: Arc<Monitor>,
}

#[derive(Debug, Default)]
struct UsageTable {
    total: ResourceUsage,
    /// Peers without calls and memory stay here for a while, because most of them call again.
    peers: BTreeMap<NodeId, ResourceUsage>,
    /// Number of peers with calls or memory.
    active: usize,
}

#[derive(Debug, Default)]
struct AdmissionState {
    usage: PerClass<UsageTable>,
    draining: bool,
    /// Number of streams with responses that may not have arrived yet.
    flushing: usize,
    /// These are under the lock that every call takes anyway.
    stats: ServerStats,
    sampler: Sampler,
}

#[derive(Debug, Default, Clone, Copy)]
struct ResourceUsage {
    calls: usize,
    /// The calls among them that have a stream.
    streams: usize,
    bytes: usize,
}

impl ResourceUsage {
    fn call(has_stream: bool) -> Self {
        Self { calls: 1, streams: has_stream.into(), bytes: 0 }
    }

    fn memory(bytes: usize) -> Self {
        Self { calls: 0, streams: 0, bytes }
    }

    fn add(&mut self, more: Self) {
        self.calls += more.calls;
        self.streams += more.streams;
        self.bytes += more.bytes;
    }

    fn subtract(&mut self, less: Self) {
        self.calls -= less.calls;
        self.streams -= less.streams;
        self.bytes -= less.bytes;
    }

    fn is_none(self) -> bool {
        self.calls == 0 && self.bytes == 0
    }
}

/// Maximum number of peers without calls and memory that stay in the map.
const MAX_INACTIVE_PEERS: usize = 1024;

#[derive(Debug, Clone, Copy)]
struct ShareLimit {
    all: usize,
    each: usize,
}

impl ShareLimit {
    /// Returns the limit for the calls of a class. Small limits are meant for the application's
    /// handlers and commands. Octopii's other methods limit their expensive work themselves.
    fn of_calls(options: &ServerOptions, class: WorkClass) -> Self {
        let all = options.concurrent_calls;
        let each = options.concurrent_calls_per_peer;
        if matches!(class, WorkClass::Application | WorkClass::Store) {
            return Self { all, each };
        }
        let defaults = ServerOptions::default();
        Self {
            all: all.max(defaults.concurrent_calls),
            each: each.max(defaults.concurrent_calls_per_peer),
        }
    }

    /// Returns the part of the limit for calls with streams. They can last for a day, and must
    /// leave room for unary calls.
    fn for_streams(self) -> Self {
        let part = |limit: usize| limit - limit.saturating_mul(3) / 8;
        Self { all: part(self.all), each: part(self.each) }
    }

    /// Returns whether a peer may receive `more`, in addition to its `own` part of the `total`.
    /// `peers` is the number of active peers, including this one.
    ///
    /// From three quarters of the limit on, only peers with less than an equal share receive more.
    /// A peer with many early calls can therefore not exclude the others.
    fn allows(self, own: usize, total: usize, more: usize, peers: usize) -> bool {
        let own = own.saturating_add(more);
        let total = total.saturating_add(more);
        let scarce = total > self.all - self.all / 4;
        own <= self.each && total <= self.all && (!scarce || own <= self.all / peers.max(1))
    }
}

/// A call in progress. Dropping it frees its place.
#[derive(Debug)]
pub(crate) struct CallPermit {
    admission: Arc<AdmissionControl>,
    peer: NodeId,
    class: WorkClass,
    has_stream: bool,
    has_failed: bool,
    sample: Option<Sample>,
    /// The memory of a request on a large lane. It also stands for the unread response.
    pub(super) memory: Option<MemoryPermit>,
}

/// Memory for a request of a peer. Dropping it frees the memory.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    admission: Arc<AdmissionControl>,
    peer: NodeId,
    bytes: usize,
}

/// A stream with responses that may not have arrived yet. Dropping it ends the wait for them.
#[derive(Debug)]
pub(crate) struct FlushGuard(Arc<AdmissionControl>);

impl AdmissionControl {
    pub(crate) fn new(options: &ServerOptions, monitor: Arc<Monitor>) -> Self {
        monitor.declare_limits(&["calls", "stream_calls", "request_memory", "request_size"]);
        Self {
            monitor,
            state: Mutex::default(),
            idle: Notify::new(),
            freed: Notify::new(),
            stopped: Arc::default(),
            calls: PerClass::new(|class| ShareLimit::of_calls(options, class)),
            bytes: ShareLimit {
                all: options.request_memory,
                each: options.request_memory_per_peer,
            },
        }
    }

    /// Admits a call of `peer`. Fails if the server is shutting down, or if a limit is reached.
    pub(crate) fn begin(
        self: &Arc<Self>,
        peer: NodeId,
        class: WorkClass,
    ) -> Result<CallPermit, Status> {
        self.admit(peer, class, false)
    }

    /// Admits a call with a stream, like [`begin`](Self::begin).
    pub(crate) fn begin_stream(
        self: &Arc<Self>,
        peer: NodeId,
        class: WorkClass,
    ) -> Result<CallPermit, Status> {
        self.admit(peer, class, true)
    }

    fn admit(
        self: &Arc<Self>,
        peer: NodeId,
        class: WorkClass,
        has_stream: bool,
    ) -> Result<CallPermit, Status> {
        let mut state = self.state.lock();
        if state.draining {
            return Err(draining());
        }
        let limit = self.calls[class];
        let usage = &mut state.usage[class];
        let own = usage.peers.get(&peer).copied().unwrap_or_default();
        let peers = usage.active + usize::from(own.is_none());
        if !limit.allows(own.calls, usage.total.calls, 1, peers) {
            self.monitor.hit("calls");
            return Err(Status::new(
                Code::ResourceExhausted,
                format!(
                    "too many active calls, {} of them from this peer: try again later",
                    own.calls
                ),
            )
            .with_advice(Advice::WhenFree));
        }
        // Fetches have no unary calls to leave room for.
        let stream_limit = if class == WorkClass::Fetch { limit } else { limit.for_streams() };
        if has_stream && !stream_limit.allows(own.streams, usage.total.streams, 1, peers) {
            let message = format!(
                "too many calls with streams, {} of them from this peer: close some of them, or raise the server's \
                 rpc.concurrent_calls and rpc.concurrent_calls_per_peer",
                own.streams
            );
            self.monitor.hit("stream_calls");
            return Err(Status::new(Code::ResourceExhausted, message));
        }
        usage.take(peer, ResourceUsage::call(has_stream));
        state.stats.total += 1;
        let sample = if has_stream { None } else { state.sampler.begin() };
        let admission = Arc::clone(self);
        Ok(CallPermit {
            admission,
            peer,
            class,
            has_stream,
            has_failed: false,
            sample,
            memory: None,
        })
    }

    /// Reserves memory for a request that `peer` has announced. Fails if a limit is reached.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        peer: NodeId,
        bytes: usize,
    ) -> Result<MemoryPermit, Status> {
        self.reserve_of(self.bytes, peer, bytes).inspect_err(|_| self.monitor.hit("request_memory"))
    }

    fn reserve_of(
        self: &Arc<Self>,
        share: ShareLimit,
        peer: NodeId,
        bytes: usize,
    ) -> Result<MemoryPermit, Status> {
        let bytes = bytes.max(1);
        if bytes > self.bytes.all {
            let all = self.bytes.all;
            let message = format!(
                "a request of {bytes} bytes exceeds the server's total memory for requests ({all} \
                 bytes): send the data as a file transfer"
            );
            return Err(Status::new(Code::ResourceExhausted, message).with_advice(Advice::Never));
        }
        let mut state = self.state.lock();
        let usage = &mut state.usage[WorkClass::Application];
        let own = usage.peers.get(&peer).copied().unwrap_or_default();
        let peers = usage.active + usize::from(own.is_none());
        // The only request of a peer can exceed the limit for one peer, but not the limit for all.
        let first = own.bytes == 0 && usage.total.bytes.saturating_add(bytes) <= self.bytes.all;
        if !first && !share.allows(own.bytes, usage.total.bytes, bytes, peers) {
            return Err(Status::new(
                Code::ResourceExhausted,
                format!(
                    "the server has too little memory left for this caller's requests, which \
                     already use {} bytes: try again later",
                    own.bytes
                ),
            )
            .with_advice(Advice::WhenFree));
        }
        usage.take(peer, ResourceUsage::memory(bytes));
        Ok(MemoryPermit { admission: Arc::clone(self), peer, bytes })
    }

    /// Reserves memory for a request of a call in progress. Waits for free memory, at most for
    /// `limit`. Cancel-safe.
    pub(crate) async fn reserve_within(
        self: &Arc<Self>,
        peer: NodeId,
        bytes: usize,
        limit: Duration,
    ) -> Result<MemoryPermit, Status> {
        // Not `ResourceExhausted`, because that code means that nothing was executed, and this call
        // is already in progress.
        let aborted = |message: &str| Status::new(Code::Aborted, message);
        let try_reserve = || self.reserve_of(self.bytes.for_streams(), peer, bytes);
        let refusal = match try_reserve() {
            Ok(memory) => return Ok(memory),
            Err(refusal) => refusal,
        };
        self.monitor.hit("request_memory");
        if refusal.advice == Advice::Never {
            return Err(aborted(&refusal.message));
        }

        let waiting = async {
            loop {
                let mut freed = std::pin::pin!(self.freed.notified());
                freed.as_mut().enable();
                if let Ok(memory) = try_reserve() {
                    return memory;
                }
                freed.await;
            }
        };
        timeout(limit, waiting).await.map_err(|_| {
            aborted(
                "the call failed, because one of its streamed messages waited too long for free \
                 memory at the server",
            )
        })
    }

    /// Stops new calls.
    pub(crate) fn stop(&self) {
        self.state.lock().draining = true;
        // An error means that it has stopped before.
        let _ = self.stopped.set(());
    }

    /// Waits until new calls are stopped. Cancel-safe.
    pub(crate) async fn stopping(&self) {
        self.stopped.wait().await;
    }

    /// Registers a stream with responses, so that a shutdown waits until they have arrived.
    pub(crate) fn flushing(self: &Arc<Self>) -> FlushGuard {
        self.state.lock().flushing += 1;
        FlushGuard(Arc::clone(self))
    }

    /// Returns the number of calls in progress.
    pub(crate) fn active_calls(&self) -> usize {
        self.state.lock().total().calls
    }

    pub(crate) fn stats(&self) -> ServerStats {
        let state = self.state.lock();
        let total = state.total();
        ServerStats { active: total.calls, streams: total.streams, ..state.stats.clone() }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.state.lock().draining
    }

    /// Counts an error of the stream if the request is too large.
    pub(crate) fn count_oversized(&self, error: &StreamError) {
        if matches!(error, StreamError::FrameTooLarge { .. }) {
            self.monitor.hit("request_size");
        }
    }

    /// Waits until no call is in progress and all responses have arrived. Cancel-safe.
    pub(crate) async fn idle(&self) {
        loop {
            let mut idle = std::pin::pin!(self.idle.notified());
            idle.as_mut().enable();
            if self.state.lock().is_idle() {
                return;
            }
            idle.await;
        }
    }

    fn give_back(
        &self,
        mut state: MutexGuard<'_, AdmissionState>,
        peer: NodeId,
        class: WorkClass,
        usage: ResourceUsage,
    ) {
        state.usage[class].give_back(peer, usage);
        let idle = state.draining && state.is_idle();
        drop(state);
        if idle {
            self.idle.notify_waiters();
        }
        if usage.bytes > 0 {
            self.freed.notify_waiters();
        }
    }
}

/// Returns the refusal of a server that has stopped new calls.
pub(super) fn draining() -> Status {
    Status::new(Code::Unavailable, "this node is shutting down: call another node")
        .with_advice(Advice::Elsewhere)
}

impl AdmissionState {
    fn total(&self) -> ResourceUsage {
        let mut total = ResourceUsage::default();
        self.usage.values().for_each(|usage| total.add(usage.total));
        total
    }

    fn is_idle(&self) -> bool {
        self.total().calls == 0 && self.flushing == 0
    }
}

impl UsageTable {
    fn take(&mut self, peer: NodeId, usage: ResourceUsage) {
        let own = self.peers.entry(peer).or_default();
        self.active += usize::from(own.is_none());
        own.add(usage);
        self.total.add(usage);
    }

    fn give_back(&mut self, peer: NodeId, usage: ResourceUsage) {
        self.total.subtract(usage);
        let Some(own) = self.peers.get_mut(&peer) else { return };
        own.subtract(usage);
        if own.is_none() {
            self.active -= 1;
            if self.peers.len() > MAX_INACTIVE_PEERS {
                self.peers.remove(&peer);
            }
        }
    }
}

impl CallPermit {
    pub(crate) fn skip_timing(&mut self) {
        self.sample = None;
    }

    /// Counts the call as failed.
    pub(crate) fn fail(&mut self) {
        self.has_failed = true;
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.stats.failed += u64::from(self.has_failed);
        if let Some(sample) = self.sample {
            sample.end(&mut state.stats.latency);
        }
        self.admission.give_back(
            state,
            self.peer,
            self.class,
            ResourceUsage::call(self.has_stream),
        );
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.flushing -= 1;
        if state.draining && state.is_idle() {
            drop(state);
            self.0.idle.notify_waiters();
        }
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.admission.give_back(
            self.admission.state.lock(),
            self.peer,
            WorkClass::Application,
            ResourceUsage::memory(self.bytes),
        );
    }
}

#[cfg(test)]
mod tests;
