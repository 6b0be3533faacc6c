//! The connection pool: simultaneous dials, unused connections, host names, and statistics of
//! peers.

use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, loopback, simulated};
use octopii_transport::{
    Address, ClusterAuthority, ConnectError, Connection, Endpoint, EndpointOptions, Health,
    Profile, StreamKind,
};

use crate::names::Hosts;
use crate::{endpoint, endpoint_with, silent_socket};

/// Returns every frame on every stream to its sender.
fn echo(endpoint: &Endpoint) {
    let mut acceptor = endpoint.acceptor(StreamKind::Rpc).unwrap();
    tokio::spawn(async move {
        while let Some(mut incoming) = acceptor.accept().await {
            tokio::spawn(async move {
                while let Ok(Some(frame)) = incoming.recv.read_frame(1 << 20).await {
                    if incoming.send.write_frame(&frame).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
}

/// Both endpoints dial each other at the same time, and use their connections while one of them is
/// being replaced.
async fn cross(a: &Endpoint, b: &Endpoint) {
    let (from_a, from_b) = tokio::join!(a.connect(b.local_addr()), b.connect(a.local_addr()));
    let connections: [Connection; 2] = [from_a.unwrap(), from_b.unwrap()];
    let crossed = a.open_connections().max(b.open_connections());
    assert_eq!(crossed, 2, "no simultaneous dials, so this test checks nothing");
    let mut streams = Vec::new();
    for connection in &connections {
        streams.push(connection.open(StreamKind::Rpc).await.unwrap());
    }
    for round in 0..40u32 {
        for (send, recv) in &mut streams {
            send.write_frame(&round.to_le_bytes()).await.expect("open streams continue");
            assert_eq!(
                recv.read_frame(10).await.unwrap().as_deref(),
                Some(&round.to_le_bytes()[..])
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    drop(streams);
    eventually("one connection", async || a.open_connections() == 1 && b.open_connections() == 1)
        .await;
    // Both endpoints use the remaining connection.
    let (from_a, from_b) =
        (a.connect(b.local_addr()).await.unwrap(), b.connect(a.local_addr()).await.unwrap());
    assert!(!from_a.is_closed() && !from_b.is_closed());
    assert_eq!((a.open_connections(), b.open_connections()), (1, 1));
    // The node with the lower id has dialled it.
    assert!(a.connections()[0].dialled && !b.connections()[0].dialled);
}

#[simulated]
async fn simultaneous_dials_keep_one_connection() {
    let authority = ClusterAuthority::generate().unwrap();
    for _ in 0..4 {
        let a = endpoint(&authority, 1);
        let b = endpoint(&authority, 2);
        echo(&a);
        echo(&b);
        // Chance decides which handshake ends first.
        let link = loopback::Link {
            latency: Duration::from_millis(10),
            jitter: Duration::from_millis(3),
            ..loopback::Link::default()
        };
        loopback::set_link(a.local_addr(), link);
        loopback::set_link(b.local_addr(), link);
        cross(&a, &b).await;
    }
}

#[simulated]
async fn unused_connections_are_closed_and_redialled() {
    let authority = ClusterAuthority::generate().unwrap();
    let options = EndpointOptions {
        close_unused: Some(Duration::from_millis(300)),
        ..EndpointOptions::default()
    };
    let (a, b) = (endpoint_with(&authority, 1, options), endpoint(&authority, 2));
    echo(&b);
    let connection = a.connect(b.local_addr()).await.unwrap();
    let (mut send, mut recv) = connection.open(StreamKind::Rpc).await.unwrap();
    tokio::time::sleep(Duration::from_millis(900)).await;
    send.write_frame(b"still").await.expect("the stream is still open");
    assert!(recv.read_frame(10).await.unwrap().is_some());
    assert_eq!(connection.streams_open(), 1);
    drop((send, recv));
    tokio::time::timeout(DEADLINE, connection.closed())
        .await
        .expect("the unused connection closes");
    assert!(!a.connect(b.local_addr()).await.unwrap().is_closed());
}

/// Discovery finds datagrams larger than those of an Ethernet, if both sides allow them. The kernel
/// still accepts the batches.
#[tokio::test]
async fn profiles_with_different_datagram_sizes_are_compatible() {
    let authority = ClusterAuthority::generate().unwrap();
    let with = |node, profile: Profile, mtu| {
        let options = EndpointOptions { mtu, ..profile.options() };
        endpoint_with(&authority, node, options)
    };
    for (a, b, expected) in [
        ((Profile::Lan, None), (Profile::Loopback, None), 1_452),
        ((Profile::Loopback, None), (Profile::Loopback, None), 6_500),
        ((Profile::Wan, None), (Profile::Wan, None), 1_452),
        ((Profile::Lan, Some(8_952)), (Profile::Wan, Some(u16::MAX)), 8_952),
    ] {
        let (a, b) = (with(1, a.0, a.1), with(2, b.0, b.1));
        echo(&b);
        let connection = a.connect(b.local_addr()).await.unwrap();
        let (mut send, mut recv) = connection.open(StreamKind::Rpc).await.unwrap();
        let frame = vec![7; 256 << 10];
        eventually("MTU discovery finds the larger size", async || {
            // The last frame is sent with the final size.
            let mtu = connection.stats().mtu;
            send.write_frame(&frame).await.unwrap();
            assert_eq!(recv.read_frame(frame.len()).await.unwrap().unwrap().len(), frame.len());
            mtu >= expected
        })
        .await;
        assert_eq!(connection.stats().mtu, expected);
    }
}

#[tokio::test]
async fn loopback_needs_one_probe_for_its_datagram_size() {
    let authority = ClusterAuthority::generate().unwrap();
    let [a, b] = [1, 2].map(|node| endpoint_with(&authority, node, Profile::Loopback.options()));
    let connection = a.connect(b.local_addr()).await.unwrap();
    eventually("MTU discovery finds the larger size", async || connection.stats().mtu >= 6_500)
        .await;
    // A loaded machine can repeat the handshake. A binary search sends more than 50,000 bytes.
    assert!(connection.stats().bytes_sent < 30_000, "{:?}", connection.stats());
}

#[simulated]
async fn statistics_are_reported_for_each_peer() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    echo(&b);
    assert!(a.connections().is_empty());
    let connection = a.connect(b.local_addr()).await.unwrap();
    let (mut send, mut recv) = connection.open(StreamKind::Rpc).await.unwrap();
    eventually("the connection has an age", async || {
        a.connections()[0].open_for > Duration::from_millis(1)
    })
    .await;
    let frame = vec![7; 16 << 10];
    let mut sent = 0;
    eventually("the statistics cover a full second of traffic", async || {
        send.write_frame(&frame).await.unwrap();
        recv.read_frame(frame.len()).await.unwrap().unwrap();
        sent += frame.len() as u64;
        a.connections()[0].send_rate >= 1000
    })
    .await;
    let told = &a.connections()[0];
    assert_eq!((told.peer.node_id, told.remote, told.dialled), (2, b.local_addr(), true));
    assert_eq!(told.certificate, b.identity().hash());
    assert!(
        told.rtt > Duration::ZERO && told.bytes_sent >= sent && told.bytes_received >= sent,
        "{told:?}"
    );
    assert!(told.packets_sent > 0 && told.receive_rate > 0 && told.mtu >= 1200, "{told:?}");
    assert_eq!((told.streams_open, told.streams_total), (1, 1));
    assert!((0.0..=1.0).contains(&told.loss) && told.health != Health::Silent, "{told:?}");
    drop((send, recv));
    eventually("no stream open", async || a.connections()[0].streams_open == 0).await;
    connection.close("done");
    eventually("no connection", async || a.connections().is_empty()).await;
}

#[tokio::test]
async fn each_new_connection_looks_the_host_name_up() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let port = b.local_addr().port();
    let name: Address = format!("localhost:{port}").parse().unwrap();
    let first = a.connect(&name).await.unwrap();
    assert_eq!(first.peer().node_id, 2);
    a.connect(&name).await.unwrap();
    a.connect(format!("127.0.0.1:{port}").parse::<Address>().unwrap()).await.unwrap();
    assert_eq!(a.open_connections(), 1);
    first.close("gone");
    first.closed().await;
    assert!(!a.connect(&name).await.unwrap().is_closed());

    // The resolver of the system would ask a name server, which can take long.
    let options =
        EndpointOptions { resolver: Some(Arc::new(Hosts::default())), ..Default::default() };
    let a = endpoint_with(&authority, 3, options);
    let unknown: Address = "host.invalid:4400".parse().unwrap();
    let error = a.connect(&unknown).await.unwrap_err();
    assert!(
        matches!(&error, ConnectError::UnknownHost { host, .. } if host == "host.invalid:4400"),
        "{error}"
    );
    assert!(error.to_string().contains("host.invalid:4400"), "{error}");
}

#[tokio::test]
#[ignore = "needs IPv6: just system-tests"]
async fn an_ipv6_peer_is_reached_by_address_and_by_name() {
    let authority = ClusterAuthority::generate().unwrap();
    let on = |node, bind: &str| {
        let options = EndpointOptions { bind: bind.parse().unwrap(), ..EndpointOptions::default() };
        endpoint_with(&authority, node, options)
    };
    let b = on(2, "[::1]:0");
    let to = b.local_addr();
    for (node, bind) in [(3, "[::1]:0"), (4, "[::]:0")] {
        let a = on(node, bind);
        let connection = a.connect(to).await.unwrap();
        assert_eq!((connection.peer().node_id, connection.remote_addr()), (2, to), "{bind}");
    }
    // An IPv4 socket reports this at once. For a host name, the endpoint would then dial the next
    // address.
    let a = on(5, "127.0.0.1:0");
    assert!(matches!(a.connect(to).await, Err(ConnectError::InvalidAddress { .. })));
    // The name has addresses of both families, but nothing listens on the IPv4 address.
    let hosts = Hosts::default();
    hosts.set("both", &[([127, 0, 0, 1], to.port()).into(), to]);
    let options = EndpointOptions {
        bind: "[::]:0".parse().unwrap(),
        resolver: Some(Arc::new(hosts)),
        ..EndpointOptions::default()
    };
    let a = endpoint_with(&authority, 6, options);
    let connection = a.connect("both:4400".parse::<Address>().unwrap()).await.unwrap();
    assert_eq!(connection.remote_addr(), to);
}

/// Peers can name addresses to dial. These dials must have a limit, and must not prevent dials to
/// other nodes.
#[simulated]
async fn concurrent_dials_are_limited() {
    let authority = ClusterAuthority::generate().unwrap();
    let patient =
        EndpointOptions { connect_timeout: Duration::from_secs(300), ..EndpointOptions::default() };
    let a = endpoint_with(&authority, 1, patient);
    let (b, c) = (endpoint(&authority, 2), endpoint(&authority, 3));
    let silent: Vec<_> = (0..1025).map(|_| silent_socket()).collect();
    a.connect(b.local_addr()).await.unwrap();
    let mut waiting = tokio::task::JoinSet::new();
    for socket in &silent {
        let addr = socket.local_addr().unwrap();
        let a = a.clone();
        waiting.spawn(async move { a.connect(addr).await.unwrap_err() });
    }
    let refused = tokio::time::timeout(DEADLINE, waiting.join_next()).await;
    let error = refused.expect("one dial exceeds the limit").unwrap().unwrap();
    assert!(matches!(error, ConnectError::TooManyDials { limit: 1024, .. }), "{error}");
    let error =
        a.connect(c.local_addr()).await.expect_err("none is given up that somebody waits for");
    assert!(matches!(error, ConnectError::TooManyDials { .. }), "{error}");
    assert!(
        !a.connect(b.local_addr()).await.unwrap().is_closed(),
        "an existing connection needs no dial"
    );
    waiting.shutdown().await;
    let connecting = tokio::time::timeout(DEADLINE, a.connect(c.local_addr())).await;
    connecting.expect("an answer").expect("the new dial replaces one without callers");
}

#[tokio::test]
#[ignore = "needs IPv6: just system-tests"]
async fn errors_name_another_address_family() {
    let authority = ClusterAuthority::generate().unwrap();
    let bound = |node, bind: &str| {
        let options = EndpointOptions { bind: bind.parse().unwrap(), ..EndpointOptions::default() };
        endpoint_with(&authority, node, options)
    };
    let (four, six) = (bound(1, "127.0.0.1:0"), bound(2, "[::1]:0"));
    for (from, to, expected) in
        [(&four, &six, "it is an IPv6 address"), (&six, &four, "it is an IPv4 address")]
    {
        let error = from.connect(to.local_addr()).await.unwrap_err();
        assert!(matches!(error, ConnectError::InvalidAddress { .. }), "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

/// quinn keeps the socket as long as a connection exists, and an unanswered dial exists for
/// seconds.
#[tokio::test]
async fn a_dropped_endpoint_frees_its_port_although_connections_exist() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let (addr, silent) = (a.local_addr(), std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    let _kept = a.connect(b.local_addr()).await.unwrap();
    let dialling =
        tokio::time::timeout(Duration::from_millis(50), a.connect(silent.local_addr().unwrap()));
    assert!(dialling.await.is_err());
    drop(a);
    eventually("the port is free", async || std::net::UdpSocket::bind(addr).is_ok()).await;
}
