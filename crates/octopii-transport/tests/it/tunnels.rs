//! Connections begin in a tunnel, move into one, or leave one.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use octopii_testkit::{eventually, loopback, simulated, world};
use octopii_transport::internal::{DatagramPath, ProbeSize, Tunnels, UdpProbe};
use octopii_transport::{
    ClusterAuthority, DatagramSocket, Endpoint, EndpointOptions, Executor, StreamKind,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::{patient, pattern};

/// One end of a tunnel.
#[derive(Debug)]
struct End {
    to: UnboundedSender<Vec<u8>>,
    from: Mutex<UnboundedReceiver<Vec<u8>>>,
    /// Sizes of the sent datagrams.
    sent: Mutex<Vec<usize>>,
}

const CLIENT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 22);

/// The address of the client's tunnel, if that is not the real one of the server.
const SERVER: SocketAddr = SocketAddr::new(CLIENT.ip(), 23);

/// Size of the largest datagram that UDP carries on an Ethernet.
const UDP_MTU: usize = 1452;

impl DatagramSocket for End {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(CLIENT)
    }

    fn try_send(&self, payload: &[u8], _: SocketAddr) -> io::Result<()> {
        self.sent.lock().unwrap().push(payload.len());
        self.to.send(payload.to_vec()).or(Ok(()))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let Poll::Ready(Some(datagram)) = self.from.lock().unwrap().poll_recv(cx) else {
            return Poll::Pending;
        };
        buf[..datagram.len()].copy_from_slice(&datagram);
        Poll::Ready(Ok((datagram.len(), CLIENT)))
    }
}

/// Returns a client and a server with their tunnels, and the client's end of the server's open
/// tunnel.
fn pair() -> ([(Endpoint, Tunnels); 2], Arc<End>) {
    pair_with(DatagramPath::Tunnel)
}

fn pair_with(path: DatagramPath) -> ([(Endpoint, Tunnels); 2], Arc<End>) {
    pair_of(&ClusterAuthority::generate().unwrap(), path)
}

fn pair_of(
    authority: &ClusterAuthority,
    path: DatagramPath,
) -> ([(Endpoint, Tunnels); 2], Arc<End>) {
    let executor =
        if world::is_entered() { loopback::executor() } else { Executor::new(Handle::current()) };
    let sides = [1, 2].map(|id| {
        let (identity, tunnels) = (authority.issue(id).unwrap(), Tunnels::default());
        let mut options = patient(EndpointOptions::default());
        if world::is_entered() {
            options.socket = Some(loopback::bind(options.bind).unwrap());
        }
        let bound =
            Endpoint::bind_with_tunnels(&executor, &identity, options, Some(tunnels.clone()));
        (bound.unwrap(), tunnels)
    });
    let ((up, from_client), (down, from_server)) = (unbounded_channel(), unbounded_channel());
    let end = |to, from| Arc::new(End { to, from: Mutex::new(from), sent: Mutex::default() });
    sides[1].1.open_with(CLIENT, end(down, from_client), path);
    (sides, end(up, from_server))
}

#[tokio::test]
async fn a_connection_in_a_tunnel_has_large_datagrams_and_needs_no_udp() {
    let ([(client, tunnels), (server, server_tunnels)], end) = pair();
    tunnels.open(server.local_addr(), end.clone());
    let mut acceptor = server.acceptor(StreamKind::Transfer).unwrap();
    let connection = client.connect(server.local_addr()).await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
    let content = vec![7; 1 << 20];
    let receiving = async { acceptor.accept().await.unwrap().recv.read_frame(1 << 20).await };
    let (sent, received) = tokio::join!(send.write_frame(&content), receiving);
    sent.unwrap();
    assert!(received.unwrap().unwrap() == content);
    assert_eq!(end.sent.lock().unwrap().iter().max(), Some(&Tunnels::MAX_DATAGRAM.into()));
    assert_eq!(server.connections()[0].mtu, Tunnels::MAX_DATAGRAM);
    assert!(!tunnels.has_received_udp() && !server_tunnels.has_received_udp());

    client.disconnect(server.local_addr());
    assert!(connection.is_closed());
}

#[tokio::test]
async fn a_stream_continues_when_its_connection_moves_into_a_tunnel() {
    let ([(client, tunnels), (server, server_tunnels)], end) = pair();
    let mut acceptor = server.acceptor(StreamKind::Transfer).unwrap();
    let connection = client.connect(server.local_addr()).await.unwrap();
    let (mut send, mut recv) = connection.open(StreamKind::Transfer).await.unwrap();
    send.write_frame(b"over UDP").await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    incoming.recv.read_frame(100).await.unwrap().unwrap();
    incoming.send.write_frame(b"answer").await.unwrap();
    recv.read_frame(100).await.unwrap().unwrap();
    assert!(server_tunnels.has_received_udp());

    tunnels.open(server.local_addr(), end);
    send.write_frame(b"in the tunnel").await.unwrap();
    assert_eq!(incoming.recv.read_frame(100).await.unwrap().unwrap(), &b"in the tunnel"[..]);
    assert_eq!(incoming.connection.remote_addr(), CLIENT);
    incoming.send.write_frame(b"and back").await.unwrap();
    assert_eq!(recv.read_frame(100).await.unwrap().unwrap(), &b"and back"[..]);
}

#[simulated]
async fn the_handshake_in_a_tunnel_is_not_padded_to_its_datagrams() {
    let ([(client, tunnels), (_server, _)], end) = pair();
    tunnels.open(SERVER, end.clone());
    let connection = client.connect(SERVER).await.unwrap();
    let stats = connection.stats();
    assert!(stats.bytes_sent < 8000 && stats.bytes_received < 8000, "{stats:?}");
}

/// The stream takes the tunnel, UDP, and the tunnel again. The sender is ahead at both changes.
#[tokio::test]
async fn a_stream_survives_changes_of_its_path_at_any_byte() {
    let content = pattern(8 << 20);
    for (to_udp, on_udp) in [(0, 1 << 20), (1, 3_000_001), (700_001, 2_000_000)] {
        let ([(client, tunnels), (server, server_tunnels)], end) =
            pair_with(DatagramPath::Undecided);
        tunnels.open_with(SERVER, end.clone(), DatagramPath::Undecided);
        server_tunnels.add_udp_source(CLIENT, client.local_addr());
        let mut acceptor = server.acceptor(StreamKind::Transfer).unwrap();
        let connection = client.connect(SERVER).await.unwrap();
        let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
        let mut incoming = acceptor.accept().await.unwrap();

        let receiving = async {
            let mut received = vec![0; content.len()];
            let (first, rest) = received.split_at_mut(to_udp);
            let (second, third) = rest.split_at_mut(on_udp);

            incoming.recv.read_exact(first).await.unwrap();
            tunnels.set_path(SERVER, DatagramPath::Udp(server.local_addr()));
            let before = end.sent.lock().unwrap().clone();
            assert!(before.iter().all(|size| *size <= UDP_MTU), "{before:?}");

            incoming.recv.read_exact(second).await.unwrap();
            assert_eq!(end.sent.lock().unwrap().len(), before.len());
            assert!(tunnels.has_received_udp(), "the server has followed");
            tunnels.set_path(SERVER, DatagramPath::Tunnel);
            server_tunnels.set_path(CLIENT, DatagramPath::Tunnel);

            incoming.recv.read_exact(third).await.unwrap();
            let after: usize = end.sent.lock().unwrap()[before.len()..].iter().sum();
            assert!(after > 1 << 20, "the tunnel has carried the rest");
            received
        };
        let (sent, received) = tokio::join!(send.write_all(&content), receiving);
        sent.unwrap();
        assert!(received == content, "changes after {to_udp} and {on_udp} bytes");
        assert_eq!(incoming.connection.remote_addr(), CLIENT);
    }
}

#[simulated]
async fn a_connection_that_stays_in_its_tunnel_gets_large_datagrams() {
    let ([(client, tunnels), (server, server_tunnels)], end) = pair_with(DatagramPath::Undecided);
    tunnels.open_with(SERVER, end, DatagramPath::Undecided);
    let mut acceptor = server.acceptor(StreamKind::Transfer).unwrap();
    let connection = client.connect(SERVER).await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    let mut exchange = async || {
        let content = vec![7; 50_000];
        let (sent, received) =
            tokio::join!(send.write_frame(&content), incoming.recv.read_frame(content.len()));
        sent.unwrap();
        received.unwrap().unwrap();
    };

    eventually("the first search for the MTU ends", async || {
        exchange().await;
        connection.stats().mtu >= 1400
    })
    .await;
    assert!(usize::from(connection.stats().mtu) <= UDP_MTU);

    tunnels.set_path(SERVER, DatagramPath::Tunnel);
    server_tunnels.set_path(CLIENT, DatagramPath::Tunnel);
    eventually("the datagrams grow", async || {
        exchange().await;
        connection.stats().mtu >= 16_000
    })
    .await;
}

/// The client has its welcome before the server has seen its certificate.
#[tokio::test]
async fn an_undecided_tunnel_serves_no_stream_of_a_refused_certificate() {
    let authority = ClusterAuthority::generate().unwrap();
    let ([(client, tunnels), (server, _)], end) = pair_of(&authority, DatagramPath::Undecided);
    let subject = octopii_transport::RevocationSubject::Node(client.node_id());
    server.revoke(&authority.revoke(subject, 0).unwrap()).await.unwrap();
    let mut acceptor = server.acceptor(StreamKind::Transfer).unwrap();

    tunnels.open_with(SERVER, end, DatagramPath::Undecided);
    let refused = async {
        let connection = client.connect(SERVER).await.ok()?;
        let _stream = connection.open(StreamKind::Transfer).await;
        connection.closed().await;
        Some(())
    };
    tokio::select! {
        biased;
        _ = acceptor.accept() => panic!("the server has accepted a stream"),
        _ = refused => assert!(server.has_refused(client.node_id())),
    }
}

#[tokio::test]
async fn only_probes_with_the_token_arrive() {
    let ([(client, tunnels), (server, server_tunnels)], _) = pair_with(DatagramPath::Undecided);
    let mut probes = server_tunnels.expect_probes([1; 16]);
    for size in [ProbeSize::Short, ProbeSize::Full] {
        tunnels.send_probe(5, &[2; 16], size, server.local_addr());
        tunnels.send_probe(6, &[1; 16], size, server.local_addr());
        assert_eq!(probes.recv().await, Some(UdpProbe { kind: 6, from: client.local_addr() }));
    }
}

/// UDP is policed, and the tunnel is not. Each path must have a window of its own.
#[simulated]
async fn a_trial_finds_the_rate_of_the_tunnel_and_returns_to_that_of_udp() {
    let ([(client, tunnels), (server, server_tunnels)], end) = pair_with(DatagramPath::Undecided);
    let udp = DatagramPath::Udp(server.local_addr());
    tunnels.open_with(SERVER, end, DatagramPath::Undecided);
    tunnels.set_path(SERVER, udp);
    server_tunnels.add_udp_source(CLIENT, client.local_addr());
    let policer = Some(loopback::Policer { rate: 500_000, bucket: 15_000 });
    let link = loopback::Link { latency: Duration::from_millis(15), ..Default::default() };
    loopback::set_link(client.local_addr(), loopback::Link { policer, ..link });
    // The acknowledgements stay on UDP, so the tunnel has a round trip too.
    loopback::set_link(server.local_addr(), link);

    let mut acceptor = server.acceptor(StreamKind::Transfer).unwrap();
    let connection = client.connect(SERVER).await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    tokio::spawn(async move { while send.write_all(&[7; 50_000]).await.is_ok() {} });
    tokio::spawn(async move { while let Ok(Some(_)) = incoming.recv.read_chunk(1 << 20).await {} });
    let during = async |path, millis| {
        let before = tunnels.sent_totals(SERVER);
        tunnels.set_path(SERVER, path);
        tokio::time::sleep(Duration::from_millis(millis)).await;
        let after = tunnels.sent_totals(SERVER);
        (after.delivered - before.delivered, after.dropped - before.dropped)
    };

    let (delivered, dropped) = during(udp, 2_000).await;
    assert!(delivered > 700_000 && dropped > 10_000, "{delivered} and {dropped}");
    let (delivered, dropped) = during(DatagramPath::Trial, 140).await;
    assert!(delivered > 300_000 && dropped < 15_000, "{delivered} and {dropped}");
    assert!(usize::from(connection.stats().mtu) <= UDP_MTU);
    let (delivered, dropped) = during(udp, 1_000).await;
    assert!(delivered > 300_000 && dropped < 150_000, "{delivered} and {dropped}");
}

/// Larger datagrams would all be lost after the return to UDP.
#[simulated]
async fn datagrams_do_not_grow_during_a_trial() {
    const VPN_MTU: usize = 1_350;
    let ([(client, tunnels), (server, server_tunnels)], end) = pair_with(DatagramPath::Undecided);
    tunnels.open_with(SERVER, end, DatagramPath::Undecided);
    tunnels.set_path(SERVER, DatagramPath::Udp(server.local_addr()));
    server_tunnels.add_udp_source(CLIENT, client.local_addr());
    loopback::drop_where(|_, _, payload| payload.len() > VPN_MTU);
    let mut acceptor = server.acceptor(StreamKind::Transfer).unwrap();
    let connection = client.connect(SERVER).await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();

    tunnels.set_path(SERVER, DatagramPath::Trial);
    for _ in 0..200 {
        send.write_frame(&[7; 5_000]).await.unwrap();
        incoming.recv.read_frame(5_000).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(usize::from(connection.stats().mtu) <= VPN_MTU, "{:?}", connection.stats());
}
