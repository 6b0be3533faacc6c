//! Tunnels: reliable paths to single peers, beside the UDP socket of an endpoint.
//!
//! Without UDP, the ssh connection carries the same datagrams. A *tunnel* replaces UDP for one
//! address, below QUIC. A connection can therefore move into it with its streams, and there is one
//! transfer protocol. The cost is a second encryption, which only plain frames avoid.
//!
//! The window is the backpressure of a tunnel. Its queue is longer than the window, so it drops
//! nothing. A socket that blocks would stop the connections to all other hosts too.
//!
//! A connection can also begin in a tunnel, and move to UDP once [`probes`] have shown that UDP
//! works. [`switch`] has the state for that.

mod combined;
mod probes;
mod switch;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use tokio::sync::mpsc;

use self::combined::CombinedSocket;
use self::probes::ProbeReaders;
pub use self::probes::{ProbeSize, ProbeToken, UdpProbe};
pub use self::switch::{DatagramPath, SentTotals};
pub(crate) use self::switch::{MOVABLE_MTU, PathSwitch, SelectedPath};
use super::pipe::{self, Pipe};
use super::{DatagramSocket, canonical};

/// Unacknowledged bytes of all tunnels that share their window. Each of these bytes can wait in the
/// queue of its tunnel.
const SHARED_WINDOW: usize = 4 * Tunnels::WINDOW;

/// The smallest share has room for four datagrams, because a peer acknowledges every second one.
const MIN_WINDOW: usize = 4 * Tunnels::MAX_DATAGRAM as usize;

/// Tunnels, such as ssh connections, that replace UDP for individual peers. Clones refer to the
/// same tunnels.
///
/// A tunnel is a [`DatagramSocket`] that loses nothing and keeps the order. The endpoint sends all
/// datagrams for the address of a tunnel through it, and treats all datagrams from it as coming
/// from that address.
///
/// A connection that begins in a tunnel uses datagrams of [`MAX_DATAGRAM`](Self::MAX_DATAGRAM)
/// bytes. It waits while [`WINDOW`](Self::WINDOW) bytes are unacknowledged, so a tunnel with a
/// longer queue never has to drop one.
#[derive(Debug, Clone, Default)]
pub struct Tunnels(Arc<Mutex<TunnelsState>>);

#[derive(Debug, Default)]
struct TunnelsState {
    tunnels: BTreeMap<SocketAddr, Tunnel>,
    /// For each UDP address of a tunnel's peer, the address of that tunnel.
    udp_sources: BTreeMap<SocketAddr, SocketAddr>,
    probe_readers: ProbeReaders,
    /// The socket of the endpoint. Only the endpoint keeps its port open.
    socket: Weak<CombinedSocket>,
    /// The tunnels that can have a datagram. They take turns, and idle ones cost no time.
    ready: VecDeque<SocketAddr>,
    /// Wakes the endpoint.
    receiver: Option<Waker>,
    has_received_udp: bool,
    shares_window: bool,
}

impl TunnelsState {
    /// Divides [`SHARED_WINDOW`] among the tunnels that carry their datagrams.
    fn divide_window(&self) {
        if !self.shares_window {
            return;
        }
        let is_in_use = |it: &&Tunnel| !it.has_ended && !it.is_idle && !it.switch.path().is_udp();
        let in_use = self.tunnels.values().filter(is_in_use).count();
        let window = (SHARED_WINDOW / in_use.max(1)).clamp(MIN_WINDOW, Tunnels::WINDOW);
        for tunnel in self.tunnels.values() {
            tunnel.switch.set_tunnel_window(window);
        }
    }
}

#[derive(Debug)]
struct Tunnel {
    socket: Arc<dyn DatagramSocket>,
    signal: Waker,
    switch: Arc<PathSwitch>,
    /// Where other nodes can dial the peer.
    public_addr: Option<SocketAddr>,
    /// The pipe of the tunnel, if it may carry plain frames.
    encrypted_pipe: Option<Arc<Pipe>>,
    has_ended: bool,
    is_idle: bool,
}

/// Marks one tunnel as ready.
struct TunnelWaker(SocketAddr, Weak<Mutex<TunnelsState>>);

impl Wake for TunnelWaker {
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
    pub const WINDOW: usize = pipe::WINDOW;

    /// Returns tunnels whose windows shrink with their number, for a sender with many hosts.
    #[doc(hidden)]
    pub fn with_shared_window() -> Self {
        Self(Arc::new(Mutex::new(TunnelsState { shares_window: true, ..TunnelsState::default() })))
    }

    /// Uses `socket` for the peer at `addr` from now on. The peer needs a tunnel for the other end.
    ///
    /// A connection that this endpoint has dialled continues in the tunnel, with its streams.
    pub fn open(&self, addr: SocketAddr, socket: Arc<dyn DatagramSocket>) {
        self.open_with(addr, socket, DatagramPath::Tunnel);
    }

    pub(crate) fn close(&self, addr: SocketAddr) {
        let _closed = self.0.lock().tunnels.remove(&addr);
    }

    /// Returns whether the peer at `addr` has a tunnel.
    pub fn contains(&self, addr: SocketAddr) -> bool {
        self.0.lock().tunnels.contains_key(&canonical(addr))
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
        let combined = Arc::new(CombinedSocket { udp, tunnels: self.clone(), is_ipv6, largest });
        self.0.lock().socket = Arc::downgrade(&combined);
        Ok(combined)
    }
}

/// For connections that can move from a tunnel to UDP. Each `addr` is the address of a tunnel.
impl Tunnels {
    /// Opens a tunnel like [`open`](Self::open), with this path.
    #[doc(hidden)]
    pub fn open_with(&self, addr: SocketAddr, socket: Arc<dyn DatagramSocket>, path: DatagramPath) {
        let addr = canonical(addr);
        let signal = Waker::from(Arc::new(TunnelWaker(addr, Arc::downgrade(&self.0))));
        let tunnel = Tunnel {
            socket,
            signal: signal.clone(),
            switch: Arc::new(PathSwitch::new(path, Self::WINDOW)),
            public_addr: Some(addr),
            encrypted_pipe: None,
            has_ended: false,
            is_idle: false,
        };

        let mut state = self.0.lock();
        state.udp_sources.retain(|_, owner| *owner != addr);
        let _replaced = state.tunnels.insert(addr, tunnel);
        state.divide_window();
        // Dropping a socket can wake its signal, which needs the lock.
        drop(state);
        signal.wake();
    }

    /// Sends the datagrams for `addr` over this path from now on. Running connections continue.
    #[doc(hidden)]
    pub fn set_path(&self, addr: SocketAddr, path: DatagramPath) {
        if let DatagramPath::Udp(source) = path {
            self.add_udp_source(addr, source);
        }
        if let Some(switch) = self.switch(addr) {
            switch.set(path);
            self.0.lock().divide_window();
        }
    }

    /// Treats the datagrams from `source` as those of the peer at `addr`. The first one ends
    /// [`DatagramPath::Undecided`].
    #[doc(hidden)]
    pub fn add_udp_source(&self, addr: SocketAddr, source: SocketAddr) {
        self.0.lock().udp_sources.insert(canonical(source), canonical(addr));
    }

    /// Sets the address at which other nodes can dial the peer. By default, that is `addr`.
    #[doc(hidden)]
    pub fn set_public_addr(&self, addr: SocketAddr, public_addr: Option<SocketAddr>) {
        if let Some(tunnel) = self.0.lock().tunnels.get_mut(&canonical(addr)) {
            tunnel.public_addr = public_addr;
        }
    }

    /// Lets long streams use plain frames in the `pipe` of this tunnel, until it is opened again.
    /// The stream of that pipe must be encrypted, and lead to this peer alone.
    #[doc(hidden)]
    pub fn allow_plain_frames(&self, addr: SocketAddr, pipe: Arc<Pipe>) {
        if let Some(tunnel) = self.0.lock().tunnels.get_mut(&canonical(addr)) {
            tunnel.encrypted_pipe = Some(pipe);
        }
    }

    /// Returns what the connections to the peer have sent since its tunnel was opened.
    #[doc(hidden)]
    pub fn sent_totals(&self, addr: SocketAddr) -> SentTotals {
        self.switch(addr).map(|switch| switch.sent()).unwrap_or_default()
    }

    /// Notes that the peer is gone, so a closing endpoint does not wait for it.
    #[doc(hidden)]
    pub fn mark_ended(&self, addr: SocketAddr) {
        let mut state = self.0.lock();
        if let Some(tunnel) = state.tunnels.get_mut(&canonical(addr)) {
            tunnel.has_ended = true;
        }
        state.divide_window();
    }

    /// Notes that nothing more is sent to the peer, so its tunnel needs no share of the window.
    #[doc(hidden)]
    pub fn mark_idle(&self, addr: SocketAddr) {
        let mut state = self.0.lock();
        if let Some(tunnel) = state.tunnels.get_mut(&canonical(addr)) {
            tunnel.is_idle = true;
        }
        state.divide_window();
    }

    /// Returns the probes that arrive with `token` from now on.
    #[doc(hidden)]
    pub fn expect_probes(&self, token: ProbeToken) -> mpsc::Receiver<UdpProbe> {
        self.0.lock().probe_readers.add(token)
    }

    /// Sends a probe from the UDP port of the endpoint. An error counts as a lost datagram.
    #[doc(hidden)]
    pub fn send_probe(&self, kind: u8, token: &ProbeToken, size: ProbeSize, to: SocketAddr) {
        let Some(socket) = self.0.lock().socket.upgrade() else { return };
        if let Err(e) = socket.send_plain(&probes::encode(kind, token, size), to) {
            tracing::debug!("cannot send a probe to {to}: {e}");
        }
    }

    pub(crate) fn switch(&self, addr: SocketAddr) -> Option<Arc<PathSwitch>> {
        self.0.lock().tunnels.get(&canonical(addr)).map(|tunnel| Arc::clone(&tunnel.switch))
    }

    /// Returns where other nodes can dial the peer at `addr`, which needs no tunnel.
    pub(crate) fn public_addr(&self, addr: SocketAddr) -> Option<SocketAddr> {
        self.0.lock().tunnels.get(&canonical(addr)).map_or(Some(addr), |it| it.public_addr)
    }

    pub(crate) fn encrypted_pipe(&self, addr: SocketAddr) -> Option<Arc<Pipe>> {
        self.0.lock().tunnels.get(&canonical(addr))?.encrypted_pipe.clone()
    }

    pub(crate) fn has_ended(&self, addr: SocketAddr) -> bool {
        self.0.lock().tunnels.get(&canonical(addr)).is_some_and(|tunnel| tunnel.has_ended)
    }

    fn socket_and_switch(
        &self,
        addr: SocketAddr,
    ) -> Option<(Arc<dyn DatagramSocket>, Arc<PathSwitch>)> {
        let state = self.0.lock();
        state
            .tunnels
            .get(&addr)
            .map(|tunnel| (Arc::clone(&tunnel.socket), Arc::clone(&tunnel.switch)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tunnels_in_use_take_a_share_of_the_window() {
        let tunnels = Tunnels::with_shared_window();
        let addr = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let window = || tunnels.switch(addr(1)).unwrap().tunnel_window() as usize;
        for port in 1..=100 {
            tunnels.open(addr(port), Arc::new(Pipe::default()));
        }
        assert_eq!(window(), SHARED_WINDOW / 100);

        for port in 51..=100 {
            tunnels.set_path(addr(port), DatagramPath::Udp(addr(1000 + port)));
        }
        assert_eq!(window(), SHARED_WINDOW / 50);
        (2..=25).for_each(|port| tunnels.mark_ended(addr(port)));
        (26..=50).for_each(|port| tunnels.mark_idle(addr(port)));
        assert_eq!(window(), Tunnels::WINDOW);
    }
}
