//! Lets a push wait for its turn before it opens a file or a directory.
//!
//! Pushes with the same peers and purpose form a queue, so a slow peer delays only the pushes that
//! include it. A few of them open their source and make their offers. When a peer has accepted one,
//! the next follows, as far as the process has descriptors for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use octopii_transport::Address;
use octopii_transport::internal::DescriptorPermit;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::peer_address::PeerAddress;
use crate::sender::session::retry::within;
use crate::shared::SharedServiceState;
use crate::turn::{MAX_OFFERS, PeerTurns, SlotWait, total_patience};
use crate::weak_map::WeakMap;
use crate::{TransferError, TransferPlan};

/// Descriptors that a push needs for each peer: a file and its checkpoints, or a directory, one of
/// its subdirectories and its first two files.
const DESCRIPTORS_PER_PEER: usize = 4;

/// Further peers do not count. They wait for the directory, or get a large file from each other.
const MAX_COUNTED_PEERS: usize = 32;

/// Interval in which a push looks for descriptors that connections and background work have freed.
const RECHECK: Duration = Duration::from_secs(1);

/// The queues of a service.
#[derive(Default)]
pub(super) struct SourceTurns {
    queues: WeakMap<(Vec<Address>, String), SourceQueue>,
    /// Signals the end of each push.
    ended: Notify,
}

struct SourceQueue {
    /// One permit for each push that no peer has accepted yet.
    unaccepted: Arc<Semaphore>,
    /// Number of descriptors that the pushes of this queue have.
    descriptors: AtomicUsize,
}

/// The right to keep a source open.
pub(super) struct SourceTurn {
    turns: Arc<SourceTurns>,
    queue: Arc<SourceQueue>,
    peers: Vec<Arc<PeerTurns>>,
    unaccepted: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
    descriptors: Vec<DescriptorPermit>,
    started: Instant,
}

impl SourceTurns {
    /// Waits for the turn of a push. If it gives up, returns the error for each peer.
    pub(super) async fn wait(
        self: &Arc<Self>,
        shared: &Arc<SharedServiceState>,
        peers: &[PeerAddress],
        plan: &mut TransferPlan,
    ) -> Result<SourceTurn, Vec<TransferError>> {
        let waiting = Arc::clone(self).wait_as_task(Arc::clone(shared), peers.into(), plan.clone());
        let stopped = || Err(vec![TransferError::ShuttingDown; peers.len()]);
        let turn = shared.executor.run(waiting).await.unwrap_or_else(stopped)?;
        let unaccepted = Arc::downgrade(&turn.unaccepted);
        plan.started = Some(turn.started);
        plan.on_accepted = Some(Arc::new(move || {
            if let Some(unaccepted) = unaccepted.upgrade() {
                *unaccepted.lock() = None;
            }
        }));
        Ok(turn)
    }

    async fn wait_as_task(
        self: Arc<Self>,
        shared: Arc<SharedServiceState>,
        addresses: Vec<PeerAddress>,
        plan: TransferPlan,
    ) -> Result<SourceTurn, Vec<TransferError>> {
        let started = Instant::now();
        let peers = Vec::from_iter(addresses.iter().map(|addr| shared.turns_at(addr)));
        let mut key = Vec::from_iter(addresses.iter().map(|addr| addr.given().clone()));
        key.sort_unstable();
        let queue = self.queues.get((key, plan.purpose.clone()), || SourceQueue {
            unaccepted: Arc::new(Semaphore::new(MAX_OFFERS)),
            descriptors: AtomicUsize::new(0),
        });

        let patience = total_patience(&plan);
        let give_up = async |(peer, address): (&Arc<PeerTurns>, &PeerAddress)| {
            let wait = SlotWait { peer, patience, since: started, retries: plan.retries };
            let error = wait.give_up().await;
            // The push can still get its turn for the other peers.
            address.give_up(&error);
            error
        };
        let giving_up = join_all(peers.iter().zip(&addresses).map(give_up));
        let waiting = async {
            tokio::select! {
                biased;
                errors = giving_up => Err(errors),
                turn = self.take(queue, &peers, started) => Ok(turn),
            }
        };
        let timed_out = |after| Err(vec![TransferError::Timeout { after, bytes: 0 }; peers.len()]);
        within(&plan, started, waiting).await.unwrap_or_else(timed_out)
    }

    async fn take(
        self: &Arc<Self>,
        queue: Arc<SourceQueue>,
        peers: &[Arc<PeerTurns>],
        started: Instant,
    ) -> SourceTurn {
        let permit = Arc::clone(&queue.unaccepted).acquire_owned().await.expect("never closed");
        let descriptors = loop {
            let ended = self.ended.notified();
            if let Some(descriptors) = queue.take_descriptors(peers) {
                break descriptors;
            }
            // Look again in both cases: after the pause, and after the end of a push.
            let _ = timeout(RECHECK, ended).await;
        };

        queue.descriptors.fetch_add(descriptors.len(), Relaxed);
        for peer in peers {
            peer.open_sources.fetch_add(1, Relaxed);
        }
        SourceTurn {
            turns: Arc::clone(self),
            queue,
            peers: peers.into(),
            unaccepted: Arc::new(Mutex::new(Some(permit))),
            descriptors,
            started,
        }
    }
}

impl SourceQueue {
    /// The only push to a peer needs no permits, so that no other work can stop it. For further
    /// pushes, a queue takes at most as many permits as it leaves free.
    fn take_descriptors(&self, peers: &[Arc<PeerTurns>]) -> Option<Vec<DescriptorPermit>> {
        if peers.iter().any(|peer| peer.open_sources.load(Relaxed) == 0) {
            return Some(Vec::new());
        }
        let needed = DESCRIPTORS_PER_PEER * peers.len().min(MAX_COUNTED_PEERS);
        let own = self.descriptors.load(Relaxed) + needed;
        (0..needed).map(|_| DescriptorPermit::try_acquire_leaving(own)).collect()
    }
}

impl Drop for SourceTurn {
    fn drop(&mut self) {
        self.queue.descriptors.fetch_sub(self.descriptors.len(), Relaxed);
        self.descriptors.clear();
        for peer in &self.peers {
            peer.open_sources.fetch_sub(1, Relaxed);
        }
        self.turns.ended.notify_waiters();
    }
}
