//! Client side of the join protocol.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use octopii_macros::compile_once;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, RootCertStore};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::message::{MAX_RESPONSE, read_response, request, statement};
use super::secret::JoinSecret;
use super::{ALPN, JoinRefusal, JoinToken, MARK, binding};
use crate::connection::stream;
use crate::identity::tls;
use crate::identity::{cluster_name, named_cluster, peer_identity};
use crate::socket::SocketAdapter;
use crate::socket::pipe::Pipe;
use crate::socket::tcp::{HEAD_START, LINGER, TunnelStream};
use crate::{
    CertificateHash, Executor, Identity, IdentityError, IssuedCertificate, NodeKey, PeerRole,
    RecvStream, SendStream, StreamError, Transport,
};

/// Error of [`join()`](crate::join()).
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No answer in time. The token is still valid for the same key.
    #[error(
        "no answer from {0}: check that the issuing node runs there, and that the firewall \
         permits UDP. If the node runs with --tcp, the firewall can permit TCP instead"
    )]
    Unreachable(String),
    /// The node does not issue certificates, or is overloaded.
    #[error(
        "{0} accepts no join requests: start that node with the authority's key (--authority). If \
         it already has the key, it is overloaded: try again"
    )]
    Closed(String),
    /// The node has no member certificate of the authority in the token. This side disclosed no
    /// secret.
    #[error(
        "{0} does not belong to the cluster of the join token: check the address and the token"
    )]
    NotTrusted(String),
    /// The issuing node refused the request.
    #[error(transparent)]
    Refused(JoinRefusal),
    /// The connection was lost during the request. If the token has been used, it remains valid for
    /// the same key.
    #[error("lost the connection to {address} ({reason}): join again with the same token")]
    Lost {
        /// Address of the issuing node.
        address: String,
        /// Cause of the loss.
        reason: String,
    },
    /// The certificate does not match the token, or comes from another authority. The token may
    /// have been used.
    #[error(
        "the issued certificate does not match the join token: the member at this address may not \
         be the node that created the token; inform the operator of the cluster"
    )]
    UnexpectedCertificate,
    /// The key cannot sign.
    #[error(transparent)]
    Identity(IdentityError),
    /// The runtime is shutting down.
    #[error("the runtime is shutting down")]
    ShuttingDown,
}

/// The parts of a join token or a ticket that both sides verify, and the way to its issuer.
#[derive(Clone)]
pub(super) struct Invitation {
    pub(super) secret: JoinSecret,
    pub(super) authority: AuthorityPin,
    pub(super) transport: Transport,
}

/// Start of the hash of an authority's certificate. Join tokens contain the whole hash, tickets 16
/// bytes.
#[derive(Debug, Clone)]
pub(super) struct AuthorityPin(pub(super) Vec<u8>);

impl AuthorityPin {
    pub(super) fn matches(&self, certificate: &CertificateDer<'_>) -> bool {
        CertificateHash::of(certificate).0.starts_with(&self.0)
    }
}

/// Exchanges a join token for an identity. Asks the nodes in the token, one after the other.
///
/// The private key stays on this machine. The node that answers must have a member certificate of
/// the authority that the token pins. It receives no secret, only signatures that are valid on this
/// connection. The new certificate must come from the same authority, which must also have signed
/// the list of authorities beside it.
///
/// If a response is lost, `join` repeats the request with the same key. The issuing node then sends
/// the same certificate again.
///
/// Not cancel-safe: after a dropped call, the token may have been used. It then remains valid for
/// the same key only. To be able to repeat the call, store the key first (see [`NodeKey::to_pem`]).
pub async fn join(
    executor: &Executor,
    token: &JoinToken,
    key: NodeKey,
    timeout: Duration,
) -> Result<Identity, JoinError> {
    join_over(Transport::Auto, executor, token, key, timeout).await
}

/// Like [`join()`], with a choice of the transport.
#[compile_once]
pub async fn join_over(
    transport: Transport,
    executor: &Executor,
    token: &JoinToken,
    key: NodeKey,
    timeout: Duration,
) -> Result<Identity, JoinError> {
    let token = token.clone();
    let own = executor.clone();
    let joining = async move { join_on(transport, &own, &token, key, timeout).await };
    executor.run(joining).await.unwrap_or(Err(JoinError::ShuttingDown))
}

async fn join_on(
    transport: Transport,
    executor: &Executor,
    token: &JoinToken,
    key: NodeKey,
    limit: Duration,
) -> Result<Identity, JoinError> {
    let end = Executor::after(Instant::now(), limit);
    let mut last = JoinError::Unreachable("no address".to_owned());
    let authority = AuthorityPin(token.authority().0.to_vec());
    let invitation = Invitation { secret: token.secret.clone(), authority, transport };

    // The second round repeats requests with a lost response.
    let tries = token.addresses().iter().chain(token.addresses());
    let total = token.addresses().len() * 2;
    for (i, address) in tries.enumerate() {
        let left = end.saturating_duration_since(Instant::now());
        // Leaves time for the remaining attempts.
        let turn = Instant::now() + left / u32::try_from(total - i).unwrap_or(u32::MAX);
        let round = i / token.addresses().len();
        let request = || request_from_host(executor, &invitation, &key, address, round);
        match find_issuer(request, address, turn).await {
            Ok(certified) => return check_issued(token, key, certified),
            Err(e @ (JoinError::NotTrusted(_) | JoinError::Refused(_))) => return Err(e),
            Err(e) => last = e,
        }
    }
    Err(last)
}

/// Any member can answer a request, so the new certificate must also come from the pinned
/// authority.
fn check_issued(
    token: &JoinToken,
    key: NodeKey,
    certified: IssuedCertificate,
) -> Result<Identity, JoinError> {
    let identity = key
        .into_identity(certified, &token.authority())
        .map_err(|_| JoinError::UnexpectedCertificate)?;
    if identity.cluster() != token.cluster() || identity.role() != token.role() {
        return Err(JoinError::UnexpectedCertificate);
    }
    Ok(identity)
}

/// Repeats a request that a node without the authority has refused, or that gets no answer, until
/// `end`. Each request comes from a new port, so a balancer can lead it to another node. All have
/// the same key, and so get the same certificate.
async fn find_issuer<F: Future<Output = Result<IssuedCertificate, JoinError>>>(
    request: impl Fn() -> F,
    address: &str,
    end: Instant,
) -> Result<IssuedCertificate, JoinError> {
    let mut last = JoinError::Unreachable(address.to_owned());
    let mut requests = FuturesUnordered::new();
    let mut tries = 0;
    let mut dead_ends = 0;
    while Instant::now() < end {
        if tries < BALANCED_TRIES {
            tries += 1;
            requests.push(request());
        }

        let ask_again = end.min(Instant::now() + ASK_AGAIN);
        match timeout_at(ask_again, requests.next()).await {
            Ok(Some(Err(closed @ JoinError::Closed(_)))) => last = closed,
            // A balancer can have led this request to a dead node, and another one to the issuing
            // node.
            Ok(Some(Err(unreachable @ JoinError::Unreachable(_)))) => {
                dead_ends += 1;
                let has_answer = matches!(last, JoinError::Closed(_));
                if dead_ends > DEAD_ENDS && !has_answer {
                    return Err(unreachable);
                }
            }
            Ok(Some(answer)) => return answer,
            Ok(None) => break,
            Err(_) => {}
        }
    }
    Err(last)
}

/// Requests in one round that may find no node, before any node has answered at the address.
const DEAD_ENDS: usize = 4;

/// Time without an answer after which a further request begins. The earlier ones go on.
const ASK_AGAIN: Duration = Duration::from_secs(2);

/// Requests to one address in one round. In both rounds, a random choice among five nodes misses
/// the issuing one in fewer than one of a million joins.
const BALANCED_TRIES: usize = 32;

async fn request_from_host(
    executor: &Executor,
    invitation: &Invitation,
    key: &NodeKey,
    address: &str,
    round: usize,
) -> Result<IssuedCertificate, JoinError> {
    let unreachable = || JoinError::Unreachable(address.to_owned());
    // Each attempt looks the name up again, because its address can change.
    let mut found: Vec<SocketAddr> = match address.parse() {
        Ok(addr) => vec![addr],
        Err(_) => {
            let name = address.to_owned();
            let found = executor.blocking(move || name.to_socket_addrs()).await;
            found.map_err(|_| unreachable())?.take(8).collect()
        }
    };
    // Each round tries one address: IPv4 first, and IPv6 in the second round.
    found.sort_by_key(|to| to.is_ipv6() != (round > 0));
    let to = *found.first().ok_or_else(unreachable)?;
    request_certificate(executor, invitation, key, to, address).await
}

/// Requests a certificate from the node at `to`. Errors contain its name `address`.
pub(super) async fn request_certificate(
    executor: &Executor,
    invitation: &Invitation,
    key: &NodeKey,
    to: SocketAddr,
    address: &str,
) -> Result<IssuedCertificate, JoinError> {
    let unreachable = || JoinError::Unreachable(address.to_owned());
    let local: SocketAddr = if to.is_ipv6() { ([0u16; 8], 0).into() } else { ([0u8; 4], 0).into() };

    let config = quinn::EndpointConfig::default;
    let runtime = || Arc::new(executor.clone());
    let udp = async {
        let socket = std::net::UdpSocket::bind(local);
        let endpoint =
            socket.and_then(|socket| quinn::Endpoint::new(config(), None, socket, runtime()));
        request_through(endpoint, invitation, key, to, address).await
    };
    let tcp = || async {
        let stream = TunnelStream::dial(local, to).await.map_err(|_| unreachable())?;
        let pipe = Arc::new(Pipe::default());
        let moving = stream.carry(&pipe, |_| true);
        let socket = Arc::new(SocketAdapter(Arc::<Pipe>::clone(&pipe)));
        let endpoint = quinn::Endpoint::new_with_abstract_socket(config(), None, socket, runtime());
        tokio::select! {
            answer = request_through(endpoint, invitation, key, Pipe::PEER, address) => answer,
            // The answer can be on its way through QUIC.
            () = moving.then(|_| sleep(LINGER)) => Err(unreachable()),
        }
    };

    // Both requests can arrive. They have the same key, and so get the same certificate.
    let is_unreachable = |e: &JoinError| matches!(e, JoinError::Unreachable(_));
    Box::pin(invitation.transport.race(HEAD_START, udp, tcp, is_unreachable)).await
}

/// Makes one request through a new `endpoint`, and closes the endpoint.
async fn request_through(
    endpoint: io::Result<quinn::Endpoint>,
    invitation: &Invitation,
    key: &NodeKey,
    to: SocketAddr,
    address: &str,
) -> Result<IssuedCertificate, JoinError> {
    let unreachable = || JoinError::Unreachable(address.to_owned());
    let endpoint = endpoint.map_err(|_| unreachable())?;
    let config = client_config(invitation.authority.clone())?;
    let connecting = endpoint.connect_with(config, to, SERVER_NAME).map_err(|_| unreachable())?;
    let connection = connecting.await.map_err(|e| connect_error(address, &e))?;

    let answer = exchange(&invitation.secret, key, &connection, address).await;

    connection.close(0u32.into(), b"");
    endpoint.close(0u32.into(), b"");
    // Gives the close time to reach the issuing node. If it is lost, that node waits for its idle
    // timeout.
    let _ = timeout(Duration::from_millis(200), endpoint.wait_idle()).await;
    answer
}

async fn exchange(
    secret: &JoinSecret,
    key: &NodeKey,
    connection: &quinn::Connection,
    address: &str,
) -> Result<IssuedCertificate, JoinError> {
    let lost =
        |e: StreamError| JoinError::Lost { address: address.to_owned(), reason: e.to_string() };
    let binding = binding(connection).ok_or_else(|| JoinError::Lost {
        address: address.to_owned(),
        reason: "no keying material".into(),
    })?;
    let signature = key
        .sign(&statement(&binding, &secret.verifier(), &key.public()))
        .map_err(JoinError::Identity)?;

    let (send, recv) = connection.open_bi().await.map_err(|e| lost(stream::lost(&e)))?;
    let mut send = SendStream::new(send);
    let mut recv = RecvStream::new(recv);
    send.write_frame(&request(secret, &key.public(), &signature, &binding)).await.map_err(lost)?;
    send.finish().map_err(lost)?;

    let frame = recv.read_frame(MAX_RESPONSE).await.map_err(lost)?.unwrap_or_default();
    match read_response(&frame) {
        Some(outcome) => outcome.map_err(JoinError::Refused),
        None => {
            Err(JoinError::Lost { address: address.to_owned(), reason: "invalid response".into() })
        }
    }
}

/// Name in the first message of the connection. The server ignores it, because it has one
/// certificate only.
const SERVER_NAME: &str = "join.octopii.internal";

fn client_config(authority: AuthorityPin) -> Result<quinn::ClientConfig, JoinError> {
    let unusable = |e: String| JoinError::Identity(IdentityError::Unusable(e));
    let mut config = rustls::ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| unusable(e.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(tls::ServerVerifier(PinnedAuthority(authority))))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    let crypto = QuicClientConfig::try_from(config).map_err(|e| unusable(e.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.initial_dst_cid_provider(Arc::new(|| {
        let mut id = [0; 20];
        id[..MARK.len()].copy_from_slice(&MARK);
        rand::fill(&mut id[MARK.len()..]);
        quinn_proto::ConnectionId::new(&id)
    }));
    Ok(config)
}

fn connect_error(address: &str, e: &quinn::ConnectionError) -> JoinError {
    let is_tls_alert = |code| (0x100..0x200).contains(&u64::from(code));
    match e {
        quinn::ConnectionError::TransportError(found) if is_tls_alert(found.code) => {
            JoinError::NotTrusted(address.to_owned())
        }
        quinn::ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn_proto::TransportErrorCode::CONNECTION_REFUSED
                || is_tls_alert(close.error_code) =>
        {
            JoinError::Closed(address.to_owned())
        }
        _ => JoinError::Unreachable(address.to_owned()),
    }
}

/// Accepts servers with a member certificate of the pinned authority.
#[derive(Debug)]
struct PinnedAuthority(AuthorityPin);

impl tls::CheckChain for PinnedAuthority {
    fn check_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let pinned = intermediates.iter().find(|shown| self.0.matches(shown));
        let pinned = pinned.ok_or(CertificateError::UnknownIssuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(pinned.clone().into_owned())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), tls::provider())
                .build()
                .map_err(|_| CertificateError::UnknownIssuer)?;

        let cluster = named_cluster(pinned).map_err(|_| CertificateError::UnknownIssuer)?;
        let name = ServerName::try_from(cluster_name(cluster))
            .map_err(|_| CertificateError::UnknownIssuer)?;
        let verified = verifier.verify_server_cert(end_entity, &[], &name, &[], now)?;

        // Clients and operators have certificates of this authority too, but do not issue any.
        match peer_identity(end_entity) {
            Ok(peer) if peer.role == PeerRole::Member => Ok(verified),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }
}
