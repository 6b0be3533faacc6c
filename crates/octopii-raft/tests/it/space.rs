//! Tests of a store on a disk that fills up.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use octopii_raft::internal::Proposer;
use octopii_raft::{ConsensusError, KeyRange, KvCommand, KvTransaction, Operation, RaftConfig};
use octopii_testkit::{DEADLINE, eventually, seeds, simulated};
use octopii_transport::NodeId;
use octopii_vfs::{RealVfs, Vfs, VfsLayer};
use tokio::time::{Instant, timeout};

use crate::cluster::{Cluster, Node, disconnect, form, leader, put, reconnect, without_elections};

/// Returns the disk space of all files below `path`. The node removes files meanwhile.
fn used(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            entry
                .metadata()
                .map_or(0, |it| if it.is_dir() { used(&entry.path()) } else { 512 * it.blocks() })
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
    let transaction = KvTransaction {
        then: vec![Operation::Delete(KeyRange::prefix(prefix))],
        ..KvTransaction::default()
    };
    node.consensus.propose(KvCommand::Transaction(transaction).encode()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_follower_refuses_growth_until_keys_are_deleted() {
    let mut cluster =
        Cluster::real(RaftConfig { history_bytes: 0, keep_bytes: 0, ..without_elections() });
    cluster.vfs = Arc::new(Volume("node-2", 100 << 20));
    let leader = cluster.start(1).await;
    form(std::slice::from_ref(&leader)).await;
    let follower = cluster.start(2).await;
    // The leader refuses a node that is slow to answer.
    eventually("a learner", async || leader.consensus.add_learner(2, follower.addr()).await).await;
    eventually("a voter", async || leader.consensus.promote_learner(2).await).await;
    let (value, proposal) = ("x".repeat(500_000), Proposer::new(7).open());
    let first = proposal.numbered(put("big/first", &value));
    let reply = leader.consensus.propose_numbered(first.clone()).await;

    // The node frees its log and its memory meanwhile. At last, only the values fill the disk.
    // Each step takes a second, so only `just soak` waits for the last of them.
    let lasting = Duration::from_secs(if seeds::is_soak() { 3 } else { 0 });
    let later = Proposer::new(8);
    let mut stored = 0;
    let (refused, refusal) = loop {
        let start = Instant::now();
        let (command, outcome) = eventually("a stored value, or a lasting refusal", async || {
            let attempt = later.open();
            let command = attempt.numbered(put(&format!("big/{stored}"), &value));
            let outcome = leader.consensus.propose_numbered(command.clone()).await;
            if let Err(error) = &outcome {
                let ConsensusError::Rejected(why) = error else { panic!("{error}") };
                assert!(why.reason().contains("disk of node 2"), "{error}");
                if stored <= 20 || start.elapsed() < lasting {
                    return Err(format!("only {stored} values fit"));
                }
            }
            Ok((command, outcome))
        })
        .await;
        match outcome {
            Ok(_) => stored += 1,
            Err(refusal) => break (command, refusal),
        }
        assert!(stored < 190, "the disk is full");
    };
    assert_eq!(follower.get(&format!("big/{stored}")).await, None);
    assert_eq!(
        leader.consensus.propose_numbered(first).await,
        reply,
        "a copy gets the first reply"
    );
    assert!(follower.get("big/20").await.as_ref() == Some(&value));
    let backup: Vec<_> = follower.consensus.backup().await.unwrap().1.try_collect().await.unwrap();
    assert!(backup.concat().len() > stored * value.len());

    delete(&follower, "big/").await;
    eventually("free space", async || used(&cluster.dir_of(2)) < 8 << 20).await;
    eventually("room for a value", async || leader.put("again", &value).await).await;
    assert_eq!(
        leader.consensus.propose_numbered(refused).await,
        Err(refusal),
        "a late copy was applied"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_node_frees_the_space_of_deleted_values() {
    let mut cluster = Cluster::real(RaftConfig { history_bytes: 0, ..config() });
    cluster.vfs = Arc::new(Volume("none", 0));
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    let value = "x".repeat(250_000);
    // Each blob file gets values that stay.
    for i in 0..160 {
        node.put(&format!("{}/{i}", if i % 8 == 0 { "kept" } else { "gone" }), &value)
            .await
            .unwrap();
    }
    let store = cluster.dir_of(1).join("state/store/keyspaces");
    eventually("checkpoints", async || used(&store) > 16 << 20).await;
    delete(&node, "gone/").await;
    eventually("free space", async || used(&store) < 8 << 20).await;
    for i in (0..160).step_by(8) {
        assert!(node.get(&format!("kept/{i}")).await.as_ref() == Some(&value), "value {i}");
    }
}

/// Reports the free space that a test has set for each of three nodes.
#[derive(Debug)]
struct Volumes {
    disk: Arc<dyn Vfs>,
    free: [AtomicU64; 3],
    /// The same for all nodes.
    free_inodes: AtomicU64,
}

const LARGE: u64 = 1 << 40;

impl VfsLayer for Volumes {
    fn inner(&self) -> &dyn Vfs {
        &*self.disk
    }

    fn free_space(&self, path: &Path) -> std::io::Result<u64> {
        let volume = (1..).zip(&self.free).find(|(id, _)| path.starts_with(format!("/node-{id}")));
        Ok(volume.map_or(LARGE, |(_, free)| free.load(Ordering::Relaxed)))
    }

    fn free_inodes(&self, _: &Path) -> std::io::Result<u64> {
        Ok(self.free_inodes.load(Ordering::Relaxed))
    }
}

impl Volumes {
    fn mount(cluster: &mut Cluster) -> Arc<Self> {
        let disk = Arc::clone(&cluster.vfs);
        let volumes = Arc::new(Self {
            disk,
            free: [LARGE; 3].map(AtomicU64::new),
            free_inodes: AtomicU64::new(LARGE),
        });
        cluster.vfs = volumes.clone();
        volumes
    }

    fn set(&self, id: NodeId, free: u64) {
        self.free[id as usize - 1].store(free, Ordering::Relaxed);
    }

    /// Lets another program take all but `free` bytes, and waits until the node has noticed it.
    async fn fill(&self, node: &Node, free: u64) {
        self.set(node.id, free);
        eventually("a full disk", async || node.consensus.stats().store_room == Some(0)).await;
    }
}

/// Starts three nodes of the newest version. The first one leads.
async fn start_three(config: RaftConfig) -> (Vec<Node>, Arc<Volumes>) {
    let mut cluster = Cluster::new(config);
    let volumes = Volumes::mount(&mut cluster);
    let (_, mut nodes) = cluster.start_three().await;
    for node in &nodes {
        node.consensus.upgrade().await.unwrap();
    }
    let first = leader(&nodes).await;
    nodes.swap(0, first);
    (nodes, volumes)
}

/// Puts keys until the follower gets them no more, and says why.
async fn put_until_behind(leader: &Node, follower: &Node) {
    let error = eventually("the follower is behind", async || {
        leader.put("key", "while full").await.unwrap();
        follower.consensus.current_revision().await.err()
    })
    .await;
    assert!(error.to_string().contains("is behind, because its disk"), "{error}");
}

async fn caught_up(leader: &Node, follower: &Node) {
    let last = leader.consensus.status().last_log;
    eventually("the follower", async || follower.consensus.status().applied >= last).await;
}

#[simulated]
async fn store_keeps_a_reserve_of_inodes() {
    let (nodes, volumes) = start_three(config()).await;
    let leader = &nodes[0];
    leader.put("old/key", "value").await.unwrap();

    volumes.free_inodes.store(200, Ordering::Relaxed);
    let refusal = eventually("a refusal", async || leader.put("key", "value").await.err()).await;
    assert!(matches!(refusal, ConsensusError::Rejected(_)), "{refusal}");
    assert_eq!(leader.get("old/key").await.as_deref(), Some("value"));
    delete(leader, "old/").await;

    volumes.free_inodes.store(1000, Ordering::Relaxed);
    eventually("room for a value", async || leader.put("key", "value").await).await;
}

#[simulated]
async fn full_follower_falls_behind_and_catches_up() {
    // Only a leader knows the progress of its peers.
    let config = RaftConfig { keep_bytes: 0, ..without_elections() };
    let (nodes, volumes) = start_three(config).await;
    let (leader, full) = (&nodes[0], &nodes[2]);
    for free in [40 << 20, 0] {
        volumes.fill(full, free).await;
        put_until_behind(leader, full).await;
        leader
            .consensus
            .propose(KvCommand::GrantLease(Duration::from_secs(600)).encode())
            .await
            .unwrap();
        full.put("key", "through the follower").await.unwrap();
        let progress =
            leader.consensus.peer_progress().into_iter().find(|peer| peer.id == full.id).unwrap();
        assert!(
            progress.lag >= 3 && progress.matched <= full.consensus.status().last_log,
            "{progress:?}"
        );
        let events = || full.endpoint.monitor().events();
        eventually("an event", async || {
            events().iter().any(|event| event.message.contains("is behind"))
        })
        .await;

        volumes.set(full.id, LARGE);
        caught_up(leader, full).await;
        assert_eq!(full.get("key").await.as_deref(), Some("through the follower"));
    }
}

#[simulated]
async fn full_follower_uses_its_reserve_when_the_majority_needs_it() {
    let (mut nodes, volumes) = start_three(config()).await;
    volumes.fill(&nodes[1], 40 << 20).await;
    put_until_behind(&nodes[0], &nodes[1]).await;
    nodes.pop().unwrap().stop().await;
    delete(&nodes[0], "key").await;
    assert_eq!(nodes[1].get("key").await, None);
    let error = nodes[0].put("key", "value").await.unwrap_err();
    assert!(error.to_string().contains(&format!("disk of node {}", nodes[1].id)), "{error}");
}

/// The leader learns of the full disk too late, or needs the follower.
#[simulated]
async fn follower_does_not_take_entries_without_space_for_them() {
    let (mut nodes, volumes) = start_three(config()).await;
    volumes.fill(&nodes[1], 0).await;
    put_until_behind(&nodes[0], &nodes[1]).await;
    let last = nodes[1].consensus.status().last_log;
    nodes.pop().unwrap().stop().await;
    let mut deleting = std::pin::pin!(delete(&nodes[0], "key"));
    assert!(timeout(Duration::from_secs(4), &mut deleting).await.is_err());
    assert_eq!(nodes[1].consensus.status().last_log, last);
    volumes.set(nodes[1].id, LARGE);
    deleting.await;
}

#[simulated]
async fn full_leader_hands_over() {
    let (nodes, volumes) = start_three(config()).await;
    volumes.fill(&nodes[0], 40 << 20).await;
    eventually("another leader", async || nodes[1..].iter().any(|node| node.consensus.is_leader()))
        .await;
    nodes[1].put("key", "value").await.unwrap();
}

#[simulated]
async fn puts_wait_until_the_full_leader_has_handed_over() {
    let (nodes, volumes) = start_three(without_elections()).await;
    volumes.fill(&nodes[0], 40 << 20).await;
    let putting = try_join_all(nodes.iter().map(|node| node.put("key", "value")));
    timeout(DEADLINE, putting).await.unwrap().unwrap();
    assert!(!nodes[0].consensus.is_leader());
}

/// Lets the full first node hand over while the other two are disconnected. Returns the new leader,
/// when it knows of the full disk.
async fn successor_without_third_voter<'a>(nodes: &'a [Node], volumes: &Volumes) -> &'a Node {
    disconnect(&nodes[1], &nodes[2]);
    volumes.fill(&nodes[0], 40 << 20).await;
    let successor = &nodes[1 + leader(&nodes[1..]).await];
    eventually("a report", async || successor.consensus.troubles().refusal.is_some()).await;
    successor
}

async fn assert_full(asked: &Node, full: &Node) {
    let result = timeout(DEADLINE, asked.put("key", "value")).await.unwrap();
    let Err(ConsensusError::Rejected(rejected)) = result else { panic!("{result:?}") };
    let expected = format!("the disk of node {} is almost full, so the store cannot grow", full.id);
    assert!(rejected.reason().starts_with(&expected), "{rejected}");
}

/// The report of the full node can arrive before the first answer of the third voter. The full node
/// then only seems to be needed for the majority.
#[simulated]
async fn new_leader_waits_for_the_voters_before_it_rejects() {
    let (nodes, volumes) = start_three(without_elections()).await;
    let successor = successor_without_third_voter(&nodes, &volumes).await;
    timeout(DEADLINE, delete(successor, "key")).await.expect("a deletion waits for no voter");

    let mut putting = std::pin::pin!(successor.put("key", "value"));
    let early = timeout(Duration::from_secs(1), &mut putting).await;
    assert!(early.is_err(), "{early:?}");

    reconnect(&nodes[1], &nodes[2]);
    timeout(DEADLINE, putting).await.unwrap().unwrap();
}

#[simulated]
async fn wait_for_a_voter_ends_with_a_rejection_instead_of_a_timeout() {
    let config = RaftConfig { request_timeout: Duration::from_secs(20), ..without_elections() };
    let (nodes, volumes) = start_three(config).await;
    let successor = successor_without_third_voter(&nodes, &volumes).await;
    tokio::join!(assert_full(successor, &nodes[0]), assert_full(&nodes[0], &nodes[0]));
}

#[simulated]
async fn new_leader_stops_waiting_for_a_voter_that_is_down() {
    let (mut nodes, volumes) =
        start_three(RaftConfig { request_timeout: 2 * DEADLINE, ..config() }).await;
    volumes.fill(&nodes[2], 40 << 20).await;
    nodes.remove(0).stop().await;
    eventually("a report", async || {
        nodes.iter().any(|node| node.consensus.troubles().refusal.is_some())
    })
    .await;
    assert_full(&nodes[0], &nodes[1]).await;
}

#[simulated]
async fn full_leader_without_a_successor_rejects_at_once() {
    let (nodes, volumes) = start_three(without_elections()).await;
    volumes.fill(&nodes[2], 50 << 20).await;
    eventually("a report", async || nodes[0].consensus.troubles().short.contains_key(&nodes[2].id))
        .await;
    volumes.fill(&nodes[0], 30 << 20).await;
    for node in &nodes {
        assert_full(node, &nodes[0]).await;
    }
}

/// A store that grows in large steps stops just before its leader is full.
#[simulated]
async fn leader_without_room_for_a_large_value_hands_over() {
    let (nodes, volumes) = start_three(config()).await;
    let (id, room) = (nodes[0].id, || nodes[0].consensus.stats().store_room.unwrap());
    let free = 100 << 20;
    volumes.set(id, free);
    eventually("a measurement", async || room() < 100 << 20).await;
    volumes.set(id, free - room() + (3 << 20));
    eventually("another leader", async || nodes[1..].iter().any(|node| node.consensus.is_leader()))
        .await;
    assert!(room() > 0);
    nodes[1].put("key", &"x".repeat(900_000)).await.unwrap();
}

/// In the log, the deletion follows puts for which the follower has no room.
#[simulated]
async fn deletion_reaches_a_follower_that_is_behind() {
    let (nodes, volumes) = start_three(RaftConfig { keep_bytes: 64 << 20, ..config() }).await;
    let (leader, full, value) = (&nodes[0], &nodes[2], "x".repeat(500_000));
    for i in 0..4 {
        leader.put(&format!("big/{i}"), &value).await.unwrap();
    }
    caught_up(leader, full).await;
    volumes.fill(full, 40 << 20).await;
    put_until_behind(leader, full).await;
    delete(leader, "big/").await;
    caught_up(leader, full).await;
    assert_eq!(
        (full.get("big/0").await, full.get("key").await.as_deref()),
        (None, Some("while full"))
    );
}

#[simulated]
async fn snapshots_wait_until_the_member_has_room() {
    let mut cluster = Cluster::new(RaftConfig { snapshot_every: 1, history_bytes: 0, ..config() });
    let volumes = Volumes::mount(&mut cluster);
    volumes.set(2, 16 << 20);
    let leader = cluster.start(1).await;
    form(std::slice::from_ref(&leader)).await;
    leader.put("key", &"x".repeat(500_000)).await.unwrap();
    eventually("a purge", async || leader.consensus.status().purged > Some(1)).await;
    let new = cluster.start(2).await;
    leader.consensus.add_learner(2, new.addr()).await.unwrap();
    let sent = || {
        leader.endpoint.cached_connection(&new.addr().into()).map_or(0, |it| it.stats().bytes_sent)
    };
    eventually("a snapshot", async || sent() > 500_000).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let sent = sent();
    assert!(sent < 1_500_000, "{sent} bytes for a snapshot of 500,000");
    volumes.set(2, LARGE);
    caught_up(&leader, &new).await;
}

/// Each client gets the previous value as its reply, and never settles its command.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_to_deletions_do_not_stay_on_a_short_disk() {
    let mut cluster = Cluster::real(RaftConfig { history_bytes: 0, ..config() });
    cluster.vfs = Arc::new(Volume("node-1", 180 << 20));
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    let numbered = |client| {
        Proposer::new(client).open().numbered(KvCommand::Delete { key: "key".into() }.encode())
    };
    for client in 1..=8 {
        node.put("key", &"x".repeat(500_000)).await.unwrap();
        assert!(node.consensus.propose_numbered(numbered(client)).await.unwrap().len() > 500_000);
    }
    let backup: Vec<_> = node.consensus.backup().await.unwrap().1.try_collect().await.unwrap();
    assert!(backup.concat().len() < 100_000, "{}", backup.concat().len());
    eventually("free space", async || {
        used(&cluster.dir_of(1).join("state/store/keyspaces")) < 1 << 20
    })
    .await;
    node.stop().await;

    let node = cluster.start(1).await;
    node.put("key", "newer").await.unwrap();
    assert_eq!(node.consensus.propose_numbered(numbered(1)).await, Err(ConsensusError::ReplyLost));
    assert_eq!(node.get("key").await.as_deref(), Some("newer"));
}
