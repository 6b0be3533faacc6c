//! Starts a transfer to peers that can have host names.
//!
//! The futures are boxed, so that a crate which awaits one does not compile the transfer again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::{BoxFuture, join_all};
use octopii_transfer::{Receipt, Source, TransferError, TransferPlan};
use octopii_transport::{Address, ConnectError};

use crate::OctopiiNode;

type PeerAddresses = Vec<Result<Address, ConnectError>>;

/// One result per address, in the same order.
type PeerResults<T> = Vec<Result<T, TransferError>>;

pub(super) fn send(
    node: OctopiiNode,
    source: Source,
    to: PeerAddresses,
    plan: TransferPlan,
) -> BoxFuture<'static, PeerResults<Receipt>> {
    Box::pin(async move {
        with_peers(&node, to, |peers| node.parts.transfer.execute(source, peers, plan)).await
    })
}

/// Returns for each address whether the peer lacks the content of a file.
pub(super) fn would_send(
    node: OctopiiNode,
    source: Source,
    to: PeerAddresses,
    plan: TransferPlan,
) -> BoxFuture<'static, PeerResults<bool>> {
    Box::pin(async move {
        with_peers(&node, to, |peers| node.parts.transfer.would_execute(source, peers, plan)).await
    })
}

/// Looks the host names up, and runs a transfer with the addresses that have answered.
async fn with_peers<'a, T: Clone>(
    node: &OctopiiNode,
    addresses: PeerAddresses,
    run: impl FnOnce(Vec<SocketAddr>) -> BoxFuture<'a, PeerResults<T>>,
) -> PeerResults<T> {
    let resolved = join_all(addresses.into_iter().map(|address| resolve(node, address))).await;
    let peers = distinct(resolved.iter().flatten());
    let results: BTreeMap<_, _> = peers.clone().into_iter().zip(run(peers).await).collect();
    let result_of = |addr| results.get(&addr).cloned().unwrap_or(Err(TransferError::ShuttingDown));
    resolved.into_iter().map(|addr| result_of(addr?)).collect()
}

/// Returns each peer once, in their order. Two transfers to one peer would compete for its files,
/// and count twice in a quorum.
pub(super) fn distinct<'a, P: Ord + Clone + 'a>(peers: impl IntoIterator<Item = &'a P>) -> Vec<P> {
    let mut seen = BTreeSet::new();
    peers.into_iter().filter(|peer| seen.insert(*peer)).cloned().collect()
}

/// Resolves a host name, once per transfer. Retries therefore do not follow a change of address.
async fn resolve(
    node: &OctopiiNode,
    address: Result<Address, ConnectError>,
) -> Result<SocketAddr, ConnectError> {
    let address = address?;
    match address.ip() {
        Some(addr) => Ok(addr),
        None => Ok(node.parts.endpoint.connect(address).await?.remote_addr()),
    }
}
