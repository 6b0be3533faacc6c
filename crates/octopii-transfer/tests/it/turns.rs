//! More chunks than the receiver accepts at once.

use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, SendOptions, TransferOptions};
use octopii_vfs::RealVfs;
use tokio::task::JoinSet;

use crate::nodes::{Node, names, quick};

async fn send_at_once(senders: &[&Node], to: &Node, each: usize) {
    let mut sending = JoinSet::new();
    for sender in senders {
        for n in 0..each {
            let (transfer, addr) = (sender.transfer.clone(), to.addr());
            let source = ChunkSource::Memory(format!("chunk {n}").into());
            sending
                .spawn(async move { transfer.send(addr, &source, SendOptions::new("file")).await });
        }
    }
    let outcomes = sending.join_all().await;
    let failed: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
    assert!(failed.is_empty(), "{} failed, the first with: {}", failed.len(), failed[0]);
    assert_eq!(names(&to.inbox()).len(), senders.len() * each);
}

#[tokio::test(flavor = "multi_thread")]
async fn hundred_concurrent_chunks_arrive() {
    let (a, b) = (Node::new(1), Node::new(2));
    let _arrived = b.open_inbox();
    send_at_once(&[&a], &b, 100).await;
}

/// A sender gets no signal when a chunk of another sender ends, so it must retry.
#[simulated]
async fn two_senders_share_slots() {
    let (a, b) = (Node::new(1), Node::new(2));
    let c = Node::with(3, RealVfs::shared(), TransferOptions { max_incoming: 2, ..quick() });
    let _arrived = c.open_inbox();
    send_at_once(&[&a, &b], &c, 20).await;
}
