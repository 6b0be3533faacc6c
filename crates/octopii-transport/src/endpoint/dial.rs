//! Dials connections for the pool.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::timeout;

use super::shared::Shared;
use super::tcp::Carrier;
use super::welcome::{Welcome, await_welcome, welcome};
use crate::endpoint::connections::{PeerRejection, REVOKED};
use crate::identity::cluster_name;
use crate::identity::tls;
use crate::socket::canonical;
use crate::socket::tcp::HEAD_START;
use crate::{ConnectError, Connection, PeerRole, StreamKind};

const TOO_MANY: &str = "this node has too many connections to it: raise limits.connections_per_peer here";

/// A verified connection that the endpoint does not know yet. Dropping it closes the connection.
pub(super) struct Dialled {
    addr: SocketAddr,
    pub(super) connection: Connection,
    own: quinn::SendStream,
    welcome: Welcome,
    carrier: Option<Carrier>,
    consensus: Option<Box<Self>>,
}

impl Dialled {
    pub(super) fn instance(&self) -> u64 {
        self.welcome.instance
    }
}

impl Shared {
    /// Connects over UDP, or else over TCP.
    pub(super) async fn connect(&self, addr: SocketAddr) -> Result<Connection, ConnectError> {
        if let Some(reason) = self.quic.local_addr().ok().and_then(|local| other_family(local, addr)) {
            return Err(ConnectError::InvalidAddress { addr, reason });
        }
        let was_needed = self.tcp.as_ref().is_some_and(|tcp| tcp.was_needed.load(Relaxed));
        let head_start = if was_needed { Duration::ZERO } else { HEAD_START };
        let is_silence = |e: &_| matches!(e, ConnectError::NoTcp { .. });
        let racing =
            self.transport(addr).race(head_start, self.over_udp(addr), || self.over_tcp(addr), is_silence);
        self.admit(Box::pin(racing).await?)
    }

    pub(super) async fn over_udp(&self, addr: SocketAddr) -> Result<Dialled, ConnectError> {
        let shaking = timeout(self.options.connect_timeout, self.handshake(addr, addr));
        shaking.await.unwrap_or(Err(ConnectError::Unreachable(addr)))
    }

    pub(super) async fn over_tcp(&self, addr: SocketAddr) -> Result<Dialled, ConnectError> {
        let failed = |reason: &dyn Display| ConnectError::NoTcp { addr, reason: reason.to_string() };
        let tcp = self.tcp.as_ref().ok_or_else(|| failed(&"the network is simulated"))?;
        let own = self.quic.local_addr().map_err(|e| failed(&e))?;
        let one = || async {
            let mut carrier = tcp.dial(own, addr).await.map_err(|e| failed(&e.kind()))?;
            let dialled = tokio::select! {
                biased;
                dialled = self.handshake(addr, carrier.tunnel) => dialled?,
                () = carrier.verified.closed() => return Err(failed(&"the connection was closed, or is not Octopii's")),
            };
            Ok(Dialled { carrier: Some(carrier), ..dialled })
        };
        let both = async {
            let mut dialled = one().await?;
            if self.dispatch.queue(StreamKind::Raft).is_some()
                && dialled.connection.peer().role == PeerRole::Member
            {
                // A balancer can lead the second connection to another node.
                let second = Some(one().await?).filter(|it| it.instance() == dialled.instance());
                dialled.consensus =
                    Some(Box::new(second.ok_or_else(|| failed(&"several nodes answer there"))?));
            }
            Ok(dialled)
        };
        timeout(self.options.connect_timeout, both).await.unwrap_or_else(|_| Err(failed(&"timed out")))
    }

    /// Connects to the peer at `addr`, with datagrams to `via`.
    async fn handshake(&self, addr: SocketAddr, via: SocketAddr) -> Result<Dialled, ConnectError> {
        let credentials = self.credentials();
        let mut config = credentials.client.clone();
        if self.has_tunnel(via) {
            config.transport_config(Arc::clone(&self.credentials().in_tunnel.transport));
        }
        let connecting =
            self.quic.connect_with(config, via, &cluster_name(self.cluster)).map_err(|e| match e {
                quinn::ConnectError::EndpointStopping => ConnectError::EndpointClosed,
                other => ConnectError::InvalidAddress { addr, reason: other.to_string() },
            })?;
        let admitted = async {
            let quic = connecting.await?;
            let own = welcome(&quic, self).await?;
            let welcome = await_welcome(&quic).await?;
            Ok((quic, own, welcome))
        };
        let (quic, own, welcome) = admitted.await.map_err(|e| connect_error(addr, &e))?;
        let reason = match tls::peer(&quic, &self.credentials().identity) {
            Ok(found) if found.identity.cluster == self.cluster => {
                let identity = Arc::clone(&credentials.identity);
                let connection = Connection::new(
                    quic.clone(),
                    found,
                    true,
                    &self.options.limits,
                    identity,
                    self.bulk.clone(),
                );
                return Ok(Dialled { addr, connection, own, welcome, carrier: None, consensus: None });
            }
            Ok(_) => "it belongs to another cluster".to_owned(),
            Err(e) => e.to_string(),
        };
        quic.close(0u32.into(), b"");
        Err(ConnectError::NotTrusted { addr, reason })
    }

    /// Adds a connection to those of the endpoint. The caller must serve its streams.
    pub(super) fn admit(&self, dialled: Dialled) -> Result<Connection, ConnectError> {
        let Dialled { addr, connection, own, welcome, carrier, consensus } = dialled;
        self.tcp.iter().for_each(|tcp| tcp.was_needed.store(carrier.is_some(), Relaxed));
        let consensus = consensus.map(|second| self.admit(*second)).transpose()?;
        if let Some(carrier) = carrier {
            carrier.attach(&connection, consensus.clone());
        }
        let error = match self.connections.enter(&connection) {
            Ok(()) => {
                welcome.apply(self, &connection, own);
                return Ok(connection);
            }
            Err(PeerRejection::Revoked) => {
                ConnectError::NotTrusted { addr, reason: "it is revoked".to_owned() }
            }
            Err(PeerRejection::TooMany) => ConnectError::Refused { addr, reason: TOO_MANY.to_owned() },
        };
        for connection in consensus.iter().chain([&connection]) {
            connection.close("");
            self.connections.leave(connection);
        }
        Err(error)
    }
}

/// Returns why a socket on `local` cannot reach `remote`, if their address families differ. Only `[::]` has both.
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

fn connect_error(addr: SocketAddr, e: &quinn::ConnectionError) -> ConnectError {
    let code = match e {
        quinn::ConnectionError::TransportError(e) => Some(u64::from(e.code)),
        quinn::ConnectionError::ConnectionClosed(close) => Some(u64::from(close.error_code)),
        quinn::ConnectionError::ApplicationClosed(close) if close.error_code == REVOKED.into() => {
            return ConnectError::NotTrusted { addr, reason: ConnectError::REVOKED.to_owned() };
        }
        _ => None,
    };
    match (e, code) {
        (_, Some(NO_APPLICATION_PROTOCOL)) | (quinn::ConnectionError::VersionMismatch, _) => {
            ConnectError::WireVersion(addr)
        }
        (quinn::ConnectionError::ConnectionClosed(_), Some(CERTIFICATE_EXPIRED)) => {
            let reason = "the certificate of this node has expired, or is not valid yet by the peer's clock"
                .to_owned();
            ConnectError::NotTrusted { addr, reason }
        }
        (_, Some(code)) if (0x100..0x200).contains(&code) => {
            ConnectError::NotTrusted { addr, reason: e.to_string() }
        }
        (quinn::ConnectionError::TimedOut, _) => ConnectError::Unreachable(addr),
        (quinn::ConnectionError::LocallyClosed, _) => ConnectError::EndpointClosed,
        _ => ConnectError::Refused { addr, reason: e.to_string() },
    }
}
