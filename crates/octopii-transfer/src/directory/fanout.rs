//! Transfer of one directory to several peers.
//!
//! Each peer has a transfer of its own. Files that several peers need are sent together.

mod delays;
mod group;
mod packs;
mod plan;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::group::PeerGroup;
use super::sender::send;
use super::sender::source_dir::SourceDir;
use crate::peer_address::PeerAddress;
use crate::shared::SharedServiceState;
use crate::{Receipt, TransferError, TransferId, TransferPlan, TreeReport};

pub use self::plan::MIN_CHUNK as WORTH_A_CHUNK;

/// Maximum number of peers that receive the directory at the same time. Each can take the memory of
/// a separate transfer.
const AT_ONCE: usize = 32;

/// Sends a directory to all peers. Returns one result per peer, in the same order.
pub(crate) async fn send_to_all(
    shared: Arc<SharedServiceState>,
    dir: SourceDir,
    peers: Vec<PeerAddress>,
    mut plan: TransferPlan,
) -> Vec<Result<TreeReport, TransferError>> {
    let dir = Arc::new(dir);
    let started = *plan.started.get_or_insert_with(Instant::now);
    // A chain sends the same offer to all receivers, and the offer contains the id of the transfer.
    let id = TransferId::random();
    let mut group = PeerGroup::new(Arc::clone(&shared), id);
    let places = Arc::new(Semaphore::new(AT_ONCE));
    let mut tasks = JoinSet::new();
    let mut results: Vec<_> = peers.iter().map(|_| Err(TransferError::ShuttingDown)).collect();
    let mut known = Vec::new();
    let several = peers.len() > 1;
    if several {
        plan.hash_cache.enable();
    }
    for (peer, addr) in peers.into_iter().enumerate() {
        let mut plan = plan.clone();
        let place = Arc::clone(&places).try_acquire_owned().ok();
        // A peer gets a separate transfer if its address is repeated, if the caller has chosen its
        // id or node, or if it is the only one.
        let is_repeated = known.contains(addr.given());
        let joins = several && plan.id.is_none() && plan.node_id.is_none() && !is_repeated;
        known.push(addr.given().clone());
        if joins {
            plan.id = Some(id);
        }
        // The other peers join when they start.
        if joins && place.is_some() && !shared.endpoint.is_unreachable(addr.given()) {
            group.join(peer);
        }
        let link = joins.then(|| group.link(peer));
        let shared = Arc::clone(&shared);
        let dir = Arc::clone(&dir);
        let places = Arc::clone(&places);
        let handle = shared.executor.handle().clone();
        let sending = async move {
            let had_place = place.is_some();
            let _place = match place {
                Some(place) => Some(place),
                // Fails only if the semaphore is closed, which never happens.
                None => places.acquire_owned().await.ok(),
            };
            let since = if had_place { started } else { Instant::now() };
            let result = Box::pin(send(shared, &addr, dir, plan.clone(), link, since)).await;
            plan.report_result(addr.given(), || result.clone().map(Receipt::from));
            (peer, result)
        };
        tasks.spawn_on(sending, &handle);
    }
    loop {
        let joined = tokio::select! {
            joined = tasks.join_next() => joined,
            never = group.run() => match never {},
        };
        match joined {
            None => return results,
            Some(Ok((peer, result))) => {
                results[peer] = result;
                group.leave(peer);
            }
            // The task has panicked.
            Some(Err(_)) => {}
        }
    }
}
