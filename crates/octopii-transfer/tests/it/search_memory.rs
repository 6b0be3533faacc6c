//! Searches for differences share the memory of their node.

use std::fs;
use std::time::Duration;

use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, Existing, InboxPolicy, Topology, TransferPlan};
use octopii_transport::StreamKind;
use octopii_vfs::RealVfs;
use tokio::time::{sleep, timeout};

use crate::nodes::{BLOCK, Node, content, endpoint, impatient, read};
use crate::raw::{ACCEPT, Raw, message, read_offer};
use crate::sending::{Adjust, Sending, plan_for};

const SIZE: usize = 8 * BLOCK;

fn options() -> TransferPlan {
    plan_for("file").with(|it| it.set_name(Some("f".into())))
}

/// Returns a peer with an older version of the file `f`.
fn peer(id: u64) -> Node {
    let node = Node::with(id, RealVfs::shared(), impatient());
    node.transfer.receive("file", InboxPolicy::new(node.inbox()).existing(Existing::Replace));
    fs::create_dir(node.inbox()).unwrap();
    fs::write(node.inbox().join("f"), content(SIZE)).unwrap();
    node
}

fn newer() -> Vec<u8> {
    [&content(SIZE)[3..], b"new"].concat()
}

/// Runs `test` while eight large searches have all memory of `a`. Their receivers never answer.
async fn while_occupied(a: &Node, test: impl Future<Output = ()>) {
    let receivers: Vec<_> = (10..18).map(endpoint).collect();
    let mut acceptors: Vec<_> =
        receivers.iter().map(|r| r.acceptor(StreamKind::Transfer).unwrap()).collect();
    let addrs: Vec<_> = receivers.iter().map(|receiver| receiver.local_addr()).collect();
    let source = ChunkSource::Memory(vec![1; 64 * BLOCK].into());
    let direct = options().with(|it| it.set_topology(Topology::Direct));
    let occupying = async {
        let mut streams = Vec::new();
        for acceptor in &mut acceptors {
            let mut raw = Raw::accept(acceptor).await;
            read_offer(&mut raw).await;
            raw.write(&message(
                ACCEPT,
                &[&[16][..], &[0; 8], &(SIZE as u64).to_le_bytes()].concat(),
            ))
            .await;
            let (tag, request) = raw.read().await;
            assert_eq!((tag, request[8]), (24, 16), "the search has not begun");
            streams.push(raw);
        }
        test.await;
    };
    tokio::select! {
        results = a.transfer.send_to_all(&source, addrs, direct) => panic!("{results:?}"),
        () = occupying => {}
    }
}

#[simulated]
async fn search_waits_for_memory_beyond_the_idle_timeout() {
    let (a, b, source) = (
        Node::with(1, RealVfs::shared(), impatient()),
        peer(2),
        ChunkSource::Memory(newer().into()),
    );
    let sending = a.transfer.send(b.addr(), &source, options());
    tokio::pin!(sending);
    while_occupied(&a, async {
        tokio::select! {
            result = &mut sending => panic!("the transfer did not wait: {result:?}"),
            () = sleep(impatient().idle_timeout * 2) => {}
        }
    })
    .await;
    let sent = sending.await.unwrap().sent_bytes;
    assert!(sent < 10_000, "{sent}");
    assert!(read(&b.inbox().join("f")) == newer());
}

#[simulated]
async fn transfers_end_without_memory_for_a_search() {
    let (a, peers) = (Node::with(1, RealVfs::shared(), impatient()), [2, 3, 4].map(peer));
    let source = ChunkSource::Memory(newer().into());
    Box::pin(while_occupied(&a, async {
        let chain =
            a.transfer.send_to_all(&source, vec![peers[0].addr(), peers[1].addr()], options());
        let results =
            timeout(Duration::from_millis(1500), chain).await.expect("a chain does not wait");
        let sent: u64 =
            results.into_iter().map(|result| result.into_result().unwrap().sent_bytes).sum();
        assert_eq!(sent, SIZE as u64);
        let receipt = a.transfer.send(peers[2].addr(), &source, options()).await.unwrap();
        assert_eq!(receipt.sent_bytes, SIZE as u64);
    }))
    .await;
    peers.iter().for_each(|peer| assert!(read(&peer.inbox().join("f")) == newer()));
}
