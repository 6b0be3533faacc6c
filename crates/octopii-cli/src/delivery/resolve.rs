//! Resolution of the peers of a transfer.

use std::net::SocketAddr;

use octopii::network::ConnectError;
use octopii::{Address, OctopiiNode};

/// A peer, and its name in the output.
#[derive(Debug, Clone)]
pub(crate) struct LabelledPeer {
    pub(crate) label: String,
    pub(crate) address: Address,
}

impl From<Address> for LabelledPeer {
    fn from(address: Address) -> Self {
        Self { label: address.to_string(), address }
    }
}

/// Labels of the peers, with their addresses or errors.
#[derive(Debug, Clone, Default)]
pub(crate) struct Resolution {
    /// For a host name, the first of its addresses that answered.
    pub(crate) found: Vec<(String, SocketAddr)>,
    /// Host names that could not be resolved, or without a peer that answers.
    pub(crate) missing: Vec<(String, ConnectError)>,
}

impl Resolution {
    /// Resolves all names in parallel. The time limit for each is that of a connection attempt.
    pub(super) async fn of(node: &OctopiiNode, peers: &[LabelledPeer]) -> Self {
        let mut tasks = tokio::task::JoinSet::new();
        for (position, LabelledPeer { label, address }) in peers.iter().cloned().enumerate() {
            let node = node.clone();
            tasks.spawn(async move {
                let addr = match address.ip() {
                    Some(addr) => Ok(addr),
                    None => node.connect(&address).await.map(|peer| peer.addr()),
                };
                (position, label, addr)
            });
        }
        let mut resolved = tasks.join_all().await;
        resolved.sort_by_key(|(position, ..)| *position);
        let mut resolution = Self::default();
        for (_, label, addr) in resolved {
            match addr {
                Ok(addr) => resolution.found.push((label, addr)),
                Err(e) => resolution.missing.push((label, e)),
            }
        }
        resolution
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.found.iter().map(|(_, addr)| *addr)
    }

    pub(crate) fn label(&self, addr: SocketAddr) -> String {
        self.found
            .iter()
            .find(|found| found.1 == addr)
            .map_or_else(|| addr.to_string(), |found| found.0.clone())
    }
}
