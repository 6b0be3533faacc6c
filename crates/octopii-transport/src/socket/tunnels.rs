//! Tunnels: reliable paths to single peers, beside the UDP socket of an endpoint.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::{DatagramSocket, MAX_RECEIVE_BYTES, canonical};

/// Paths to single peers that replace UDP, such as ssh connections. Clones refer to the same tunnels.
///
/// A tunnel is a [`DatagramSocket`] that loses nothing and keeps the order. The endpoint sends all datagrams
/// for the address of a tunnel through it, and treats all datagrams from it as coming from that address.
///
/// A connection that begins in a tunnel uses datagrams of [`MAX_DATAGRAM`](Self::MAX_DATAGRAM) bytes. It waits while
/// [`WINDOW`](Self::WINDOW) bytes are unacknowledged, so a tunnel with a longer queue never has to drop one.
#[derive(Debug, Clone, Default)]
pub struct Tunnels(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    sockets: BTreeMap<SocketAddr, Arc<dyn DatagramSocket>>,
    /// Wakes the endpoint, which must poll a new tunnel.
    receiver: Option<Waker>,
    /// Counts the receive calls. Each begins with another tunnel.
    turn: usize,
    has_received_udp: bool,
}

impl Tunnels {
    /// Size of the largest datagram in a tunnel, in bytes.
    pub const MAX_DATAGRAM: u16 = 16 << 10;

    /// Maximum number of unacknowledged bytes of a connection in a tunnel.
    pub const WINDOW: usize = 6 << 20;

    /// Uses `socket` for the peer at `addr` from now on. The peer needs a tunnel for the other end.
    ///
    /// A connection that this endpoint has dialled continues in the tunnel, with its streams.
    pub fn open(&self, addr: SocketAddr, socket: Arc<dyn DatagramSocket>) {
        let mut state = self.0.lock();
        state.sockets.insert(canonical(addr), socket);
        if let Some(receiver) = state.receiver.take() {
            receiver.wake();
        }
    }

    /// Returns whether the peer at `addr` has a tunnel.
    pub fn contains(&self, addr: SocketAddr) -> bool {
        self.0.lock().sockets.contains_key(&canonical(addr))
    }

    /// Returns whether any datagram has arrived over UDP, outside the tunnels. Its sender is not verified.
    pub fn has_received_udp(&self) -> bool {
        self.0.lock().has_received_udp
    }

    /// Returns a socket that combines `udp` with the tunnels.
    pub(crate) fn beside(&self, udp: Arc<dyn AsyncUdpSocket>) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let is_ipv6 = udp.local_addr()?.is_ipv6();
        Ok(Arc::new(Combined { udp, tunnels: self.clone(), is_ipv6 }))
    }
}

#[derive(Debug)]
struct Combined {
    udp: Arc<dyn AsyncUdpSocket>,
    tunnels: Tunnels,
    is_ipv6: bool,
}

impl Combined {
    /// Fills buffers from the tunnels. Returns their number.
    fn receive_tunnelled(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let mut state = self.tunnels.0.lock();
        state.receiver = Some(cx.waker().clone());
        state.turn = state.turn.wrapping_add(1);
        let (count, mut filled) = (state.sockets.len(), 0);
        for (addr, socket) in state.sockets.iter().cycle().skip(state.turn % count.max(1)).take(count) {
            // quinn compares addresses in the form in which the UDP socket reports them.
            let addr = match addr {
                SocketAddr::V4(v4) if self.is_ipv6 => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
                addr => *addr,
            };
            while filled < bufs.len()
                && let Poll::Ready((len, _)) = socket.poll_recv(cx, &mut bufs[filled])?
            {
                meta[filled] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
                filled += 1;
            }
        }
        Ok(filled)
    }
}

impl AsyncUdpSocket for Combined {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.udp).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let to = canonical(transmit.destination);
        let Some(tunnel) = self.tunnels.0.lock().sockets.get(&to).cloned() else {
            return self.udp.try_send(transmit);
        };
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        transmit.contents.chunks(size).try_for_each(|datagram| tunnel.try_send(datagram, to))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Busy tunnels leave half of the buffers to UDP.
        let share = bufs.len().div_ceil(2);
        let tunnelled = self.receive_tunnelled(cx, &mut bufs[..share], meta)?;
        if tunnelled < bufs.len()
            && let Poll::Ready(direct) =
                self.udp.poll_recv(cx, &mut bufs[tunnelled..], &mut meta[tunnelled..])?
        {
            self.tunnels.0.lock().has_received_udp = true;
            return Poll::Ready(Ok(tunnelled + direct));
        }
        if tunnelled == 0 { Poll::Pending } else { Poll::Ready(Ok(tunnelled)) }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        // quinn multiplies this by the size of the largest datagram, for each of its buffers.
        self.udp.max_receive_segments().min(MAX_RECEIVE_BYTES.div_ceil(Tunnels::MAX_DATAGRAM.into()))
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}
