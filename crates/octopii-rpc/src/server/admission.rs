//! Admission of calls and memory for requests: limits for all peers together and for each peer,
//! with fair shares.
//!
//! A call counts as active only when its request is complete. Before that, it only uses memory from
//! its sender's share.
//!
//! Counting a call takes no extra lock. The server counts under the lock of its admission, and
//! times only a sample of many calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{Histogram, Monitor, NodeId, Sample, Sampler, StreamError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, SetOnce};
use tokio::time::timeout;

use crate::released_text::DRAINING;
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
    /// per second, the server measures a sample of them.
    pub latency: Histogram,
}

/// Counts calls and request bytes by peer. A peer is a node id, so more connections do not raise
/// its limits.
#[derive(Debug)]
pub(crate) struct AdmissionControl {
    state: Mutex<UsageTable>,
    idle: Notify,
    freed: Notify,
    pub(super) stopped: Arc<SetOnce<()>>,
    calls: ShareLimit,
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
    has_stream: bool,
    has_failed: bool,
    sample: Option<Sample>,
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
            calls: ShareLimit {
                all: options.concurrent_calls,
                each: options.concurrent_calls_per_peer,
            },
            bytes: ShareLimit {
                all: options.request_memory,
                each: options.request_memory_per_peer,
            },
        }
    }

    /// Admits a call of `peer`. Fails if the server is shutting down, or if a limit is reached.
    pub(crate) fn begin(self: &Arc<Self>, peer: NodeId) -> Result<CallPermit, Status> {
        self.admit(peer, false)
    }

    /// Admits a call with a stream, like [`begin`](Self::begin).
    pub(crate) fn begin_stream(self: &Arc<Self>, peer: NodeId) -> Result<CallPermit, Status> {
        self.admit(peer, true)
    }

    fn admit(self: &Arc<Self>, peer: NodeId, has_stream: bool) -> Result<CallPermit, Status> {
        let mut state = self.state.lock();
        if state.draining {
            return Err(draining());
        }
        let own = state.peers.get(&peer).copied().unwrap_or_default();
        let peers = state.active + usize::from(own.is_none());
        if !self.calls.allows(own.calls, state.total.calls, 1, peers) {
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
        if has_stream
            && !self.calls.for_streams().allows(own.streams, state.total.streams, 1, peers)
        {
            let message = format!(
                "too many calls with streams, {} of them from this peer: close some of them, or raise the server's \
                 rpc.concurrent_calls and rpc.concurrent_calls_per_peer",
                own.streams
            );
            self.monitor.hit("stream_calls");
            return Err(Status::new(Code::ResourceExhausted, message));
        }
        state.take(peer, ResourceUsage::call(has_stream));
        state.stats.total += 1;
        let sample = if has_stream { None } else { state.sampler.begin() };
        Ok(CallPermit { admission: Arc::clone(self), peer, has_stream, has_failed: false, sample })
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
        let own = state.peers.get(&peer).copied().unwrap_or_default();
        let peers = state.active + usize::from(own.is_none());
        // The only request of a peer can exceed the limit for one peer, but not the limit for all.
        let first = own.bytes == 0 && state.total.bytes.saturating_add(bytes) <= self.bytes.all;
        if !first && !share.allows(own.bytes, state.total.bytes, bytes, peers) {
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
        state.take(peer, ResourceUsage::memory(bytes));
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
        let waiting = async {
            loop {
                let mut freed = std::pin::pin!(self.freed.notified());
                freed.as_mut().enable();
                if let Ok(memory) = self.reserve_of(self.bytes.for_streams(), peer, bytes) {
                    return memory;
                }
                freed.await;
            }
        };
        // Not `ResourceExhausted`, because that code means that nothing was executed, and this call
        // is already in progress.
        timeout(limit, waiting).await.map_err(|_| {
            self.monitor.hit("request_memory");
            Status::new(
                Code::Aborted,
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
        self.state.lock().total.calls
    }

    pub(crate) fn stats(&self) -> ServerStats {
        let state = self.state.lock();
        ServerStats {
            active: state.total.calls,
            streams: state.total.streams,
            ..state.stats.clone()
        }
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

    fn give_back(&self, mut state: MutexGuard<'_, UsageTable>, peer: NodeId, usage: ResourceUsage) {
        state.total.subtract(usage);
        if let Some(own) = state.peers.get_mut(&peer) {
            own.subtract(usage);
            if own.is_none() {
                state.active -= 1;
                if state.peers.len() > MAX_INACTIVE_PEERS {
                    state.peers.remove(&peer);
                }
            }
        }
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
    Status::new(Code::Unavailable, DRAINING).with_advice(Advice::Elsewhere)
}

impl UsageTable {
    fn is_idle(&self) -> bool {
        self.total.calls == 0 && self.flushing == 0
    }

    fn take(&mut self, peer: NodeId, usage: ResourceUsage) {
        let own = self.peers.entry(peer).or_default();
        self.active += usize::from(own.is_none());
        own.add(usage);
        self.total.add(usage);
    }
}

impl CallPermit {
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
        self.admission.give_back(state, self.peer, ResourceUsage::call(self.has_stream));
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
            ResourceUsage::memory(self.bytes),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission(calls: usize, each: usize) -> Arc<AdmissionControl> {
        let options = ServerOptions {
            concurrent_calls: calls,
            concurrent_calls_per_peer: each,
            request_memory: 100,
            request_memory_per_peer: 60,
            ..ServerOptions::default()
        };
        Arc::new(AdmissionControl::new(&options, Arc::new(Monitor::new(1))))
    }

    #[test]
    fn one_peer_cannot_take_everything() {
        let admission = admission(8, 6);
        let greedy: Vec<_> = std::iter::from_fn(|| admission.begin(1).ok()).collect();
        assert_eq!(greedy.len(), 6);
        // Other peers can still start calls, up to their share.
        let others: Vec<_> = (2..).map_while(|peer| admission.begin(peer).ok()).collect();
        assert_eq!(others.len(), 2);
        let status = admission.begin(9).unwrap_err();
        assert!(status.is_retryable_here() && status.advice == Advice::WhenFree, "{status}");
        drop((greedy, others));
        assert_eq!(admission.state.lock().active, 0);
    }

    #[test]
    fn near_the_limit_peers_have_equal_shares() {
        let admission = admission(16, 16);
        let first: Vec<_> = (0..12).map(|_| admission.begin(1).unwrap()).collect();
        let second = admission.begin(2).unwrap();
        // The share of two peers is eight calls each, and the first peer has more.
        assert!(admission.begin(1).is_err());
        let more: Vec<_> = std::iter::from_fn(|| admission.begin(2).ok()).collect();
        assert_eq!(more.len(), 3);
        drop((first, second, more));
    }

    #[test]
    fn request_memory_is_limited_per_peer() {
        let admission = admission(8, 8);
        let half_sent = admission.reserve(1, 40).unwrap();
        assert!(admission.reserve(1, 40).is_err());
        let other = admission.reserve(2, 40).unwrap();
        assert!(admission.reserve(3, 40).is_err(), "over the limit for all peers");
        drop(half_sent);
        assert!(admission.reserve(1, 40).is_ok());
        drop(other);
        // A single request can exceed the limit for one peer, but not the limit for all.
        assert!(admission.reserve(1, 90).is_ok());
        assert_eq!(
            admission.reserve(1, 101).unwrap_err().advice,
            Advice::Never,
            "a retry cannot help"
        );
        assert_eq!(admission.state.lock().active, 0);
    }

    /// The handler may already have processed earlier messages of the stream. The status must not
    /// claim that nothing was executed.
    #[tokio::test]
    async fn a_started_call_waits_for_memory_and_never_fails_as_not_executed() {
        let admission = admission(8, 8);
        let held = admission.reserve(1, 50).unwrap();
        let status = admission.reserve_within(1, 50, Duration::from_millis(50)).await.unwrap_err();
        assert!(status.code == Code::Aborted && !status.is_retryable_here(), "{status}");
        let mut waiting = std::pin::pin!(admission.reserve_within(1, 50, Duration::from_secs(20)));
        assert!(futures_util::FutureExt::now_or_never(waiting.as_mut()).is_none());
        drop(held);
        drop(waiting.await.unwrap());
    }

    #[tokio::test]
    async fn streams_leave_calls_and_memory_to_unary_calls() {
        let admission = admission(64, 16);
        let streams: Vec<_> = std::iter::from_fn(|| admission.begin_stream(1).ok()).collect();
        let calls: Vec<_> = std::iter::from_fn(|| admission.begin(1).ok()).collect();
        assert_eq!((streams.len(), calls.len()), (10, 6));
        let _held = admission.reserve_within(1, 30, Duration::ZERO).await.unwrap();
        assert!(admission.reserve_within(1, 20, Duration::ZERO).await.is_err());
        assert!(admission.reserve(1, 20).is_ok());
    }

    #[test]
    fn inactive_peers_use_bounded_memory() {
        let admission = admission(8, 8);
        for peer in 0..10_000 {
            drop(admission.begin(peer).unwrap());
        }
        assert!(admission.state.lock().peers.len() <= MAX_INACTIVE_PEERS + 1);
    }

    #[tokio::test]
    async fn draining_refuses_new_calls_and_waits_for_old_ones() {
        let admission = admission(8, 8);
        let running = admission.begin(1).unwrap();
        admission.stop();
        let status = admission.begin(2).unwrap_err();
        assert_eq!((status.code, status.advice), (Code::Unavailable, Advice::Elsewhere));
        admission.stopping().await;
        let mut idle = std::pin::pin!(admission.idle());
        let flushing = admission.flushing();
        assert!(futures_util::FutureExt::now_or_never(idle.as_mut()).is_none());
        drop(running);
        assert!(
            futures_util::FutureExt::now_or_never(idle.as_mut()).is_none(),
            "its response has not arrived yet"
        );
        drop(flushing);
        idle.await;
    }
}
