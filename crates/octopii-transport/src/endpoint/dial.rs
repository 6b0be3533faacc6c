//! Dials connections for the pool.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::time::timeout;

use super::accept::serve_streams;
use super::shared::Shared;
use super::welcome::{await_welcome, welcome};
use crate::endpoint::connections::{PeerRejection, REVOKED};
use crate::identity::cluster_name;
use crate::identity::tls;
use crate::pool::Dialer;
use crate::socket::canonical;
use crate::{ConnectError, Connection};

const TOO_MANY: &str = "this node has too many connections to it: raise limits.connections_per_peer here";

impl Dialer for Shared {
    async fn dial(&self, addr: SocketAddr) -> Result<Connection, ConnectError> {
        if let Some(reason) = self.quic.local_addr().ok().and_then(|local| other_family(local, addr)) {
            return Err(ConnectError::InvalidAddress { addr, reason });
        }
        let mut config = self.credentials().client.clone();
        if self.has_tunnel(addr) {
            config.transport_config(Arc::clone(&self.credentials().in_tunnel.transport));
        }
        let connecting =
            self.quic.connect_with(config, addr, &cluster_name(self.cluster)).map_err(|e| match e {
                quinn::ConnectError::EndpointStopping => ConnectError::EndpointClosed,
                other => ConnectError::InvalidAddress { addr, reason: other.to_string() },
            })?;
        let admitted = async {
            let quic = connecting.await?;
            let own = welcome(&quic, self).await?;
            let welcome = await_welcome(&quic).await?;
            Ok((quic, own, welcome))
        };
        let (quic, own, welcome) = match timeout(self.options.connect_timeout, admitted).await {
            Ok(Ok(admitted)) => admitted,
            Ok(Err(e)) => return Err(connect_error(addr, &e)),
            Err(_) => return Err(ConnectError::Unreachable(addr)),
        };
        let not_trusted = |reason: &str| ConnectError::NotTrusted { addr, reason: reason.to_owned() };
        let error = match tls::peer(&quic, &self.credentials().identity) {
            Ok(found) if found.0.cluster == self.cluster => {
                let connection = Connection::new(quic.clone(), found, true, &self.options.limits);
                match self.connections.enter(&connection) {
                    Ok(()) => {
                        welcome.apply(self, &connection, own);
                        return Ok(connection);
                    }
                    Err(PeerRejection::Revoked) => not_trusted("it is revoked"),
                    Err(PeerRejection::TooMany) => {
                        ConnectError::Refused { addr, reason: TOO_MANY.to_owned() }
                    }
                }
            }
            Ok(_) => not_trusted("it belongs to another cluster"),
            Err(e) => not_trusted(&e.to_string()),
        };
        quic.close(0u32.into(), b"");
        Err(error)
    }

    async fn serve(self: Arc<Self>, connection: Connection) {
        serve_streams(self, connection).await;
    }
}

/// Returns why a socket on `local` cannot reach `remote`, if their address families differ. Only `[::]` has both.
pub(super) fn other_family(local: SocketAddr, remote: SocketAddr) -> Option<String> {
    let family = |addr| if canonical(addr).is_ipv4() { "IPv4" } else { "IPv6" };
    let (own, other) = (family(local), family(remote));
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
            let reason = "the certificate of this node is revoked".to_owned();
            return ConnectError::NotTrusted { addr, reason };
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
