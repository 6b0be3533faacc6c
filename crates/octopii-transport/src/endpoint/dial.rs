//! Dials connections for the pool.

use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::shared::EndpointShared;
use super::tcp::PendingTcpTunnel;
use super::welcome::{PeerWelcome, await_welcome, welcome};
use crate::endpoint::connections::{PeerRejection, REVOKED};
use crate::identity::cluster_name;
use crate::identity::peer_certificate::{HandshakeSide, PeerCertificate};
use crate::identity::tls;
use crate::internal::Backoff;
use crate::socket::canonical;
use crate::socket::tcp::HEAD_START;
use crate::socket::temporary_port::TemporaryPort;
use crate::socket::tunnels::is_carried;
use crate::{ConnectError, Connection, PeerRole, StreamKind, Transport};

const TOO_MANY: &str = "this node has too many connections to that peer: raise \
                        limits.connections_per_peer on this node";

/// First byte of an empty stream, with which a client says that nobody can dial the port of its
/// connection.
pub(super) const TEMPORARY_PORT_STREAM: u8 = 0xf9;

/// Number of new ports from which a client dials one address. A balancer can select the same node
/// again.
const NEW_PORTS: usize = 4;

/// Further dials after a peer has closed a TCP connection before its handshake, as one at its limit
/// of handshakes does.
const TCP_REPEATS: u32 = 4;

/// The way of the datagrams of a handshake.
#[derive(Clone, Copy)]
enum DialRoute<'a> {
    /// The port of the endpoint, or the tunnel that the address has.
    Direct,
    Carrier(SocketAddr),
    TemporaryPort(&'a TemporaryPort),
}

/// A verified connection that the endpoint does not know yet. Dropping it closes the connection.
pub(super) struct DialledConnection {
    addr: SocketAddr,
    pub(super) connection: Connection,
    own: quinn::SendStream,
    welcome: PeerWelcome,
    tcp_tunnel: Option<PendingTcpTunnel>,
    port: Option<TemporaryPort>,
    consensus: Option<Box<Self>>,
}

impl DialledConnection {
    pub(super) fn instance(&self) -> u64 {
        self.welcome.instance
    }
}

impl EndpointShared {
    /// Connects over UDP, or else over TCP. A client without an answer also tries new ports.
    pub(super) async fn connect(&self, addr: SocketAddr) -> Result<Connection, ConnectError> {
        if let Some(reason) =
            self.quic.local_addr().ok().and_then(|local| other_family(local, addr))
            && !self.needs_other_socket(addr)
        {
            return Err(ConnectError::InvalidAddress { addr, reason });
        }
        let was_needed = self.tcp.as_ref().is_some_and(|tcp| tcp.was_needed.load(Relaxed));
        let head_start = if was_needed { Duration::ZERO } else { HEAD_START };
        let is_silence =
            |e: &_| matches!(e, ConnectError::NoTcp { .. } | ConnectError::Unreachable(_));
        let transport = self.transport(addr);
        let racing =
            transport.race(head_start, self.over_udp(addr), || self.over_tcp(addr), is_silence);
        let afresh = async {
            sleep(self.options.connect_timeout / 10).await;
            let is_tcp = transport == Transport::Tcp || transport == Transport::Auto && was_needed;
            self.dial_afresh(addr, is_tcp, None).await
        };
        let dialled = tokio::select! {
            biased;
            dialled = Box::pin(racing) => dialled?,
            Some(dialled) = Box::pin(afresh), if self.is_client.load(Relaxed) => dialled,
        };
        self.admit(dialled)
    }

    /// Dials the address of `connection` from new ports, until another process answers there.
    pub(super) async fn dial_other(&self, connection: &Connection) -> Option<DialledConnection> {
        if !self.is_client.load(Relaxed) || !connection.state().dialled {
            return None;
        }
        self.dial_afresh(connection.remote_addr(), connection.is_tcp(), connection.instance()).await
    }

    /// Dials from one new port after the other, without giving up the earlier ones. Skips the
    /// process `unwanted`.
    async fn dial_afresh(
        &self,
        addr: SocketAddr,
        is_tcp: bool,
        unwanted: Option<u64>,
    ) -> Option<DialledConnection> {
        let attempt = || async {
            let dialled =
                if is_tcp { self.over_tcp(addr).await } else { self.over_new_port(addr).await };
            let dialled =
                dialled.inspect_err(|e| tracing::debug!("a dial from a new port has failed: {e}"));
            dialled.ok().filter(|dialled| Some(dialled.instance()) != unwanted)
        };
        let mut attempts = FuturesUnordered::new();
        let mut pause = self.options.connect_timeout / 20;
        for _ in 0..NEW_PORTS {
            attempts.push(attempt());
            if let Ok(Some(Some(dialled))) = timeout(pause, attempts.next()).await {
                return Some(dialled);
            }
            pause = pause.saturating_mul(2);
        }
        attempts.filter_map(std::future::ready).next().await
    }

    /// Returns whether `addr` is out of reach for the socket of a client. That socket fits the
    /// addresses with which the client was created, but their cluster can name others.
    fn needs_other_socket(&self, addr: SocketAddr) -> bool {
        let is_out_of_reach = |local: SocketAddr| {
            other_family(local, addr).is_some()
                || local.ip().is_loopback() && !addr.ip().is_loopback()
        };
        self.is_client.load(Relaxed) && self.quic.local_addr().is_ok_and(is_out_of_reach)
    }

    pub(super) async fn over_udp(
        &self,
        addr: SocketAddr,
    ) -> Result<DialledConnection, ConnectError> {
        if self.needs_other_socket(addr) {
            return Box::pin(self.over_new_port(addr)).await;
        }
        let shaking =
            timeout(self.options.connect_timeout, self.handshake(addr, DialRoute::Direct));
        shaking.await.unwrap_or(Err(ConnectError::Unreachable(addr)))
    }

    async fn over_new_port(&self, addr: SocketAddr) -> Result<DialledConnection, ConnectError> {
        let failed = |reason: &dyn Display| ConnectError::InvalidAddress {
            addr,
            reason: reason.to_string(),
        };
        let tunnels = self.tunnels.as_ref().ok_or_else(|| failed(&"the network is simulated"))?;
        if addr.port() == 0 || addr.ip().is_unspecified() || is_carried(addr) {
            return Err(failed(&"it is not the address of a node"));
        }
        let buffer = self.options.profile().socket_buffer();
        let port =
            TemporaryPort::open(&self.executor, tunnels, addr, buffer).map_err(|e| failed(&e))?;
        let shaking = timeout(
            self.options.connect_timeout,
            self.handshake(addr, DialRoute::TemporaryPort(&port)),
        );
        let dialled = shaking.await.unwrap_or(Err(ConnectError::Unreachable(addr)))?;
        dialled.connection.state().behind_temporary_port.get_or_init(|| addr);
        Ok(DialledConnection { port: Some(port), ..dialled })
    }

    /// Connects to the peer at the other end of `tcp_tunnel`.
    pub(super) async fn over_tcp_tunnel(
        &self,
        mut tcp_tunnel: PendingTcpTunnel,
    ) -> Result<DialledConnection, ConnectError> {
        let addr = tcp_tunnel.remote;
        let dialled = tokio::select! {
            biased;
            dialled = self.handshake(addr, DialRoute::Carrier(tcp_tunnel.tunnel)) => dialled?,
            () = tcp_tunnel.verified.closed() => {
                let reason = "the connection was closed: the node is busy, a forwarded port has \
                              no node behind it, or the port is not Octopii's";
                return Err(ConnectError::NoTcp { addr, reason: reason.to_owned() });
            }
        };
        Ok(DialledConnection { tcp_tunnel: Some(tcp_tunnel), ..dialled })
    }

    pub(super) async fn over_tcp(
        &self,
        addr: SocketAddr,
    ) -> Result<DialledConnection, ConnectError> {
        let failed =
            |reason: &dyn Display| ConnectError::NoTcp { addr, reason: reason.to_string() };
        let tcp = self.tcp.as_ref().ok_or_else(|| failed(&"the network is simulated"))?;
        let mut own = self.quic.local_addr().map_err(|e| failed(&e))?;
        if self.needs_other_socket(addr) {
            own.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        // With `Auto`, the race with UDP repeats the dial.
        let repeats = if self.transport(addr) == Transport::Tcp { TCP_REPEATS } else { 0 };
        let backoff = Backoff::new(self.options.connect_timeout / 50, self.options.connect_timeout);
        let one = || async {
            let mut failures = 0;
            loop {
                let tcp_tunnel = tcp.dial(own, addr).await.map_err(|e| failed(&e.kind()))?;
                match self.over_tcp_tunnel(tcp_tunnel).await {
                    Err(ConnectError::NoTcp { .. }) if failures < repeats => failures += 1,
                    done => return done,
                }
                sleep(backoff.jittered(failures)).await;
            }
        };
        let both = async {
            let mut dialled = one().await?;
            if self.accept_queues.queue(StreamKind::Raft).is_some()
                && dialled.connection.peer().role == PeerRole::Member
            {
                // A balancer can lead the second connection to another node.
                let second = Some(one().await?).filter(|it| it.instance() == dialled.instance());
                dialled.consensus =
                    Some(Box::new(second.ok_or_else(|| failed(&"several nodes answer there"))?));
            }
            Ok(dialled)
        };
        timeout(self.options.connect_timeout, both)
            .await
            .unwrap_or_else(|_| Err(failed(&"timed out")))
    }

    /// Connects to the peer at `addr`.
    async fn handshake(
        &self,
        addr: SocketAddr,
        route: DialRoute<'_>,
    ) -> Result<DialledConnection, ConnectError> {
        let credentials = self.credentials();
        let mut config = credentials.client.clone();
        let via = match route {
            DialRoute::Direct => addr,
            DialRoute::Carrier(tunnel) => tunnel,
            DialRoute::TemporaryPort(port) => port.tunnel,
        };
        if let DialRoute::TemporaryPort(_) = route {
            config.transport_config(Arc::clone(&credentials.from_temporary_port));
        } else if let Some(for_path) = self.path_config(via) {
            config.transport_config(for_path.transport);
        }
        let connecting = self.quic.connect_with(config, via, &cluster_name(self.cluster)).map_err(
            |e| match e {
                quinn::ConnectError::EndpointStopping => ConnectError::EndpointClosed,
                other => ConnectError::InvalidAddress { addr, reason: other.to_string() },
            },
        )?;
        let admitted = async {
            let quic = connecting.await?;
            let own = welcome(&quic, self).await?;
            let welcome = await_welcome(&quic).await?;
            Ok((quic, own, welcome))
        };
        let (quic, own, welcome) = admitted.await.map_err(|e| connect_error(addr, &e))?;
        let identity = Arc::clone(&credentials.identity);
        let reason = match PeerCertificate::new(
            tls::peer_chain(&quic),
            HandshakeSide::Accepting,
            Arc::clone(&identity),
        ) {
            Ok(found) if found.peer().cluster == self.cluster => {
                let connection = Connection::new(
                    quic.clone(),
                    found,
                    true,
                    &self.options.limits,
                    identity,
                    self.bulk.clone(),
                    self.executor.clone(),
                );
                return Ok(DialledConnection {
                    addr,
                    connection,
                    own,
                    welcome,
                    tcp_tunnel: None,
                    port: None,
                    consensus: None,
                });
            }
            Ok(_) => "it belongs to another cluster".to_owned(),
            Err(e) => e.to_string(),
        };
        quic.close(0u32.into(), b"");
        Err(not_trusted(addr, reason))
    }

    /// Adds a connection to those of the endpoint. The caller must serve its streams.
    pub(super) fn admit(&self, dialled: DialledConnection) -> Result<Connection, ConnectError> {
        let DialledConnection { addr, connection, own, welcome, tcp_tunnel, port, consensus } =
            dialled;
        if !is_carried(addr) {
            self.tcp.iter().for_each(|tcp| tcp.was_needed.store(tcp_tunnel.is_some(), Relaxed));
        }
        if let Some(port) = port {
            self.executor.spawn(keep_open(port, connection.clone()));
        }
        let consensus = consensus.map(|second| self.admit(*second)).transpose()?;
        if let Some(tcp_tunnel) = tcp_tunnel {
            tcp_tunnel.attach(&connection, consensus.clone());
        }
        let error = match self.connections.enter(&connection) {
            Ok(()) => {
                welcome.apply(self, &connection, own);
                return Ok(connection);
            }
            Err(PeerRejection::Revoked) => not_trusted(addr, "it is revoked"),
            Err(PeerRejection::TooMany) => {
                ConnectError::Refused { addr, reason: TOO_MANY.to_owned() }
            }
        };
        for connection in consensus.iter().chain([&connection]) {
            connection.close("");
            self.connections.leave(connection);
        }
        Err(error)
    }
}

/// Tells the peer that the port is temporary, and closes it after its connection.
async fn keep_open(port: TemporaryPort, connection: Connection) {
    let telling = async { connection.open_own(TEMPORARY_PORT_STREAM).await?.0.finish() };
    if let Err(e) = telling.await {
        tracing::debug!("cannot tell the peer that this port is temporary: {e}");
    }
    connection.closed().await;
    drop(port);
}

/// Returns why a socket on `local` cannot reach `remote`, if their address families differ. Only
/// `[::]` has both.
pub(super) fn other_family(local: SocketAddr, remote: SocketAddr) -> Option<String> {
    let family = |addr| if canonical(addr).is_ipv4() { "IPv4" } else { "IPv6" };
    let own = family(local);
    let other = family(remote);
    let has_both = local.is_ipv6() && local.ip().is_unspecified();
    (own != other && !has_both).then(|| {
        format!(
            "it is an {other} address, but this node is bound to the {own} address {local}: use one address family on both nodes, \
             or bind [::] for both families"
        )
    })
}

/// QUIC transmits a TLS alert as the error code 0x100 + alert (RFC 9001, section 4.8).
const NO_APPLICATION_PROTOCOL: u64 = 0x100 + 120;
const CERTIFICATE_EXPIRED: u64 = 0x100 + 45;

fn not_trusted(addr: SocketAddr, reason: impl Into<String>) -> ConnectError {
    ConnectError::NotTrusted { addr, reason: reason.into(), claims_revocation: false }
}

fn connect_error(addr: SocketAddr, e: &quinn::ConnectionError) -> ConnectError {
    let code = match e {
        quinn::ConnectionError::TransportError(e) => Some(u64::from(e.code)),
        quinn::ConnectionError::ConnectionClosed(close) => Some(u64::from(close.error_code)),
        quinn::ConnectionError::ApplicationClosed(close) if close.error_code == REVOKED.into() => {
            let reason = "the certificate of this node is revoked".to_owned();
            return ConnectError::NotTrusted { addr, reason, claims_revocation: true };
        }
        _ => None,
    };
    match (e, code) {
        (_, Some(NO_APPLICATION_PROTOCOL)) | (quinn::ConnectionError::VersionMismatch, _) => {
            ConnectError::WireVersion(addr)
        }
        (quinn::ConnectionError::ConnectionClosed(_), Some(CERTIFICATE_EXPIRED)) => not_trusted(
            addr,
            "the certificate of this node has expired, or is not valid yet by the peer's clock",
        ),
        (_, Some(code)) if (0x100..0x200).contains(&code) => not_trusted(addr, e.to_string()),
        (quinn::ConnectionError::TimedOut, _) => ConnectError::Unreachable(addr),
        (quinn::ConnectionError::LocallyClosed, _) => ConnectError::EndpointClosed,
        _ => ConnectError::Refused { addr, reason: e.to_string() },
    }
}
