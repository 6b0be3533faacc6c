//! Server side of the join protocol. Joining nodes have no certificate, so their connections have
//! separate, strict limits.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::QuicServerConfig;
use quinn::{TransportConfig, VarInt};
use tokio::time::timeout;

use super::message::{REQUEST, read_request, response};
use super::{ALPN, JoinRefusal, MARK, TokenVerifier, binding};
use crate::identity::tls;
use crate::socket::handshake_limiter::{HandshakeLimiter, HandshakePermit};
use crate::work_class::WorkClass;
use crate::{Executor, Identity, IdentityError, IssuedCertificate, RecvStream, SendStream};

/// Decides about join requests and issues certificates. Belongs on nodes with the key of the
/// authority.
pub trait Admission: Send + Sync + fmt::Debug + 'static {
    /// Marks the join token as used and issues a certificate for the applicant's key.
    ///
    /// The implementation must make the use of the token durable before it returns a certificate.
    /// If the same key asks again with the same token, it should return the certificate again: the
    /// response may have been lost.
    ///
    /// The endpoint calls this outside the async threads, so it may block. Calls for several
    /// applicants run at once.
    fn admit(&self, applicant: &Applicant) -> Result<IssuedCertificate, JoinRefusal>;
}

/// A node that requests a certificate. It has proven that it holds the secret of the token and the
/// private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applicant {
    /// Identifies the join token.
    pub token: TokenVerifier,
    /// Public key to certify.
    pub public_key: [u8; 32],
    /// Address of the applicant.
    pub remote: SocketAddr,
}

/// Serves joining nodes, with separate TLS settings, a limit of concurrent requests and little
/// memory for each.
#[derive(Debug)]
pub(crate) struct JoinServer {
    admission: Arc<dyn Admission>,
    limiter: Arc<HandshakeLimiter>,
    /// Timeout for a whole request, including the handshake.
    timeout: Duration,
}

/// Maximum number of unread bytes from a joining node. Its request fits.
const WINDOW: u32 = 1024;

impl JoinServer {
    /// Creates a server for at most `joins` concurrent requests.
    pub(crate) fn new(admission: Arc<dyn Admission>, joins: usize, timeout: Duration) -> Self {
        Self { admission, limiter: HandshakeLimiter::new(joins), timeout }
    }

    /// Returns the configuration for connections of joining nodes.
    pub(crate) fn config(
        identity: &Identity,
        timeout: Duration,
        mtu: u16,
    ) -> Result<Arc<quinn::ServerConfig>, IdentityError> {
        let unusable = |e: rustls::Error| IdentityError::Unusable(e.to_string());
        // The joining node has only the hash of the authority's certificate, so the chain includes
        // the certificate.
        let chain = identity.chain().into_iter().chain(identity.roots().iter().cloned()).collect();
        let mut tls = rustls::ServerConfig::builder_with_provider(tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable)?
            .with_no_client_auth()
            .with_single_cert(chain, identity.key())
            .map_err(unusable)?;
        tls.alpn_protocols = vec![ALPN.to_vec()];
        tls.send_tls13_tickets = 0;
        let crypto =
            QuicServerConfig::try_from(tls).map_err(|e| IdentityError::Unusable(e.to_string()))?;

        let idle_timeout =
            timeout.try_into().unwrap_or(quinn::IdleTimeout::from(VarInt::from_u32(5_000)));
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(1u32.into())
            .max_concurrent_uni_streams(0u32.into())
            .datagram_receive_buffer_size(None)
            .stream_receive_window(WINDOW.into())
            .receive_window(WINDOW.into())
            .send_window(64 << 10)
            .initial_mtu(mtu.min(1200))
            .mtu_discovery_config(None)
            .max_idle_timeout(Some(idle_timeout));

        let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
        config.transport_config(Arc::new(transport));
        Ok(Arc::new(config))
    }

    /// Takes a permit for a joining node with a proven address, if one is free.
    pub(crate) fn permit(&self, from: SocketAddr) -> Option<HandshakePermit> {
        self.limiter.try_acquire(Some(from))
    }

    /// Answers the request of one joining node, within the timeout. Holds `permit` until the
    /// connection is closed, and the admission has returned.
    pub(crate) async fn serve(
        &self,
        executor: &Executor,
        incoming: quinn::Incoming,
        remote: SocketAddr,
        config: Arc<quinn::ServerConfig>,
        permit: HandshakePermit,
    ) {
        let connecting = match incoming.accept_with(config) {
            Ok(connecting) => connecting,
            Err(e) => return tracing::debug!(%remote, "cannot accept a join request: {e}"),
        };

        let permit = Arc::new(permit);
        let executor = executor.for_class(WorkClass::Control).holding(&permit);
        let mut open = None;
        let conversation = async {
            let connection = connecting.await.map_err(|e| e.to_string())?;
            open = Some(connection.clone());
            self.answer(&executor, &connection, remote).await
        };
        match timeout(self.timeout, conversation).await {
            Ok(Ok(Ok(()))) => tracing::info!(%remote, "issued a certificate to a joining node"),
            Ok(Ok(Err(refusal))) => tracing::info!(%remote, "refused a join request: {refusal}"),
            Ok(Err(reason)) => tracing::debug!(%remote, "a join request failed: {reason}"),
            Err(_) => tracing::debug!(%remote, "a join request timed out"),
        }

        if let Some(connection) = open {
            connection.close(0u32.into(), b"");
        }
        drop(permit);
    }

    async fn answer(
        &self,
        executor: &Executor,
        connection: &quinn::Connection,
        remote: SocketAddr,
    ) -> Result<Result<(), JoinRefusal>, String> {
        let (send, recv) = connection.accept_bi().await.map_err(|e| e.to_string())?;
        let mut send = SendStream::new(send);
        let mut recv = RecvStream::new(recv);
        let frame = recv.read_frame(REQUEST).await.map_err(|e| e.to_string())?.unwrap_or_default();

        let binding = binding(connection).ok_or("no keying material")?;
        let outcome = match read_request(&frame, &binding) {
            Some(request) => {
                let admission = Arc::clone(&self.admission);
                let applicant =
                    Applicant { token: request.token, public_key: request.public_key, remote };
                executor.blocking(move || admission.admit(&applicant)).await
            }
            None => Err(JoinRefusal::Unknown),
        };

        send.write_frame(&response(&outcome)).await.map_err(|e| e.to_string())?;
        send.finish().map_err(|e| e.to_string())?;
        // The joining node closes the connection after it has read the response. An earlier close
        // by this side could discard the response.
        connection.closed().await;
        Ok(outcome.map(drop))
    }
}

/// Returns whether a connection attempt comes from a joining node. Checks the connection id in its
/// first packet.
pub(crate) fn is_join_request(incoming: &quinn::Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(&MARK)
}
