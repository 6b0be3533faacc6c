//! Tests of start, bootstrap, restart and data loss.

use std::collections::BTreeMap;
use std::io;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use octopii_raft::{
    AnyStateMachine, BootstrapError, ConsensusError, RaftConfig, Rejected, Role, SnapshotError,
    SnapshotSource, StartError, StateMachine,
};
use octopii_rpc::{Bincode, Codec};
use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_vfs::{RealVfs, Vfs};
use octopii_wal::Durability;
use tokio::time::Instant;

use crate::cluster::{Cluster, Node, form, leader, members, unused_address};
use crate::snapshots::compacting;

async fn fill(node: &Node, keys: std::ops::Range<u32>) {
    let puts =
        keys.map(
            |i| async move { node.put(&format!("key {i}"), &format!("value {i}")).await.unwrap() },
        );
    futures_util::future::join_all(puts).await;
}

async fn check(node: &Node, keys: std::ops::Range<u32>) {
    for i in keys {
        assert_eq!(
            node.get(&format!("key {i}")).await,
            Some(format!("value {i}")),
            "on node {}",
            node.id
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_nodes_keep_all_data() {
    let (mut cluster, nodes) = Cluster::real(compacting()).start_three().await;
    fill(&nodes[0], 0..20).await;
    eventually("a snapshot on every node", async || {
        nodes.iter().all(|n| n.consensus.status().snapshot.is_some())
    })
    .await;
    fill(&nodes[1], 20..26).await;
    let before: Vec<_> = nodes.iter().map(|node| node.consensus.status().committed).collect();
    for node in nodes {
        node.stop().await;
    }
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.start(id).await);
    }
    let members = members(&nodes);
    nodes[0].consensus.bootstrap(members).await.unwrap();
    for node in &nodes {
        check(node, 0..26).await;
        assert!(node.consensus.status().committed >= *before.iter().max().unwrap());
    }
    fill(&nodes[2], 26..28).await;
    check(&nodes[0], 26..28).await;
}

/// The leader numbers its append requests, and each follower processes them in this order. A
/// restarted follower has lost its position in the order, and must not wait for the first requests
/// again.
#[simulated]
async fn writes_reach_restarted_followers() {
    let config = RaftConfig {
        request_timeout: Duration::from_secs(20),
        // The default timeout would end such a wait and hide the problem.
        append_timeout: Duration::from_secs(60),
        ..RaftConfig::default()
    };
    let (mut cluster, mut nodes) = Cluster::of_three(config).await;
    let leading = nodes.remove(leader(&nodes).await);
    leading.put("before", "1").await.unwrap();
    // An interrupted request would start a new sequence of requests. After these reads, the
    // followers have answered all requests.
    for node in nodes.iter().chain(&nodes) {
        assert_eq!(node.get("before").await.as_deref(), Some("1"));
    }
    let mut restarted = Vec::new();
    for node in nodes {
        let id = node.id;
        node.stop().await;
        let back = cluster.start(id).await;
        // A node that answers has received heartbeats from the leader. A read does not append an
        // entry.
        assert_eq!(back.get("before").await.as_deref(), Some("1"));
        restarted.push(back);
    }
    leading.put("after", "2").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_cluster_restarts() {
    let mut cluster = Cluster::real(RaftConfig::default());
    let node = cluster.start(7).await;
    form(std::slice::from_ref(&node)).await;
    fill(&node, 0..20).await;
    node.stop().await;
    let node = cluster.start(7).await;
    check(&node, 0..20).await;
}

#[simulated]
async fn wiped_node_needs_a_new_id() {
    let (mut cluster, mut nodes) = Cluster::of_three(RaftConfig::default()).await;
    fill(&nodes[0], 0..10).await;
    let all = members(&nodes);
    let lost = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = lost.id;
    lost.stop().await;
    cluster.wipe(id).await;

    let wiped = cluster.start(id).await;
    let refused = wiped.consensus.bootstrap(all).await.unwrap_err();
    assert_eq!(refused, BootstrapError::DataLost { node: id });
    // The wiped node runs, is reachable and has a valid certificate, but it does not count towards
    // a quorum.
    fill(&nodes[0], 10..20).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(
        (wiped.consensus.status().last_log, wiped.consensus.status().role),
        (None, Role::Learner)
    );
    let addr = wiped.addr();
    let error = nodes[0].consensus.add_learner(id, addr).await.unwrap_err();
    assert!(error.to_string().contains("new id"), "{error}");
    wiped.stop().await;

    let replacement = cluster.start(id + 10).await;
    nodes[0].consensus.add_learner(id + 10, replacement.addr()).await.unwrap();
    nodes[1].consensus.promote_learner(id + 10).await.unwrap();
    nodes[0].consensus.remove(id).await.unwrap();
    check(&replacement, 0..20).await;
    let mut voters: Vec<_> =
        replacement.consensus.status().members.into_iter().map(|m| (m.id, m.voter)).collect();
    voters.retain(|(member, _)| *member == id || *member == id + 10);
    assert_eq!(voters, [(id + 10, true)]);
}

/// The rest of the data directory is intact: the snapshots, and the files of the program above
/// consensus.
#[simulated]
async fn node_without_its_log_needs_a_new_id() {
    let (mut cluster, mut nodes) = Cluster::of_three(RaftConfig::default()).await;
    fill(&nodes[0], 0..10).await;
    let all = members(&nodes);
    let lost = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = lost.id;
    lost.stop().await;
    cluster.remove_files(id, "wal").await;
    let empty = cluster.start(id).await;
    assert_eq!(
        empty.consensus.bootstrap(all).await.unwrap_err(),
        BootstrapError::DataLost { node: id }
    );
    fill(&nodes[0], 10..20).await;
}

/// A crash would undo votes and entries that other members rely on.
#[simulated]
async fn logs_without_synced_durability_are_refused() {
    let mut cluster = Cluster::new(RaftConfig::default());
    for durability in [Durability::None, Durability::Interval(Duration::from_millis(1))] {
        cluster.log.durability = durability;
        let endpoint = cluster.bind(1).await;
        let started = cluster.open(&endpoint, cluster.machine()).await;
        assert!(matches!(started, Err(StartError::NotSynced)), "{started:?}");
        endpoint.close(Duration::ZERO).await;
    }
    cluster.log.durability = Durability::Synced;
    form(&[cluster.start(1).await]).await;
}

#[simulated]
async fn wiped_first_node_does_not_form_a_second_cluster() {
    let (mut cluster, mut nodes) = Cluster::of_three(RaftConfig::default()).await;
    fill(&nodes[0], 0..10).await;
    let all = members(&nodes);
    // Node 1 has the lowest id, so it would write the first membership.
    nodes.remove(0).stop().await;
    cluster.wipe(1).await;
    let wiped = cluster.start(1).await;
    assert_eq!(
        wiped.consensus.bootstrap(all).await.unwrap_err(),
        BootstrapError::DataLost { node: 1 }
    );
    check(&nodes[0], 0..10).await;
}

#[simulated]
async fn bootstrap_names_the_member_that_does_not_answer() {
    let config =
        RaftConfig { bootstrap_timeout: Duration::from_millis(700), ..RaftConfig::default() };
    let mut cluster = Cluster::new(config);
    let one = cluster.start(1).await;
    let unused = unused_address();
    let start = Instant::now();
    let error =
        one.consensus.bootstrap(BTreeMap::from([(1, one.addr()), (2, unused)])).await.unwrap_err();
    assert!(
        matches!(&error, BootstrapError::Unreachable { missing, .. } if missing.len() == 1 && (missing[0].id, missing[0].addr.ip()) == (2, Some(unused))),
        "{error:?}"
    );
    assert!(start.elapsed() < RaftConfig::default().bootstrap_timeout, "the setting has no effect");
}

#[simulated]
async fn bootstrap_errors_name_the_cause() {
    let mut cluster = Cluster::new(RaftConfig::default());
    let (one, two) = (cluster.start(1).await, cluster.start(2).await);
    let both = BTreeMap::from([(1, one.addr()), (2, two.addr())]);

    let error = one.consensus.bootstrap(BTreeMap::from([(2, two.addr())])).await.unwrap_err();
    assert_eq!(error, BootstrapError::NotAMember { node: 1 });
    let error = one
        .consensus
        .bootstrap(BTreeMap::from([(1, one.addr()), (3, two.addr())]))
        .await
        .unwrap_err();
    assert_eq!(error, BootstrapError::WrongNode { addr: two.addr().into(), expected: 3, found: 2 });

    let (first, second) =
        tokio::join!(one.consensus.bootstrap(both.clone()), two.consensus.bootstrap(both.clone()));
    first.unwrap();
    second.unwrap();
    // A repeated bootstrap succeeds immediately.
    one.consensus.bootstrap(both.clone()).await.unwrap();
    let three = cluster.start(3).await;
    let mut more = both;
    more.insert(3, three.addr());
    assert_eq!(
        three.consensus.bootstrap(more).await.unwrap_err(),
        BootstrapError::NotInCluster { node: 3 }
    );
}

#[simulated]
async fn nodes_that_have_voted_form_no_cluster() {
    let config =
        RaftConfig { bootstrap_timeout: Duration::from_millis(700), ..RaftConfig::default() };
    let mut cluster = Cluster::new(config);
    {
        // Node 2 voted in an earlier cluster. Other members of that cluster may hold acknowledged
        // entries.
        let wal = cluster.open_log(&cluster.dir_of(2)).await;
        let vote = Bincode::encode(&(1u64, 1u64, false)).unwrap();
        wal.topic("raft").unwrap().set_metadata("vote", vote).unwrap().wait().unwrap();
    }
    let nodes = [cluster.start(1).await, cluster.start(2).await];
    let members = members(&nodes);
    for node in &nodes {
        let error = node.consensus.bootstrap(members.clone()).await.unwrap_err();
        assert!(matches!(error, BootstrapError::NotFormed { .. }), "{error:?}");
        assert!(node.consensus.status().members.is_empty());
    }
}

#[simulated]
async fn damaged_snapshot_without_replacement_prevents_the_start() {
    let mut cluster = Cluster::in_memory(compacting());
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    fill(&node, 0..60).await;
    eventually("a purged log", async || node.consensus.status().purged.is_some()).await;
    node.stop().await;
    let state = cluster.dir_of(1).join("state");
    let entries = RealVfs.read_dir(&state).unwrap();
    let name = entries
        .into_iter()
        .map(|e| e.name)
        .filter(|n| n.to_string_lossy().ends_with(".snap"))
        .max()
        .unwrap();
    let mut bytes =
        octopii_vfs::internal::read_file(&RealVfs, &state.join(&name), 1 << 20).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    octopii_vfs::internal::write_file_durable(&RealVfs, &state.join(&name), &bytes).unwrap();

    let endpoint = cluster.bind(1).await;
    let error = cluster.open(&endpoint, cluster.machine()).await.unwrap_err();
    assert!(
        matches!(error, StartError::NoReplacement { damage: SnapshotError::Damaged { .. }, .. }),
        "{error:?}"
    );
}

/// Counts its commands.
#[derive(Default)]
struct Counter(u64);

impl StateMachine for Counter {
    fn apply(&mut self, _command: &[u8]) -> Result<Bytes, Rejected> {
        self.0 += 1;
        Ok(Bytes::copy_from_slice(&self.0.to_le_bytes()))
    }

    fn query(&self, _query: &[u8]) -> Result<Bytes, Rejected> {
        Ok(Bytes::copy_from_slice(&self.0.to_le_bytes()))
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(Self(self.0))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

impl SnapshotSource for Counter {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_after_leader_changes_are_applied_once() {
    let mut cluster = Cluster::real(RaftConfig { snapshot_every: 50, ..RaftConfig::default() });
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(cluster.start_with(id, AnyStateMachine::in_memory(Counter::default())).await);
    }
    form(&nodes).await;
    // Every node sends proposals while the leadership moves from node to node.
    let is_over = Arc::new(AtomicBool::new(false));
    let mut proposers = Vec::new();
    for node in nodes.iter().cycle().take(3 * 8) {
        let consensus = node.consensus.clone();
        let is_over = Arc::clone(&is_over);
        proposers.push(node.endpoint.executor().spawn(async move {
            let mut count = 0_u64;
            while !is_over.load(Ordering::Relaxed) {
                consensus.propose(&b"count"[..]).await.unwrap();
                count += 1;
            }
            count
        }));
    }
    for next in nodes.iter().cycle().skip(1).take(4) {
        let applied = next.consensus.status().applied;
        eventually("more commands", async || next.consensus.status().applied > applied).await;
        // On a busy machine, the leader can find its successor silent.
        eventually("a transfer", async || next.consensus.transfer_leader(next.id).await).await;
    }
    is_over.store(true, Ordering::Relaxed);

    let mut acknowledged = 0_u64;
    for proposer in proposers {
        acknowledged += proposer.await.unwrap();
    }
    for node in &nodes {
        let count = node.consensus.query(b"").await.unwrap();
        assert_eq!(count, acknowledged.to_le_bytes().as_slice(), "on node {}", node.id);
    }
}

/// Panics on the input `panic`.
struct Fragile;

impl StateMachine for Fragile {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        assert!(command != b"panic", "panic requested by the test");
        Ok(Bytes::new())
    }

    fn query(&self, query: &[u8]) -> Result<Bytes, Rejected> {
        assert!(query != b"panic", "panic requested by the test");
        Ok(Bytes::new())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(Counter(0))
    }

    fn restore(&mut self, _snapshot: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_machine_panic_stops_consensus() {
    let mut cluster = Cluster::real(RaftConfig::default());
    let node = cluster.start_with(1, AnyStateMachine::in_memory(Fragile)).await;
    form(std::slice::from_ref(&node)).await;
    assert!(matches!(node.consensus.query(b"panic").await, Err(ConsensusError::Rejected(_))));
    node.consensus.propose(&b"fine"[..]).await.unwrap();
    node.consensus.query(b"fine").await.unwrap();

    let start = Instant::now();
    let error = node.consensus.propose(&b"panic"[..]).await.unwrap_err();
    assert!(matches!(error, ConsensusError::Stopped(_)), "{error:?}");
    assert!(node.consensus.propose(&b"fine"[..]).await.is_err());
    assert!(node.consensus.query(b"fine").await.is_err());
    assert!(
        start.elapsed() < DEADLINE,
        "the request did not fail before its deadline: {:?}",
        start.elapsed()
    );
    eventually("the role is stopped", async || node.consensus.status().role == Role::Stopped).await;
    let reason = node.consensus.status().stopped.unwrap();
    assert!(reason.starts_with("the state machine panicked: "), "{reason}");
    let remedy = r#"Fix the program before you restart it, because a restart applies the command of 5 bytes that begins with "panic" again"#;
    assert!(reason.ends_with(remedy), "{reason}");
}

#[simulated]
async fn requests_to_a_stopped_node_fail_immediately() {
    let (_cluster, nodes) =
        Cluster::of_three(RaftConfig { request_timeout: 2 * DEADLINE, ..RaftConfig::default() })
            .await;
    let consensus = nodes[0].consensus.clone();
    consensus.shutdown().await;
    consensus.shutdown().await;
    let start = Instant::now();
    assert!(nodes[0].put("k", "v").await.is_err());
    assert!(consensus.query(b"").await.is_err());
    assert!(
        start.elapsed() < DEADLINE,
        "the request did not fail before its deadline: {:?}",
        start.elapsed()
    );
    assert_eq!(consensus.status().role, Role::Stopped);
    nodes[1].put("k", "v").await.unwrap();
}

/// In its old term, it would answer reads at its stored commit position, which can be too old.
#[simulated]
async fn restarted_leader_needs_a_new_election() {
    let mut cluster = Cluster::new(RaftConfig::default());
    let node = cluster.start(1).await;
    form(std::slice::from_ref(&node)).await;
    fill(&node, 0..1).await;
    let term = node.consensus.status().term;
    node.stop().await;
    let node = cluster.start(1).await;
    fill(&node, 1..2).await;
    assert!(node.consensus.status().term > term);
}
