//! Peers relay blocks as the sender has encoded them.

use std::fs;
use std::net::SocketAddr;

use octopii_transfer::{
    ChunkSource, Digest, Distribution, Existing, InboxPolicy, SendOptions, Topology, TransferOptions,
};
use octopii_transport::StreamKind;
use octopii_vfs::RealVfs;

use crate::compressed::text;
use crate::nodes::{BLOCK, Node, endpoint, names, quick, read};
use crate::raw::{ACCEPT, ACK, REFUSE, Raw, accept_body, ack_body, message};
use crate::tree::{put, read_tree};

/// Returns a peer that replaces its file `f`, which has the content `old`.
fn peer(id: u64, old: Option<&[u8]>) -> Node {
    with_inbox(Node::new(id), old)
}

fn with_inbox(node: Node, old: Option<&[u8]>) -> Node {
    node.transfer.receive("file", InboxPolicy::new(node.inbox()).existing(Existing::Replace));
    fs::create_dir(node.inbox()).unwrap();
    old.iter().for_each(|old| fs::write(node.inbox().join("f"), old).unwrap());
    node
}

fn addrs(peers: &[Node]) -> Vec<SocketAddr> {
    peers.iter().map(Node::addr).collect()
}

fn options(compress: Option<i32>) -> SendOptions {
    SendOptions { compress, ..SendOptions::new("file") }
}

/// Sends `new` to all peers, and checks their files. Returns the content bytes that the sender has uploaded.
async fn distribute(a: &Node, peers: &[Node], new: &[u8], options: SendOptions) -> usize {
    let source = ChunkSource::File(a.source("f", new));
    let results = a.transfer.send_to_all(&source, addrs(peers), options).await;
    for (peer, result) in peers.iter().zip(&results) {
        assert!(result.success, "{result:?}");
        assert!(read(&peer.inbox().join("f")) == new);
        assert_eq!(names(&peer.inbox()), ["f"]);
    }
    results.iter().map(|result| result.sent_bytes as usize).sum()
}

/// Returns the bytes of UDP payload that the peers have sent.
fn relayed(peers: &[Node]) -> usize {
    peers.iter().flat_map(|peer| peer.endpoint.connections()).map(|stats| stats.bytes_sent as usize).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_chunk_is_uploaded_once_and_stays_compressed() {
    let (a, peers) = (Node::new(1), [2, 3, 4, 5].map(|id| peer(id, None)));
    let data = text(12 * BLOCK + 5);
    let uploaded = distribute(&a, &peers, &data, options(Some(3))).await;
    assert!(uploaded < data.len() / 3, "{uploaded}");
    let relayed = relayed(&peers);
    assert!((2 * uploaded..4 * uploaded).contains(&relayed), "{relayed} for {uploaded}");
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_that_declines_compression_gets_plain_blocks() {
    let declining = Node::with(3, RealVfs::shared(), TransferOptions { decompress: false, ..quick() });
    let peers = [peer(2, None), with_inbox(declining, None), peer(4, None)];
    let data = text(9 * BLOCK);
    assert!(distribute(&Node::new(1), &peers, &data, options(Some(1))).await <= data.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_is_compressed_and_uploaded_once() {
    let (a, peers) = (Node::new(1), [2, 3, 4].map(Node::new));
    peers.iter().for_each(|peer| drop(peer.open_trees(|inbox| inbox)));
    let data = text(3 * BLOCK);
    put(&a.tree(), "large", &data);
    data.chunks(50_000).enumerate().for_each(|(n, small)| put(&a.tree(), &n.to_string(), small));
    let (compress, rate_limit) = (Some(SendOptions::COMPRESS_AUTO), std::num::NonZeroU64::new(BLOCK as u64));
    let options = SendOptions { compress, rate_limit, ..SendOptions::new("tree") };
    let to = peers.iter().map(|peer| (peer.addr(), options.clone().into())).collect();
    let results = a.transfer.send_tree_to_all(a.tree(), to).await;
    let uploaded: u64 = results.into_iter().map(|result| result.unwrap().sent_bytes).sum();
    assert!(uploaded < 2 * BLOCK as u64, "{uploaded}");
    peers.iter().for_each(|peer| assert_eq!(read_tree(&peer.inbox().join("tree")), read_tree(&a.tree())));
}

/// Version 0.1.0 refuses a relayed chunk with compression as a protocol violation.
#[tokio::test(flavor = "multi_thread")]
async fn released_receiver_gets_a_plain_offer() {
    let (a, receiver) = (Node::new(1), endpoint(2));
    let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    let data = text(2 * BLOCK);
    let receiving = async {
        let mut raw = Raw::accept(&mut acceptor).await;
        raw.read_version().await;
        assert_eq!(raw.read().await.1[0] & 20, 20, "relayed and compressed");
        raw.write(&message(REFUSE, &[7, 0, 0, 0])).await;
        let mut raw = (raw, Raw::accept(&mut acceptor).await).1;
        raw.read_version().await;
        assert_eq!(raw.read().await.1[0] & 20, 4, "only relayed");
        raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
        for _ in 0..8 {
            assert_eq!(raw.read().await.0, 4, "data");
        }
        assert_eq!(raw.read().await.0, 5, "done");
        raw.write(&message(ACK, &ack_body(data.len() as u64, Digest::of(&data)))).await;
        raw
    };
    let source = ChunkSource::Memory(data.clone().into());
    let how = Distribution { topology: Topology::Chain, ..options(Some(3)).into() };
    let (results, _raw) =
        tokio::join!(a.transfer.send_to_all(&source, vec![receiver.local_addr()], how), receiving);
    assert!(results[0].success, "{results:?}");
}
