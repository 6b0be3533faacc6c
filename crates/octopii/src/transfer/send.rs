//! Starts a transfer to peers that can have host names.
//!
//! The futures are boxed, so that a crate which awaits one does not compile the transfer again.

use std::net::SocketAddr;

use futures_util::future::{BoxFuture, join_all};
use octopii_transfer::{Receipt, Source, TransferError, TransferPlan};
use octopii_transport::{Address, ConnectError};

use crate::OctopiiNode;

type Addresses = Vec<Result<Address, ConnectError>>;

/// One result per address, in the same order.
type Results<T> = Vec<Result<T, TransferError>>;

pub(super) fn send(
    node: OctopiiNode,
    source: Source,
    to: Addresses,
    plan: TransferPlan,
) -> BoxFuture<'static, Results<Receipt>> {
    Box::pin(
        async move { with_peers(&node, to, |peers| node.parts.transfer.execute(source, peers, plan)).await },
    )
}

/// Returns for each address whether the peer lacks the content of a file.
pub(super) fn would_send(
    node: OctopiiNode,
    source: Source,
    to: Addresses,
    plan: TransferPlan,
) -> BoxFuture<'static, Results<bool>> {
    Box::pin(async move {
        with_peers(&node, to, |peers| node.parts.transfer.would_execute(source, peers, plan)).await
    })
}

/// Looks the host names up, and runs a transfer with the addresses that have answered.
async fn with_peers<'a, T>(
    node: &OctopiiNode,
    addresses: Addresses,
    run: impl FnOnce(Vec<SocketAddr>) -> BoxFuture<'a, Results<T>>,
) -> Results<T> {
    let resolved = join_all(addresses.into_iter().map(|address| resolve(node, address))).await;
    let mut results = run(resolved.iter().flatten().copied().collect()).await.into_iter();
    let mut next = || results.next().unwrap_or(Err(TransferError::ShuttingDown));
    resolved.into_iter().map(|addr| addr.map_err(Into::into).and_then(|_| next())).collect()
}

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
