//! Starts a transfer to peers that can have host names.
//!
//! The futures are boxed, so that a crate which awaits one does not compile the transfer again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use octopii_transfer::internal::PeerAddress;
use octopii_transfer::{Receipt, Source, TransferError, TransferPlan};
use octopii_transport::{Address, ConnectError};
use tokio::sync::mpsc;

use crate::node::FileNode;

type PeerAddresses = Vec<Result<Address, ConnectError>>;

/// One result per address, in the same order.
type PeerResults<T> = Vec<Result<T, TransferError>>;

/// The addresses of the caller, and a receiver for each distinct one.
struct Receivers {
    addresses: PeerAddresses,
    peers: Vec<PeerAddress>,
}

pub(super) fn send(
    node: FileNode,
    source: Source,
    to: PeerAddresses,
    plan: TransferPlan,
) -> BoxFuture<'static, PeerResults<Receipt>> {
    Box::pin(async move {
        let to = Receivers::new(to);
        let sending = node.transfer_service().execute_with_names(source, to.peers.clone(), plan);
        to.by_address(&sending.await)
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
    plan.on_result(Arc::new(move |address, result| drop(report.send((address, result)))));
    Box::pin(async move {
        let to = Receivers::new(to);
        let sending = node.transfer_service().execute_with_names(source, to.peers.clone(), plan);
        let results = sending.await;
        let so_far = to.by_address(&results);
        let remaining: BoxFuture<'static, _> = Box::pin(complete(to, results, reports));
        (so_far, remaining)
    })
}

/// Replaces each unfinished result with the one that is reported later.
async fn complete(
    to: Receivers,
    mut results: PeerResults<Receipt>,
    mut reports: mpsc::UnboundedReceiver<(Address, Result<Receipt, TransferError>)>,
) -> PeerResults<Receipt> {
    let mut reported = BTreeMap::new();
    for (peer, result) in to.peers.iter().zip(&mut results) {
        let Err(TransferError::Unfinished) = result else { continue };
        while !reported.contains_key(peer.given())
            && let Some((address, late)) = reports.recv().await
        {
            reported.insert(address, late);
        }
        *result = reported.remove(peer.given()).unwrap_or(Err(TransferError::ShuttingDown));
    }
    to.by_address(&results)
}

/// Returns for each address whether the peer lacks the content of a file.
pub(super) fn would_send(
    node: FileNode,
    source: Source,
    to: PeerAddresses,
    plan: TransferPlan,
) -> BoxFuture<'static, PeerResults<bool>> {
    Box::pin(async move {
        let to = Receivers::new(to);
        let service = node.transfer_service();
        to.by_address(&service.would_execute_with_names(source, to.peers.clone(), plan).await)
    })
}

impl Receivers {
    fn new(addresses: PeerAddresses) -> Self {
        let peers = PeerAddress::all(distinct(addresses.iter().flatten()));
        Self { addresses, peers }
    }

    /// Turns one result per receiver into one per address of the caller.
    fn by_address<T: Clone>(&self, results: &[Result<T, TransferError>]) -> PeerResults<T> {
        let given = self.peers.iter().map(PeerAddress::given);
        let positions: BTreeMap<&Address, usize> = given.zip(0..).collect();
        let result_of = |address: &Address| {
            let owner = self.peers[positions[address]].owner();
            results[positions[&owner]].clone()
        };
        self.addresses.iter().map(|address| result_of(&address.clone()?)).collect()
    }
}

/// Returns each peer once, in their order. Two transfers to one peer would compete for its files,
/// and count twice in a quorum.
pub fn distinct<'a, P: Ord + Clone + 'a>(peers: impl IntoIterator<Item = &'a P>) -> Vec<P> {
    let mut seen = BTreeSet::new();
    peers.into_iter().filter(|peer| seen.insert(*peer)).cloned().collect()
}
