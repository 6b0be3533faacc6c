//! Tests of damaged snapshots and full disks.

use std::io;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use octopii_raft::{AnyStateMachine, RaftConfig, Rejected, Role, SnapshotSource, StateMachine};
use octopii_testkit::{eventually, simulated};
use octopii_transfer::TransferOptions;
use octopii_vfs::{FileHandle, FileLayer, OpenMode, RealVfs, Vfs, VfsFile, VfsLayer};

use crate::cluster::{Cluster, Node, form, leader};

/// Takes snapshots often enough for a short test.
pub(crate) fn compacting() -> RaftConfig {
    RaftConfig { snapshot_every: 8, keep_bytes: 0, ..RaftConfig::default() }
}

pub(crate) async fn fill(node: &Node, keys: std::ops::Range<u32>) {
    // Concurrent commands would share entries.
    for i in keys {
        node.put(&format!("key {i}"), &"x".repeat(10_000)).await.unwrap();
    }
}

pub(crate) async fn check(node: &Node, keys: std::ops::Range<u32>) {
    for i in keys {
        assert!(node.get(&format!("key {i}")).await.is_some(), "key {i} on node {}", node.id);
    }
}

fn newest_snapshot(dir: &Path) -> PathBuf {
    let entries = RealVfs.read_dir(&dir.join("state")).unwrap().into_iter().map(|entry| entry.name);
    let name = entries.filter(|name| name.to_string_lossy().ends_with(".snap")).max().unwrap();
    dir.join("state").join(name)
}

pub(crate) fn flip_a_byte(path: &Path) {
    let mut bytes = octopii_vfs::internal::read_file(&RealVfs, path, 1 << 30).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    octopii_vfs::internal::write_file_durable(&RealVfs, path, &bytes).unwrap();
}

/// Starts three nodes, and stops one until it lags so far that it needs a snapshot. Returns the
/// running nodes and the id of the stopped one.
pub(crate) async fn stop_until_snapshot_needed(cluster: &mut Cluster) -> (Vec<Node>, u64) {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.start(id).await);
    }
    form(&nodes).await;
    fill(&nodes[0], 0..2).await;
    let behind = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = behind.id;
    behind.stop().await;
    fill(&nodes[0], 0..50).await;
    let at = leader(&nodes).await;
    eventually("the leader has purged its log", async || {
        nodes[at].consensus.status().purged > Some(20)
    })
    .await;
    (nodes, id)
}

#[simulated]
async fn leader_replaces_its_damaged_snapshot() {
    let mut cluster = Cluster::in_memory(compacting());
    let (nodes, behind) = stop_until_snapshot_needed(&mut cluster).await;
    for node in &nodes {
        flip_a_byte(&newest_snapshot(&cluster.dir_of(node.id)));
    }
    cluster.vfs = Arc::new(RequireSync::default());
    let back = cluster.start(behind).await;
    check(&back, 0..50).await;
    fill(&back, 50..52).await;
    for node in nodes.iter().chain([&back]) {
        assert_ne!(node.consensus.status().role, Role::Stopped, "node {}", node.id);
    }
}

/// The node's log no longer contains the entries in the snapshot. They are committed, so any other
/// member can send the state.
#[simulated]
async fn damaged_snapshot_is_replaced_by_another_member() {
    let (mut cluster, mut nodes) = Cluster::in_memory(compacting()).start_three().await;
    fill(&nodes[0], 0..30).await;
    eventually("every node has purged its log", async || {
        nodes.iter().all(|n| n.consensus.status().purged > Some(10))
    })
    .await;
    let stopped = nodes.remove(1);
    let id = stopped.id;
    stopped.stop().await;
    fill(&nodes[0], 30..32).await;
    flip_a_byte(&newest_snapshot(&cluster.dir_of(id)));
    cluster.vfs = Arc::new(RequireSync::default());
    let back = cluster.start(id).await;
    check(&back, 0..32).await;

    // Two of three voters remain. They are a majority only if the restarted node kept its vote and
    // its log.
    nodes.remove(0).stop().await;
    fill(&nodes[0], 32..34).await;
    check(&back, 32..34).await;
}

#[simulated]
async fn snapshots_may_use_reserved_space() {
    let mut cluster = Cluster::in_memory(compacting());
    cluster.transfer = TransferOptions { min_free_space: 1 << 60, ..TransferOptions::default() };
    let (_nodes, behind) = stop_until_snapshot_needed(&mut cluster).await;
    let back = cluster.start(behind).await;
    check(&back, 0..50).await;
}

/// File system that moves only synced files to another directory.
#[derive(Debug, Clone, Default)]
struct RequireSync(Arc<Mutex<Vec<PathBuf>>>);

#[derive(Debug)]
struct RecordSync(FileHandle, PathBuf, RequireSync);

impl VfsLayer for RequireSync {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(RecordSync(RealVfs.open(path, mode)?, path.to_owned(), self.clone())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if from.parent() != to.parent()
            && !self.0.lock().unwrap().iter().any(|synced| synced == from)
        {
            return Err(io::Error::other("the file is not synced"));
        }
        RealVfs.rename(from, to)
    }
}

impl FileLayer for RecordSync {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn sync_data(&self) -> io::Result<()> {
        self.2.0.lock().unwrap().push(self.1.clone());
        self.0.sync_data()
    }
}

/// File system without space for snapshots while the flag is set. The log uses another file system.
#[derive(Debug, Clone, Default)]
struct FullDisk(Arc<AtomicBool>);

#[derive(Debug)]
struct FileOnFullDisk(FileHandle, FullDisk);

impl VfsLayer for FullDisk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(FileOnFullDisk(RealVfs.open(path, mode)?, self.clone())))
    }
}

impl FileLayer for FileOnFullDisk {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        if self.1.0.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.write_all_at(data, offset)
    }
}

#[simulated]
async fn full_disk_only_delays_snapshots() {
    let disk = FullDisk::default();
    let mut cluster = Cluster::in_memory(compacting());
    cluster.vfs = Arc::new(disk.clone());
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    fill(&node, 0..10).await;
    eventually("a snapshot", async || node.consensus.status().snapshot.is_some()).await;
    let first = node.consensus.status().snapshot;

    disk.0.store(true, Ordering::Relaxed);
    fill(&node, 10..50).await;
    node.stop().await;
    let node = cluster.start(1).await;
    fill(&node, 50..70).await;
    check(&node, 0..70).await;
    assert_eq!(node.consensus.status().snapshot, first, "the last complete snapshot");

    disk.0.store(false, Ordering::Relaxed);
    fill(&node, 70..80).await;
    eventually("another snapshot", async || node.consensus.status().snapshot > first).await;
}

/// State machine with snapshots that never end.
struct Endless;

impl StateMachine for Endless {
    fn apply(&mut self, _: &[u8]) -> Result<Bytes, Rejected> {
        Ok(Bytes::new())
    }

    fn query(&self, _: &[u8]) -> Result<Bytes, Rejected> {
        Ok(Bytes::new())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(Self)
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotSource for Endless {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        loop {
            out.write_all(&[7])?;
        }
    }
}

/// The next process of the node may use the directory as soon as `shutdown` returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_interrupts_the_write_of_a_snapshot() {
    let mut cluster = Cluster::real(compacting());
    let node = cluster.start_with(1, AnyStateMachine::in_memory(Endless)).await;
    form(std::slice::from_ref(&node)).await;
    fill(&node, 0..10).await;
    let state = cluster.dir_of(1).join("state");
    let files = || {
        RealVfs
            .read_dir(&state)
            .unwrap()
            .into_iter()
            .filter(|entry| entry.name != "incoming" && entry.name != "machine")
            .count()
    };
    eventually("a snapshot is being written", async || files() > 0).await;
    node.consensus.shutdown().await;
    assert_eq!(files(), 0);
}

#[simulated]
async fn snapshot_of_a_leader_that_has_joined_meanwhile_is_accepted() {
    let mut cluster = Cluster::new(compacting());
    let (nodes, away) = stop_until_snapshot_needed(&mut cluster).await;
    let new = cluster.start(4).await;
    nodes[0].consensus.add_learner(4, new.addr()).await.unwrap();
    eventually("a snapshot", async || new.consensus.status().snapshot.is_some()).await;
    nodes[0].consensus.promote_learner(4).await.unwrap();
    nodes[0].consensus.transfer_leader(4).await.unwrap();
    eventually("the new node leads", async || new.consensus.is_leader()).await;
    let back = cluster.start(away).await;
    eventually("the new membership", async || back.consensus.status().members.len() == 4).await;
}
