//! Wakes the waiting followers that a change of a release concerns.

use std::collections::BTreeMap;

use octopii_raft::Consensus;
use octopii_raft::internal::releases::{ReleaseRecord, StoredReleases};
use octopii_rpc::Status;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::release::known_orders::ReleaseOrders;
use crate::service::query_status;

/// The followers that wait at this member, by their ids. A shared id only causes a needless wakeup.
#[derive(Default)]
pub(super) struct FollowerWakeups(Mutex<BTreeMap<u64, watch::Sender<()>>>);

/// The place of one waiting read.
pub(super) struct WaitingFollower<'a> {
    wakeups: &'a FollowerWakeups,
    id: u64,
    /// `None` only during the drop.
    changes: Option<watch::Receiver<()>>,
}

impl FollowerWakeups {
    pub(super) fn register(&self, id: u64) -> WaitingFollower<'_> {
        let changes = Some(self.0.lock().entry(id).or_default().subscribe());
        WaitingFollower { wakeups: self, id, changes }
    }

    /// Reads each change once, for all followers. A missed wakeup lasts only until its read expires.
    pub(super) async fn run(&self, consensus: &Consensus) {
        let mut changes = consensus.release_changes();
        let mut earlier = BTreeMap::new();
        while changes.changed().await.is_ok() {
            let now = read_orders(consensus, None).await.unwrap_or_else(|error| {
                tracing::debug!("cannot read the releases: {error}");
                BTreeMap::new()
            });
            self.wake(&earlier, &now);
            earlier = now;
        }
    }

    fn wake(
        &self,
        earlier: &BTreeMap<String, ReleaseOrders>,
        now: &BTreeMap<String, ReleaseOrders>,
    ) {
        let waiting = self.0.lock();
        let pairs = || now.values().zip(earlier.values());
        let is_common = !now.keys().eq(earlier.keys())
            || pairs().any(|(now, earlier)| now.common != earlier.common);
        let signals: Vec<_> = if is_common {
            waiting.values().collect()
        } else {
            let ids = pairs().flat_map(|(now, earlier)| now.changed_turns(earlier));
            ids.filter_map(|id| waiting.get(&id)).collect()
        };
        for signal in signals {
            signal.send_replace(());
        }
    }
}

impl WaitingFollower<'_> {
    /// Waits for a change since the registration, or since the last call.
    pub(super) async fn woken(&mut self) {
        if let Some(changes) = &mut self.changes {
            // No error is possible, because the entry stays while it has a receiver.
            drop(changes.changed().await);
        }
    }
}

impl Drop for WaitingFollower<'_> {
    fn drop(&mut self) {
        let mut waiting = self.wakeups.0.lock();
        self.changes = None;
        if waiting.get(&self.id).is_some_and(watch::Sender::is_closed) {
            waiting.remove(&self.id);
        }
    }
}

/// Returns the orders of the release `name`, or of all releases. They can be outdated.
pub(super) async fn read_orders(
    consensus: &Consensus,
    name: Option<&str>,
) -> Result<BTreeMap<String, ReleaseOrders>, Status> {
    let StoredReleases { records, mut ledgers, .. } =
        consensus.stored_details(name, false).await.map_err(query_status)?;
    let split = |record: ReleaseRecord| {
        let ledger = ledgers.remove(&record.name).unwrap_or_default();
        Ok((record.name.clone(), ReleaseOrders::new(record, ledger)?))
    };
    records.into_iter().map(split).collect()
}
