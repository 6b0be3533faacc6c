//! One chunk to several peers.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::{Arc, Barrier};
use std::time::Duration;

use octopii_testkit::{DEADLINE, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Digest, Existing, Offer, ReceivePolicy, ReceivedChunk, Refusal,
    SourceError, TransferError,
};
use octopii_transport::EndpointOptions;
use octopii_vfs::RealVfs;

use crate::nodes::{BLOCK, Node, content, deaf_socket, endpoint_with, quick, read, sha256};
use crate::sending::{Adjust, Sending, plan_for};

/// Accepts an offer only after all other peers have got one. This succeeds only if the
/// transfers run at the same time.
struct Together(Arc<Barrier>, Destination);

impl ReceivePolicy for Together {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        self.0.wait();
        Ok(self.1.clone())
    }

    fn received(&self, _: ReceivedChunk) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_receive_at_the_same_time() {
    let a = Node::new(1);
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    let barrier = Arc::new(Barrier::new(3));
    for peer in &peers {
        let destination =
            Destination::File { dir: peer.inbox(), name: "f".into(), existing: Existing::KeepBoth };
        peer.transfer.receive("file", Together(Arc::clone(&barrier), destination));
    }
    let data = content(BLOCK + 5);
    let source = ChunkSource::File(a.source("f", &data));
    let addrs: Vec<_> = peers.iter().map(Node::addr).collect();
    let results = a.transfer.send_to_all(&source, addrs.clone(), plan_for("file")).await;
    assert_eq!(results.len(), 3);
    for ((result, peer), addr) in results.iter().zip(&peers).zip(addrs) {
        assert_eq!(result.peer, addr);
        assert!(result.success && result.checksum_verified && result.error.is_none(), "{result:?}");
        assert_eq!(result.bytes_transferred, data.len() as u64);
        assert!(!result.duration.is_zero());
        assert_eq!(Digest::of(&read(&peer.inbox().join("f"))), sha256(&data));
    }
}

#[simulated]
async fn results_have_the_order_of_the_peers() {
    let (a, good, unwilling) = (Node::new(1), Node::new(2), Node::new(3));
    good.open_inbox();
    let deaf = deaf_socket();
    let peers = vec![deaf.local_addr().unwrap(), good.addr(), unwilling.addr(), good.addr()];
    let options = plan_for("file").with(|it| it.set_timeout(Some(Duration::from_secs(3))));
    let source = ChunkSource::Memory("abc".into());
    let results = a.transfer.send_to_all(&source, peers.clone(), options).await;
    assert_eq!(results.iter().map(|r| r.peer).collect::<Vec<_>>(), peers);
    assert_eq!(results.iter().map(|r| r.success).collect::<Vec<_>>(), [false, true, false, true]);
    assert!(matches!(results[0].error, Some(TransferError::Connect(_))), "{:?}", results[0]);
    assert!(matches!(results[2].error, Some(TransferError::Refused { .. })), "{:?}", results[2]);
    assert!(!results[0].checksum_verified && results[0].bytes_transferred == 0);
    assert!(a.transfer.send_to_all(&source, vec![], plan_for("file")).await.is_empty());
}

#[simulated]
async fn unreadable_source_fails_for_each_peer() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let source = ChunkSource::File(a.dir.path().join("missing"));
    let results = a.transfer.send_to_all(&source, vec![b.addr(), b.addr()], plan_for("file")).await;
    for result in results {
        assert!(
            matches!(result.error, Some(TransferError::Source(SourceError::NotFound(_)))),
            "{:?}",
            result.error
        );
    }
}

/// A host with two networks has two addresses. Neither of the transfers to this node may replace
/// the other.
#[tokio::test(flavor = "multi_thread")]
async fn node_with_two_addresses_gets_both_transfers() {
    let a = Node::new(1);
    let options =
        EndpointOptions { bind: "0.0.0.0:0".parse().unwrap(), ..EndpointOptions::default() };
    let b = Node::on(endpoint_with(2, options), RealVfs::shared(), quick());
    let _inbox = b.open_inbox();
    let port = b.addr().port();
    let addresses: Vec<SocketAddr> =
        ["127.0.0.1", "127.0.0.2"].map(|ip| SocketAddr::new(ip.parse().unwrap(), port)).into();
    let options = plan_for("file").with(|it| {
        it.set_name(Some("f".into()))
            // Makes content from memory resumable.
            .set_retries(1)
            // Slow enough for both transfers to run at the same time.
            .set_rate_limit(NonZeroU64::new(16 << 20))
    });
    let source = ChunkSource::Memory(content(8 << 20).into());
    let results = a.transfer.send_to_all(&source, addresses, options).await;
    assert!(results.iter().all(|result| result.success), "{results:?}");
}

/// The runtime of the caller is not the one of Octopii, and has no timer.
#[test]
fn calls_work_from_any_executor() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let (a, b) = runtime.block_on(async { (Node::new(1), Node::new(2)) });
    b.open_inbox();
    let foreign = tokio::runtime::Builder::new_current_thread().build().unwrap();
    foreign.block_on(async {
        let options =
            plan_for("file").with(|it| it.set_name(Some("f".into())).set_timeout(Some(DEADLINE)));
        let receipt = a
            .transfer
            .send(b.addr(), &ChunkSource::Memory("abc".into()), options.clone())
            .await
            .unwrap();
        a.transfer.status(b.addr(), receipt.id).await.unwrap();
        let results = a
            .transfer
            .send_to_all(&ChunkSource::Memory("abc".into()), vec![b.addr()], options)
            .await;
        assert!(results[0].success, "{results:?}");
    });
}
