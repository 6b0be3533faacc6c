//! Tests of a store on a disk that fills up.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use octopii_raft::{ConsensusError, KeyRange, KvCommand, KvTransaction, Operation, Proposer, RaftConfig};
use octopii_vfs::{RealVfs, Vfs, VfsLayer};

use crate::cluster::{Cluster, Node, eventually, form, put};

/// Returns the disk space of all files below `path`. The node removes files meanwhile.
fn used(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            entry.metadata().map_or(0, |it| if it.is_dir() { used(&entry.path()) } else { 512 * it.blocks() })
        })
        .sum()
}

/// Gives the data directory of one node this capacity.
#[derive(Debug)]
struct Volume(&'static str, u64);

impl VfsLayer for Volume {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, path: &Path) -> std::io::Result<u64> {
        let dir = path.ancestors().find(|dir| dir.ends_with(self.0));
        Ok(dir.map_or(1 << 40, |dir| self.1.saturating_sub(used(dir))))
    }
}

fn config() -> RaftConfig {
    RaftConfig { request_timeout: Duration::from_secs(60), keep_bytes: 0, ..RaftConfig::default() }
}

async fn delete(node: &Node, prefix: &str) {
    let transaction =
        KvTransaction { then: vec![Operation::Delete(KeyRange::prefix(prefix))], ..KvTransaction::default() };
    node.consensus.propose(KvCommand::Transaction(transaction).encode()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_follower_refuses_growth_until_keys_are_deleted() {
    let mut cluster = Cluster::new(RaftConfig { history_bytes: 0, ..config() });
    cluster.vfs = Arc::new(Volume("node-2", 100 << 20));
    let leader = cluster.start(1).await;
    form(std::slice::from_ref(&leader)).await;
    let follower = cluster.start(2).await;
    leader.consensus.add_learner(2, follower.addr()).await.unwrap();
    leader.consensus.promote_learner(2).await.unwrap();
    let (value, proposal) = ("x".repeat(500_000), Proposer::new(7).open());
    let later = Proposer::new(8).open();
    let first = proposal.numbered(put("big/first", &value));
    let reply = leader.consensus.propose_numbered(first.clone()).await;

    // The node frees its log and its memory meanwhile. At last, only the values fill the disk.
    let (mut stored, mut refusals) = (0, 0);
    while refusals < 15 {
        match leader.put(&format!("big/{stored}"), &value).await {
            Ok(()) => (stored, refusals) = (stored + 1, 0),
            Err(ConsensusError::Rejected(why)) if why.reason().contains("disk of node 2") => {
                refusals += 1;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            Err(error) => panic!("{error}"),
        }
        assert!(stored < 190, "the disk is full");
    }
    assert_eq!(follower.get(&format!("big/{stored}")).await, None);
    assert_eq!(leader.consensus.propose_numbered(first).await, reply, "a copy gets the first reply");
    let refused = later.numbered(put("refused", &value));
    let refusal = leader.consensus.propose_numbered(refused.clone()).await.unwrap_err();
    assert!(follower.get("big/20").await.as_ref() == Some(&value), "only {stored} values fit");
    let backup: Vec<_> = follower.consensus.backup().await.unwrap().1.try_collect().await.unwrap();
    assert!(backup.concat().len() > stored * value.len());

    delete(&follower, "big/").await;
    eventually("free space", || used(&cluster.dir_of(2)) < 8 << 20).await;
    for attempt in 0.. {
        match leader.put("again", &value).await {
            Err(error) => assert!(attempt < 100, "{error}"),
            Ok(()) => break,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(leader.consensus.propose_numbered(refused).await, Err(refusal), "a late copy was applied");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_node_frees_the_space_of_deleted_values() {
    let mut cluster = Cluster::new(RaftConfig { history_bytes: 0, ..config() });
    cluster.vfs = Arc::new(Volume("none", 0));
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    let value = "x".repeat(250_000);
    // Each blob file gets values that stay.
    for i in 0..160 {
        node.put(&format!("{}/{i}", if i % 8 == 0 { "kept" } else { "gone" }), &value).await.unwrap();
    }
    let store = cluster.dir_of(1).join("state/store/keyspaces");
    eventually("checkpoints", || used(&store) > 16 << 20).await;
    delete(&node, "gone/").await;
    eventually("free space", || used(&store) < 8 << 20).await;
    for i in (0..160).step_by(8) {
        assert!(node.get(&format!("kept/{i}")).await.as_ref() == Some(&value), "value {i}");
    }
}
