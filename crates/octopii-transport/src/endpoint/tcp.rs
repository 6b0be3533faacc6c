//! The TCP connections of an endpoint.
//!
//! Each is a tunnel, under an address that no datagram can come from. It can therefore neither take
//! the path of another peer, nor be mistaken for UDP to the same one.
//!
//! A tunnel carries one QUIC connection, in the frames that ssh uses. A dial can try both paths at
//! once.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::bulk::{self, BulkShared};
use crate::connection::TcpTunnel;
use crate::internal::Tunnels;
use crate::socket::canonical;
use crate::socket::descriptors::DescriptorPermit;
use crate::socket::handshake_limiter::{HandshakeLimiter, HandshakePermit};
use crate::socket::pipe::Pipe;
use crate::socket::tcp::{LINGER, TunnelStream};
use crate::socket::tunnels::carried_address;
use crate::{Connection, Executor, Limits, Monitor, Transport};

/// Bytes that a peer can send before it is verified. Each datagram counts as at least the first one
/// of a handshake.
const UNVERIFIED_BYTES: usize = 256 << 10;
const LEAST_COST: usize = 1200;

/// Time for QUIC to read why the peer has closed its connection.
const LAST_DATAGRAMS: Duration = Duration::from_millis(10);

/// Pause after a failure to accept, such as a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const ENDED: &str = "the TCP connection has ended";

#[derive(Debug)]
pub(super) struct TcpTransport {
    executor: Executor,
    tunnels: Tunnels,
    bulk: Arc<BulkShared>,
    /// Accepted connections before their first handshake, by the addresses of their tunnels.
    waiting: Mutex<BTreeMap<SocketAddr, PendingTcpTunnel>>,
    pub(super) listener: Mutex<Option<JoinHandle<()>>>,
    pub(super) transport: Mutex<Transport>,
    /// Whether the latest dial has needed TCP. The next one then does not wait for UDP.
    pub(super) was_needed: AtomicBool,
    /// Number of connections over UDP that TCP has had to replace.
    pub(super) stalls: AtomicU32,
}

/// A TCP connection before its QUIC connection is verified. Dropping this closes it.
#[derive(Debug)]
pub(super) struct PendingTcpTunnel {
    /// Address of its tunnel.
    pub(super) tunnel: SocketAddr,
    pub(super) remote: SocketAddr,
    /// Port at which the peer says that it is reached.
    listens: u16,
    /// Closed when the TCP connection ends. With its QUIC connection, it lasts as long as that.
    pub(super) verified: oneshot::Sender<quinn::Connection>,
}

impl PendingTcpTunnel {
    /// Ties the TCP connection to its verified connection.
    pub(super) fn attach(self, connection: &Connection, consensus: Option<Connection>) {
        connection.state().tcp.get_or_init(|| TcpTunnel {
            remote: self.remote,
            listens: self.listens,
            consensus,
        });
        if self.verified.send(connection.quic().clone()).is_err() {
            connection.close(ENDED);
        }
    }
}

impl TcpTransport {
    pub(super) fn new(executor: Executor, tunnels: Tunnels, bulk: Arc<BulkShared>) -> Arc<Self> {
        Arc::new(Self {
            executor,
            tunnels,
            bulk,
            waiting: Mutex::default(),
            listener: Mutex::default(),
            transport: Mutex::default(),
            was_needed: AtomicBool::default(),
            stalls: AtomicU32::default(),
        })
    }

    /// Connects from `own` to `remote`.
    pub(super) async fn dial(
        self: &Arc<Self>,
        own: SocketAddr,
        remote: SocketAddr,
    ) -> io::Result<PendingTcpTunnel> {
        self.open(TunnelStream::dial(own, remote).await?, remote).await
    }

    /// Begins a connection within a stream that a member forwards. `remote` stands for the peer.
    pub(super) async fn dial_within(
        self: &Arc<Self>,
        io: DuplexStream,
        remote: SocketAddr,
    ) -> io::Result<PendingTcpTunnel> {
        self.open(TunnelStream::within(io), remote).await
    }

    /// Serves the connection within a stream that a member forwards, until it ends. `remote` stands
    /// for the peer.
    pub(super) async fn accept_within(&self, io: DuplexStream, remote: SocketAddr) {
        self.carry(TunnelStream::within(io), remote, remote.port(), None, |tcp_tunnel| {
            self.offer(tcp_tunnel);
        })
        .await;
    }

    async fn open(
        self: &Arc<Self>,
        stream: TunnelStream<
            impl AsyncRead + Unpin + Send + 'static,
            impl AsyncWrite + Unpin + Send + 'static,
        >,
        remote: SocketAddr,
    ) -> io::Result<PendingTcpTunnel> {
        let (opened, tcp_tunnel) = oneshot::channel();
        let tcp = Arc::clone(self);
        self.executor.spawn(async move {
            // The dial can have ended meanwhile.
            tcp.carry(stream, remote, remote.port(), None, |it| drop(opened.send(it))).await;
        });
        tcp_tunnel.await.map_err(io::Error::other)
    }

    fn offer(&self, tcp_tunnel: PendingTcpTunnel) {
        self.waiting.lock().insert(tcp_tunnel.tunnel, tcp_tunnel);
    }

    /// Returns the accepted connection behind `tunnel`, for its only handshake.
    pub(super) fn claim(&self, tunnel: SocketAddr) -> Option<PendingTcpTunnel> {
        self.waiting.lock().remove(&canonical(tunnel))
    }

    /// Accepts connections for ever. They have places of their own beside those of their
    /// handshakes, so idle ones exclude nobody from UDP.
    pub(super) async fn accept(
        self: Arc<Self>,
        listener: TcpListener,
        limits: Limits,
        monitor: Arc<Monitor>,
    ) {
        let places = HandshakeLimiter::new(limits.handshakes);
        let mut has_warned = false;
        loop {
            match listener.accept().await {
                Ok((stream, remote)) => {
                    let Some(descriptor) = DescriptorPermit::try_acquire() else {
                        monitor.hit("connections");
                        if !std::mem::replace(&mut has_warned, true) {
                            let limit = DescriptorPermit::open_file_limit();
                            tracing::warn!(
                                "refusing TCP connections, because the node needs its remaining \
                                 file descriptors to open its data files: raise the open file \
                                 limit, which is {limit} (ulimit -n, LimitNOFILE)"
                            );
                        }
                        continue;
                    };
                    let Some(place) = places.try_acquire(Some(remote)) else {
                        monitor.hit("handshakes");
                        continue;
                    };
                    let serving = Arc::clone(&self).serve(
                        stream,
                        canonical(remote),
                        (place, limits.handshake_timeout),
                    );
                    self.executor.spawn(async move {
                        serving.await;
                        drop(descriptor);
                    });
                }
                Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(e) => {
                    monitor.hit("connections");
                    tracing::debug!("cannot accept a TCP connection: {e}");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        remote: SocketAddr,
        (place, limit): UnverifiedPeer,
    ) {
        let begun = self.executor.now();
        match timeout(limit, self.greet(stream)).await.map_err(io::Error::from).flatten() {
            Ok(None) => {}
            Ok(Some((stream, listens))) => {
                let unverified = (place, limit.saturating_sub(begun.elapsed()));
                self.carry(stream, remote, listens, Some(unverified), |tcp_tunnel| {
                    self.offer(tcp_tunnel);
                })
                .await;
            }
            Err(e) => tracing::debug!(%remote, "closed a TCP connection: {e}"),
        }
    }

    /// Reads how an accepted connection begins. Passes a bulk connection on to its stream, and
    /// returns `None` for it.
    async fn greet(&self, stream: TcpStream) -> io::Result<Option<(TunnelStream, u16)>> {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first[0] == bulk::FIRST_BYTE {
            self.bulk.admit(stream).await?;
            return Ok(None);
        }
        TunnelStream::accept(stream).await.map(Some)
    }

    /// Opens a tunnel, passes it to `opened`, and moves its datagrams until the TCP or the QUIC
    /// connection ends.
    async fn carry(
        &self,
        stream: TunnelStream<impl AsyncRead + Unpin, impl AsyncWrite + Unpin>,
        remote: SocketAddr,
        listens: u16,
        unverified: Option<UnverifiedPeer>,
        opened: impl FnOnce(PendingTcpTunnel),
    ) {
        let pipe = Arc::new(Pipe::default());
        let (verified, connection) = oneshot::channel();
        let is_limited = AtomicBool::new(unverified.is_some());
        let mut received = 0;
        let mut moving = pin!(stream.carry(&pipe, |len| {
            received += if is_limited.load(Relaxed) { len.max(LEAST_COST) } else { 0 };
            received <= UNVERIFIED_BYTES
        }));
        // An endpoint has thousands of them at most, among 2^44 addresses.
        let tunnel = carried_address();
        self.tunnels.open(tunnel, Arc::<Pipe>::clone(&pipe));
        opened(PendingTcpTunnel { tunnel, remote, listens, verified });
        let (mut place, limit) = unverified.unzip();
        let mut quic = None;
        let using = async {
            if let Ok(Ok(connection)) = timeout(limit.unwrap_or(Duration::MAX), connection).await {
                place = None;
                is_limited.store(false, Relaxed);
                quic.insert(connection).closed().await;
            }
            sleep(LINGER).await;
        };
        tokio::select! {
            biased;
            () = using => {}
            ended = &mut moving => tracing::debug!(%remote, ?ended, "a TCP connection has ended"),
        }
        if let Some(quic) = quic
            && timeout(LAST_DATAGRAMS, quic.closed()).await.is_err()
        {
            quic.close(0u32.into(), ENDED.as_bytes());
        }
        drop((self.claim(tunnel), place));
        self.tunnels.close(tunnel);
    }
}

/// The place of a peer that is not verified yet, and the time that it has left.
type UnverifiedPeer = (HandshakePermit, Duration);
