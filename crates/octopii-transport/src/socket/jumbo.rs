//! Decides which peers get jumbo frames: those on a route that has them, and on a short path.
//!
//! Jumbo frames roughly double the throughput of large calls.
//!
//! If a path begins to drop large packets, acknowledgements are lost with them. quinn then needs
//! many round trips to fall back. At 50 ms, that takes long enough for an election.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use quinn::udp::Transmit;

use super::canonical;

/// Longest round trip of a path with jumbo frames.
const NEAR: Duration = Duration::from_millis(10);

/// Size of the IPv6 and UDP headers.
const HEADERS: u32 = 48;

const ETHERNET_MTU: u32 = 1_500;
const JUMBO_MTU: u32 = 9_000;
const LOOPBACK_MTU: u32 = 65_535;

/// Whether a peer has proved to be near. It then stays so, because its connections may rely on it.
#[derive(Debug, Default)]
pub(crate) struct PeerDistance {
    is_near: AtomicBool,
}

impl PeerDistance {
    pub(crate) fn record(&self, round_trip: Duration) {
        if round_trip <= NEAR {
            self.is_near.store(true, Relaxed);
        }
    }
}

/// The peers on routes with jumbo frames. The connections to each one own its [`PeerDistance`].
#[derive(Debug, Default)]
pub(crate) struct JumboPeers(RwLock<HashMap<SocketAddr, Weak<PeerDistance>>>);

impl JumboPeers {
    pub(crate) fn enter(&self, peer: SocketAddr) -> Arc<PeerDistance> {
        let mut peers = self.0.write();
        if peers.len() == peers.capacity() {
            peers.retain(|_, distance| distance.strong_count() > 0);
        }
        let known = peers.entry(canonical(peer)).or_default();
        let distance = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&distance);
        distance
    }

    /// Returns whether `transmit` is a probe of MTU discovery that must not arrive.
    ///
    /// quinn fixes the limit of the search before it knows the round trip.
    pub(crate) fn is_barred(&self, transmit: &Transmit<'_>) -> bool {
        let usual = (ETHERNET_MTU - HEADERS) as usize;
        if transmit.segment_size.is_some() || transmit.contents.len() <= usual {
            return false;
        }
        let distance = self.0.read().get(&canonical(transmit.destination)).and_then(Weak::upgrade);
        distance.is_some_and(|it| !it.is_near.load(Relaxed))
    }
}

/// Returns the largest UDP payload from `own` to `peer`, if that route has jumbo frames.
///
/// The system knows only the first link, so MTU discovery still has to test the whole path.
pub(crate) fn route_payload(own: IpAddr, peer: SocketAddr) -> Option<u16> {
    match mtu(own, peer) {
        Ok(mtu) => payload(mtu),
        Err(error) => {
            tracing::trace!(%peer, "cannot read the MTU of the route: {error}");
            None
        }
    }
}

fn payload(mtu: u32) -> Option<u16> {
    // On the loopback device, the profile decides.
    if mtu <= ETHERNET_MTU || mtu >= LOOPBACK_MTU {
        return None;
    }
    u16::try_from(mtu.min(JUMBO_MTU) - HEADERS).ok()
}

#[cfg(target_os = "linux")]
fn mtu(own: IpAddr, peer: SocketAddr) -> io::Result<u32> {
    use nix::sys::socket::{getsockopt, sockopt};
    use socket2::{Domain, Socket, Type};

    let own = SocketAddr::new(own, 0);
    let socket = Socket::new(Domain::for_address(own), Type::DGRAM, None)?;
    if own.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&own.into())?;
    // This selects the route, and sends nothing.
    socket.connect(&peer.into())?;
    // Linux answers this option for both families.
    Ok(getsockopt(&socket, sockopt::IpMtu)?.unsigned_abs())
}

#[cfg(not(target_os = "linux"))]
fn mtu(_: IpAddr, _: SocketAddr) -> io::Result<u32> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_jumbo_frames_raise_the_payload() {
        for usual in [1_280, 1_460, 1_500, 65_535, 65_536] {
            assert_eq!(payload(usual), None, "{usual}");
        }
        assert_eq!(payload(8_896), Some(8_848));
        assert_eq!(payload(9_001), Some(8_952));
        assert_eq!(payload(65_520), Some(8_952));
    }
}
