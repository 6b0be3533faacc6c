//! UDP sockets of the operating system, and an interface for simulated ones.

pub(crate) mod batch;
pub(crate) mod closed_ports;
pub(crate) mod descriptors;
pub(crate) mod handshake_limiter;
pub(crate) mod jumbo;
pub mod pipe;
pub(crate) mod read_buffers;
mod system;
pub(crate) mod tcp;
pub(crate) mod temporary_port;
pub(crate) mod tunnels;

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use socket2::{Domain, Protocol, Socket, Type};

use self::closed_ports::ClosedPorts;
use self::system::SystemSocket;
use crate::{BindError, Executor};

/// Datagram socket that replaces the operating system's in
/// [`EndpointOptions::socket`](crate::EndpointOptions::socket). Simulated networks implement it.
pub trait DatagramSocket: Send + Sync + fmt::Debug + 'static {
    /// Returns the address at which peers reach this socket.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Sends one datagram without waiting. If the network cannot take it, drops it and returns
    /// `Ok`.
    fn try_send(&self, payload: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Receives one datagram into `buf` and returns its length and sender. If none is available,
    /// registers `cx` and returns `Pending`.
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>>;

    /// Takes a function for the destinations of datagrams that have met a closed port. For
    /// simulated networks.
    #[doc(hidden)]
    fn report_closed_ports(&self, _report: Box<dyn Fn(SocketAddr) + Send + Sync>) {}

    /// Returns the largest payload of its routes, if they have jumbo frames. Only then does MTU
    /// discovery run. For simulated networks.
    #[doc(hidden)]
    fn jumbo_payload(&self) -> Option<u16> {
        None
    }
}

/// Maximum payload of one send call, including all its segments.
const MAX_SEND_BYTES: usize = 65_507;

/// Maximum payload of one receive call. The kernel can return several datagrams together.
const MAX_RECEIVE_BYTES: usize = 65_535;

pub(crate) fn bind(
    addr: SocketAddr,
    mtu: u16,
    buffer: usize,
    executor: &Executor,
    closed_ports: &ClosedPorts,
) -> Result<Arc<dyn AsyncUdpSocket>, BindError> {
    let socket = open(addr, buffer).map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::AddressInUse(addr),
        io::ErrorKind::AddrNotAvailable => BindError::ForeignAddress(addr),
        _ => BindError::Socket { addr, source },
    })?;
    let socket = SystemSocket::new(socket, mtu, executor, closed_ports.clone());
    Ok(Arc::new(socket.map_err(|source| BindError::Socket { addr, source })?))
}

fn open(addr: SocketAddr, buffer: usize) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    set_largest(buffer, |size| socket.set_recv_buffer_size(size))?;
    set_largest(buffer, |size| socket.set_send_buffer_size(size))?;
    let receive = socket.recv_buffer_size()?;
    let send = socket.send_buffer_size()?;
    let sizes = match cfg!(target_os = "linux") {
        // The kernel reports twice the granted size.
        true => [("net.core.rmem_max", receive / 2), ("net.core.wmem_max", send / 2)],
        false => [("kern.ipc.maxsockbuf", receive), ("kern.ipc.maxsockbuf", send)],
    };
    for (setting, granted) in sizes {
        if let Some(warning) = capped(setting, granted, buffer) {
            tracing::warn!("{warning}");
        }
    }
    socket.bind(&addr.into())?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Sets the size of a buffer, or a smaller one. Linux caps a size above its limit, but macOS can
/// refuse it.
fn set_largest(mut size: usize, set: impl Fn(usize) -> io::Result<()>) -> io::Result<()> {
    loop {
        match set(size) {
            Err(_) if size > MAX_RECEIVE_BYTES => size -= size / 4,
            other => return other,
        }
    }
}

/// Returns a warning if the kernel granted less than half of the requested buffer.
fn capped(setting: &str, granted: usize, wanted: usize) -> Option<String> {
    (granted < wanted / 2).then(|| {
        format!(
            "the kernel caps this UDP buffer at {granted} bytes instead of {wanted}, so bulk \
             transfers will lose packets: raise the limit with sysctl -w {setting}={wanted}"
        )
    })
}

/// Converts an IPv4-mapped IPv6 address to IPv4. A socket for both families reports IPv4 peers in
/// the mapped form, but every peer must have one address.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V6(v6) => match v6.ip().to_ipv4_mapped() {
            Some(v4) => SocketAddr::from((v4, v6.port())),
            None => addr,
        },
        SocketAddr::V4(_) => addr,
    }
}

/// Replaces the port, and keeps the interface of a link-local address.
pub(crate) fn with_port(mut addr: SocketAddr, port: u16) -> SocketAddr {
    addr.set_port(port);
    addr
}

/// Adapts a [`DatagramSocket`] to quinn.
#[derive(Debug)]
pub(crate) struct SocketAdapter(pub(crate) Arc<dyn DatagramSocket>);

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for SocketAdapter {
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
        let (Some(buf), Some(meta)) = (bufs.first_mut(), meta.first_mut()) else {
            return Poll::Ready(Ok(0));
        };
        self.0.poll_recv(cx, buf).map_ok(|(len, addr)| {
            *meta = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
            1
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.0.jumbo_payload().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A batch that the kernel rejects looks like packet loss: the connection becomes slow without
    /// an error.
    #[tokio::test]
    async fn batches_fit_the_limit_of_the_kernel() {
        let executor = Executor::new(tokio::runtime::Handle::current());
        for mtu in [1_452, 6_500, 20_000, 60_000] {
            let socket = bind(
                SocketAddr::from(([127, 0, 0, 1], 0)),
                mtu,
                1 << 20,
                &executor,
                &ClosedPorts::default(),
            )
            .expect("loopback");
            let segments = socket.max_transmit_segments();
            assert!(
                (1..=MAX_SEND_BYTES / usize::from(mtu)).contains(&segments),
                "{segments} of {mtu}"
            );
            // The buffer holds the largest receive call, and not much more.
            let received = socket.max_receive_segments() * usize::from(mtu);
            let all = socket.max_receive_segments() == 1 || received >= MAX_RECEIVE_BYTES;
            assert!(all && received < MAX_RECEIVE_BYTES + usize::from(mtu), "{received} of {mtu}");
        }
    }

    #[test]
    fn a_refused_buffer_is_reduced() {
        let granted = std::cell::Cell::new(0);
        let set =
            |size| (size < 7 << 20).then(|| granted.set(size)).ok_or(io::ErrorKind::Other.into());
        set_largest(8 << 20, set).expect("a smaller size fits");
        assert_eq!(granted.get(), 6 << 20);
        assert!(set_largest(8 << 20, |_| Err(io::ErrorKind::Other.into())).is_err());
    }

    #[test]
    fn a_capped_buffer_causes_a_warning_with_the_remedy() {
        assert_eq!(capped("net.core.rmem_max", 4 << 20, 4 << 20), None);
        let warning =
            capped("net.core.rmem_max", 212_992, 4 << 20).expect("the buffer is too small");
        assert!(warning.ends_with("sysctl -w net.core.rmem_max=4194304"), "{warning}");
    }
}
