//! Plain quinn endpoints, with which a test can break the rules of the transport.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use octopii_testkit::{loopback, world};
use octopii_transport::DatagramSocket;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Endpoint, EndpointConfig, UdpPoller};

/// Binds a client to 127.0.0.`host` on the network of the test, which is simulated or real.
pub(crate) fn client_at(host: u8) -> Endpoint {
    let addr = SocketAddr::from(([127, 0, 0, host], 0));
    if !world::is_entered() {
        return Endpoint::client(addr).unwrap();
    }

    let socket = simulated_socket(addr);
    let runtime = Arc::new(loopback::executor());
    Endpoint::new_with_abstract_socket(EndpointConfig::default(), None, socket, runtime).unwrap()
}

/// Binds a socket for quinn on the simulated network.
pub(crate) fn simulated_socket(addr: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
    Arc::new(SimulatedSocket(loopback::bind(addr).unwrap()))
}

#[derive(Debug)]
struct SimulatedSocket(Arc<dyn DatagramSocket>);

impl AsyncUdpSocket for SimulatedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit.contents, transmit.destination)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let (len, addr) = ready!(self.0.poll_recv(cx, &mut bufs[0]))?;
        meta[0] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
