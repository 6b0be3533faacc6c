//! Status of recent transfers, for senders that have lost an acknowledgement.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::protocol::{Acknowledgement, TransferStatus};
use crate::receiver::status::finished::FinishedTransfer;
use crate::{FailureCode, Refusal, TransferId};

/// The node id restricts queries to the transfers of the node that asks.
type StatusKey = (NodeId, TransferId);

/// Transfers in progress, and the latest that ended.
///
/// Beyond its capacity, the registry removes the oldest entry of the sender with the most entries.
/// A sender can therefore not displace the entries of others.
#[derive(Debug)]
pub(crate) struct StatusRegistry {
    entries: Mutex<TransferStatusTable>,
    capacity: usize,
    /// Signals that a transfer is no longer in progress.
    released: Notify,
}

#[derive(Debug, Default)]
struct TransferStatusTable {
    active: BTreeMap<StatusKey, Arc<watch::Sender<u64>>>,
    ended: BTreeMap<StatusKey, Result<Acknowledgement, Refusal>>,
    // The keys of `ended`, oldest first for each sender. The number gives the order among all
    // senders.
    order: BTreeMap<NodeId, VecDeque<(u64, TransferId)>>,
    count: u64,
}

/// A transfer in progress. If it is dropped without [`end`](StatusRegistration::end) or
/// [`forget`](StatusRegistration::forget), the registry records a failure.
#[derive(Debug)]
pub(crate) struct StatusRegistration {
    registry: Arc<StatusRegistry>,
    key: StatusKey,
    verified: Arc<watch::Sender<u64>>,
    ended: bool,
}

impl StatusRegistry {
    /// Creates a registry for the latest `capacity` transfers that ended.
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { entries: Mutex::default(), capacity, released: Notify::new() })
    }

    /// Adds the transfers that an earlier process has acknowledged, oldest first.
    pub(crate) fn restore(&self, outcomes: Vec<FinishedTransfer>) {
        for outcome in outcomes {
            self.end((outcome.peer, outcome.id), Ok(outcome.acknowledgement()));
        }
    }

    /// Registers a transfer. Returns `None` if the id is in progress or has succeeded. An id that
    /// failed can be used again.
    pub(crate) fn register(
        self: &Arc<Self>,
        peer: NodeId,
        id: TransferId,
    ) -> Option<StatusRegistration> {
        let key = (peer, id);
        let mut entries = self.entries.lock();
        if entries.active.contains_key(&key) || matches!(entries.ended.get(&key), Some(Ok(_))) {
            return None;
        }
        if entries.ended.remove(&key).is_some()
            && let Some(ids) = entries.order.get_mut(&peer)
        {
            ids.retain(|(_, known)| *known != id);
        }
        let verified = Arc::new(watch::Sender::new(0));
        entries.active.insert(key, Arc::clone(&verified));
        Some(StatusRegistration { registry: Arc::clone(self), key, verified, ended: false })
    }

    /// Waits until no transfer with this id is in progress. Cancel-safe.
    pub(crate) async fn until_inactive(&self, peer: NodeId, id: TransferId) {
        loop {
            let released = self.released.notified();
            if !self.entries.lock().active.contains_key(&(peer, id)) {
                return;
            }
            released.await;
        }
    }

    pub(crate) fn status(&self, peer: NodeId, id: TransferId) -> TransferStatus {
        let entries = self.entries.lock();
        if let Some(verified) = entries.active.get(&(peer, id)) {
            return TransferStatus::Receiving { verified: *verified.borrow() };
        }
        match entries.ended.get(&(peer, id)) {
            Some(Ok(ack)) => TransferStatus::Finished(ack.clone()),
            Some(Err(refusal)) => TransferStatus::Failed(refusal.clone()),
            None => TransferStatus::Unknown,
        }
    }

    fn end(&self, key: StatusKey, outcome: Result<Acknowledgement, Refusal>) {
        let mut entries = self.entries.lock();
        entries.active.remove(&key);
        if entries.ended.insert(key, outcome).is_none() {
            entries.count += 1;
            let entry = (entries.count, key.1);
            entries.order.entry(key.0).or_default().push_back(entry);
        }
        while entries.ended.len() > self.capacity {
            entries.forget_one();
        }
        self.released.notify_waiters();
    }
}

impl TransferStatusTable {
    fn forget_one(&mut self) {
        // Among senders with the same number of entries, take the one with the oldest entry.
        let most =
            |ids: &VecDeque<(u64, TransferId)>| (ids.len(), Reverse(ids.front().map(|(n, _)| *n)));
        let Some((&peer, ids)) = self.order.iter_mut().max_by_key(|(_, ids)| most(ids)) else {
            return;
        };
        let oldest = ids.pop_front();
        if ids.is_empty() {
            self.order.remove(&peer);
        }
        oldest.and_then(|(_, id)| self.ended.remove(&(peer, id)));
    }
}

impl StatusRegistration {
    /// Returns the number of verified bytes. The transfer updates it.
    pub(crate) fn verified(&self) -> &Arc<watch::Sender<u64>> {
        &self.verified
    }

    /// Removes the transfer without a record of its end.
    pub(crate) fn forget(mut self) {
        self.ended = true;
        self.registry.entries.lock().active.remove(&self.key);
        self.registry.released.notify_waiters();
    }

    pub(crate) fn end(mut self, outcome: Result<Acknowledgement, Refusal>) {
        self.ended = true;
        self.registry.end(self.key, outcome);
    }
}

impl Drop for StatusRegistration {
    fn drop(&mut self) {
        if !self.ended {
            self.registry.end(
                self.key,
                Err(Refusal::new(FailureCode::Cancelled, "the receiver abandoned the transfer")),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AckLevel, Digest};

    fn ack() -> Acknowledgement {
        Acknowledgement { level: AckLevel::Durable, size: 1, digest: Digest::of(b"x"), name: None }
    }

    #[test]
    fn remembers_the_latest_and_forgets_the_oldest() {
        let registry = StatusRegistry::new(2);
        for id in 0..3 {
            registry.register(1, TransferId(id)).unwrap().end(Ok(ack()));
        }
        assert_eq!(registry.status(1, TransferId(0)), TransferStatus::Unknown);
        assert_eq!(registry.status(1, TransferId(2)), TransferStatus::Finished(ack()));
        assert_eq!(
            registry.status(2, TransferId(2)),
            TransferStatus::Unknown,
            "another peer's transfer"
        );
    }

    #[test]
    fn of_many_senders_the_oldest_goes() {
        let registry = StatusRegistry::new(2);
        for peer in [1, 2, 3] {
            registry.register(peer, TransferId(0)).unwrap().end(Ok(ack()));
        }
        let known = |peer| registry.status(peer, TransferId(0)) == TransferStatus::Finished(ack());
        assert_eq!([known(1), known(2), known(3)], [false, true, true]);
    }

    #[test]
    fn sender_cannot_evict_entries_of_others() {
        let registry = StatusRegistry::new(4);
        registry.register(1, TransferId(0)).unwrap().end(Ok(ack()));
        registry.register(2, TransferId(0)).unwrap().end(Ok(ack()));
        for id in 0..100 {
            drop(registry.register(3, TransferId(id)).unwrap());
        }
        assert_eq!(registry.status(1, TransferId(0)), TransferStatus::Finished(ack()));
        assert_eq!(registry.status(2, TransferId(0)), TransferStatus::Finished(ack()));
        assert_eq!(registry.status(3, TransferId(97)), TransferStatus::Unknown);
        assert!(matches!(registry.status(3, TransferId(98)), TransferStatus::Failed(_)));
        // A refused offer does not displace other entries.
        registry.register(3, TransferId(100)).unwrap().forget();
        assert_eq!(registry.status(3, TransferId(100)), TransferStatus::Unknown);
        assert!(matches!(registry.status(3, TransferId(98)), TransferStatus::Failed(_)));
        let entries = registry.entries.lock();
        assert_eq!((entries.ended.len(), entries.active.len()), (4, 0));
        assert_eq!(entries.order.values().map(VecDeque::len).sum::<usize>(), 4);
    }

    #[test]
    fn an_id_is_used_once_unless_it_failed() {
        let registry = StatusRegistry::new(2);
        let id = TransferId(1);
        let first = registry.register(1, id).unwrap();
        assert!(registry.register(1, id).is_none());
        assert_eq!(registry.status(1, id), TransferStatus::Receiving { verified: 0 });
        drop(first);
        assert!(matches!(registry.status(1, id), TransferStatus::Failed(_)));
        registry.register(1, id).unwrap().end(Ok(ack()));
        assert!(registry.register(1, id).is_none());
        registry.register(1, TransferId(2)).unwrap().end(Ok(ack()));
        assert_eq!(registry.status(1, id), TransferStatus::Finished(ack()), "two entries fit");
    }
}
