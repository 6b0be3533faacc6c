//! Tests UDP to a host before version 0.1.4. It answers no probes, so a connection is the test.

use std::io;
use std::net::SocketAddr;

use futures_util::future::OptionFuture;
use octopii::{NodeId, OctopiiNode};

use crate::node::candidates::CandidateAddrs;

/// Returns the address at which `host` accepts a connection, and closes that connection. Gives up
/// early when `until_blocked` completes.
pub(crate) async fn find_udp_by_dialling(
    node: &OctopiiNode,
    host: NodeId,
    candidates: CandidateAddrs,
    until_blocked: Option<impl Future<Output = io::Result<()>>>,
) -> io::Result<Option<SocketAddr>> {
    let found = tokio::select! {
        biased;
        found = candidates.dial(node, host) => found,
        Some(blocked) = OptionFuture::from(until_blocked) => blocked.map(|()| None)?,
    };
    if let Some(addr) = found {
        node.peer(addr).disconnect();
    }
    Ok(found)
}
