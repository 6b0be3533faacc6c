//! Connections: dialling, reconnecting, and identification of peers by their certificates.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, seeds, simulated};
use octopii_transport::{
    BindError, ClusterAuthority, ConnectError, Endpoint, EndpointOptions, Executor, StreamKind,
};

use crate::bare_quic::simulated_socket;
use crate::ports::free_addresses;
use crate::{bind_with, endpoint, endpoint_with, patient, silent_socket};

/// Options with a port that no other test takes, and an idle timeout that cannot end a wait of a
/// test.
fn lasting() -> EndpointOptions {
    patient(EndpointOptions { bind: free_addresses(1)[0], ..EndpointOptions::default() })
}

#[tokio::test]
async fn concurrent_callers_and_the_peer_share_one_connection() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut at_a = a.acceptor(StreamKind::Rpc).unwrap();
    let calls: Vec<_> = (0..50)
        .map(|_| {
            let (a, to) = (a.clone(), b.local_addr());
            tokio::spawn(async move { a.connect(to).await.unwrap() })
        })
        .collect();
    for call in calls {
        call.await.unwrap();
    }
    assert_eq!(a.open_connections(), 1);

    // b has not dialled, but reaches a at its listening address.
    eventually("the peer has the connection", async || b.open_connections() > 0).await;
    let back = b.connect(a.local_addr()).await.unwrap();
    let (_send, _recv) = back.open(StreamKind::Rpc).await.unwrap();
    assert_eq!(at_a.accept().await.unwrap().connection.peer().node_id, 2);
}

#[tokio::test]
async fn a_restarted_peer_is_reconnected_at_once() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let b = endpoint(&authority, 2);
    let addr = b.local_addr();
    let first = a.connect(addr).await.unwrap();
    let back = b.connect(a.local_addr()).await.unwrap();
    let _held = (back.open(StreamKind::Rpc).await.unwrap(), back, b.clone());
    b.close(Duration::from_secs(1)).await;
    first.closed().await;
    // The port is free although a connection, a stream and another handle still exist.
    let options = EndpointOptions { bind: addr, ..EndpointOptions::default() };
    let again = bind_with(&authority.issue(2).unwrap(), options);
    let second = a.connect(addr).await.unwrap();
    assert!(!second.is_closed() && again.local_addr() == addr);
}

/// Stops the tasks of a peer before they can send anything. Returns after its threads have ended.
fn kill(threads: tokio::runtime::Runtime) {
    std::thread::spawn(move || drop(threads)).join().unwrap();
}

/// A killed peer cannot close its connections. After it restarts and dials, calls to it must use
/// the new connection at once. The old one stays silent until its idle timeout.
#[tokio::test]
async fn a_crashed_peer_is_reached_on_its_next_connection() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let old_threads =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let b = Endpoint::bind(
        &Executor::new(old_threads.handle().clone()),
        &authority.issue(2).unwrap(),
        lasting(),
    )
    .unwrap();
    let addr = b.local_addr();
    b.connect(a.local_addr()).await.unwrap();
    let old = a.connect(addr).await.unwrap();
    kill(old_threads);
    drop(b);
    eventually("the port is free", async || UdpSocket::bind(addr).is_ok()).await;
    let again = endpoint_with(&authority, 2, EndpointOptions { bind: addr, ..Default::default() });
    let mut acceptor = again.acceptor(StreamKind::Rpc).unwrap();
    again.connect(a.local_addr()).await.unwrap();
    assert!(!old.is_closed(), "the old connection has already ended, so this test checks nothing");
    let (_send, _recv) = a.connect(addr).await.unwrap().open(StreamKind::Rpc).await.unwrap();
    let reached = tokio::time::timeout(DEADLINE, acceptor.accept()).await;
    assert!(reached.expect("the new connection is used").is_some());
}

/// A restarted peer may have no reason to dial, for example a server. It answers packets on an old
/// connection with a stateless reset. Callers on this connection then fail at once instead of
/// waiting for the idle timeout.
#[tokio::test]
async fn a_restarted_peer_resets_the_old_connection() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let identity = authority.issue(2).unwrap();
    // Tests connections dialled by either side.
    for peer_dials in [false, true] {
        let old_threads = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let executor = Executor::new(old_threads.handle().clone());
        let b = Endpoint::bind(&executor, &identity, lasting()).unwrap();
        let addr = b.local_addr();
        let _acceptor = b.acceptor(StreamKind::Rpc).unwrap();
        if peer_dials {
            b.connect(a.local_addr()).await.unwrap();
        }
        let old = a.connect(addr).await.unwrap();
        let (mut send, mut recv) = old.open(StreamKind::Rpc).await.unwrap();
        kill(old_threads);
        drop(b);
        eventually("the port is free", async || UdpSocket::bind(addr).is_ok()).await;
        assert!(
            !old.is_closed(),
            "the old connection has already ended, so this test checks nothing"
        );
        let options = EndpointOptions { bind: addr, ..EndpointOptions::default() };
        let _again = bind_with(&identity, options);
        // Fails if the restarted peer has already answered a retransmission.
        let _ = send.write_frame(b"are you there?").await;
        let answer = tokio::time::timeout(DEADLINE, recv.read_frame(100)).await;
        answer
            .expect("the old connection is reset")
            .expect_err("the peer no longer has this connection");
        assert!(!a.connect(addr).await.unwrap().is_closed());
    }
}

#[simulated]
async fn an_unreachable_peer_is_an_error_within_the_timeout() {
    let authority = ClusterAuthority::generate().unwrap();
    let options = EndpointOptions {
        connect_timeout: Duration::from_millis(300),
        ..EndpointOptions::default()
    };
    let a = endpoint_with(&authority, 1, options);
    let silent = silent_socket();
    let addr = silent.local_addr().unwrap();
    let error = a.connect(addr).await.unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable(at) if at == addr), "{error}");
    let error = a.connect(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap_err();
    assert!(matches!(error, ConnectError::InvalidAddress { .. }), "{error}");
}

#[tokio::test]
async fn node_ids_come_from_certificates() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let error = a.connect_to(3, b.local_addr()).await.unwrap_err();
    assert!(matches!(error, ConnectError::WrongNode { expected: 3, found: 2, .. }), "{error}");
    a.connect_to(2, b.local_addr()).await.unwrap();
}

#[tokio::test]
async fn a_port_in_use_is_named_in_the_error() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let options = EndpointOptions { bind: a.local_addr(), ..EndpointOptions::default() };
    let identity = authority.issue(2).unwrap();
    let error = Endpoint::bind(a.executor(), &identity, options).unwrap_err();
    assert!(matches!(error, BindError::AddressInUse(addr) if addr == a.local_addr()), "{error}");
}

#[tokio::test]
async fn a_closed_endpoint_returns_an_error() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    a.close(Duration::from_secs(1)).await;
    a.close(Duration::from_secs(1)).await;
    assert!(matches!(a.connect(b.local_addr()).await, Err(ConnectError::EndpointClosed)));
}

#[tokio::test]
async fn acceptors_end_with_the_endpoint() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let b = endpoint(&authority, 2);
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let waiting = tokio::spawn(async move { acceptor.accept().await.is_none() });
    b.connect(a.local_addr()).await.unwrap();
    a.close(Duration::from_secs(1)).await;
    let ended = tokio::time::timeout(DEADLINE, waiting).await;
    assert!(ended.expect("waits for streams on a closed endpoint").unwrap());
}

/// Acceptors and background tasks do not keep the port open.
#[tokio::test]
async fn the_last_handle_frees_the_port() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let b = endpoint(&authority, 2);
    let addr = a.local_addr();
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    a.connect(b.local_addr()).await.unwrap();
    let _stream = b.connect(addr).await.unwrap().open(StreamKind::Rpc).await.unwrap();
    drop(acceptor.accept().await.unwrap());
    drop(a);
    eventually("the port is free", async || UdpSocket::bind(addr).is_ok()).await;
}

/// A socket for both families reports an IPv4 peer by its mapped IPv6 address.
#[tokio::test]
async fn an_ipv4_peer_has_one_address_at_a_dual_stack_endpoint() {
    let authority = ClusterAuthority::generate().unwrap();
    let options =
        EndpointOptions { bind: SocketAddr::from(([0u16; 8], 0)), ..EndpointOptions::default() };
    let (a, b) = (endpoint_with(&authority, 1, options), endpoint(&authority, 2));
    b.connect(SocketAddr::from(([127, 0, 0, 1], a.local_addr().port()))).await.unwrap();
    eventually("the peer is known by its IPv4 address", async || {
        a.cached_connection(&b.local_addr().into())
    })
    .await;
    let back = a.connect(b.local_addr()).await.unwrap();
    assert_eq!(a.open_connections(), 1, "the endpoint dialled a second connection");
    assert_eq!(back.remote_addr(), b.local_addr());
}

/// A peer can change its address, for example after a restart of its router. Its connection and
/// streams continue.
///
/// This needs virtual time: quinn returns to the old address if it cannot validate the new one
/// within three probe timeouts, and a busy machine can pause a test for longer.
#[simulated]
async fn a_connection_survives_an_address_change() {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint(&authority, 1);
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let client = crate::limits::bare_client(&authority.issue(2).unwrap());
    let connection = crate::limits::dial(&client, a.local_addr(), &authority).await;
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&[StreamKind::Rpc as u8, 1, 0, 0, 0, 7]).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    assert_eq!(incoming.recv.read_frame(10).await.unwrap().unwrap(), &[7][..]);
    let before = incoming.connection.remote_addr();
    client.rebind_abstract(simulated_socket("127.0.0.2:0".parse().unwrap())).unwrap();
    send.write_all(&[1, 0, 0, 0, 8]).await.unwrap();
    assert_eq!(incoming.recv.read_frame(10).await.unwrap().unwrap(), &[8][..]);
    assert_ne!(incoming.connection.remote_addr(), before);
    incoming.send.write_frame(&[9]).await.unwrap();
    let mut answer = [0; 5];
    recv.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer, [1, 0, 0, 0, 9]);
    // quinn has a new congestion controller, which must grant the writes.
    let mut long_answer = vec![0; 500_000];
    let sending = incoming.send.write_chunk(vec![9; long_answer.len()].into());
    let answering = async { tokio::join!(sending, recv.read_exact(&mut long_answer)) };
    let (sent, read) = tokio::time::timeout(Duration::from_millis(500), answering).await.unwrap();
    sent.unwrap();
    read.unwrap();
    // The statistics show the new address.
    assert_eq!(a.connections()[0].remote, incoming.connection.remote_addr());
}

/// A dial that starts before the peer does waits for its next retransmission. The peer's own dial
/// succeeds earlier.
#[simulated]
async fn an_incoming_connection_ends_a_pending_dial() {
    let authority = ClusterAuthority::generate().unwrap();
    let options =
        EndpointOptions { connect_timeout: Duration::from_secs(2), ..EndpointOptions::default() };
    let a = endpoint_with(&authority, 1, options);
    let silent = silent_socket();
    let addr = silent.local_addr().unwrap();
    let waiting = {
        let a = a.clone();
        tokio::spawn(async move { a.connect(addr).await })
    };
    // quinn sends first packets after 0, 0.3, 0.9 and 2.1 s. A socket that is bound now receives
    // none for more than a second.
    tokio::time::sleep(Duration::from_millis(1000)).await;
    drop(silent);
    let options = EndpointOptions { bind: addr, ..EndpointOptions::default() };
    let b = endpoint_with(&authority, 2, options);
    b.connect(a.local_addr()).await.unwrap();
    assert_eq!(waiting.await.unwrap().expect("there is a connection").peer().node_id, 2);
    // The later failure of the dial does not remove the connection.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    let at_once = tokio::time::timeout(Duration::ZERO, a.connect(addr)).await;
    at_once.expect("the connection is still known").unwrap();
}

#[simulated]
async fn an_incoming_connection_ends_the_backoff() {
    let (ours, theirs) =
        (ClusterAuthority::generate().unwrap(), ClusterAuthority::generate().unwrap());
    let (a, stranger) = (endpoint(&ours, 1), endpoint(&theirs, 2));
    let addr = stranger.local_addr();
    // These dials fail at once. After six failures, the next dial is at least 0.8 s away.
    for _ in 0..6 {
        a.connect(addr).await.unwrap_err();
    }
    let waiting = {
        let a = a.clone();
        tokio::spawn(async move {
            let begun = tokio::time::Instant::now();
            a.connect(addr).await.map(|_| begun.elapsed())
        })
    };
    tokio::time::sleep(Duration::from_millis(10)).await;
    stranger.close(Duration::ZERO).await;
    drop(stranger);
    let b = endpoint_with(&ours, 2, EndpointOptions { bind: addr, ..Default::default() });
    b.connect(a.local_addr()).await.unwrap();
    let waited = waiting.await.unwrap().unwrap();
    assert!(waited < Duration::from_millis(700), "waited for {waited:?}");
    assert_eq!(a.connections().len(), 1, "dialled a second connection");
}

/// Regression test: on a new connection, an MTU probe filled the congestion window and blocked the
/// close. The peer had to wait for its idle timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn close_reaches_peers_of_new_connections() {
    let authority = ClusterAuthority::generate().unwrap();
    let step = if seeds::is_soak() { 1 } else { 4 };
    for pause in (0..100).step_by(step) {
        let a = endpoint(&authority, 1);
        let b = endpoint(&authority, 2);
        let mut acceptor = b.acceptor(StreamKind::Message).unwrap();
        let connection = a.connect(b.local_addr()).await.unwrap();
        let (mut send, _recv) = connection.open(StreamKind::Message).await.unwrap();
        send.write_frame(b"question").await.unwrap();
        let mut incoming = acceptor.accept().await.unwrap();
        incoming.recv.read_frame(100).await.unwrap();
        // This falls between the MTU probes. The answer is still unsent when the endpoint closes.
        tokio::time::sleep(Duration::from_micros(20 * pause)).await;
        incoming.send.write_frame(b"answer").await.unwrap();
        drop((incoming, acceptor, b));
        tokio::time::timeout(DEADLINE, connection.closed())
            .await
            .expect("the peer receives the close");
    }
}
