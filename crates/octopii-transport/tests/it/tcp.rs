//! TCP carries the connections while UDP does not.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually};
use octopii_transport::internal::pipe::{FrameKind, encode};
use octopii_transport::{
    Acceptor, BindError, ClusterAuthority, ConnectError, Connection, Endpoint, EndpointOptions,
    Limits, StreamKind, Transport,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::{endpoint, endpoint_with};

fn server(authority: &ClusterAuthority, limits: Limits) -> Endpoint {
    listening(authority, 1, limits)
}

/// Returns a node that listens on TCP, and echoes the first frame of each call.
pub(crate) fn listening(authority: &ClusterAuthority, id: u64, limits: Limits) -> Endpoint {
    loop {
        let server = endpoint_with(
            authority,
            id,
            EndpointOptions { limits: limits.clone(), ..Default::default() },
        );
        if server.listen_on_tcp().is_ok() {
            echo(server.acceptor(StreamKind::Rpc).unwrap());
            return server;
        }
    }
}

pub(crate) fn echo(mut acceptor: Acceptor) {
    tokio::spawn(async move {
        while let Some(mut call) = acceptor.accept().await {
            tokio::spawn(async move {
                let frame = call.recv.read_frame(usize::MAX).await?.unwrap();
                call.send.write_frame(&frame).await?;
                call.send.finish()
            });
        }
    });
}

/// Returns whether `len` bytes come back.
pub(crate) async fn echoes(connection: &Connection, kind: StreamKind, len: usize) -> bool {
    let content = vec![7; len];
    let calling = async {
        let (mut send, mut recv) = connection.open(kind).await?;
        send.write_frame(&content).await?;
        recv.read_frame(len).await
    };
    timeout(DEADLINE, calling).await.unwrap().is_ok_and(|answer| answer.unwrap() == content)
}

fn paths(endpoint: &Endpoint) -> Vec<bool> {
    endpoint.connections().iter().map(|it| it.over_tcp).collect()
}

/// Binds one port number for UDP and TCP. No other test takes it when these sockets close.
pub(crate) async fn both_ports() -> (UdpSocket, TcpListener) {
    let addr = crate::ports::free_addresses(1)[0];
    (UdpSocket::bind(addr).await.unwrap(), TcpListener::bind(addr).await.unwrap())
}

/// Forwards TCP connections to `to`. Each task that it reports returns the sockets of one
/// connection when it is told to stop.
fn forward(listener: TcpListener, to: SocketAddr) -> UnboundedReceiver<Forwarded> {
    let (report, forwarded) = unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let (mut far, (stop, stopped)) =
                (TcpStream::connect(to).await.unwrap(), tokio::sync::oneshot::channel());
            let task = tokio::spawn(async move {
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => None,
                    Ok(()) = stopped => Some((near, far)),
                }
            });
            drop(report.send(Forwarded(stop, task)));
        }
    });
    forwarded
}

struct Forwarded(tokio::sync::oneshot::Sender<()>, JoinHandle<Option<(TcpStream, TcpStream)>>);

impl Forwarded {
    /// The connection stays open, but nothing passes, until the result is dropped.
    async fn freeze(self) -> (TcpStream, TcpStream) {
        self.0.send(()).unwrap();
        self.1.await.unwrap().unwrap()
    }
}

async fn is_closed(stream: &mut TcpStream) -> bool {
    timeout(DEADLINE, stream.read_to_end(&mut Vec::new())).await.is_ok()
}

#[tokio::test]
async fn tcp_carries_calls_in_both_directions_where_udp_is_dropped() {
    let authority = ClusterAuthority::generate().unwrap();
    let (server, client) = (server(&authority, Limits::default()), endpoint(&authority, 2));
    echo(client.acceptor(StreamKind::Rpc).unwrap());
    client.block(server.local_addr());
    let connection = client.connect(server.local_addr()).await.unwrap();
    assert!(echoes(&connection, StreamKind::Rpc, 20 << 20).await);
    assert_eq!((paths(&client), paths(&server)), (vec![true], vec![true]));
    assert_eq!(connection.remote_addr(), server.local_addr());

    let remote = server.connections()[0].remote;
    assert_eq!(server.listening_addr(remote), client.local_addr());
    assert!(echoes(&server.connect(remote).await.unwrap(), StreamKind::Rpc, 1).await);

    let addr = server.local_addr();
    server.close(DEADLINE).await;
    TcpListener::bind(addr).await.unwrap();
    connection.closed().await;
}

#[tokio::test]
async fn tcp_is_off_by_default_and_each_transport_uses_only_its_own_path() {
    let (authority, (udp, tcp)) = (ClusterAuthority::generate().unwrap(), both_ports().await);
    let bind = udp.local_addr().unwrap();
    drop(udp);
    let server = endpoint_with(&authority, 1, EndpointOptions { bind, ..Default::default() });
    assert!(
        matches!(server.listen_on_tcp(), Err(error @ BindError::Tcp { .. }) if error.is_in_use())
    );
    drop(tcp);
    let connect_timeout = Duration::from_secs(1);
    let client =
        endpoint_with(&authority, 2, EndpointOptions { connect_timeout, ..Default::default() });
    client.set_transport(Transport::Tcp);
    assert!(matches!(client.reconnect(bind).await, Err(ConnectError::NoTcp { .. })));

    server.listen_on_tcp().unwrap();
    client.set_transport(Transport::Udp);
    client.block(bind);
    assert!(matches!(client.reconnect(bind).await, Err(ConnectError::Unreachable(_))));
    assert!(server.connections().is_empty());
}

#[tokio::test]
async fn a_certificate_of_another_cluster_is_refused_over_tcp() {
    let server = server(&ClusterAuthority::generate().unwrap(), Limits::default());
    let client = endpoint(&ClusterAuthority::generate().unwrap(), 2);
    client.block(server.local_addr());
    assert!(matches!(
        client.connect(server.local_addr()).await,
        Err(ConnectError::NotTrusted { .. })
    ));
}

#[tokio::test]
async fn udp_keeps_trying_beside_another_program_on_the_tcp_port() {
    for answer in [&b""[..], b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
        let (authority, (udp, tcp)) = (ClusterAuthority::generate().unwrap(), both_ports().await);
        let (bind, client) = (udp.local_addr().unwrap(), endpoint(&authority, 2));
        let starting = async {
            let (mut stream, _) = tcp.accept().await.unwrap();
            stream.write_all(answer).await.unwrap();
            drop(udp);
            (stream, endpoint_with(&authority, 1, EndpointOptions { bind, ..Default::default() }))
        };
        let (connected, _server) = tokio::join!(client.connect(bind), starting);
        connected.unwrap();
        assert_eq!(paths(&client), [false]);
    }
}

#[tokio::test]
async fn a_link_leaves_udp_when_it_stops_and_returns_when_it_works() {
    let authority = ClusterAuthority::generate().unwrap();
    let (server, client) = (server(&authority, Limits::default()), endpoint(&authority, 2));
    let addr = server.local_addr();
    let first = client.connect(addr).await.unwrap();
    client.block(addr);
    assert!(!echoes(&first, StreamKind::Rpc, 1).await);
    eventually("TCP replaces UDP", async || paths(&client) == [true]).await;
    assert!(echoes(&client.connect(addr).await.unwrap(), StreamKind::Rpc, 1).await);

    client.unblock_all();
    eventually("UDP replaces TCP", async || paths(&client) == [false]).await;
    assert!(echoes(&client.connect(addr).await.unwrap(), StreamKind::Rpc, 1).await);
}

#[tokio::test]
async fn a_path_that_passes_only_handshakes_counts_as_dead() {
    let (authority, (udp, tcp)) = (ClusterAuthority::generate().unwrap(), both_ports().await);
    let (server, client) = (server(&authority, Limits::default()), endpoint(&authority, 2));
    let (addr, ends) = (udp.local_addr().unwrap(), [client.local_addr(), server.local_addr()]);
    let (_forwarded, cuts) = (forward(tcp, ends[1]), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&cuts);
    // After each packet of a handshake, 20 KB pass.
    tokio::spawn(async move {
        let (mut buffer, mut left) = (vec![0; 65_536], 0usize);
        while let Ok((len, from)) = udp.recv_from(&mut buffer).await {
            let had_room = left > 0;
            left = if buffer[0] & 0x80 == 0 { left.saturating_sub(len) } else { 20_000 };
            counted.fetch_add(usize::from(had_room && left == 0), Relaxed);
            if left > 0 {
                udp.send_to(&buffer[..len], ends[usize::from(from == ends[0])]).await.unwrap();
            }
        }
    });
    assert!(!echoes(&client.connect(addr).await.unwrap(), StreamKind::Rpc, 100_000).await);
    eventually("TCP replaces UDP", async || paths(&client) == [true]).await;
    let (connection, before) = (client.connect(addr).await.unwrap(), cuts.load(Relaxed));
    eventually("a probe of UDP is cut off", async || cuts.load(Relaxed) > before).await;
    assert_eq!(client.connect(addr).await.unwrap().id(), connection.id());
    assert!(echoes(&connection, StreamKind::Rpc, 100_000).await);
}

#[tokio::test]
async fn a_stuck_tcp_connection_delays_neither_consensus_nor_another_peer() {
    let (authority, (udp, tcp)) = (ClusterAuthority::generate().unwrap(), both_ports().await);
    let (server, member, other) =
        (server(&authority, Limits::default()), endpoint(&authority, 2), endpoint(&authority, 3));
    [&server, &member].into_iter().for_each(|it| echo(it.acceptor(StreamKind::Raft).unwrap()));
    [&member, &other].into_iter().for_each(|it| it.set_transport(Transport::Tcp));
    let mut forwarded = forward(tcp, server.local_addr());
    let connection = member.connect(udp.local_addr().unwrap()).await.unwrap();
    let frozen = forwarded.recv().await.unwrap().freeze().await;
    let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
    send.write_all(&[0; 16 << 10]).await.unwrap();

    assert!(echoes(&connection, StreamKind::Raft, 1).await);
    assert!(
        echoes(&other.connect(server.local_addr()).await.unwrap(), StreamKind::Rpc, 1 << 20).await
    );
    assert!(!connection.is_in_doubt());
    // The end of a TCP connection is evidence that the peer is gone.
    drop(frozen);
    connection.doubted().await;
    eventually("both sides drop the connection", async || {
        paths(&member).is_empty() && paths(&server).len() == 1
    })
    .await;
}

#[tokio::test]
async fn dial_waits_for_a_place_among_the_unverified_connections() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits =
        Limits { handshakes: 4, handshake_timeout: Duration::from_secs(3600), ..Limits::default() };
    let server = server(&authority, limits);
    let addr = server.local_addr();
    let options = EndpointOptions { connect_timeout: DEADLINE, ..Default::default() };
    let client = endpoint_with(&authority, 2, options);
    client.set_transport(Transport::Tcp);

    let idle = [TcpStream::connect(addr).await.unwrap(), TcpStream::connect(addr).await.unwrap()];
    let making_room = async {
        eventually("the limit", async || server.monitor().limit_hits()["handshakes"] > 0).await;
        drop(idle);
    };
    let (dialled, ()) = tokio::join!(client.connect(addr), making_room);
    assert!(dialled.unwrap().is_tcp());
}

#[tokio::test]
async fn unverified_connections_have_limits_and_displace_nobody() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits =
        Limits { handshakes: 4, handshake_timeout: Duration::from_secs(3600), ..Limits::default() };
    let (server, client) = (server(&authority, limits), endpoint(&authority, 2));
    let addr = server.local_addr();
    client.set_transport(Transport::Tcp);
    let connection = client.connect(addr).await.unwrap();
    // It claims the port of the verified peer.
    let mut hello = Vec::new();
    let claimed = server.connections()[0].remote.port().to_le_bytes();
    encode(FrameKind::Message, &[&b"octopii/tcp/1"[..], &claimed].concat(), &mut hello).unwrap();
    let mut flood = hello.clone();
    (0..300).for_each(|_| encode(FrameKind::Datagram, &[], &mut flood).unwrap());
    for wrong in [&b"GET / HTTP/1.1\r\n\r\n"[..], &flood, &[&hello[..], &hello].concat()] {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(wrong).await.unwrap();
        assert!(is_closed(&mut stream).await);
    }
    let mut idle = Vec::new();
    for _ in 0..2 {
        idle.push(TcpStream::connect(addr).await.unwrap());
        idle.last_mut().unwrap().write_all(&hello).await.unwrap();
    }
    assert!(
        is_closed(&mut TcpStream::connect(addr).await.unwrap()).await,
        "one address has two places"
    );

    assert!(echoes(&connection, StreamKind::Rpc, 1 << 20).await);
    assert!(
        echoes(&endpoint(&authority, 3).connect(addr).await.unwrap(), StreamKind::Rpc, 1).await
    );
}

#[tokio::test]
async fn an_idle_connection_ends_with_the_time_for_a_handshake() {
    let limits = Limits { handshake_timeout: Duration::from_millis(200), ..Limits::default() };
    let server = server(&ClusterAuthority::generate().unwrap(), limits);
    for first in [&b""[..], b"\x02\x0f\x00octopii/tcp/1\x00\x00"] {
        let mut stream = TcpStream::connect(server.local_addr()).await.unwrap();
        stream.write_all(first).await.unwrap();
        assert!(is_closed(&mut stream).await);
    }
}

#[tokio::test]
async fn two_members_return_to_one_connection_over_udp() {
    let authority = ClusterAuthority::generate().unwrap();
    let nodes = [1, 2].map(|id| listening(&authority, id, Limits::default()));
    let pairs = [(&nodes[0], nodes[1].local_addr()), (&nodes[1], nodes[0].local_addr())];
    let _consensus = nodes.each_ref().map(|node| node.acceptor(StreamKind::Raft).unwrap());
    pairs.iter().for_each(|(node, other)| node.block(*other));
    for (node, other) in pairs {
        assert!(node.connect(other).await.unwrap().is_tcp());
    }
    nodes.iter().for_each(Endpoint::unblock_all);
    eventually("each node has one connection over UDP", async || {
        nodes.iter().all(|node| paths(node) == [false])
    })
    .await;
    for (node, other) in pairs {
        assert!(echoes(&node.cached_connection(&other.into()).unwrap(), StreamKind::Rpc, 1).await);
    }
}

/// Forwards one TCP connection to `to`. Returns the address to dial, and a socket that reserves the
/// source port for UDP.
async fn forward_from_a_free_port(to: SocketAddr) -> (SocketAddr, UdpSocket) {
    let (udp, tcp) = both_ports().await;
    drop(tcp);
    let (source, listener) =
        (TcpSocket::new_v4().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    source.set_reuseaddr(true).unwrap();
    source.bind(udp.local_addr().unwrap()).unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut near, _) = listener.accept().await?;
        tokio::io::copy_bidirectional(&mut near, &mut source.connect(to).await?).await
    });
    (addr, udp)
}

#[tokio::test]
async fn a_peer_over_tcp_yields_to_one_over_udp_with_the_same_port_number() {
    for is_tcp_first in [true, false] {
        let authority = ClusterAuthority::generate().unwrap();
        let (server, over_tcp) = (server(&authority, Limits::default()), endpoint(&authority, 2));
        over_tcp.set_transport(Transport::Tcp);
        let (forwarded, reserved) = forward_from_a_free_port(server.local_addr()).await;
        let bind = reserved.local_addr().unwrap();
        drop(reserved);
        let over_udp = endpoint_with(&authority, 3, EndpointOptions { bind, ..Default::default() });
        let holder = || server.cached_connection(&bind.into()).map(|it| it.peer().node_id);
        if is_tcp_first {
            let displaced = over_tcp.connect(forwarded).await.unwrap();
            // An unused connection would end anyway.
            let (mut send, _recv) = displaced.open(StreamKind::Rpc).await.unwrap();
            send.write_all(&[0]).await.unwrap();
            eventually("the peer over TCP has the address", async || holder() == Some(2)).await;
            let _connection = over_udp.connect(server.local_addr()).await.unwrap();
            timeout(DEADLINE, displaced.closed()).await.expect("two peers have one address");
        } else {
            let _connection = over_udp.connect(server.local_addr()).await.unwrap();
            eventually("the peer over UDP has the address", async || holder() == Some(3)).await;
            assert!(matches!(over_tcp.connect(forwarded).await, Err(ConnectError::NoTcp { .. })));
        }
        assert!(
            echoes(&over_tcp.connect(server.local_addr()).await.unwrap(), StreamKind::Rpc, 1).await
        );
        assert_eq!(holder(), Some(3));
    }
}
