//! Switches the datagrams of one peer between its tunnel and UDP.
//!
//! QUIC does not notice the change: it knows the peer under the address of the tunnel on both
//! paths. Only a client could migrate, and its server would then wait a round trip for the proof of
//! the new address.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Size of the largest datagram unless the path is the tunnel: an Ethernet frame minus the headers
/// of IPv6 and UDP.
pub(crate) const MOVABLE_MTU: u16 = 1_452;

/// Every path of QUIC carries datagrams of this size.
const QUIC_MIN_MTU: u16 = 1_200;

/// What carries the datagrams for the address of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatagramPath {
    /// The tunnel, until the peer sends over UDP or the owner selects another path. A connection
    /// keeps its datagrams small enough for UDP, so it can still move there.
    Undecided,
    /// The same, but datagrams over UDP change nothing. They can be from before the trial.
    Trial,
    /// The tunnel, with large datagrams.
    Tunnel,
    /// UDP, to this address.
    Udp(SocketAddr),
}

/// What the connections to the peer of a tunnel have sent so far, on both paths.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentTotals {
    /// Bytes that the peer has acknowledged.
    pub delivered: u64,
    /// Bytes that were lost although the round trip showed no queue, as at a policer.
    pub dropped: u64,
    /// Time during which further bytes were ready, and the path could not take them.
    pub waited: Duration,
    /// The latest smoothed round-trip time.
    pub rtt: Duration,
}

/// The current [`DatagramPath`] of one tunnel. The congestion controllers of its connections read
/// it, and report their traffic.
#[derive(Debug)]
pub(crate) struct PathSwitch {
    state: Mutex<PathSwitchState>,
    /// Size of the latest probe of MTU discovery that the socket has dropped.
    dropped_probe: AtomicU64,
    /// Maximum number of unacknowledged bytes in the tunnel.
    tunnel_window: AtomicU64,
}

#[derive(Debug)]
struct PathSwitchState {
    position: SelectedPath,
    sent: SentTotals,
    /// The largest datagram that MTU discovery has confirmed.
    proven_mtu: u16,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct SelectedPath {
    pub(crate) path: DatagramPath,
    /// When the datagrams last changed between the tunnel and UDP.
    moved_at: Option<Instant>,
}

impl DatagramPath {
    pub(crate) fn is_udp(self) -> bool {
        matches!(self, Self::Udp(_))
    }
}

impl SelectedPath {
    /// Returns whether a packet from this time has taken the earlier path.
    pub(crate) fn has_moved_since(self, sent: Instant) -> bool {
        self.moved_at.is_some_and(|moved_at| sent <= moved_at)
    }
}

impl PathSwitch {
    pub(crate) fn new(path: DatagramPath, tunnel_window: usize) -> Self {
        let position = SelectedPath { path, moved_at: None };
        let state = Mutex::new(PathSwitchState {
            position,
            sent: SentTotals::default(),
            proven_mtu: QUIC_MIN_MTU,
        });
        let tunnel_window = AtomicU64::new(tunnel_window as u64);
        Self { state, dropped_probe: AtomicU64::new(0), tunnel_window }
    }

    pub(crate) fn tunnel_window(&self) -> u64 {
        self.tunnel_window.load(Relaxed)
    }

    pub(super) fn set_tunnel_window(&self, bytes: usize) {
        self.tunnel_window.store(bytes as u64, Relaxed);
    }

    pub(crate) fn path(&self) -> DatagramPath {
        self.position().path
    }

    pub(crate) fn position(&self) -> SelectedPath {
        self.state.lock().position
    }

    pub(super) fn set(&self, path: DatagramPath) {
        let position = &mut self.state.lock().position;
        if path.is_udp() != position.path.is_udp() {
            position.moved_at = Some(tokio::time::Instant::now().into_std());
        }
        position.path = path;
    }

    /// Adds the traffic of one connection since its last report, and returns the position.
    pub(crate) fn report(&self, more: SentTotals) -> SelectedPath {
        let mut state = self.state.lock();
        state.sent.delivered += more.delivered;
        state.sent.dropped += more.dropped;
        state.sent.waited += more.waited;
        if more.delivered > 0 {
            state.sent.rtt = more.rtt;
        }
        state.position
    }

    pub(crate) fn record_mtu(&self, mtu: u16) {
        let mut state = self.state.lock();
        state.proven_mtu = state.proven_mtu.max(mtu);
    }

    /// Returns the path, and the size above which a datagram is a probe of MTU discovery that must
    /// not arrive. The connection could not use UDP afterwards.
    pub(super) fn path_and_limit(&self) -> (DatagramPath, usize) {
        let state = self.state.lock();
        let limit = match state.position.path {
            DatagramPath::Tunnel => u16::MAX,
            // UDP may pass a VPN, which carries less than an Ethernet.
            DatagramPath::Trial => state.proven_mtu,
            DatagramPath::Undecided | DatagramPath::Udp(_) => MOVABLE_MTU,
        };
        (state.position.path, limit.into())
    }

    pub(super) fn record_dropped_probe(&self, size: usize) {
        self.dropped_probe.store(size as u64, Relaxed);
    }

    /// Returns the bytes that QUIC probably counts as in flight, although they have never left.
    pub(crate) fn dropped_probe(&self) -> u64 {
        self.dropped_probe.load(Relaxed)
    }

    pub(super) fn sent(&self) -> SentTotals {
        self.state.lock().sent
    }
}
