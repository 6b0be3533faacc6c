//! Peers relay blocks as the sender has encoded them.

use std::fs;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};

use octopii_testkit::simulated;
use octopii_transfer::{
    ChunkSource, Existing, InboxPolicy, Topology, TransferOptions, TransferPlan,
};
use octopii_vfs::RealVfs;

use crate::compressed::text;
use crate::nodes::{BLOCK, Node, content, names, quick, read};
use crate::sending::{Adjust, Sending, plan_for};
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

fn options(compress: Option<i32>) -> TransferPlan {
    plan_for("file").with(|it| it.set_compress(compress))
}

/// Requires relays for a chunk of any size.
fn chain(options: TransferPlan) -> TransferPlan {
    options.with(|it| it.set_topology(Topology::Chain))
}

/// Sends `new` to all peers, and checks their files. Returns the content bytes that the sender has
/// uploaded.
async fn distribute(a: &Node, peers: &[Node], new: &[u8], how: TransferPlan) -> usize {
    let source = ChunkSource::File(a.source("f", new));
    let results = a.transfer.send_to_all(&source, addrs(peers), how).await;
    for (peer, result) in peers.iter().zip(&results) {
        assert!(result.success, "{result:?}");
        assert!(read(&peer.inbox().join("f")) == new);
        assert_eq!(names(&peer.inbox()), ["f"]);
    }
    results.iter().map(|result| result.sent_bytes as usize).sum()
}

/// Returns the bytes of UDP payload that the peers have sent.
fn relayed(peers: &[Node]) -> usize {
    peers
        .iter()
        .flat_map(|peer| peer.endpoint.connections())
        .map(|stats| stats.bytes_sent as usize)
        .sum()
}

#[simulated]
async fn compressed_chunk_is_uploaded_once_and_stays_compressed() {
    let (a, peers) = (Node::new(1), [2, 3, 4, 5].map(|id| peer(id, None)));
    let data = text(8 * BLOCK + 5);
    let uploaded = distribute(&a, &peers, &data, options(Some(3))).await;
    assert!(uploaded < data.len() / 3, "{uploaded}");
    let relayed = relayed(&peers);
    assert!((2 * uploaded..4 * uploaded).contains(&relayed), "{relayed} for {uploaded}");
}

#[simulated]
async fn peer_that_declines_compression_gets_plain_blocks() {
    let declining =
        Node::with(3, RealVfs::shared(), TransferOptions { decompress: false, ..quick() });
    let peers = [peer(2, None), with_inbox(declining, None), peer(4, None)];
    let data = text(2 * BLOCK);
    assert!(distribute(&Node::new(1), &peers, &data, chain(options(Some(1)))).await <= data.len());
}

#[simulated]
async fn directory_is_compressed_and_uploaded_once() {
    let (a, peers) = (Node::new(1), [2, 3, 4].map(Node::new));
    peers.iter().for_each(|peer| drop(peer.open_trees(|inbox| inbox)));
    let data = text(3 * BLOCK);
    put(&a.tree(), "large", &data);
    data.chunks(50_000).enumerate().for_each(|(n, small)| put(&a.tree(), &n.to_string(), small));
    let (compress, rate_limit) = (Some(TransferPlan::COMPRESS_AUTO), NonZeroU64::new(BLOCK as u64));
    let options = plan_for("tree").with(|it| it.set_compress(compress).set_rate_limit(rate_limit));
    let to = peers.iter().map(Node::addr).collect();
    let results = a.transfer.send_tree_to_all(a.tree(), to, options).await;
    let uploaded: u64 = results.into_iter().map(|result| result.unwrap().sent_bytes).sum();
    assert!(uploaded < 2 * BLOCK as u64, "{uploaded}");
    peers
        .iter()
        .for_each(|peer| assert_eq!(read_tree(&peer.inbox().join("tree")), read_tree(&a.tree())));
}

/// Bytes that [`changed`] replaces in each MiB.
const CHANGE: usize = 40_000;

/// Returns `old` with a part of `new` in each MiB.
fn changed(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut content = old.to_vec();
    for (block, part) in content.as_chunks_mut::<BLOCK>().0.iter_mut().zip(new.chunks(CHANGE)) {
        block[300_123..][..CHANGE].copy_from_slice(part);
    }
    content
}

#[simulated]
async fn peers_with_the_same_version_share_one_difference() {
    let old = content(8 * BLOCK + 9);
    for (compress, most) in [(None, 12 * CHANGE), (Some(TransferPlan::COMPRESS_AUTO), 8 * CHANGE)] {
        let new = [b"moved", &changed(&old, &text(BLOCK))[..]].concat();
        let peers = [2, 3, 4, 5].map(|id| peer(id, Some(&old)));
        let uploaded = distribute(&Node::new(1), &peers, &new, options(compress)).await;
        assert!(uploaded < most, "{compress:?}: {uploaded}");
        assert!(relayed(&peers) < 4 * most, "{compress:?}: {}", relayed(&peers));
    }
}

#[simulated]
async fn large_files_of_a_directory_share_one_difference() {
    let (a, peers) = (Node::new(1), [2, 3, 4].map(Node::new));
    peers.iter().for_each(|peer| drop(peer.open_trees(|inbox| inbox)));
    let old = content(4 * BLOCK);
    let new = [&changed(&old, &content(BLOCK))[..], b"longer"].concat();
    for (data, most) in [(&old, 5 * BLOCK), (&new, 6 * CHANGE)] {
        put(&a.tree(), "sub/large", data);
        let to = peers.iter().map(Node::addr).collect();
        let results = a.transfer.send_tree_to_all(a.tree(), to, plan_for("tree")).await;
        let uploaded: u64 = results.into_iter().map(|result| result.unwrap().sent_bytes).sum();
        assert!(uploaded < most as u64, "{uploaded}");
        peers.iter().for_each(|peer| {
            assert_eq!(read_tree(&peer.inbox().join("tree")), read_tree(&a.tree()));
        });
    }
}

#[simulated]
async fn peers_with_other_versions_get_the_right_file() {
    let old = content(3 * BLOCK);
    let (new, unrelated) = (changed(&old, &content(BLOCK)), content(3 * BLOCK + 1));
    let versions = [
        Some(&old[..]),
        None,
        Some(&old[BLOCK..]),
        Some(&unrelated),
        Some(&new),
        Some(&old),
        Some(b"x"),
    ];
    let peers: Vec<_> = (2..).zip(versions).map(|(id, old)| peer(id, old)).collect();
    let uploaded = distribute(&Node::new(1), &peers, &new, chain(options(Some(1)))).await;
    assert!(uploaded < 3 * new.len(), "{uploaded}");
}

/// Both versions have the same length and sample. Each differs from the new one where the other
/// does not, so neither can use the difference of the other.
#[simulated]
async fn versions_that_look_equal_get_a_difference_each() {
    let new = content(12 * BLOCK);
    let version = |first: usize| {
        let mut old = new.clone();
        old.chunks_mut(BLOCK).skip(first).step_by(2).for_each(|block| block[100_000] ^= 1);
        old
    };
    let peers = [2, 3, 4, 5].map(|id| peer(id, Some(&version(id as usize % 2))));
    for peer in &peers {
        // With the time of the source, a peer would compare its whole file first.
        let file = fs::File::options().write(true).open(peer.inbox().join("f")).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    let uploaded = distribute(&Node::new(1), &peers, &new, options(None)).await;
    assert!((BLOCK / 4..3 * BLOCK).contains(&uploaded), "{uploaded}");
}

#[simulated]
async fn difference_passes_a_lost_relay() {
    let old = content(4 * BLOCK);
    let new = changed(&old, &content(BLOCK));
    for victim in 0..3 {
        let (a, mut peers) = (Node::new(1), Vec::from([2, 3, 4].map(|id| peer(id, Some(&old)))));
        let to = addrs(&peers);
        let (addr, doomed) = (to[victim], Mutex::new(Some(peers.remove(victim))));
        let progress = Arc::new(move |now: octopii_transfer::Progress| {
            if now.peer == addr && now.verified > 0 {
                drop(doomed.lock().unwrap().take());
            }
        });
        let options = options(None)
            .with(|it| it.on_progress(progress).set_rate_limit(NonZeroU64::new(130_000)));
        let mut results = a
            .transfer
            .send_to_all(&ChunkSource::File(a.source("f", &new)), to, chain(options))
            .await;
        let uploaded: u64 = results.iter().map(|result| result.sent_bytes).sum();
        assert!(uploaded < 2 * BLOCK as u64 / 3, "{uploaded}");
        assert!(!results.remove(victim).success, "the relay was lost too late");
        assert!(results.iter().all(|result| result.success), "{results:?}");
        assert!(peers.iter().all(|peer| read(&peer.inbox().join("f")) == new));
    }
}

/// The receiver has signed its file before the change, so the sender must search again behind the
/// damaged block.
#[simulated]
async fn older_version_can_change_while_its_difference_is_relayed() {
    let old = content(12 * BLOCK);
    let new = changed(&old, &content(BLOCK));
    let peers = [2, 3].map(|id| peer(id, Some(&old)));
    let files = peers
        .each_ref()
        .map(|peer| fs::File::options().write(true).open(peer.inbox().join("f")).unwrap());
    let progress = Arc::new(move |now: octopii_transfer::Progress| {
        if now.sent > 0 {
            let write = |file| {
                std::os::unix::fs::FileExt::write_all_at(file, b"other", 6 * BLOCK as u64).unwrap();
            };
            files.iter().for_each(write);
        }
    });
    let options = options(None)
        .with(|it| it.on_progress(progress).set_rate_limit(NonZeroU64::new(1_000_000)));
    let uploaded = distribute(&Node::new(1), &peers, &new, options).await;
    assert!((BLOCK / 4 + 11 * CHANGE..2 * BLOCK).contains(&uploaded), "{uploaded}");
}
