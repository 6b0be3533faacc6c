//! Limits the long requests that a node serves at once: fetches, lists and backups.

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

/// The same limit for one node id. A slow caller therefore cannot block the others.
const SLOTS_PER_CALLER: usize = SLOTS / 4;

/// Maximum wait for a slot.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Name of the limit in the metrics.
const LIMIT: &str = "long_reads";

/// Slots for one kind of request.
#[derive(Debug)]
pub(crate) struct RequestSlots {
    monitor: Arc<Monitor>,
    all: Arc<Semaphore>,
    callers: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

/// Permission to serve a request. Dropping it frees the slot.
pub(crate) type RequestSlot = [OwnedSemaphorePermit; 2];

impl RequestSlots {
    pub(crate) fn new(monitor: &Arc<Monitor>) -> Self {
        monitor.declare_limits(&[LIMIT]);
        Self {
            monitor: Arc::clone(monitor),
            all: Arc::new(Semaphore::new(SLOTS)),
            callers: Mutex::default(),
        }
    }

    /// Waits for a slot. Cancel-safe.
    pub(crate) async fn acquire(&self, caller: NodeId) -> Result<RequestSlot, Status> {
        let own = {
            let mut callers = self.callers.lock();
            callers.retain(|_, slots| Arc::strong_count(slots) > 1);
            Arc::clone(
                callers.entry(caller).or_insert_with(|| Arc::new(Semaphore::new(SLOTS_PER_CALLER))),
            )
        };
        let all = Arc::clone(&self.all);
        if own.available_permits() == 0 || all.available_permits() == 0 {
            self.monitor.hit(LIMIT);
        }
        let both =
            async { Some([own.acquire_owned().await.ok()?, all.acquire_owned().await.ok()?]) };
        let busy = || {
            Status::new(
                Code::Unavailable,
                "this node is serving too many requests: try again later",
            )
        };
        timeout(TIMEOUT, both).await.ok().flatten().ok_or_else(busy)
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
        assert_eq!(slots.monitor.limit_hits()[LIMIT], 5);
        drop(taken);
        assert_eq!(take_all(5).len(), 8);
    }
}
