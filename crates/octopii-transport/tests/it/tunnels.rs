//! Connections begin in a tunnel, or move into one.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use octopii_transport::{
    ClusterAuthority, DatagramSocket, Endpoint, EndpointOptions, Executor, StreamKind, Tunnels,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// One end of a tunnel.
#[derive(Debug)]
struct End {
    to: UnboundedSender<Vec<u8>>,
    from: Mutex<UnboundedReceiver<Vec<u8>>>,
    /// Sizes of the sent datagrams.
    sent: Mutex<Vec<usize>>,
}

const CLIENT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 22);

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
    let (authority, executor) =
        (ClusterAuthority::generate().unwrap(), Executor::new(Handle::current()));
    let sides = [1, 2].map(|id| {
        let (identity, tunnels) = (authority.issue(id).unwrap(), Tunnels::default());
        let bound = Endpoint::bind_with_tunnels(
            &executor,
            &identity,
            EndpointOptions::default(),
            Some(tunnels.clone()),
        );
        (bound.unwrap(), tunnels)
    });
    let ((up, from_client), (down, from_server)) = (unbounded_channel(), unbounded_channel());
    let end = |to, from| Arc::new(End { to, from: Mutex::new(from), sent: Mutex::default() });
    sides[1].1.open(CLIENT, end(down, from_client));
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
