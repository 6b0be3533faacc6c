//! Keeps one process from counting twice in a quorum, under whichever addresses it is named.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;

use futures_util::future::join_all;
use octopii_ssh::internal::Error;
use octopii_transport::Endpoint;

use crate::report::Reached;

/// The copies that count for the quorums of a job.
#[derive(Default)]
pub(super) struct QuorumCopies {
    /// The process that has last answered at each address.
    instances: RefCell<BTreeMap<SocketAddr, u64>>,
    /// For each item, the peers that have it.
    holders: RefCell<BTreeMap<usize, Vec<Reached>>>,
}

impl QuorumCopies {
    /// Notes the process of each peer. Must run beside their transfer, whose dials it shares: a
    /// receiver can close its connection right after its acknowledgement.
    pub(super) async fn identify(&self, endpoint: &Endpoint, peers: &[Reached]) -> Infallible {
        let note = async |(_, addr): &Reached| {
            // The transfer reports a failed dial.
            let instance = endpoint.connect(*addr).await.ok().and_then(|it| it.instance());
            self.instances.borrow_mut().extend(instance.map(|instance| (*addr, instance)));
        };
        join_all(peers.iter().map(note)).await;
        pending().await
    }

    /// Counts the copy of `item` at `peer`. Fails if it has counted under another name.
    pub(super) fn count(&self, item: usize, peer: &Reached) -> Result<(), Error> {
        let instances = self.instances.borrow();
        let process = |(_, addr): &Reached| instances.get(addr).copied().ok_or(*addr);
        let mut holders = self.holders.borrow_mut();
        let holders = holders.entry(item).or_default();
        if let Some((name, _)) = holders.iter().find(|other| process(other) == process(peer)) {
            return Err(Error::failed(format!(
                "this is the same peer as {name}, and counts only once in the quorum: name it once"
            )));
        }
        holders.push(peer.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use octopii_ssh::internal::PeerName;

    use super::*;

    fn peer(addr: &str) -> Reached {
        (PeerName::node(&addr.parse().unwrap()), addr.parse().unwrap())
    }

    #[test]
    fn a_process_counts_once_for_each_item() {
        let (lan, vpn) = (peer("10.0.0.1:1"), peer("10.1.0.1:1"));
        let copies = QuorumCopies::default();
        copies.instances.borrow_mut().extend([(lan.1, 7), (vpn.1, 7)]);
        assert!(copies.count(0, &lan).is_ok());
        assert!(copies.count(0, &vpn).is_err());
        assert!(copies.count(1, &vpn).is_ok());

        // The process at this address is unknown.
        assert!(copies.count(0, &peer("10.0.0.2:1")).is_ok());
        assert!(copies.count(0, &peer("10.0.0.2:1")).is_err());
    }
}
