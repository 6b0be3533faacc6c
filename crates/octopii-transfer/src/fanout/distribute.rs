//! Sender of a chunk to several receivers that relay it to each other.

use std::sync::Arc;
use std::time::Duration;

use octopii_sha256::internal::HashCache;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::fanout::context::DistributionContext;
use crate::fanout::relayed_content::RelayedContent;
use crate::fanout::uplink;
use crate::peer_address::PeerAddress;
use crate::sender::SendOutcome;
use crate::sender::block_source::{SendSource, StoredSource};
use crate::sender::content::OutgoingContent;
use crate::sender::session::SendSession;
use crate::shared::SharedServiceState;
use crate::{TransferError, TransferPlan};

/// Interval between reviews of the suppliers.
const REVIEW: Duration = Duration::from_millis(500);

/// A straggler lets the others join the chain for at most this many steps.
const JOIN_STEPS: u32 = 50;
const JOIN_STEP: Duration = Duration::from_millis(20);

/// The index of a receiver, and its outcome. Boxed, because a channel allocates room for 32 values.
pub(crate) type PeerOutcome = (usize, Box<SendOutcome>);

/// One of several receivers.
#[derive(Debug, Clone)]
pub(crate) struct Recipient {
    pub(crate) addr: PeerAddress,
    /// Ends the transfer to this receiver alone.
    pub(crate) cancellation: CancellationToken,
    /// Whether it belongs at the end of the chain, like a straggler.
    pub(crate) joins_last: bool,
}

impl From<PeerAddress> for Recipient {
    fn from(addr: PeerAddress) -> Self {
        Self { addr, cancellation: CancellationToken::new(), joins_last: false }
    }
}

/// Sends `source` to all peers, which relay it to each other.
///
/// Sends each outcome, with the index of its peer, as soon as it is known. Returns after the last
/// one.
pub(crate) async fn distribute(
    shared: Arc<SharedServiceState>,
    source: SendSource,
    peers: Vec<Recipient>,
    mut plan: TransferPlan,
    outcomes: mpsc::Sender<PeerOutcome>,
) {
    let started = plan.start_time();
    // The receivers of a chain share one reader.
    plan.hash_cache = HashCache::default();
    let opened = if plan.node_id.is_some() {
        Err(TransferError::InvalidOptions(
            "a transfer that requires a specific node id cannot be relayed: send it directly",
        ))
    } else {
        StoredSource::open(&shared, source, &mut plan).await
    };
    let stored = match opened {
        Ok(stored) => stored,
        Err(error) => {
            for i in 0..peers.len() {
                let failed = SendOutcome::failed(error.clone(), started.elapsed());
                // An error means that the caller has dropped the receiving half.
                let _ = outcomes.send((i, Box::new(failed))).await;
            }
            return;
        }
    };
    let size = stored.source.size();
    let addrs = peers.iter().map(|peer| peer.addr.clone()).collect();
    let context = Arc::new(DistributionContext::new(&shared, stored, addrs, Instant::now()));
    for (i, peer) in context.peers.iter().enumerate() {
        // The failure can have passed. For a much larger chunk, another try costs little.
        if shared.direct_peers.get(&peer.addr).is_some_and(|failed_size| size / 4 <= failed_size) {
            context.plan().start_direct(i);
        }
    }

    let reviewing = Arc::clone(&context);
    let service = Arc::clone(&shared);
    let _reviewing = AbortOnDropHandle::new(shared.executor.spawn(async move {
        loop {
            sleep(REVIEW).await;
            let stragglers = reviewing.plan().stragglers(reviewing.now());
            for i in stragglers {
                service.stragglers.insert(&reviewing.peers[i].addr, Instant::now());
            }
            for (i, peer) in reviewing.peers.iter().enumerate() {
                reviewing.plan().set_suspect(i, service.is_straggler(&peer.addr));
            }
            let moves = reviewing.plan().review(reviewing.now());
            reviewing.apply_moves(moves);
        }
    }));
    let watched = Arc::clone(&context);
    let service = Arc::clone(&shared);
    let rate_limit = plan.rate_limit;
    let watching = async move { uplink::watch(&service, &watched, rate_limit).await };
    let _watching = AbortOnDropHandle::new(shared.executor.spawn(watching));

    let is_late = |addr| shared.is_straggler(addr) || shared.endpoint.is_unreachable(addr.given());
    let joins_last: Arc<[bool]> =
        peers.iter().map(|peer| peer.joins_last || is_late(&peer.addr)).collect();
    // Dropping the set ends its tasks.
    let mut tasks = JoinSet::new();
    for (i, peer) in peers.into_iter().enumerate() {
        // Ids are unique, so the chosen one applies to the first peer only.
        let own = TransferPlan { id: plan.id.take(), ..plan.clone() };
        let service = Arc::clone(&shared);
        let context = Arc::clone(&context);
        let joins_last = Arc::clone(&joins_last);
        let sending = async move {
            if joins_last[i] {
                let_others_join_first(&context, &joins_last).await;
            }
            let mut content = RelayedContent::new(Arc::clone(&context), i);
            let running = Box::pin(async {
                let addr = service.resolve(&peer.addr, &own, started).await?;
                let session = SendSession::new(service, &peer.addr, addr, own, Some(size), started);
                Ok(session.run(&mut content).await)
            });
            let ended = peer.cancellation.run_until_cancelled(running).await;
            let (outcome, stream) =
                ended.unwrap_or(Err(TransferError::Cancelled)).unwrap_or_else(|error| {
                    // The receivers behind this one need another supplier.
                    content.interrupted();
                    (SendOutcome::failed(error, started.elapsed()), None)
                });
            if stream.is_some() {
                context.plan().finished(i);
            }
            (i, outcome, stream)
        };
        tasks.spawn_on(sending, shared.executor.handle());
    }
    // Other receivers can fetch from those that have finished. Their streams stay open
    // until all have finished.
    let mut open = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        let Ok((i, outcome, stream)) = joined else { continue };
        open.extend(stream);
        // The last outcome lets the caller begin the next file, or cancel this task.
        if tasks.is_empty() && context.plan().has_relaying_failed() {
            context.peers.iter().for_each(|peer| shared.direct_peers.insert(&peer.addr, size));
        }
        let _ = outcomes.send((i, Box::new(outcome))).await;
    }
}

/// The chain has the order in which its receivers accept, and a straggler belongs at its end.
async fn let_others_join_first(context: &DistributionContext, joins_last: &[bool]) {
    for _ in 0..JOIN_STEPS {
        if (0..joins_last.len()).all(|i| joins_last[i] || context.plan().has_answered(i)) {
            return;
        }
        sleep(JOIN_STEP).await;
    }
}
