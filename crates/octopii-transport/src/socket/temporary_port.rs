//! A UDP port for one connection of a client.
//!
//! A balancer selects a node by the source port, and keeps that choice while datagrams flow. Only
//! another port leads to another node. The endpoint's own port stays, because its other connections
//! would lose their nodes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use socket2::SockRef;
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;

use super::tcp::LINGER;
use super::tunnels::{Tunnels, carried_address};
use super::{DatagramSocket, set_largest};
use crate::Executor;

/// An open port, which the endpoint uses like a tunnel. Dropping this closes it after the last
/// datagrams.
#[derive(Debug)]
pub(crate) struct TemporaryPort {
    /// Address of its tunnel.
    pub(crate) tunnel: SocketAddr,
    tunnels: Tunnels,
    executor: Executor,
}

#[derive(Debug)]
struct TemporarySocket {
    io: UdpSocket,
    peer: SocketAddr,
}

impl TemporaryPort {
    /// Opens a port for datagrams to and from `peer`, with a receive buffer of up to `buffer`
    /// bytes.
    pub(crate) fn open(
        executor: &Executor,
        tunnels: &Tunnels,
        peer: SocketAddr,
        buffer: usize,
    ) -> io::Result<Self> {
        let ip: IpAddr = match peer {
            SocketAddr::V4(v4) if v4.ip().is_loopback() => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(v6) if v6.ip().is_loopback() => Ipv6Addr::LOCALHOST.into(),
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = std::net::UdpSocket::bind((ip, 0))?;
        socket.set_nonblocking(true)?;
        set_largest(buffer, |size| SockRef::from(&socket).set_recv_buffer_size(size))?;
        let _entered = executor.handle().enter();
        let tunnel = carried_address();
        tunnels.open(tunnel, Arc::new(TemporarySocket { io: UdpSocket::from_std(socket)?, peer }));
        Ok(Self { tunnel, tunnels: tunnels.clone(), executor: executor.clone() })
    }
}

impl Drop for TemporaryPort {
    fn drop(&mut self) {
        let tunnels = self.tunnels.clone();
        let tunnel = self.tunnel;
        self.executor.spawn(async move {
            tokio::time::sleep(LINGER).await;
            tunnels.close(tunnel);
        });
    }
}

/// An error of a tunnel would end the whole endpoint, so errors count as lost datagrams.
impl DatagramSocket for TemporarySocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn try_send(&self, payload: &[u8], _: SocketAddr) -> io::Result<()> {
        // tokio would refuse the first datagram, because it has not polled the socket yet.
        if let Err(e) = SockRef::from(&self.io).send_to(payload, &self.peer.into()) {
            tracing::debug!(
                peer = %self.peer,
                "a datagram was dropped, so QUIC will retransmit its data: {e}"
            );
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        loop {
            let mut buf = ReadBuf::new(buf);
            match ready!(self.io.poll_recv_from(cx, &mut buf)) {
                Ok(from) if from.ip() == self.peer.ip() && from.port() == self.peer.port() => {
                    return Poll::Ready(Ok((buf.filled().len(), from)));
                }
                Ok(_) => {}
                Err(e) => {
                    // The connection times out, and the next one has another port.
                    tracing::debug!(peer = %self.peer, "cannot receive a datagram: {e}");
                    return Poll::Pending;
                }
            }
        }
    }
}
