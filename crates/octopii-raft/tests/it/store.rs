//! Tests of the store on disk, and of batches.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use octopii_raft::{KvReply, KvResponse, RaftConfig, SnapshotError, StartError};
use octopii_testkit::{eventually, eventually_blocking, simulated};
use octopii_vfs::internal::read_file;
use octopii_vfs::{RealVfs, Vfs, VfsLayer};

use crate::cluster::{Cluster, Node, form, leader, put};
use crate::snapshots::{check, compacting, fill, flip_a_byte, stop_until_snapshot_needed};

/// Returns the file of the first checkpoint. Table 0 was its draft without heads.
fn table(store: &Path) -> PathBuf {
    store.join("keyspaces/1/tables/1")
}

fn cut_table(store: &Path) {
    let file = std::fs::File::options().write(true).open(table(store)).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

#[simulated]
async fn damaged_store_is_replaced_by_another_member() {
    let (mut cluster, mut nodes) = Cluster::with_real_files(compacting()).start_three().await;
    fill(&nodes[0], 0..20).await;
    eventually("purged logs", async || {
        nodes.iter().all(|node| node.consensus.status().purged.is_some())
    })
    .await;
    let faults: [fn(&Path); 3] = [
        cut_table,
        |store| std::fs::remove_dir_all(store).unwrap(),
        |store| flip_a_byte(&store.join("version")),
    ];
    for (id, damage) in (1..).zip(faults) {
        nodes.remove(0).stop().await;
        damage(&cluster.dir_of(id).join("state/store"));
        nodes.push(cluster.start(id).await);
        check(&nodes[2], 0..20).await;
    }
}

/// The checkpoint lists only the first node, as after a restore.
#[simulated]
async fn damaged_store_is_replaced_by_a_member_that_has_joined_after_the_checkpoint() {
    let mut cluster = Cluster::with_real_files(compacting());
    let first = cluster.start(1).await;
    form(std::slice::from_ref(&first)).await;
    fill(&first, 0..10).await;
    eventually("a purged log", async || first.consensus.status().purged.is_some()).await;
    first.stop().await;
    cluster.config = RaftConfig::default();
    let first = cluster.start(1).await;
    let second = cluster.start(2).await;
    first.consensus.add_learner(2, second.addr()).await.unwrap();
    check(&second, 0..10).await;
    let status = first.consensus.status();
    assert!(status.snapshot < status.last_log, "a checkpoint lists the second node: {status:?}");
    first.stop().await;
    std::fs::remove_dir_all(cluster.dir_of(1).join("state/store")).unwrap();
    check(&cluster.start(1).await, 0..10).await;
}

#[simulated]
async fn leader_that_cannot_read_its_snapshot_hands_over() {
    let mut cluster = Cluster::with_real_files(compacting());
    let (nodes, behind) = stop_until_snapshot_needed(&mut cluster).await;
    let damaged = &nodes[leader(&nodes).await];
    let blobs = cluster.dir_of(damaged.id).join("state/store/keyspaces/1/blobs/0");
    std::fs::File::options()
        .write(true)
        .open(blobs)
        .unwrap()
        .write_all_at(b"damage", 20_000)
        .unwrap();
    let back = cluster.start(behind).await;
    eventually("a snapshot", async || back.consensus.status().snapshot > Some(20)).await;
    check(&back, 0..50).await;
    assert_ne!(nodes[leader(&nodes).await].id, damaged.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_rebuilds_its_store_only_from_a_whole_log() {
    for keep_bytes in [u64::MAX, 0] {
        let mut cluster = Cluster::real(RaftConfig { keep_bytes, ..compacting() });
        let node = cluster.start(1).await;
        form(std::slice::from_ref(&node)).await;
        fill(&node, 0..10).await;
        let status = || node.consensus.status();
        eventually("a checkpoint", async || {
            if keep_bytes == 0 { status().purged } else { status().snapshot }.is_some()
        })
        .await;
        node.stop().await;
        cut_table(&cluster.dir_of(1).join("state/store"));
        if keep_bytes > 0 {
            check(&cluster.start(1).await, 0..10).await;
        } else {
            let endpoint = cluster.bind(1).await;
            let error = cluster.open(&endpoint, cluster.machine()).await.unwrap_err();
            assert!(
                matches!(
                    error,
                    StartError::NoReplacement { damage: SnapshotError::DamagedStore { .. }, .. }
                ),
                "{error}"
            );
        }
    }
}

/// Waits while virtual time stands still, because the thread of fjall can be the last one to hold a
/// discarded file. Only another thread sees the real clock.
fn wait_for_removal(path: &Path) {
    std::thread::scope(|scope| {
        scope.spawn(|| eventually_blocking("a discarded file is gone", || !path.exists()));
    });
}

/// Adds a second node, which needs a snapshot of ten keys. Returns both nodes.
async fn add_learner(cluster: &mut Cluster) -> (Node, Node) {
    let (node, new) = (cluster.start(1).await, cluster.start(2).await);
    form(std::slice::from_ref(&node)).await;
    fill(&node, 0..10).await;
    eventually("a purged log", async || node.consensus.status().purged.is_some()).await;
    node.consensus.add_learner(2, new.addr()).await.unwrap();
    (node, new)
}

#[simulated]
async fn snapshot_begins_again_after_a_restart_between_its_segments() {
    let mut cluster = Cluster::with_real_files(RaftConfig {
        snapshot_rate: 30_000,
        history_bytes: 0,
        ..compacting()
    });
    let (_leader, new) = add_learner(&mut cluster).await;
    let staged = cluster.dir_of(2).join("state/store/keyspaces/2/tables/1");
    eventually("a staged segment", async || staged.exists()).await;
    new.stop().await;
    let new = cluster.start(2).await;
    eventually("a snapshot", async || new.consensus.status().snapshot.is_some()).await;
    check(&new, 0..10).await;
    wait_for_removal(&staged);
}

/// File system that reports this much free space for the state, and the real one for received
/// files.
#[derive(Debug)]
struct FreeSpace(AtomicU64);

impl VfsLayer for FreeSpace {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn free_space(&self, path: &Path) -> std::io::Result<u64> {
        if path.ends_with("node-2/state") {
            Ok(self.0.load(Ordering::Relaxed))
        } else {
            RealVfs.free_space(path)
        }
    }
}

#[simulated]
async fn full_disk_discards_a_staged_snapshot() {
    let mut cluster = Cluster::with_real_files(RaftConfig {
        snapshot_rate: 20_000,
        history_bytes: 0,
        ..compacting()
    });
    let free = Arc::new(FreeSpace(AtomicU64::new(u64::MAX)));
    cluster.vfs = free.clone();
    let (_leader, new) = add_learner(&mut cluster).await;
    let staged = cluster.dir_of(2).join("state/store/keyspaces/2/tables/1");
    eventually("a staged segment", async || staged.exists()).await;
    free.0.store(0, Ordering::Relaxed);
    // A segment arrives each second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    wait_for_removal(&staged);
    free.0.store(u64::MAX, Ordering::Relaxed);
    eventually("a snapshot", async || new.consensus.status().snapshot.is_some()).await;
    check(&new, 0..10).await;
    let incoming = cluster.dir_of(2).join("state/incoming");
    eventually("no received files", async || RealVfs.read_dir(&incoming).unwrap().is_empty()).await;
}

/// Otherwise, a new member of a busy cluster would need one snapshot after the other.
#[simulated]
async fn log_stays_while_a_snapshot_is_in_transit() {
    let mut cluster = Cluster::with_real_files(RaftConfig { snapshot_rate: 2000, ..compacting() });
    let (node, new) = add_learner(&mut cluster).await;
    let status = || node.consensus.status();
    let incoming = cluster.dir_of(2).join("state/incoming");
    eventually("a transfer", async || std::fs::read_dir(&incoming).unwrap().count() > 0).await;
    let before = status().purged;
    fill(&node, 10..50).await;
    eventually("more checkpoints", async || status().snapshot > Some(40)).await;
    assert_eq!(status().purged, before);
    new.stop().await;
    eventually("a purge without the member", async || status().purged > Some(40)).await;
}

#[simulated]
async fn concurrent_commands_share_entries_but_not_revisions() {
    let (_cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    let replies =
        join_all((0..300).map(|n| nodes[n % 3].consensus.propose(put("key", "value")))).await;
    let mut revisions: Vec<_> = replies
        .into_iter()
        .map(|reply| KvReply::decode(&reply.unwrap()).unwrap().revision)
        .collect();
    revisions.sort_unstable();
    assert_eq!(revisions, Vec::from_iter(2..302));
    let entries = nodes[0].consensus.status().last_log;
    assert!(entries < Some(150), "{entries:?}");
}

/// The replies to one batch of small commands are larger than a message can be.
#[simulated]
async fn large_replies_reach_a_follower() {
    let (_cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    let (follower, large) = (&nodes[(leader(&nodes).await + 1) % 3], "x".repeat(1_000_000));
    follower.put("key", &large).await.unwrap();
    let compare =
        octopii_raft::KvCommand::CompareAndSet { key: "key".into(), expected: None, value: None };
    for reply in join_all((0..24).map(|_| follower.consensus.propose(compare.encode()))).await {
        let expected = KvResponse::Swapped { swapped: false, previous: Some(large.clone().into()) };
        assert!(KvResponse::decode(&reply.unwrap()).unwrap() == expected);
    }
    assert_eq!(
        follower.consensus.current_revision().await.unwrap(),
        2 + 24,
        "each command is applied once"
    );
}

/// A backup writes a checkpoint, and so postpones the next regular one.
#[simulated]
async fn log_is_purged_despite_frequent_backups() {
    let mut cluster = Cluster::new(compacting());
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    for _ in 0..5 {
        fill(&node, 0..4).await;
        drop(node.consensus.backup().await.unwrap());
    }
    eventually("a purged log", async || node.consensus.status().purged > Some(10)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_block_is_an_error_until_the_next_start() {
    for is_read in [false, true] {
        let mut cluster = Cluster::real(RaftConfig { history_bytes: 0, ..RaftConfig::default() });
        let (node, store) = (cluster.start(1).await, cluster.dir_of(1).join("state/store"));
        form(std::slice::from_ref(&node)).await;
        fill(&node, 0..20).await;
        drop(node.consensus.backup().await.unwrap());
        // In place, because the store has the file open.
        let blobs =
            std::fs::File::options().write(true).open(store.join("keyspaces/1/blobs/0")).unwrap();
        let bytes = read_file(&RealVfs, &store.join("keyspaces/1/blobs/0"), 1 << 20).unwrap();
        blobs
            .write_all_at(b"y", bytes.windows(4).position(|bytes| bytes == b"xxxx").unwrap() as u64)
            .unwrap();
        if is_read {
            let all = octopii_raft::KvQuery::Range { start: Vec::new(), end: None, limit: 100 };
            let error = node.consensus.query(&all.encode()).await.unwrap_err();
            assert!(error.to_string().contains("a checksum does not match"), "{error}");
            assert!(store.join("needs-verification").exists());
        }
        node.stop().await;
        check(&cluster.start(1).await, 0..20).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limit_of_a_list_reaches_the_store() {
    let mut cluster = Cluster::real(compacting());
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    fill(&node, 0..3).await;
    let (_, pages) = node.consensus.list_first_keys("".into(), 2).await.unwrap();
    let pages: Vec<_> =
        pages.map(|page| KvResponse::decode(&page.unwrap()).unwrap()).collect().await;
    assert!(matches!(&pages[..], [KvResponse::Found(entries)] if entries.len() == 2), "{pages:?}");
}
