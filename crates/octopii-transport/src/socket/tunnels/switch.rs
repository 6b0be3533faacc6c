//! Switches the datagrams of one peer between its tunnel and UDP.
//!
//! QUIC does not notice the change: it knows the peer under the address of the tunnel on both
//! paths. Only a client could migrate, and its server would then wait a round trip for the proof of
//! the new address.

use std::net::SocketAddr;
use std::time::Instant;

use parking_lot::Mutex;

/// Size of the largest datagram unless the way is the tunnel: an Ethernet frame minus the headers
/// of IPv6 and UDP.
pub(crate) const MOVABLE_MTU: u16 = 1_452;

/// What carries the datagrams for the address of a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// The tunnel, until the peer sends over UDP or the owner selects another way. A connection
    /// keeps its datagrams small enough for UDP, so it can still move there.
    Undecided,
    /// The tunnel, with large datagrams.
    Tunnel,
    /// UDP, to this address.
    Udp(SocketAddr),
}

/// The current [`Way`] of one tunnel. The congestion controllers of its connections read it.
#[derive(Debug)]
pub(crate) struct Switch(Mutex<Position>);

#[derive(Debug)]
struct Position {
    way: Way,
    /// When the datagrams last changed between the tunnel and UDP.
    moved_at: Option<Instant>,
}

impl Way {
    pub(crate) fn is_udp(self) -> bool {
        matches!(self, Self::Udp(_))
    }
}

impl Switch {
    pub(crate) fn new(way: Way) -> Self {
        Self(Mutex::new(Position { way, moved_at: None }))
    }

    pub(crate) fn way(&self) -> Way {
        self.0.lock().way
    }

    pub(super) fn set(&self, way: Way) {
        let mut position = self.0.lock();
        if way.is_udp() != position.way.is_udp() {
            position.moved_at = Some(tokio::time::Instant::now().into_std());
        }
        position.way = way;
    }

    /// Returns whether a packet from this time has taken the earlier path.
    pub(crate) fn has_moved_since(&self, sent: Instant) -> bool {
        self.0.lock().moved_at.is_some_and(|moved_at| sent <= moved_at)
    }
}
