//! Tests of what the members say about each other. The chaos scenario of the simulator adds cuts of
//! the network.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use octopii_raft::internal::{DISK_HANGS, MemberHealth};
use octopii_raft::{KvQuery, RaftConfig};
use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_transport::EventKind;
use octopii_vfs::{FileHandle, FileLayer, OpenMode, RealVfs, Vfs, VfsFile, VfsLayer};
use octopii_wal::CommitDelay;
use tokio::sync::watch;

use crate::cluster::{Cluster, Node, form, leader, without_elections};
use crate::snapshots::{compacting, fill, stop_until_snapshot_needed};

/// Surveys until the result is `expected`.
async fn standing(node: &Node, expected: impl Fn(&MemberHealth) -> bool) -> MemberHealth {
    eventually("the expected standing", async || {
        let standing = node.consensus.survey().await.unwrap().standing;
        if expected(&standing) { Ok(standing) } else { Err(standing) }
    })
    .await
}

/// The member answers at once, so the leader does not find it silent.
#[simulated]
async fn voter_that_receives_a_snapshot_is_not_spare() {
    let mut cluster = Cluster::new(RaftConfig { snapshot_rate: 1000, ..compacting() });
    let (nodes, id) = stop_until_snapshot_needed(&mut cluster).await;
    let _back = cluster.start(id).await;
    for node in &nodes {
        let standing = standing(node, |now| now.running.len() == 3 && now.may_stop(id)).await;
        assert_eq!((standing.may_fail(), standing.may_stop(node.id)), (Some(0), false));
        assert_eq!(standing.behind, [id].into());
    }
}

#[simulated]
async fn stopped_consensus_does_not_count_although_its_node_answers() {
    let (_cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    standing(&nodes[0], |now| now.may_fail() == Some(1)).await;
    nodes[2].consensus.shutdown().await;
    assert!(nodes[2].consensus.survey().await.is_err());
    standing(&nodes[0], |now| now.running == [1, 2].into() && now.may_fail() == Some(0)).await;
    nodes[1].consensus.shutdown().await;
    assert_eq!(nodes[0].consensus.survey().await.unwrap().standing.may_fail(), None);
}

/// Starts three voters, each with files in its store.
pub(crate) async fn cluster_with_files(config: RaftConfig) -> (Cluster, Vec<Node>) {
    let config = RaftConfig { history_bytes: 0, ..config };
    let (cluster, nodes) = Cluster::with_real_files(config).start_three().await;
    fill(&nodes[0], 0..20).await;
    (cluster, nodes)
}

/// Damages the store of a node, and lets the node find that.
pub(crate) async fn damage(cluster: &Cluster, node: &Node) {
    drop(node.consensus.backup().await.unwrap());
    let blobs = cluster.dir_of(node.id).join("state/store/keyspaces/1/blobs/0");
    let blobs = std::fs::File::options().write(true).open(blobs).unwrap();
    blobs.write_all_at(b"damage", 20_000).unwrap();
    let all = KvQuery::Range { start: Vec::new(), end: None, limit: 100 };
    node.consensus.query(&all.encode()).await.unwrap_err();
}

#[simulated]
async fn damage_that_one_member_has_found_is_known_to_all() {
    let (cluster, nodes) = cluster_with_files(RaftConfig::default()).await;
    damage(&cluster, &nodes[2]).await;
    let standing = standing(&nodes[0], |now| now.damaged == [3].into() && now.may_stop(3)).await;
    assert_eq!(standing.may_fail(), Some(0));
    let events = || nodes[2].endpoint.monitor().events();
    eventually("an event", async || events().iter().any(|event| event.kind == EventKind::Damaged))
        .await;
}

/// A disk whose syncs can hang.
#[derive(Debug, Clone, Default)]
struct HangingDisk {
    is_hanging: Arc<Mutex<bool>>,
    changed: Arc<Condvar>,
}

impl HangingDisk {
    fn set_hanging(&self, is_hanging: bool) {
        *self.is_hanging.lock().unwrap() = is_hanging;
        self.changed.notify_all();
    }
}

#[derive(Debug)]
struct HangingFile(FileHandle, HangingDisk);

impl VfsLayer for HangingDisk {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        Ok(Arc::new(HangingFile(RealVfs.open(path, mode)?, self.clone())))
    }
}

impl FileLayer for HangingFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn sync_data(&self) -> io::Result<()> {
        // The limit lets a failed test end.
        let is_hanging = self.1.is_hanging.lock().unwrap();
        drop(
            self.1
                .changed
                .wait_timeout_while(is_hanging, 2 * DEADLINE, |is_hanging| *is_hanging)
                .unwrap(),
        );
        self.0.sync_data()
    }
}

/// The followers commit without the leader's disk, so writes go on, and no voter may fail.
#[simulated]
async fn leader_whose_log_hangs_hands_over_and_is_not_spare() {
    let mut cluster = Cluster::new(RaftConfig {
        request_timeout: Duration::from_secs(10),
        ..RaftConfig::default()
    });
    let is_hanging = [false; 3].map(watch::Sender::new);
    let mut nodes = Vec::new();
    for (id, is_hanging) in (1..).zip(is_hanging.clone()) {
        cluster.log.commit_delay = Some(CommitDelay::new(move || {
            let mut is_hanging = is_hanging.subscribe();
            async move {
                is_hanging.wait_for(|is_hanging| !is_hanging).await.unwrap();
            }
        }));
        nodes.push(cluster.start(id).await);
    }
    form(&nodes).await;
    nodes[0].put("key", "before").await.unwrap();
    let at = leader(&nodes).await;
    let other = &nodes[(at + 1) % 3];
    is_hanging[at].send_replace(true);
    other.put("key", "while it hangs").await.unwrap();
    assert!(nodes[at].consensus.is_leader(), "the write has waited for the next leader");
    eventually("another leader", async || {
        other.consensus.leader().is_some_and(|(id, _)| id != nodes[at].id)
    })
    .await;
    other.put("key", "afterwards").await.unwrap();
    assert_stall_is_reported(&nodes[at], other).await;
}

/// A real sync blocks the log's commit thread. No answer of the node may wait for that thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_whose_commit_thread_hangs_still_answers() {
    let mut cluster = Cluster::real(without_elections());
    let disks: [HangingDisk; 3] = Default::default();
    let mut nodes = Vec::new();
    for (id, disk) in (1..).zip(&disks) {
        cluster.log.vfs = Arc::new(disk.clone());
        nodes.push(cluster.start(id).await);
    }
    form(&nodes).await;
    nodes[0].put("key", "before").await.unwrap();
    let at = leader(&nodes).await;
    let other = &nodes[(at + 1) % 3];

    disks[at].set_hanging(true);
    other.put("key", "while it hangs").await.unwrap();
    assert_stall_is_reported(&nodes[at], other).await;
    disks[at].set_hanging(false);
}

async fn assert_stall_is_reported(stalled: &Node, other: &Node) {
    let events = || stalled.endpoint.monitor().events();
    eventually("an event", async || events().iter().any(|it| it.kind == EventKind::DiskStalled))
        .await;
    assert!(stalled.consensus.disk_stall() >= DISK_HANGS);
    let standing = standing(other, |now| now.may_stop(stalled.id)).await;
    assert_eq!(standing.may_fail(), Some(0), "{standing:?}");
}
