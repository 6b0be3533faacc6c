//! Tunnels: reliable paths to single peers, beside the UDP socket of an endpoint.
//!
//! Without UDP, the ssh connection carries the same datagrams. A *tunnel* replaces UDP for one
//! address, below QUIC. A connection can therefore move into it with its streams, and there is one
//! transfer protocol. The cost is a second encryption.
//!
//! The window is the backpressure of a tunnel. Its queue is longer than the window, so it drops
//! nothing. A socket that blocks would stop the connections to all other hosts too.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::{DatagramSocket, MAX_RECEIVE_BYTES, canonical};

/// Paths to single peers that replace UDP, such as ssh connections. Clones refer to the same
/// tunnels.
///
/// A tunnel is a [`DatagramSocket`] that loses nothing and keeps the order. The endpoint sends all
/// datagrams for the address of a tunnel through it, and treats all datagrams from it as coming
/// from that address.
///
/// A connection that begins in a tunnel uses datagrams of [`MAX_DATAGRAM`](Self::MAX_DATAGRAM)
/// bytes. It waits while [`WINDOW`](Self::WINDOW) bytes are unacknowledged, so a tunnel with a
/// longer queue never has to drop one.
#[derive(Debug, Clone, Default)]
pub struct Tunnels(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    sockets: BTreeMap<SocketAddr, (Arc<dyn DatagramSocket>, Waker)>,
    /// The tunnels that can have a datagram. They take turns, and idle ones cost no time.
    ready: VecDeque<SocketAddr>,
    /// Wakes the endpoint.
    receiver: Option<Waker>,
    has_received_udp: bool,
}

/// Marks one tunnel as ready.
struct Signal(SocketAddr, Weak<Mutex<State>>);

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        let Some(state) = self.1.upgrade() else { return };
        let receiver = {
            let mut state = state.lock();
            state.ready.push_back(self.0);
            state.receiver.take()
        };
        receiver.into_iter().for_each(Waker::wake);
    }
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
        let signal = Waker::from(Arc::new(Signal(canonical(addr), Arc::downgrade(&self.0))));
        // Dropping a socket can wake its signal, which needs the lock.
        let _replaced = self.0.lock().sockets.insert(canonical(addr), (socket, signal.clone()));
        signal.wake();
    }

    pub(crate) fn close(&self, addr: SocketAddr) {
        let _closed = self.0.lock().sockets.remove(&addr);
    }

    /// Returns whether the peer at `addr` has a tunnel.
    pub fn contains(&self, addr: SocketAddr) -> bool {
        self.0.lock().sockets.contains_key(&canonical(addr))
    }

    /// Returns whether any datagram has arrived over UDP, outside the tunnels. Its sender is not
    /// verified.
    pub fn has_received_udp(&self) -> bool {
        self.0.lock().has_received_udp
    }

    /// Returns a socket that combines `udp` with the tunnels, for an endpoint with this `largest`
    /// datagram.
    pub(crate) fn beside(
        &self,
        udp: Arc<dyn AsyncUdpSocket>,
        largest: u16,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let is_ipv6 = udp.local_addr()?.is_ipv6();
        Ok(Arc::new(Combined { udp, tunnels: self.clone(), is_ipv6, largest }))
    }
}

/// Returns an address for a tunnel that no datagram can come from: that of a random multicast
/// group.
pub(crate) fn carried_address() -> SocketAddr {
    let group = Ipv4Addr::from_bits(0xe000_0000 | rand::random::<u32>() >> 4);
    (group, rand::random_range(1..=u16::MAX)).into()
}

/// Returns whether `addr` is a [`carried_address`].
pub(crate) fn is_carried(addr: SocketAddr) -> bool {
    canonical(addr).ip().is_multicast()
}

#[derive(Debug)]
struct Combined {
    udp: Arc<dyn AsyncUdpSocket>,
    tunnels: Tunnels,
    is_ipv6: bool,
    largest: u16,
}

impl Combined {
    /// Fills buffers from the tunnels. Returns their number.
    fn receive_tunnelled(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let mut filled = 0;
        let mut busy = None;
        for _ in 0..bufs.len() {
            let (addr, tunnel) = {
                let mut state = self.tunnels.0.lock();
                state.ready.extend(busy.take());
                let Some(addr) = state.ready.pop_front() else {
                    state.receiver.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
                    return Ok(filled);
                };
                (addr, state.sockets.get(&addr).cloned())
            };
            if let Some((socket, signal)) = tunnel
                && let Poll::Ready((len, _)) =
                    socket.poll_recv(&mut Context::from_waker(&signal), &mut bufs[filled])?
            {
                busy = Some(addr);
                // quinn compares addresses in the form in which the UDP socket reports them.
                let addr = match addr {
                    SocketAddr::V4(v4) if self.is_ipv6 => {
                        (v4.ip().to_ipv6_mapped(), v4.port()).into()
                    }
                    addr => addr,
                };
                meta[filled] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
                filled += 1;
            }
        }
        self.tunnels.0.lock().ready.extend(busy);
        cx.waker().wake_by_ref();
        Ok(filled)
    }
}

impl AsyncUdpSocket for Combined {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.udp).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let to = canonical(transmit.destination);
        let Some((tunnel, _)) = self.tunnels.0.lock().sockets.get(&to).cloned() else {
            // The last datagrams for a closed tunnel must not reach the network.
            return if is_carried(to) { Ok(()) } else { self.udp.try_send(transmit) };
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
        MAX_RECEIVE_BYTES.div_ceil(self.largest.into())
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}
