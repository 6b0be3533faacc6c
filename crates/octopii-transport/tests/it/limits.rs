//! Limits on the resources that one peer can use. The peer is a plain quinn client.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, loopback, simulated};
use octopii_transport::{
    ClusterAuthority, ConnectError, Endpoint, EndpointOptions, Identity, Limits, PeerRole,
    StreamError, StreamKind,
};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::bare_quic::client_at;
use crate::{endpoint, endpoint_with};

/// Returns the certificate of a member, its trusted root and its key, as types of rustls.
fn parts(
    identity: &Identity,
) -> (CertificateDer<'static>, rustls::RootCertStore, PrivateKeyDer<'static>) {
    let pem = identity.to_pem();
    let mut found = CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap);
    let node = found.next().unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(found.next().unwrap()).unwrap();
    (node, roots, PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap())
}

#[expect(deprecated, reason = "rustls prefers aws-lc, and we use ring")]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns a plain QUIC client with the certificate of a member.
pub(crate) fn bare_client(identity: &Identity) -> quinn::Endpoint {
    bare_client_at(1, identity)
}

fn bare_client_at(host: u8, identity: &Identity) -> quinn::Endpoint {
    let (node, roots, key) = parts(identity);
    let mut tls = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![node], key)
        .unwrap();
    tls.alpn_protocols = vec![b"octopii/1".to_vec()];
    let mut client = client_at(host);
    client.set_default_client_config(quinn::ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(tls).unwrap(),
    )));
    client
}

pub(crate) async fn dial(
    client: &quinn::Endpoint,
    to: SocketAddr,
    authority: &ClusterAuthority,
) -> quinn::Connection {
    client.connect(to, &format!("{}.octopii.internal", authority.cluster())).unwrap().await.unwrap()
}

fn limited(authority: &ClusterAuthority, limits: Limits) -> Endpoint {
    endpoint_with(authority, 1, EndpointOptions { limits, ..EndpointOptions::default() })
}

#[simulated]
async fn the_welcome_contains_the_instance() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let client = bare_client(&authority.issue(2).unwrap());
    let connection = dial(&client, a.local_addr(), &authority).await;
    let mut welcome = connection.accept_uni().await.unwrap();
    let (mut said, mut repeated) = ([0; 13], [0; 13]);
    welcome.read_exact(&mut said).await.unwrap();
    assert_eq!((said[0], &said[9..]), (1, &1664u32.to_le_bytes()[..]));
    let again = dial(&client, a.local_addr(), &authority).await;
    again.accept_uni().await.unwrap().read_exact(&mut repeated).await.unwrap();
    assert_eq!(repeated, said);
    // The dialling side can open only one unidirectional stream, for its welcome.
    let _first = connection.open_uni().await.unwrap();
    let second = tokio::time::timeout(Duration::from_millis(100), connection.open_uni()).await;
    assert!(second.is_err(), "the limit is one unidirectional stream");
}

#[simulated]
async fn a_dialling_peer_with_a_short_welcome_is_told_to_upgrade() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let client = bare_client(&authority.issue(2).unwrap());
    let connection = dial(&client, a.local_addr(), &authority).await;
    let mut welcome = connection.open_uni().await.unwrap();
    welcome.write_all(&[1; 9]).await.unwrap();
    welcome.finish().unwrap();
    let reason = connection.closed().await.to_string();
    assert!(reason.contains("upgrade it, to 0.1.6 first"), "{reason}");
}

#[tokio::test]
async fn an_unknown_or_short_welcome_is_a_version_error() {
    dial_with_welcome(&[2]).await;
    dial_with_welcome(&[1; 9]).await;
}

async fn dial_with_welcome(bytes: &'static [u8]) {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let (node, roots, key) = parts(&authority.issue(2).unwrap());
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![node], key)
        .unwrap();
    tls.alpn_protocols = vec![b"octopii/1".to_vec()];
    let config =
        quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls).unwrap()));
    let server = quinn::Endpoint::server(config, "127.0.0.1:0".parse().unwrap()).unwrap();
    let to = server.local_addr().unwrap();
    let answering = tokio::spawn(async move {
        let connection = server.accept().await.unwrap().await.unwrap();
        let mut welcome = connection.open_uni().await.unwrap();
        welcome.write_all(bytes).await.unwrap();
        welcome.finish().unwrap();
        connection.closed().await;
    });
    let error = a.connect(to).await.unwrap_err();
    assert!(matches!(error, ConnectError::WireVersion(at) if at == to), "{error}");
    assert!(error.to_string().contains("upgrade it, to 0.1.6 first"), "{error}");
    answering.await.unwrap();
}

#[simulated]
async fn streams_without_a_kind_time_out() {
    let authority = ClusterAuthority::generate().unwrap();
    // A timeout above the default shows that the setting applies.
    let stream_header_timeout = Limits::default().stream_header_timeout + Duration::from_secs(1);
    let begun = tokio::time::Instant::now();
    let limits = Limits { stream_header_timeout, ..Limits::default() };
    let a = limited(&authority, limits);
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let client = bare_client(&authority.issue(2).unwrap());
    let connection = dial(&client, a.local_addr(), &authority).await;
    // Nothing is ever sent on the first stream. The second one makes the peer create both.
    let (_silent, mut answer) = connection.open_bi().await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&[StreamKind::Rpc as u8]).await.unwrap();
    assert!(acceptor.accept().await.is_some());
    let error = tokio::time::timeout(DEADLINE, answer.read_to_end(10))
        .await
        .expect("the stream is refused")
        .unwrap_err();
    assert!(begun.elapsed() >= stream_header_timeout);
    assert!(
        matches!(&error, quinn::ReadToEndError::Read(quinn::ReadError::Reset(code)) if *code == 1u32.into())
    );
}

#[simulated]
async fn streams_beyond_the_accept_queue_are_refused() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits = Limits {
        accept_queue: 2,
        stream_header_timeout: Duration::from_millis(200),
        ..Limits::default()
    };
    let (a, b) = (limited(&authority, limits), endpoint(&authority, 2));
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let connection = b.connect(a.local_addr()).await.unwrap();
    let mut streams = Vec::new();
    for _ in 0..5 {
        streams.push(connection.open(StreamKind::Rpc).await.unwrap());
    }
    let mut refused = 0;
    for (_send, recv) in &mut streams {
        if let Ok(result) =
            tokio::time::timeout(Duration::from_millis(600), recv.read_frame(10)).await
        {
            assert_eq!(result, Err(StreamError::Reset(1)));
            refused += 1;
        }
    }
    assert_eq!(refused, 3);
    for _ in 0..2 {
        assert!(acceptor.accept().await.is_some());
    }
}

#[tokio::test]
async fn connections_beyond_the_limit_are_refused() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = limited(&authority, Limits { connections: 2, ..Limits::default() });
    let peers: Vec<_> = (2..5).map(|node| endpoint(&authority, node)).collect();
    let first = peers[0].connect(a.local_addr()).await.unwrap();
    peers[1].connect(a.local_addr()).await.unwrap();
    let error = peers[2].connect(a.local_addr()).await.unwrap_err();
    assert!(matches!(&error, ConnectError::Refused { .. }), "{error}");
    assert!(error.to_string().contains("too many connections"), "{error}");
    first.close("makes room");
    eventually("the place is free", async || peers[2].connect(a.local_addr()).await).await;
}

/// Starts a handshake from 127.0.0.`host` for each of `hosts`, and lets them all arrive.
///
/// The clients get no answer, so they never finish. Only with `pass_retry` do they get the retry
/// packet, with which they prove their address.
async fn stall_handshakes(
    authority: &ClusterAuthority,
    server: &Endpoint,
    hosts: &[u8],
    pass_retry: bool,
) -> Vec<quinn::Connecting> {
    let identity = authority.issue(2).unwrap();
    let name = format!("{}.octopii.internal", authority.cluster());
    let mut clients = Vec::new();
    let mut stalled = Vec::new();
    for host in hosts {
        let client = bare_client_at(*host, &identity);
        clients.push(client.local_addr().unwrap());
        stalled.push(client.connect(server.local_addr(), &name).unwrap());
    }

    loopback::drop_where(move |_, to, datagram| {
        let is_retry = datagram[0] & 0xf0 == 0xf0;
        clients.contains(&to) && !(pass_retry && is_retry)
    });
    tokio::time::sleep(Duration::from_millis(300)).await;
    stalled
}

#[simulated]
async fn half_open_handshakes_are_capped_and_time_out() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits =
        Limits { handshakes: 4, handshake_timeout: Duration::from_secs(2), ..Limits::default() };
    let a = limited(&authority, limits);
    // The clients use several addresses, because one address gets only a share of the places.
    let stalled = stall_handshakes(&authority, &a, &[2, 3, 4, 5].repeat(2), true).await;
    assert_eq!(a.open_connections(), 4);

    // Without an answer, the clients keep dialling, and would take every place that becomes free.
    let b = endpoint(&authority, 3);
    let honest = b.local_addr();
    loopback::drop_where(move |from, to, _| from != honest && to != honest);
    let begun = tokio::time::Instant::now();
    b.connect(a.local_addr()).await.expect("the dial waits for a free place");
    assert!(begun.elapsed() > Duration::from_secs(1), "the dial has exceeded the limit");
    drop(stalled);
}

/// Attackers can forge addresses. Unproven addresses get a quarter of the places, and the rest
/// stays free for real peers.
#[simulated]
async fn unproven_addresses_do_not_block_real_peers() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = limited(&authority, Limits { handshakes: 4, ..Limits::default() });
    let stalled = stall_handshakes(&authority, &a, &[1; 8], false).await;
    assert_eq!(a.open_connections(), 1);
    endpoint(&authority, 3).connect(a.local_addr()).await.unwrap();
    drop(stalled);
}

/// An attacker with one real address takes as many places as it can get.
#[simulated]
async fn one_address_does_not_block_others() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits =
        Limits { handshakes: 8, handshake_timeout: Duration::from_secs(60), ..Limits::default() };
    let a = limited(&authority, limits);
    let stalled = stall_handshakes(&authority, &a, &[2; 16], true).await;
    // Two places before the address must be proven, then a quarter of all.
    assert_eq!(a.open_connections(), 4);
    endpoint(&authority, 3).connect(a.local_addr()).await.unwrap();
    drop(stalled);
}

#[simulated]
async fn clients_do_not_take_the_connections_of_members() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = limited(&authority, Limits { connections: 1, ..Limits::default() });
    let clients = [2, 3].map(|id| crate::bind(&authority.issue_as(id, PeerRole::Client).unwrap()));
    let _first = clients[0].connect(a.local_addr()).await.unwrap();
    clients[1].connect(a.local_addr()).await.unwrap_err();
    endpoint(&authority, 4).connect(a.local_addr()).await.unwrap();
}
