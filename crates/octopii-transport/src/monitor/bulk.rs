//! Counts what bulk connections carry over TCP.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use super::Monitor;

/// Maximum number of peers with a count of their own. Only a command takes these counts, so those
/// of a node stay.
const MAX_PEERS: usize = 1024;

/// The traffic of the bulk connections of one node.
#[derive(Debug, Default)]
pub struct BulkTraffic {
    totals: Mutex<BulkTotals>,
    by_peer: Mutex<BTreeMap<SocketAddr, u64>>,
}

/// Counts since the start of the node.
#[derive(Debug, Clone, Copy, Default)]
pub struct BulkTotals {
    /// Bytes of streams that this node has sent.
    pub sent: u64,
    /// Bytes of streams that this node has received.
    pub received: u64,
    /// Number of times that a sent stream has returned to QUIC.
    pub fallbacks: u64,
}

impl BulkTraffic {
    /// Returns the current counts.
    pub fn totals(&self) -> BulkTotals {
        *self.totals.lock()
    }

    /// Returns the bytes to and from `peer` since the previous call. The connection can have ended.
    pub fn take(&self, peer: SocketAddr) -> u64 {
        self.by_peer.lock().remove(&peer).unwrap_or(0)
    }

    pub(crate) fn count_fallback(&self) {
        self.totals.lock().fallbacks += 1;
    }

    /// `repeated` bytes have not arrived, so QUIC carries them after all.
    pub(crate) fn take_back(&self, peer: SocketAddr, repeated: u64) {
        if let Some(carried) = self.by_peer.lock().get_mut(&peer) {
            *carried = carried.saturating_sub(repeated);
        }
    }

    fn count_for(&self, peer: SocketAddr, bytes: u64) {
        let mut by_peer = self.by_peer.lock();
        if by_peer.len() == MAX_PEERS && !by_peer.contains_key(&peer) {
            by_peer.pop_first();
        }
        *by_peer.entry(peer).or_default() += bytes;
    }
}

impl Monitor {
    pub(crate) fn count_bulk_sent(&self, peer: SocketAddr, bytes: u64) {
        let [sent, _received] = &self.traffic.quic;
        sent.fetch_add(bytes, Relaxed);
        self.bulk.totals.lock().sent += bytes;
        self.bulk.count_for(peer, bytes);
    }

    pub(crate) fn count_bulk_received(&self, peer: SocketAddr, bytes: u64) {
        let [_sent, received] = &self.traffic.quic;
        received.fetch_add(bytes, Relaxed);
        self.bulk.totals.lock().received += bytes;
        self.bulk.count_for(peer, bytes);
    }
}
