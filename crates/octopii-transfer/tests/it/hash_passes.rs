//! Each machine hashes each byte once.
//!
//! A simulated test runs all nodes on its own thread, so one counter has the passes of all.

use std::path::PathBuf;

use octopii_sha256::internal::{HashCache, bytes_hashed_by_this_thread};
use octopii_testkit::simulated;
use octopii_transfer::{
    ReceivedTree, Refusal, Source, TransferPlan, TreeDestination, TreeOffer, TreePolicy, TreeTerms,
};

use crate::nodes::{BLOCK, Node, content};
use crate::tree::{put, read_tree};

fn plan(purpose: &str) -> TransferPlan {
    let mut plan = TransferPlan::push();
    plan.set_purpose(purpose.to_owned());
    plan
}

fn three_receivers() -> Vec<Node> {
    let peers: Vec<_> = (2..5).map(Node::new).collect();
    for peer in &peers {
        peer.open_inbox();
        peer.open_trees(|inbox| inbox);
    }
    peers
}

/// Sends the source, and returns how often all nodes together have hashed its bytes. Names, keys
/// and samples may add a quarter of a pass.
async fn passes(from: &Node, source: impl Into<Source>, to: &[Node], plan: TransferPlan) -> u64 {
    let before = bytes_hashed_by_this_thread();
    let addrs = to.iter().map(Node::addr).collect();
    let results = from.transfer.execute(source.into(), addrs, plan).await;
    let size = results.into_iter().map(|result| result.unwrap().bytes).max().unwrap();

    let hashed = bytes_hashed_by_this_thread() - before;
    assert!(hashed % size < size / 4, "{hashed} bytes were hashed for {size}");
    hashed / size
}

fn put_small_files(node: &Node, count: usize) {
    for n in 0..count {
        put(&node.tree(), &n.to_string(), &content(50_000 + n));
    }
}

#[simulated]
async fn file_for_several_peers() {
    let a = Node::new(1);
    let peers = three_receivers();
    // One block, resumable, and relayed.
    for size in [BLOCK / 2, 4 * BLOCK + 1, 8 * BLOCK] {
        let file = a.source(&size.to_string(), &content(size));
        assert_eq!(passes(&a, file, &peers, plan("file")).await, 1 + 3, "{size}");
    }
}

/// The offer has a sample, which covers a chunk of this size completely.
#[simulated]
async fn small_chunk_has_one_sample_for_all_peers() {
    let peers = three_receivers();
    assert_eq!(passes(&Node::new(1), content(64 << 10), &peers, plan("file")).await, 2 + 3);
}

#[simulated]
async fn small_files_for_several_peers() {
    // Sent directly, and relayed.
    for count in [5, 40] {
        let a = Node::new(1);
        let peers = three_receivers();
        put_small_files(&a, count);
        assert_eq!(passes(&a, a.tree(), &peers, plan("tree")).await, 1 + 3, "{count}");
        assert_eq!(read_tree(&peers[2].inbox().join("tree")), read_tree(&a.tree()));
    }
}

struct InSameProcess(PathBuf, HashCache);

impl TreePolicy for InSameProcess {
    fn accept(&self, _: &TreeOffer) -> Result<TreeDestination, Refusal> {
        Ok(TreeDestination::new(&self.0, "tree"))
    }

    fn terms(&self, _: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        terms.hash_cache = self.1.clone();
        terms
    }

    fn received(&self, _: ReceivedTree) {}
}

#[simulated]
async fn both_ends_of_a_local_copy_share_one_pass() {
    let a = Node::new(1);
    put_small_files(&a, 80);
    put(&a.tree(), "large", &content(4 * BLOCK));
    put(&a.tree(), "resumable", &content(4 * BLOCK + 1));

    let cache = HashCache::for_readers(2);
    let b = [Node::new(2)];
    b[0].transfer.receive_trees("tree", InSameProcess(b[0].inbox(), cache.clone()));
    let mut plan = plan("tree");
    plan.set_hash_cache(cache);
    assert_eq!(passes(&a, a.tree(), &b, plan).await, 1);
    assert_eq!(read_tree(&b[0].inbox().join("tree")), read_tree(&a.tree()));
}
