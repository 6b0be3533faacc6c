//! More transfers than the receiver accepts at once.

use futures_util::future::join_all;
use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, INBOX, TransferOptions, TransferPlan, TreeInbox};
use octopii_vfs::RealVfs;
use tokio::task::JoinSet;

use crate::nodes::{Node, names, quick};
use crate::sending::{Sending, plan_for};

async fn send_at_once(senders: &[&Node], to: &Node, each: usize) {
    let mut sending = JoinSet::new();
    for sender in senders {
        for n in 0..each {
            let (transfer, addr) = (sender.transfer.clone(), to.addr());
            let source = ChunkSource::Memory(format!("chunk {n}").into());
            sending.spawn(async move { transfer.send(addr, &source, plan_for("file")).await });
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

#[simulated]
async fn directories_wait_for_a_slot_without_retries() {
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), TransferOptions { max_incoming: 2, ..quick() });
    b.transfer.receive_trees(INBOX, TreeInbox::new(b.inbox()));
    a.source("file", b"content");
    let send = |n| {
        let mut plan = TransferPlan::push();
        plan.set_name(Some(format!("copy {n}")));
        a.transfer.execute(a.dir.path().into(), vec![b.addr()], plan)
    };
    for result in join_all((0..20).map(send)).await.concat() {
        result.unwrap();
    }
    for n in 0..20 {
        assert_eq!(names(&b.inbox().join(format!("copy {n}"))), ["file"]);
    }
}
