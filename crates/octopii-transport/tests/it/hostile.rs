//! Peers without a valid certificate get no access, and lengths from the network reserve no memory.

use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transport::{ClusterAuthority, EndpointOptions, Limits, StreamError, StreamKind};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::bare_quic::client_at;
use crate::{endpoint, endpoint_with};

#[simulated]
async fn a_node_of_another_cluster_gets_no_stream() {
    let (ours, theirs) =
        (ClusterAuthority::generate().unwrap(), ClusterAuthority::generate().unwrap());
    let (a, stranger) = (endpoint(&ours, 1), endpoint(&theirs, 1));
    let mut acceptors: Vec<_> = StreamKind::ALL.iter().map(|k| a.acceptor(*k).unwrap()).collect();

    // The node of the other cluster refuses this node.
    let error = a.connect(stranger.local_addr()).await.unwrap_err();
    assert!(error.to_string().contains("not a member of this cluster"), "{error}");
    // This node refuses the node of the other cluster.
    let error = stranger.connect(a.local_addr()).await.unwrap_err();
    assert!(error.to_string().contains("not a member of this cluster"), "{error}");
    for acceptor in &mut acceptors {
        let nothing = tokio::time::timeout(Duration::from_millis(50), acceptor.accept()).await;
        assert!(nothing.is_err(), "the acceptor received a stream of an unverified peer");
    }
    // quinn keeps a closed connection for a few round trips to answer late packets.
    eventually("no connection is left", async || a.open_connections() == 0).await;
}

/// The client has the certificate of the authority, which is not secret, but no certificate of its
/// own.
#[simulated]
#[expect(deprecated, reason = "rustls prefers aws-lc, and we use ring")]
async fn a_client_without_a_certificate_gets_no_stream() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let mut acceptors: Vec<_> = StreamKind::ALL.iter().map(|k| a.acceptor(*k).unwrap()).collect();
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(authority.to_pem().as_bytes()) {
        roots.add(certificate.unwrap()).unwrap();
    }
    let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ))
    .with_protocol_versions(&[&rustls::version::TLS13])
    .unwrap()
    .with_root_certificates(roots)
    .with_no_client_auth();
    tls.alpn_protocols = vec![b"octopii/1".to_vec()];
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let client = client_at(1);
    let name = format!("{}.octopii.internal", authority.cluster());
    let connection = client.connect_with(config, a.local_addr(), &name).unwrap().await.unwrap();
    // The client considers itself connected, and opens streams of all kinds at once.
    for kind in StreamKind::ALL {
        if let Ok((mut send, _recv)) = connection.open_bi().await {
            let _ = send.write_all(&[kind as u8, 1, 0, 0, 0, 7]).await;
        }
    }
    let reason = connection.closed().await.to_string();
    assert!(reason.contains("peer sent no certificates"), "{reason}");
    for acceptor in &mut acceptors {
        let nothing = tokio::time::timeout(Duration::from_millis(50), acceptor.accept()).await;
        assert!(nothing.is_err(), "the acceptor received a stream of an unverified peer");
    }
}

#[tokio::test]
async fn garbage_and_half_open_handshakes_do_not_block_peers() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits = Limits { handshakes: 8, ..Limits::default() };
    let a = endpoint_with(&authority, 1, EndpointOptions { limits, ..EndpointOptions::default() });
    let b = endpoint(&authority, 2);
    let mut acceptor = a.acceptor(StreamKind::Message).unwrap();

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let noise: Vec<u8> =
        (0..3200u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    for round in 0..2_000 {
        // Random bytes, and packets that start like a QUIC handshake but never continue.
        let mut junk = noise[round..][..1200].to_vec();
        if round % 2 == 0 {
            junk[..6].copy_from_slice(&[0xc0, 0, 0, 0, 1, 8]);
        }
        socket.send_to(&junk, a.local_addr()).unwrap();
    }
    let connection = b.connect(a.local_addr()).await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Message).await.unwrap();
    send.write_frame(b"still here").await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    assert_eq!(incoming.recv.read_frame(100).await.unwrap().unwrap(), &b"still here"[..]);
    assert_eq!(a.open_connections(), 1, "garbage opened a connection");
}

#[tokio::test]
async fn an_oversized_frame_is_refused_before_it_is_read() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptor = b.acceptor(StreamKind::Rpc).unwrap();
    let (mut send, _recv) =
        a.connect(b.local_addr()).await.unwrap().open(StreamKind::Rpc).await.unwrap();
    // Announces 4 GiB, but sends ten bytes.
    send.write_all(&u32::MAX.to_le_bytes()).await.unwrap();
    send.write_all(&[0; 10]).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    let error = incoming.recv.read_frame(1 << 20).await.unwrap_err();
    assert_eq!(error, StreamError::FrameTooLarge { len: u64::from(u32::MAX), limit: 1 << 20 });
}
