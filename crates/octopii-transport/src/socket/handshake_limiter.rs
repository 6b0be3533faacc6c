//! Limit for peers without a verified certificate, with a share for each address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::socket::canonical;

/// Limits the number of unverified peers that are served at once.
///
/// If half of the places are taken, a source with a quarter of all places gets no more. One address
/// can therefore not exclude all others.
#[derive(Debug)]
pub(crate) struct HandshakeLimiter {
    limit: usize,
    taken: Mutex<HandshakeCounts>,
}

#[derive(Debug, Default)]
struct HandshakeCounts {
    all: usize,
    /// Counts only proven addresses. A forged address must not count against its owner.
    by_source: BTreeMap<SourceNetwork, usize>,
}

/// Unit for the shares: an IPv4 address, or an IPv6 network of 64 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SourceNetwork {
    Address(Ipv4Addr),
    Network(u64),
}

impl SourceNetwork {
    fn of(addr: SocketAddr) -> Self {
        match canonical(addr).ip() {
            IpAddr::V4(ip) => Self::Address(ip),
            IpAddr::V6(ip) => Self::Network((ip.to_bits() >> 64) as u64),
        }
    }
}

/// A taken place. Dropping it frees the place.
#[derive(Debug)]
pub(crate) struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    source: Option<SourceNetwork>,
}

impl HandshakeLimiter {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, taken: Mutex::default() })
    }

    /// Returns whether a quarter of the places is taken. From then on, peers must prove their
    /// address, because shares apply only to proven addresses.
    pub(crate) fn is_quarter_full(&self) -> bool {
        self.taken.lock().all * 4 >= self.limit
    }

    /// Takes a place if one is free for this source. `None` stands for an address that is not
    /// proven; it has no share.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        proven: Option<SocketAddr>,
    ) -> Option<HandshakePermit> {
        let source = proven.map(SourceNetwork::of);
        let mut taken = self.taken.lock();
        if taken.all >= self.limit {
            return None;
        }
        if let Some(source) = source {
            let is_half_full = taken.all * 2 >= self.limit;
            let has = taken.by_source.get(&source).copied().unwrap_or(0);
            if is_half_full && has >= (self.limit / 4).max(1) {
                return None;
            }
            taken.by_source.insert(source, has + 1);
        }
        taken.all += 1;
        Some(HandshakePermit { limiter: Arc::clone(self), source })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut taken = self.limiter.taken.lock();
        taken.all -= 1;
        let Some(source) = self.source else { return };
        let left = taken.by_source.get(&source).map_or(0, |has| has - 1);
        if left == 0 {
            taken.by_source.remove(&source);
        } else {
            taken.by_source.insert(source, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(ip: &str) -> Option<SocketAddr> {
        Some(SocketAddr::new(ip.parse().unwrap(), 1))
    }

    #[test]
    fn each_source_gets_a_share() {
        let limiter = HandshakeLimiter::new(8);
        let first: Vec<_> = std::iter::from_fn(|| limiter.try_acquire(from("10.0.0.1"))).collect();
        assert_eq!(first.len(), 4);
        // The same address, reported by an IPv6 socket.
        assert!(limiter.try_acquire(from("::ffff:10.0.0.1")).is_none());
        let second: Vec<_> = std::iter::from_fn(|| limiter.try_acquire(from("10.0.0.2"))).collect();
        assert_eq!(second.len(), 2);
        // Addresses of the same IPv6 network share one source.
        let third: Vec<_> =
            (1..9).filter_map(|n| limiter.try_acquire(from(&format!("2001:db8::{n}")))).collect();
        assert_eq!(third.len(), 2);
        assert!(limiter.try_acquire(from("2001:db8:0:1::1")).is_none(), "the limit is 8");
        drop(third);
        let fourth = limiter.try_acquire(from("2001:db8:0:1::1")).unwrap();
        drop((first, second, fourth));
        assert!(limiter.taken.lock().by_source.is_empty() && limiter.taken.lock().all == 0);
    }

    #[test]
    fn unproven_addresses_have_no_share() {
        let limiter = HandshakeLimiter::new(8);
        let mut forged = vec![limiter.try_acquire(None).unwrap()];
        assert!(!limiter.is_quarter_full());
        forged.extend((0..3).map(|_| limiter.try_acquire(None).unwrap()));
        assert!(limiter.is_quarter_full());
        let owner: Vec<_> = std::iter::from_fn(|| limiter.try_acquire(from("10.0.0.1"))).collect();
        assert_eq!(owner.len(), 2);
        drop((forged, owner));
        // A source gets at least one place, even with a small limit.
        let limiter = HandshakeLimiter::new(1);
        let only = limiter.try_acquire(from("10.0.0.1")).unwrap();
        assert!(limiter.try_acquire(from("10.0.0.2")).is_none());
        drop(only);
        assert!(limiter.try_acquire(from("10.0.0.2")).is_some());
    }
}
