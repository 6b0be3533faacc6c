//! Starts a transfer to peers that can have host names.
//!
//! The futures are boxed, so that a crate which awaits one does not compile the transfer again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use octopii_transfer::{Receipt, Source, TransferError, TransferPlan};
use octopii_transport::{Address, ConnectError};
use tokio::sync::mpsc;

use crate::node::FileNode;

type PeerAddresses = Vec<Result<Address, ConnectError>>;

type ResolvedAddresses = Vec<Result<SocketAddr, ConnectError>>;

/// One result per address, in the same order.
type PeerResults<T> = Vec<Result<T, TransferError>>;

pub(super) fn send(
    node: FileNode,
    source: Source,
    to: PeerAddresses,
    plan: TransferPlan,
) -> BoxFuture<'static, PeerResults<Receipt>> {
    Box::pin(async move {
        let to = resolve_all(&node, to).await;
        with_peers(to, |peers| node.transfer_service().execute(source, peers, plan)).await
    })
}

/// Like [`send`], but also returns a future of the results when no transfer is unfinished.
pub(super) fn send_with_remaining(
    node: FileNode,
    source: Source,
    to: PeerAddresses,
    mut plan: TransferPlan,
) -> BoxFuture<'static, (PeerResults<Receipt>, BoxFuture<'static, PeerResults<Receipt>>)> {
    // It takes at most one result for each peer.
    let (report, reports) = mpsc::unbounded_channel();
    // An error means that the caller has dropped the future.
    plan.on_result(Arc::new(move |addr, result| drop(report.send((addr, result)))));
    Box::pin(async move {
        let to = resolve_all(&node, to).await;
        let execute = |peers| node.transfer_service().execute(source, peers, plan);
        let results = with_peers(to.clone(), execute).await;
        let remaining: BoxFuture<'static, _> = Box::pin(complete(to, results.clone(), reports));
        (results, remaining)
    })
}

/// Replaces each unfinished result with the one that is reported later.
async fn complete(
    addresses: ResolvedAddresses,
    mut results: PeerResults<Receipt>,
    mut reports: mpsc::UnboundedReceiver<(SocketAddr, Result<Receipt, TransferError>)>,
) -> PeerResults<Receipt> {
    let mut reported = BTreeMap::new();
    for (addr, result) in addresses.iter().zip(&mut results) {
        let (Ok(addr), Err(TransferError::Unfinished)) = (addr, &result) else { continue };
        while !reported.contains_key(addr)
            && let Some((peer, late)) = reports.recv().await
        {
            reported.insert(peer, late);
        }
        *result = reported.get(addr).cloned().unwrap_or(Err(TransferError::ShuttingDown));
    }
    results
}

/// Returns for each address whether the peer lacks the content of a file.
pub(super) fn would_send(
    node: FileNode,
    source: Source,
    to: PeerAddresses,
    plan: TransferPlan,
) -> BoxFuture<'static, PeerResults<bool>> {
    Box::pin(async move {
        let to = resolve_all(&node, to).await;
        with_peers(to, |peers| node.transfer_service().would_execute(source, peers, plan)).await
    })
}

async fn resolve_all(node: &FileNode, addresses: PeerAddresses) -> ResolvedAddresses {
    join_all(addresses.into_iter().map(|address| resolve(node, address))).await
}

/// Runs a transfer with the addresses that have answered.
async fn with_peers<'a, T: Clone>(
    resolved: ResolvedAddresses,
    run: impl FnOnce(Vec<SocketAddr>) -> BoxFuture<'a, PeerResults<T>>,
) -> PeerResults<T> {
    let peers = distinct(resolved.iter().flatten());
    let results: BTreeMap<_, _> = peers.clone().into_iter().zip(run(peers).await).collect();
    let result_of = |addr| results.get(&addr).cloned().unwrap_or(Err(TransferError::ShuttingDown));
    resolved.into_iter().map(|addr| result_of(addr?)).collect()
}

/// Returns each peer once, in their order. Two transfers to one peer would compete for its files,
/// and count twice in a quorum.
pub fn distinct<'a, P: Ord + Clone + 'a>(peers: impl IntoIterator<Item = &'a P>) -> Vec<P> {
    let mut seen = BTreeSet::new();
    peers.into_iter().filter(|peer| seen.insert(*peer)).cloned().collect()
}

/// Resolves a host name, once per transfer. Retries therefore do not follow a change of address.
async fn resolve(
    node: &FileNode,
    address: Result<Address, ConnectError>,
) -> Result<SocketAddr, ConnectError> {
    node.resolve(&address?).await
}
