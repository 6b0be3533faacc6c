//! Sending one chunk to several peers.

pub(crate) mod block_digests;
pub(crate) mod context;
mod differences;
pub(crate) mod distribute;
pub(crate) mod relayed_content;
mod shared_blocks;
pub(crate) mod supplier_plan;
pub(crate) mod unfinished;
mod uplink;

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::brief_work::blocking_unless;
use crate::sender::block_source::SendSource;
use crate::sender::{SendOutcome, send};
use crate::shared::SharedServiceState;
use crate::{Topology, TransferPlan};

pub(crate) use distribute::{PeerOutcome, Recipient, distribute as chain};

/// Minimum size of a chunk for a chain. Smaller chunks do not justify the additional round trips.
pub const WORTH_A_CHAIN: u64 = 8 << 20;

/// Collects outcomes until all are present or the quorum is decided. Also returns whether
/// more outcomes will follow.
pub(crate) async fn collect(
    outcomes: &mut mpsc::Receiver<PeerOutcome>,
    peers: usize,
    quorum: Option<usize>,
    on_outcome: impl Fn(usize, &SendOutcome),
) -> (Vec<Option<SendOutcome>>, bool) {
    let mut all: Vec<_> = std::iter::repeat_with(|| None).take(peers).collect();
    let mut good = 0;
    let mut ended = 0;
    let is_decided = |good, ended: usize| {
        quorum.is_some_and(|quorum| good >= quorum || good + (peers - ended) < quorum)
    };
    // An outcome that is already there counts too, so that its transfer is not reported as running.
    while ended < peers && !(is_decided(good, ended) && outcomes.is_empty()) {
        let Some((i, outcome)) = outcomes.recv().await else { return (all, false) };
        on_outcome(i, &outcome);
        good += usize::from(outcome.result.is_ok());
        ended += usize::from(all[i].is_none());
        all[i] = Some(*outcome);
    }
    (all, ended < peers)
}

pub(crate) async fn dispatch(
    shared: Arc<SharedServiceState>,
    source: SendSource,
    peers: Vec<Recipient>,
    mut plan: TransferPlan,
    outcomes: mpsc::Sender<PeerOutcome>,
) {
    if peers.len() > 1 {
        plan.hash_cache.enable();
    }
    let in_a_chain = match plan.topology {
        // A peer that is bypassed gets its blocks from a second read.
        _ if plan.takes_changing() => false,
        Topology::Direct => false,
        Topology::Chain => true,
        Topology::Auto if plan.node_id.is_some() => false,
        Topology::Auto => {
            let vfs = Arc::clone(&shared.vfs);
            let measured = source.clone();
            let hash_cache = plan.hash_cache.clone();
            let opening = move || measured.open(&vfs, hash_cache);
            let size = blocking_unless(source.is_brief(), &shared.executor, opening);
            // If the source cannot be opened, the transfer reports that.
            peers.len() > 1 && size.await.is_ok_and(|source| source.size() >= WORTH_A_CHAIN)
        }
    };
    if in_a_chain {
        return Box::pin(chain(shared, source, peers, plan, outcomes)).await;
    }
    // Dropping the set ends its tasks.
    let mut tasks = JoinSet::new();
    for (at, peer) in peers.into_iter().enumerate() {
        let own = TransferPlan { id: plan.id.take(), ..plan.clone() };
        let sending = Box::pin(send(Arc::clone(&shared), peer.addr, source.clone(), own));
        let outcomes = outcomes.clone();
        tasks.spawn(async move {
            if let Some(outcome) = peer.cancellation.run_until_cancelled(sending).await {
                // An error means that the caller has dropped the receiving half.
                let _ = outcomes.send((at, Box::new(outcome))).await;
            }
        });
    }
    while tasks.join_next().await.is_some() {}
}
