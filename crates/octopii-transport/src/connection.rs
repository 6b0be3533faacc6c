//! Verified connections.

pub(crate) mod activity;
pub(crate) mod bulk_state;
pub(crate) mod credit;
pub(crate) mod goaway;
mod new_streams;
pub(crate) mod queue;
pub(crate) mod sampler;
pub(crate) mod slots;
pub(crate) mod stats;
pub(crate) mod stream;

use std::any::Any;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::activity::StreamActivity;
use crate::connection::bulk_state::BulkState;
use crate::connection::credit::FlowCredit;
use crate::connection::sampler::ConnectionSampler;
use crate::connection::slots::StreamSlots;
use crate::connection::stream::BulkDiverter;
use crate::identity::peer_certificate::PeerCertificate;
use crate::internal::RequestQueue;
use crate::socket::canonical;
use crate::work_class::{PerClass, WorkClass};
use crate::{
    CertificateHash, Executor, Identity, Limits, PeerIdentity, RecvStream, Rights, StreamKind,
};

/// A connection to a peer with a verified certificate. Clones are handles to the same connection.
#[derive(Debug, Clone)]
pub struct Connection {
    inner: quinn::Connection,
    state: Arc<ConnectionState>,
}

/// State shared by all handles to a connection.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    pub(crate) peer: PeerIdentity,
    pub(crate) certificate: CertificateHash,
    rights: Rights,
    /// Whether the peer has been removed from its cluster, and so has lost its rights.
    pub(crate) is_removed: AtomicBool,
    /// The certificate of the handshake, or the one that the peer has renewed it with.
    pub(crate) latest: Mutex<PeerCertificate>,
    /// The latest identity that this node has shown, in the handshake or after a renewal.
    pub(crate) shown: Mutex<Arc<Identity>>,
    /// The latest proof of the peer, if it was not valid when it arrived.
    pub(crate) refused_proof: Mutex<Option<Bytes>>,
    /// Whether this node dialled the connection.
    pub(crate) dialled: bool,
    pub(crate) opened: Instant,
    /// When the handshake has verified the certificate of the peer.
    pub(crate) verified_at: UnixTime,
    pub(crate) activity: Arc<StreamActivity>,
    pub(crate) sampler: ConnectionSampler,
    pub(crate) credit: Arc<FlowCredit>,
    receive_window: AtomicU32,
    slots: OnceLock<StreamSlots>,
    /// Limit of open streams if one is opened before the welcome of the peer has arrived.
    assumed_streams: u32,
    // 0 until the instance of the peer is known.
    instance: AtomicU64,
    /// The connection is in doubt while it has received fewer bytes than this.
    doubted_below: watch::Sender<u64>,
    /// The peer counts as silent while the connection has received fewer bytes than this.
    silent_below: AtomicU64,
    /// Held by the caller that dials in place of a connection in doubt.
    pub(crate) redialling: tokio::sync::Mutex<()>,
    /// Index behind the last stream of the peer that can have started a call.
    pub(crate) first_unserved: AtomicU64,
    queues: [PerClass<RequestQueue>; StreamKind::ALL.len()],
    attached: OnceLock<Box<dyn Any + Send + Sync>>,
    pub(crate) tcp: OnceLock<TcpTunnel>,
    /// The address of the peer, if this node has dialled it from a temporary port.
    pub(crate) behind_temporary_port: OnceLock<SocketAddr>,
    /// Whether the peer has said that nobody can dial the port of this connection.
    pub(crate) has_temporary_port: AtomicBool,
    /// The identity that this node has shown in the handshake. The endpoint can have a newer one.
    pub(crate) own: Arc<Identity>,
    pub(crate) bulk: BulkState,
    diverters: Arc<dyn BulkDiverterFactory>,
}

/// The part of an endpoint that moves streams to bulk connections.
pub(crate) trait BulkDiverterFactory: std::fmt::Debug + Send + Sync {
    /// Returns the diverter for a new stream, or `None` if the streams of this connection stay on
    /// QUIC.
    fn for_stream(
        self: Arc<Self>,
        connection: &Connection,
        kind: StreamKind,
    ) -> Option<Box<dyn BulkDiverter>>;
}

/// The TCP connection that carries a connection.
#[derive(Debug)]
pub(crate) struct TcpTunnel {
    pub(crate) remote: SocketAddr,
    /// Port at which the peer says that it is reached.
    pub(crate) listens: u16,
    /// A second connection, for the streams of consensus. In one queue of TCP, heartbeats would
    /// wait behind a transfer.
    pub(crate) consensus: Option<Connection>,
}

/// Statistics of a connection, returned by [`Connection::stats`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionStats {
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Bytes sent, as UDP payload or on bulk connections.
    pub bytes_sent: u64,
    /// Bytes received, as UDP payload or on bulk connections.
    pub bytes_received: u64,
    /// Packets declared lost.
    pub packets_lost: u64,
    /// Congestion window: the maximum number of unacknowledged bytes in flight.
    pub congestion_window: u64,
    /// Largest UDP payload in use, in bytes.
    pub mtu: u16,
}

impl Connection {
    pub(crate) fn new(
        inner: quinn::Connection,
        peer: PeerCertificate,
        dialled: bool,
        limits: &Limits,
        own: Arc<Identity>,
        diverters: Arc<dyn BulkDiverterFactory>,
        executor: Executor,
    ) -> Self {
        let now = Instant::now();
        let state = ConnectionState {
            peer: peer.peer(),
            certificate: peer.hash(),
            rights: peer.rights().clone(),
            is_removed: AtomicBool::new(false),
            latest: Mutex::new(peer),
            shown: Mutex::new(Arc::clone(&own)),
            refused_proof: Mutex::default(),
            dialled,
            opened: now,
            verified_at: UnixTime::now(),
            activity: Arc::default(),
            sampler: ConnectionSampler::new(now),
            credit: FlowCredit::new(
                inner.clone(),
                executor,
                limits.send_window,
                limits.streams_per_connection,
            ),
            receive_window: AtomicU32::new(limits.initial_window()),
            slots: OnceLock::new(),
            assumed_streams: limits.streams_per_connection,
            instance: AtomicU64::new(0),
            doubted_below: watch::Sender::new(0),
            silent_below: AtomicU64::new(0),
            redialling: tokio::sync::Mutex::default(),
            first_unserved: AtomicU64::new(0),
            queues: Default::default(),
            attached: OnceLock::new(),
            tcp: OnceLock::new(),
            behind_temporary_port: OnceLock::new(),
            has_temporary_port: AtomicBool::new(false),
            own,
            bulk: BulkState::default(),
            diverters,
        };
        Self { inner, state: Arc::new(state) }
    }

    /// Returns the random number that identifies the current run of the peer. A restarted peer has
    /// a new one, and has lost all state that it kept in memory.
    ///
    /// `None` until the peer has sent it.
    pub fn instance(&self) -> Option<u64> {
        Some(self.state.instance.load(Ordering::Relaxed)).filter(|instance| *instance != 0)
    }

    pub(crate) fn set_instance(&self, instance: u64) {
        self.state.instance.store(instance, Ordering::Relaxed);
    }

    /// Returns the number of streams that the transfers of the application can have open.
    #[doc(hidden)]
    pub fn transfer_streams(&self) -> usize {
        self.slots().transfer_streams
    }

    fn slots(&self) -> &StreamSlots {
        self.state.slots.get_or_init(|| StreamSlots::new(self.state.assumed_streams))
    }

    pub(crate) fn set_peer_streams(&self, limit: u32) {
        self.state.slots.get_or_init(|| StreamSlots::new(limit));
    }

    pub(crate) fn receive_window(&self) -> u32 {
        self.state.receive_window.load(Ordering::Relaxed)
    }

    pub(crate) fn set_receive_window(&self, window: u32) {
        self.state.receive_window.store(window, Ordering::Relaxed);
        self.inner.set_receive_window(window.into());
    }

    pub(crate) fn state(&self) -> &ConnectionState {
        &self.state
    }

    /// Returns the number of open streams, in both directions.
    #[doc(hidden)]
    pub fn streams_open(&self) -> usize {
        self.state.activity.open()
    }

    /// Returns whether TCP carries the connection.
    pub fn is_tcp(&self) -> bool {
        self.state.tcp.get().is_some()
    }

    /// Returns the queue of the requests of this kind that this node sends on the connection.
    #[doc(hidden)]
    pub fn queue(&self, kind: StreamKind) -> &RequestQueue {
        self.queue_for(WorkClass::Application, kind)
    }

    /// Like [`queue`](Self::queue). The peer has separate limits for each class of work.
    #[doc(hidden)]
    pub fn queue_for(&self, work: WorkClass, kind: StreamKind) -> &RequestQueue {
        &self.state.queues[kind.index()][work]
    }

    /// Returns state that a layer above the transport keeps for the life of the connection. The
    /// first call creates it.
    ///
    /// A connection holds one such value. Returns `None` if the value has another type.
    #[doc(hidden)]
    pub fn attached<T: Default + Send + Sync + 'static>(&self) -> Option<&T> {
        self.state.attached.get_or_init(|| Box::<T>::default()).downcast_ref()
    }

    /// Returns an id that is unique among the open connections of this process.
    pub fn id(&self) -> usize {
        self.inner.stable_id()
    }

    /// Returns the identity of the peer, read from its certificate.
    pub fn peer(&self) -> &PeerIdentity {
        &self.state.peer
    }

    /// Returns the rights of the peer, read from its certificate. The connection ends within a
    /// second of their end, unless the peer has renewed its certificate with the same rights.
    ///
    /// A member that has been removed from the cluster has only [`Right::Connect`](crate::Right).
    pub fn rights(&self) -> &Rights {
        if self.state.is_removed.load(Ordering::Relaxed) {
            return Rights::of_removed_member();
        }
        &self.state.rights
    }

    /// Returns the hash of the peer's certificate, for example to
    /// [revoke](crate::RevocationSubject::Certificate) it.
    pub fn certificate(&self) -> &CertificateHash {
        &self.state.certificate
    }

    /// Returns the current address of the peer. It can change while the connection is open.
    pub fn remote_addr(&self) -> SocketAddr {
        let over_tcp = self.state.tcp.get().map(|tcp| tcp.remote);
        let fixed = over_tcp.or(self.state.behind_temporary_port.get().copied());
        fixed.unwrap_or_else(|| canonical(self.inner.remote_address()))
    }

    /// Returns whether the connection is closed or lost.
    pub fn is_closed(&self) -> bool {
        self.inner.close_reason().is_some()
    }

    /// Waits until the connection is closed or lost. Cancel-safe.
    pub async fn closed(&self) {
        self.inner.closed().await;
    }

    /// Returns whether there is a sign that the peer's process has ended: the connection is closed
    /// or replaced, or the peer's port was reported as closed, and nothing has arrived since.
    ///
    /// That is no proof. A firewall can cause such a report, and anybody can forge one.
    #[doc(hidden)]
    pub fn is_in_doubt(&self) -> bool {
        let limit = *self.state.doubted_below.borrow();
        limit > 0 && self.stats().bytes_received < limit
    }

    /// Waits until the connection [is in doubt](Self::is_in_doubt). Cancel-safe.
    #[doc(hidden)]
    pub async fn doubted(&self) {
        let mut doubts = self.state.doubted_below.subscribe();
        while !self.is_in_doubt() && doubts.changed().await.is_ok() {}
    }

    /// Puts the connection in doubt until its next datagram arrives.
    pub(crate) fn doubt(&self) {
        let next = self.stats().bytes_received + 1;
        self.state.doubted_below.send_modify(|limit| *limit = next.max(*limit));
    }

    /// Records that a caller has waited in vain. Unlike a doubt, that interrupts no other caller.
    pub(crate) fn mark_silent(&self) {
        self.state.silent_below.store(self.stats().bytes_received + 1, Ordering::Relaxed);
    }

    /// Returns whether no datagram has arrived since [`mark_silent`](Self::mark_silent).
    pub(crate) fn is_silent(&self) -> bool {
        let limit = self.state.silent_below.load(Ordering::Relaxed);
        limit > 0 && self.stats().bytes_received < limit
    }

    pub(crate) fn doubt_for_ever(&self) {
        self.state.doubted_below.send_replace(u64::MAX);
    }

    /// Records that a stream of the peer can start calls, for
    /// [`Endpoint::end_calls`](crate::Endpoint::end_calls).
    #[doc(hidden)]
    pub fn mark_served(&self, stream: &RecvStream) {
        self.state.first_unserved.fetch_max(stream.index() + 1, Ordering::SeqCst);
    }

    /// Returns whether the peer has closed the connection, and has said that it started no call of
    /// this stream.
    #[doc(hidden)]
    pub fn was_unserved(&self, stream: &RecvStream) -> bool {
        let first_unserved = self.inner.close_reason().as_ref().and_then(goaway::decode);
        first_unserved.is_some_and(|first| stream.index() >= first)
    }

    /// Closes the connection and all its streams. The peer receives `reason`.
    pub fn close(&self, reason: &str) {
        self.inner.close(0u32.into(), reason.as_bytes());
    }

    /// Closes the connection after `quiet` without open streams. Never interrupts an open stream.
    #[doc(hidden)]
    pub async fn close_when_unused(self, quiet: Duration, reason: &'static [u8]) {
        let both = [&self, self.carrying(StreamKind::Raft)].map(|it| &it.state.activity);
        loop {
            let before = both.map(|activity| (activity.total(), 0));
            tokio::select! {
                () = self.closed() => return,
                () = tokio::time::sleep(quiet) => {}
            }
            if before == both.map(|activity| (activity.total(), activity.open())) {
                return self.inner.close(0u32.into(), reason);
            }
        }
    }

    /// Returns whether packet loss noticeably delays data on this connection.
    ///
    /// Cheap: the transport updates the result once a second. It becomes `true` after a second with
    /// a loss of more than 1 % and at least two packets. Round trips of up to 2 ms never count as
    /// lossy. It becomes `false` after ten seconds without loss.
    #[doc(hidden)]
    pub fn is_lossy(&self) -> bool {
        self.state.sampler.is_lossy()
    }

    /// Returns the recent traffic of all streams, and how long it has waited for the link.
    #[doc(hidden)]
    pub fn link_load(&self) -> crate::internal::LinkLoad {
        self.state.bulk.load().unwrap_or_else(|| crate::congestion::link_load(&self.inner))
    }

    /// Returns the current statistics.
    pub fn stats(&self) -> ConnectionStats {
        let stats = self.all_stats();
        ConnectionStats {
            rtt: stats.path.rtt,
            bytes_sent: stats.udp_tx.bytes,
            bytes_received: stats.udp_rx.bytes,
            packets_lost: stats.path.lost_packets,
            congestion_window: stats.path.cwnd,
            mtu: stats.path.current_mtu,
        }
    }

    /// Returns the number of datagrams that have arrived.
    #[doc(hidden)]
    pub fn datagrams_received(&self) -> u64 {
        self.inner.stats().udp_rx.datagrams
    }

    /// Returns the figures of QUIC. Their bytes include those of bulk connections.
    pub(crate) fn all_stats(&self) -> quinn::ConnectionStats {
        let mut stats = self.inner.stats();
        self.state.bulk.add_to(&mut stats);
        stats
    }

    pub(crate) fn quic(&self) -> &quinn::Connection {
        &self.inner
    }
}
