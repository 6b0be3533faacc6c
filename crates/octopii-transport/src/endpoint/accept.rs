//! Accepts connections and streams. Each handshake runs in its own task, and each stream goes to
//! the acceptor of its kind.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tokio_util::sync::DropGuard;

use super::Incoming;
use super::dial::TEMPORARY_PORT_STREAM;
use super::forwarding::{self, FORWARD_STREAM, FORWARDED_STREAM};
use super::paths::{self, PROBE_STREAM};
use super::renewals::{self, RENEWAL_STREAM};
use super::revocations::{REVOCATION_STREAM, receive_revocations, send_revocations};
use super::shared::EndpointShared;
use super::tcp::PendingTcpTunnel;
use super::welcome::{await_welcome, welcome};
use crate::connection::sampler::SAMPLE_EVERY;
use crate::connection::stream::StreamKind;
use crate::endpoint::connections::{PeerRejection, REVOKED};
use crate::error::RUNS_OLDER_VERSION;
use crate::identity::peer_certificate::{HandshakeSide, PeerCertificate};
use crate::identity::tls;
use crate::join::is_join_request;
use crate::pool::Dialer;
use crate::socket::canonical;
use crate::socket::handshake_limiter::{HandshakeLimiter, HandshakePermit};
use crate::socket::tunnels::{DatagramPath, is_carried};
use crate::{ConnectError, Connection, PeerRole, bulk};

/// Error code for refused streams, and for connections with a certificate that names no node of the
/// cluster.
const REFUSED: u32 = 1;

/// Error code for connections beyond a limit.
const TOO_MANY_CONNECTIONS: u32 = 2;

/// Streams that begin with this byte or a higher one belong to the transport.
const FIRST_OWN_STREAM: u8 = 0xf0;

/// The limits that the endpoint counts.
pub(super) const LIMITS: [&str; 5] =
    ["handshakes", "joins", "connections", "connections_per_peer", "accept_queue"];

/// The free places for connections. Members have their own, so that clients cannot lock them out.
struct ConnectionSlots {
    members: Semaphore,
    others: Semaphore,
}

impl ConnectionSlots {
    fn new(limit: usize) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        Self { members: Semaphore::new(limit), others: Semaphore::new(limit) }
    }

    fn of(&self, role: PeerRole) -> &Semaphore {
        if role == PeerRole::Member { &self.members } else { &self.others }
    }
}

/// Accepts connections until the endpoint is closed. `_running` reports the end of the runtime,
/// which drops this task.
pub(super) async fn accept_connections(shared: Arc<EndpointShared>, _running: DropGuard) {
    let handshakes = HandshakeLimiter::new(shared.options.limits.handshakes);
    let connections = Arc::new(ConnectionSlots::new(shared.options.limits.connections));
    let sampling = shared.executor.spawn(sample(Arc::clone(&shared)));
    let doubting = shared.executor.spawn(doubt_connections(Arc::clone(&shared)));
    while let Some(incoming) = shared.quic.accept().await {
        let from = incoming.remote_address();
        let tcp_tunnel = match &shared.tcp {
            Some(tcp) if is_carried(from) => tcp.claim(from),
            _ => None,
        };
        // A peer over UDP can have the same port number. The dialling side then tries another one.
        let tcp_tunnel = tcp_tunnel.filter(|it| shared.pool.live(it.remote).is_none());
        if is_carried(from) && tcp_tunnel.is_none() {
            // A TCP connection has one handshake.
            incoming.ignore();
            continue;
        }

        let proven = match &tcp_tunnel {
            Some(tcp_tunnel) => Some(tcp_tunnel.remote),
            None if incoming.remote_address_validated() => Some(from),
            None => None,
        };
        if is_join_request(&incoming) {
            accept_join_request(&shared, incoming, proven, tcp_tunnel);
            continue;
        }

        if proven.is_none() && incoming.may_retry() && handshakes.is_quarter_full() {
            // Under load, a peer must prove its address before it gets a handshake. An error means
            // that it already has.
            let _ = incoming.retry();
            continue;
        }
        let Some(permit) = handshakes.try_acquire(proven) else {
            // A refusal would end the dial. Without an answer, the peer repeats its first packet.
            incoming.ignore();
            shared.monitor.hit("handshakes");
            continue;
        };
        shared.executor.spawn(accept_connection(
            Arc::clone(&shared),
            incoming,
            permit,
            tcp_tunnel,
            Arc::clone(&connections),
        ));
    }
    sampling.abort();
    doubting.abort();
    shared.accept_queues.close();
}

/// Samples the statistics of all connections once a second, and closes those whose certificates are
/// no longer valid.
async fn sample(shared: Arc<EndpointShared>) {
    loop {
        tokio::time::sleep(SAMPLE_EVERY).await;
        let now = Instant::now();
        for connection in shared.connections.live() {
            connection.state().sampler.update(&connection.all_stats(), now);
            connection.state().credit.attach_to_controller();
            renewals::review(&shared, &connection).await;
        }
    }
}

/// Passes the reports of closed ports to the connections.
async fn doubt_connections(shared: Arc<EndpointShared>) {
    loop {
        let closed = shared.closed_ports.take().await;
        let connections = closed.into_iter().filter_map(|addr| shared.pool.get_unchecked(addr));
        // A firewall rejects the probes of UDP beside a connection over TCP.
        connections.filter(|it| !it.is_tcp()).for_each(|it| it.doubt());
    }
}

/// Starts the connection of a joining node. Joining nodes never occupy the handshakes of members.
/// They cost nothing until their address is proven.
fn accept_join_request(
    shared: &Arc<EndpointShared>,
    incoming: quinn::Incoming,
    proven: Option<SocketAddr>,
    tcp_tunnel: Option<PendingTcpTunnel>,
) {
    let config = shared.credentials().join.clone();
    let (Some(server), Some(config)) = (&shared.join_server, config) else {
        return incoming.refuse();
    };
    if proven.is_none() && incoming.may_retry() {
        // An error means that the address is already proven.
        let _ = incoming.retry();
        return;
    }

    let remote = canonical(proven.unwrap_or(incoming.remote_address()));
    let Some(permit) = server.permit(remote) else {
        shared.monitor.hit("joins");
        return incoming.refuse();
    };
    let shared = Arc::clone(shared);
    let executor = shared.executor.clone();
    executor.spawn(async move {
        if let Some(server) = &shared.join_server {
            server.serve(&shared.executor, incoming, remote, config, permit).await;
        }
        drop(tcp_tunnel);
    });
}

async fn accept_connection(
    shared: Arc<EndpointShared>,
    incoming: quinn::Incoming,
    handshake: HandshakePermit,
    tcp_tunnel: Option<PendingTcpTunnel>,
    connections: Arc<ConnectionSlots>,
) {
    let remote = tcp_tunnel.as_ref().map_or(canonical(incoming.remote_address()), |it| it.remote);
    let identity = Arc::clone(&shared.credentials().identity);
    let accepted = match shared.path_config(incoming.remote_address()) {
        Some(config) => incoming.accept_with(Arc::new(config)),
        None => incoming.accept(),
    };
    let connecting = match accepted {
        Ok(connecting) => connecting,
        Err(e) => return tracing::debug!(%remote, "connection attempt ended: {e}"),
    };
    let shaking = complete_handshake(&shared, connecting, remote);
    let (quic, welcomed) = match timeout(shared.options.limits.handshake_timeout, shaking).await {
        Ok(Ok(completed)) => completed,
        Ok(Err(e)) => return tracing::debug!(%remote, "handshake failed: {e}"),
        Err(_) => return tracing::debug!(%remote, "handshake timed out"),
    };
    drop(handshake);

    let chain = tls::peer_chain(&quic);
    let certificate =
        match PeerCertificate::new(chain, HandshakeSide::Dialling, Arc::clone(&identity)) {
            Ok(found) if found.peer().cluster == shared.cluster => found,
            Ok(_) | Err(_) => {
                let reason = b"the certificate does not identify a node of this cluster";
                return quic.close(REFUSED.into(), reason);
            }
        };
    let limits = &shared.options.limits;
    let connection = Connection::new(
        quic.clone(),
        certificate,
        false,
        limits,
        identity,
        shared.bulk.clone(),
        shared.executor.clone(),
    );

    let Ok(_held) = connections.of(connection.peer().role).try_acquire() else {
        shared.monitor.hit("connections");
        let reason = b"too many connections: raise limits.connections there";
        return quic.close(TOO_MANY_CONNECTIONS.into(), reason);
    };
    if let Some(tcp_tunnel) = tcp_tunnel {
        tcp_tunnel.attach(&connection, None);
    }
    match shared.connections.enter(&connection) {
        Ok(()) => {}
        Err(PeerRejection::Revoked) => {
            return quic.close(REVOKED.into(), b"revoked by the cluster's authority");
        }
        Err(PeerRejection::TooMany) => {
            shared.monitor.hit("connections_per_peer");
            let reason =
                b"too many connections from this node id: raise limits.connections_per_peer there, or give \
                           each program a certificate of its own";
            return quic.close(TOO_MANY_CONNECTIONS.into(), reason);
        }
    }

    let welcoming = async {
        match welcomed {
            Some(own) => Ok(own),
            None => welcome(&quic, &shared).await,
        }
    };
    let welcoming = timeout(shared.options.limits.handshake_timeout, welcoming);
    let own = match welcoming.await.unwrap_or(Err(quinn::ConnectionError::TimedOut)) {
        Ok(own) => own,
        Err(e) => {
            shared.connections.leave(&connection);
            return tracing::debug!(%remote, "connection lost before its first use: {e}");
        }
    };
    shared.executor.spawn(adopt(Arc::clone(&shared), remote, connection.clone(), own));
    serve_streams(shared, connection).await;
}

/// Waits until TLS has verified the peer. Also returns the stream of the welcome, if that has left
/// already.
///
/// In an undecided tunnel, the welcome leaves with the first answer, which saves the peer a round
/// trip. That peer has just issued both certificates, so it needs no confirmation of its own.
async fn complete_handshake(
    shared: &EndpointShared,
    connecting: quinn::Connecting,
    remote: SocketAddr,
) -> Result<(quinn::Connection, Option<quinn::SendStream>), quinn::ConnectionError> {
    let switch = shared.tunnels.as_ref().and_then(|tunnels| tunnels.switch(remote));
    if switch.is_none_or(|switch| switch.path() != DatagramPath::Undecided) {
        return Ok((connecting.await?, None));
    }
    let (quic, completion) = match connecting.into_0rtt() {
        Ok(early) => early,
        Err(connecting) => return Ok((connecting.await?, None)),
    };

    let own = welcome(&quic, shared).await?;
    // This also ends if the handshake fails.
    completion.await;
    match quic.close_reason() {
        Some(reason) => Err(reason),
        None => Ok((quic, Some(own))),
    }
}

/// Waits for the welcome of the dialling side. Then adds the connection to the pool, for calls in
/// the other direction.
async fn adopt(
    shared: Arc<EndpointShared>,
    remote: SocketAddr,
    connection: Connection,
    own: quinn::SendStream,
) {
    let hello = timeout(shared.options.limits.handshake_timeout, await_welcome(connection.quic()));
    let welcome = match hello.await {
        Ok(Ok(welcome)) => welcome,
        Ok(Err(quinn::ConnectionError::VersionMismatch)) => {
            return connection.close(&format!("the dialling node {RUNS_OLDER_VERSION}"));
        }
        Ok(Err(_)) | Err(_) => return connection.state().credit.stop_reports(),
    };
    welcome.apply(&shared, &connection, own);
    shared.pool.adopt(remote, &connection);
    if !connection.is_tcp() {
        shared.names.moved(connection.peer().node_id, remote);
    }
}

impl Dialer for EndpointShared {
    async fn dial(self: &Arc<Self>, addr: SocketAddr) -> Result<Connection, ConnectError> {
        let forward = self.forwards.lock().values().find(|forward| forward.alias == addr).cloned();
        match forward {
            Some(forward) => forwarding::dial(self, forward).await,
            None => self.connect(addr).await,
        }
    }

    async fn serve(self: Arc<Self>, connection: Connection) {
        let consensus = connection.carrying(StreamKind::Raft).clone();
        if consensus.id() != connection.id() {
            // The two connections end together.
            let shared = Arc::clone(&self);
            let first = connection.clone();
            self.executor.spawn(async move {
                tokio::select! {
                    () = first.closed() => {}
                    () = accept_streams(&shared, &consensus) => {}
                }
                [&first, &consensus].into_iter().for_each(|it| {
                    it.close(
                        "closing both the main connection and the Raft connection to this peer, \
                         because one of them has ended",
                    );
                });
                shared.connections.leave(&consensus);
            });
        }
        serve_streams(self, connection).await;
    }
}

/// Serves the connection that takes the place of `connection`, if another path is better. Boxed,
/// because it recurses.
fn replace(shared: Arc<EndpointShared>, connection: Connection) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if let Some(better) = paths::find_better(Arc::clone(&shared), connection.clone()).await {
            let addr = better.remote_addr();
            shared.pool.adopt(addr, &better);
            // Its streams fail now, and their owners find the new connection.
            if better.instance() != connection.instance() {
                connection.close("another process answers at this address");
            } else if better.is_tcp() {
                connection.close("UDP no longer gets through");
            }
            // The peer can have returned to UDP first. Both sides must then select the same
            // connection.
            let mut crossed = shared.connections.live();
            crossed
                .retain(|it| !better.is_tcp() && !it.state().dialled && it.remote_addr() == addr);
            if let Some(latest) = crossed
                .iter()
                .filter(|it| it.instance() == better.instance())
                .max_by_key(|it| it.state().opened)
            {
                shared.pool.adopt(addr, latest);
            }
            shared.serve(better).await;
        }
    })
}

/// Passes the streams of a connection to the acceptors, until the connection is closed.
async fn serve_streams(shared: Arc<EndpointShared>, connection: Connection) {
    let credit = Arc::clone(&connection.state().credit);
    shared.executor.spawn(async move { credit.share_link().await });

    // Only the member that has dialled knows whether consensus uses the second one of its TCP
    // connections.
    let can_have_twin = connection.is_tcp()
        && !connection.state().dialled
        && connection.peer().role == PeerRole::Member;
    if let Some(quiet) = shared.options.close_unused
        && !can_have_twin
    {
        shared.executor.spawn(connection.clone().close_when_unused(quiet, b"unused"));
    }
    if shared.connections.has_revocations() {
        shared.executor.spawn(send_revocations(Arc::clone(&shared), connection.clone()));
    }
    if shared.tcp.is_some() {
        shared.executor.spawn(replace(Arc::clone(&shared), connection.clone()));
    }
    accept_streams(&shared, &connection).await;
    shared.connections.leave(&connection);
    shared.pool.remove(&connection);
    connection.doubt_for_ever();
}

async fn accept_streams(shared: &Arc<EndpointShared>, connection: &Connection) {
    while let Ok(streams) = connection.quic().accept_bi().await {
        let (send, mut recv) = connection.wrap(streams, None);
        if !shared.arriving_calls.is_closed() {
            recv.arriving = Some(shared.arriving_calls.token());
        }
        let incoming = Incoming { send, recv, connection: connection.clone() };
        // quinn's limit of open streams also bounds the number of these tasks.
        shared.executor.spawn(deliver(Arc::clone(shared), incoming));
    }
}

async fn deliver(shared: Arc<EndpointShared>, mut incoming: Incoming) {
    let mut first = [0];
    let reading =
        timeout(shared.options.limits.stream_header_timeout, incoming.recv.read_exact(&mut first));
    let outcome = reading.await;
    if first[0] != StreamKind::Rpc as u8 {
        incoming.recv.mark_arrived();
    }

    let known = match outcome {
        // Boxed, so that the task of every other stream stays small.
        Ok(Ok(())) if first[0] >= FIRST_OWN_STREAM => {
            return Box::pin(serve_own(shared, first[0], incoming)).await;
        }
        Ok(Ok(())) => StreamKind::from_byte(first[0]),
        Ok(Err(_)) | Err(_) => None,
    };
    let Some((kind, queue)) =
        known.and_then(|kind| Some((kind, shared.accept_queues.queue(kind)?)))
    else {
        incoming.send.reset(REFUSED);
        return incoming.recv.stop(REFUSED);
    };
    if kind == StreamKind::Raft && incoming.connection.peer().role != PeerRole::Member {
        // Only members take part in consensus.
        incoming.send.reset(REFUSED);
        return incoming.recv.stop(REFUSED);
    }
    incoming.connection.set_kind(&mut incoming.send, &mut incoming.recv, kind);
    if let Err(e) = queue.send_timeout(incoming, shared.options.limits.stream_header_timeout).await
    {
        if matches!(e, mpsc::error::SendTimeoutError::Timeout(_)) {
            shared.monitor.hit("accept_queue");
        }
        let (mpsc::error::SendTimeoutError::Timeout(mut unwanted)
        | mpsc::error::SendTimeoutError::Closed(mut unwanted)) = e;
        unwanted.send.reset(REFUSED);
        unwanted.recv.stop(REFUSED);
    }
}

/// Serves a stream of the transport itself.
async fn serve_own(shared: Arc<EndpointShared>, first_byte: u8, incoming: Incoming) {
    let Incoming { mut send, mut recv, connection } = incoming;
    let role = connection.peer().role;
    // A client would otherwise dial addresses in its own network for any node that it calls.
    let is_member = shared.credentials().identity.role() == PeerRole::Member;
    match first_byte {
        REVOCATION_STREAM => receive_revocations(shared, send, recv, connection).await,
        PROBE_STREAM => {
            let outcome =
                timeout(shared.options.limits.stream_header_timeout, paths::echo(send, recv)).await;
            tracing::debug!(?outcome, "answered a probe of UDP");
        }
        bulk::FIRST_BYTE => bulk::receive(&shared.bulk, &connection, send, recv).await,
        RENEWAL_STREAM => renewals::receive(shared, send, recv, connection).await,
        FORWARD_STREAM if is_member && role.may_administer() => {
            forwarding::forward(&shared, send, recv).await;
        }
        FORWARDED_STREAM if is_member && role == PeerRole::Member => {
            forwarding::accept(&shared, send, recv).await;
        }
        TEMPORARY_PORT_STREAM => connection.state().has_temporary_port.store(true, Relaxed),
        _ => {
            send.reset(REFUSED);
            recv.stop(REFUSED);
        }
    }
}
