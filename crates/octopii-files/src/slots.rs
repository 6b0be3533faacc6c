//! Limits the long requests that a node serves or makes at once: fetches, lists and backups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use octopii_rpc::{Code, Status};
use octopii_transport::{Monitor, NodeId};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Maximum number of concurrent requests. A fetch takes about 8 MiB, and more on a long path.
const SLOTS: usize = 32;

/// The same limit for one node id. A slow caller therefore cannot block the others. A node that
/// fetches applies it too, so that its requests wait there, and not for [`TIMEOUT`] at the server.
pub(crate) const SLOTS_PER_PEER: usize = SLOTS / 4;

/// Number of transfers that a node takes at once from a command that has it to itself.
pub const FILES_AT_ONCE: usize = 128;

/// Maximum wait for a slot.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// Name of the limit in the metrics.
const LIMIT: &str = "long_reads";

/// Permission for a request. Dropping the last clone frees the slot. Blocking work keeps it through
/// [`Executor::holding`](octopii_transport::Executor::holding).
pub type RequestSlot = Arc<[OwnedSemaphorePermit; 2]>;

/// Slots of which one peer gets only a part.
#[derive(Debug)]
pub(crate) struct PeerSlots {
    all: Arc<Semaphore>,
    per_peer: usize,
    peers: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    monitor: Arc<Monitor>,
    /// Name of the limit in the metrics.
    limit: &'static str,
}

impl PeerSlots {
    pub(crate) fn new(
        slots: usize,
        per_peer: usize,
        monitor: &Arc<Monitor>,
        limit: &'static str,
    ) -> Self {
        monitor.declare_limits(&[limit]);
        let all = Arc::new(Semaphore::new(slots));
        Self { all, per_peer, peers: Mutex::default(), monitor: Arc::clone(monitor), limit }
    }

    /// Waits for a slot, in the order of arrival. Cancel-safe.
    pub(crate) async fn acquire(&self, peer: NodeId) -> RequestSlot {
        let share = self.share_of(peer);
        if share.available_permits() == 0 || self.all.available_permits() == 0 {
            self.monitor.hit(self.limit);
        }
        let of_peer = share.acquire_owned().await.expect("never closed");
        let of_all = Arc::clone(&self.all).acquire_owned().await.expect("never closed");
        Arc::new([of_peer, of_all])
    }

    fn share_of(&self, peer: NodeId) -> Arc<Semaphore> {
        let mut peers = self.peers.lock();
        peers.retain(|_, slots| Arc::strong_count(slots) > 1);
        Arc::clone(peers.entry(peer).or_insert_with(|| Arc::new(Semaphore::new(self.per_peer))))
    }
}

/// Slots for one kind of request that this node serves.
#[derive(Debug)]
pub struct RequestSlots(PeerSlots);

impl RequestSlots {
    /// Returns slots that are all free.
    pub fn new(monitor: &Arc<Monitor>) -> Self {
        Self::with_share(SLOTS_PER_PEER, monitor)
    }

    /// Returns slots of which each peer gets this number.
    pub(crate) fn with_share(per_peer: usize, monitor: &Arc<Monitor>) -> Self {
        Self(PeerSlots::new(SLOTS.max(per_peer), per_peer, monitor, LIMIT))
    }

    /// Waits for a slot, at most for [`TIMEOUT`]. Cancel-safe.
    pub async fn acquire(&self, caller: NodeId) -> Result<RequestSlot, Status> {
        timeout(TIMEOUT, self.0.acquire(caller)).await.map_err(|_| {
            Status::new(
                Code::Unavailable,
                "this node is serving too many requests: try again later",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn one_caller_cannot_take_all_slots() {
        let slots = RequestSlots::new(&Arc::new(Monitor::new(1)));
        let take_all = |caller| -> Vec<RequestSlot> {
            std::iter::from_fn(|| {
                tokio::task::unconstrained(slots.acquire(caller)).now_or_never()?.ok()
            })
            .collect()
        };
        let taken = [1, 2, 3, 4, 5].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [8, 8, 8, 8, 0]);
        assert_eq!(slots.0.monitor.limit_hits()[LIMIT], 5);
        drop(taken);
        assert_eq!(take_all(5).len(), 8);
    }
}
