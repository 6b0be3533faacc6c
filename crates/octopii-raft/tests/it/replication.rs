//! Tests of proposals and queries, with a leader and after its loss.

use std::time::Duration;

use bytes::Bytes;
use octopii_raft::internal::Proposer;
use octopii_raft::{ConsensusError, KvCommand, KvQuery, KvResponse, RaftConfig};
use octopii_testkit::{eventually, simulated};
use octopii_wal::CommitDelay;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Node, disconnect, leader, put, reconnect, without_elections};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_accepts_proposals_and_queries() {
    let (_cluster, nodes) = Cluster::real(RaftConfig::default()).start_three().await;
    for node in &nodes {
        node.put(&format!("from {}", node.id), "value").await.unwrap();
        // Linearizability: every node returns the value as soon as one node has acknowledged it.
        for reader in &nodes {
            assert_eq!(reader.get(&format!("from {}", node.id)).await.as_deref(), Some("value"));
        }
    }
    let range = KvQuery::Range { start: vec![], end: None, limit: 2 };
    let answer = nodes[2].consensus.query(&range.encode()).await.unwrap();
    let KvResponse::Entries { entries, more } = KvResponse::decode(&answer).unwrap() else {
        panic!()
    };
    assert_eq!((entries.len(), more), (2, true));
}

/// If a node is lost, its client cannot determine whether the command was proposed. The client
/// sends the same command to another node.
#[simulated]
async fn numbered_commands_are_applied_once() {
    let (_cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    let client = Proposer::new(7);
    let proposal = client.open();
    let numbered = proposal.numbered(put("key", "value"));
    for node in &nodes {
        let reply = node.consensus.propose_numbered(numbered.clone()).await.unwrap();
        assert_eq!(
            KvResponse::decode(&reply).unwrap(),
            KvResponse::Previous(None),
            "the command was applied again"
        );
    }
    let reply = nodes[0]
        .consensus
        .propose_numbered(client.open().numbered(put("key", "next")))
        .await
        .unwrap();
    assert_eq!(KvResponse::decode(&reply).unwrap(), KvResponse::Previous(Some(b"value".to_vec())));
    let refused =
        nodes[0].consensus.propose_numbered(Bytes::from_static(b"no number")).await.unwrap_err();
    assert!(matches!(refused, ConsensusError::Rejected(_)), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_linearizable() {
    let (_cluster, nodes) = Cluster::real(RaftConfig::default()).start_three().await;
    let writer = &nodes[leader(&nodes).await];
    for i in 0..30 {
        writer.put("k", &i.to_string()).await.unwrap();
        let reads = nodes.iter().map(|reader| reader.get("k"));
        for (reader, value) in nodes.iter().zip(futures_util::future::join_all(reads).await) {
            assert_eq!(value, Some(i.to_string()), "on node {}", reader.id);
        }
    }
}

/// Starts three nodes whose syncs take far longer than a round trip.
async fn start_on_slow_disks() -> (Cluster, Vec<Node>) {
    let mut cluster = Cluster::new(RaftConfig::default());
    cluster.log.commit_delay = Some(CommitDelay::new(|| sleep(Duration::from_millis(100))));
    cluster.start_three().await
}

#[simulated]
async fn read_waits_until_its_node_has_caught_up() {
    let (_cluster, mut nodes) = start_on_slow_disks().await;
    let writer = nodes.remove(leader(&nodes).await);
    writer.put("key", "old").await.unwrap();

    disconnect(&writer, &nodes[0]);
    writer.put("key", "new").await.unwrap();
    reconnect(&writer, &nodes[0]);

    assert_eq!(nodes[0].get("key").await.as_deref(), Some("new"));
}

/// The followers hold the last write, but have not heard of its commit.
#[simulated]
async fn new_leader_answers_no_read_from_an_older_commit_position() {
    let (_cluster, mut nodes) = start_on_slow_disks().await;
    let writer = nodes.remove(leader(&nodes).await);
    writer.put("key", "old").await.unwrap();
    writer.put("key", "new").await.unwrap();
    writer.kill().await;

    let values = tokio::join!(nodes[0].get("key"), nodes[1].get("key"));

    assert_eq!([values.0.as_deref(), values.1.as_deref()], [Some("new"); 2]);
}

#[simulated]
async fn only_the_proposer_receives_a_rejection() {
    let (_cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    for node in &nodes {
        for garbage in [&b"\xff\xff garbage"[..], b""] {
            let error = node.consensus.propose(garbage.to_vec()).await.unwrap_err();
            assert!(matches!(error, ConsensusError::Rejected(_)), "{error:?}");
        }
        let error = node.consensus.query(b"\xff garbage").await.unwrap_err();
        assert!(matches!(error, ConsensusError::Rejected(_)), "{error:?}");
    }
    let huge = vec![0; RaftConfig::default().max_command + 1];
    let error = nodes[0].consensus.propose(huge).await.unwrap_err();
    assert!(matches!(error, ConsensusError::TooLarge { .. }), "{error:?}");
    nodes[1].put("k", "v").await.unwrap();
    for node in &nodes {
        assert_eq!(node.get("k").await.as_deref(), Some("v"));
    }
}

#[simulated]
async fn queries_change_nothing() {
    // An election and the rise of the cluster version add entries too.
    let (_cluster, nodes) = Cluster::of_three(without_elections()).await;
    eventually("the upgrade", async || nodes[0].consensus.status().cluster_version >= 4).await;
    nodes[0].put("k", "v").await.unwrap();
    for node in &nodes {
        node.get("k").await;
    }
    let before: Vec<_> = nodes.iter().map(|node| node.consensus.status().last_log).collect();
    for node in &nodes {
        // The state machine rejects a command that arrives as a query, and does not apply it.
        let command = KvCommand::Put { key: b"k".to_vec(), value: b"changed".to_vec() };
        let _ = node.consensus.query(&command.encode()).await;
        assert_eq!(node.get("k").await.as_deref(), Some("v"));
    }
    let after: Vec<_> = nodes.iter().map(|node| node.consensus.status().last_log).collect();
    assert_eq!(before, after, "a query has added an entry to the log");
}

#[simulated]
async fn acknowledged_keys_survive_the_leader() {
    let (_cluster, mut nodes) = Cluster::of_three(RaftConfig::default()).await;
    let dead = leader(&nodes).await;
    let dead = nodes.remove(dead);
    let mut acknowledged = Vec::new();
    let writers = nodes.iter().map(|node| {
        let consensus = node.consensus.clone();
        let id = node.id;
        node.endpoint.executor().spawn(async move {
            let mut done = Vec::new();
            for i in 0..20 {
                let key = format!("{id}/{i}");
                consensus.propose(put(&key, "x")).await.unwrap();
                done.push(key);
            }
            done
        })
    });
    let writers: Vec<_> = writers.collect();
    eventually("some writes", async || dead.consensus.status().applied > Some(10)).await;
    assert!(writers.iter().all(|writer| !writer.is_finished()));
    dead.stop().await;
    for writer in writers {
        // Every proposal succeeds, because the nodes forward it to the new leader.
        acknowledged.extend(writer.await.unwrap());
    }
    assert_eq!(acknowledged.len(), 40);
    for node in &nodes {
        for key in &acknowledged {
            assert_eq!(node.get(key).await.as_deref(), Some("x"), "{key} on {}", node.id);
        }
    }
}

/// The follower still names its dead leader, but it never sends the command.
#[simulated]
async fn unsent_command_does_not_have_an_unknown_outcome() {
    let (_cluster, mut nodes) = Cluster::of_three(RaftConfig::default()).await;
    // Commands name a log position only after the cluster version has risen.
    sleep(Duration::from_secs(10)).await;
    let leading = nodes.remove(leader(&nodes).await);
    let survivor = nodes.remove(0);
    nodes.remove(0).kill().await;
    leading.kill().await;
    eventually("the quorum is lost", async || !survivor.consensus.stats().has_quorum).await;

    let error = survivor.put("k", "w").await.unwrap_err();
    assert!(matches!(error, ConsensusError::NoLeader { .. }), "{error}");
}

#[simulated]
async fn requests_without_a_quorum_end_at_their_deadline() {
    let default = RaftConfig::default().request_timeout;
    let request_timeout = default + Duration::from_secs(1);
    let config = RaftConfig { request_timeout, ..RaftConfig::default() };
    let (_cluster, mut nodes) = Cluster::of_three(config).await;
    nodes[0].put("k", "v").await.unwrap();
    let last = nodes.remove(leader(&nodes).await);
    for node in nodes {
        node.stop().await;
    }
    for _ in 0..2 {
        let start = Instant::now();
        let check = |error| {
            assert!(
                matches!(error, ConsensusError::NoQuorum { .. } | ConsensusError::NoLeader { .. }),
                "{error:?}"
            );
            assert!(
                (default + Duration::from_millis(500)..2 * request_timeout)
                    .contains(&start.elapsed()),
                "{:?}",
                start.elapsed()
            );
        };
        let query = KvQuery::Get { key: b"k".to_vec() }.encode();
        let putting = async { check(last.put("k", "lost").await.unwrap_err()) };
        let asking = async { check(last.consensus.query(&query).await.unwrap_err()) };
        tokio::join!(putting, asking);
    }
}

/// Proposes one command for each of so many clients that the members evict all earlier sessions.
async fn evict_sessions(node: &Node) {
    for first in (1000..5100).step_by(1025) {
        let numbered = |client| Proposer::new(client).open().numbered(put("other", ""));
        let proposing =
            (first..first + 1025).map(|client| node.consensus.propose_numbered(numbered(client)));
        futures_util::future::try_join_all(proposing).await.unwrap();
    }
}

#[simulated]
async fn late_copy_does_not_replace_a_newer_value() {
    let config = RaftConfig { request_timeout: Duration::from_secs(60), ..RaftConfig::default() };
    let (mut cluster, mut nodes) = Cluster::of_three(config).await;
    for node in &nodes {
        node.consensus.upgrade().await.unwrap();
    }
    let away = nodes.remove((leader(&nodes).await + 1) % 3);
    let (id, node) = (away.id, &nodes[0].consensus);
    away.stop().await;
    let seen = node.position(true).await.unwrap().unwrap();
    let old = Proposer::new(7).open().numbered(put("key", "old"));
    node.propose_after(seen, old.clone()).await.unwrap().unwrap();
    nodes[0].put("key", "new").await.unwrap();
    evict_sessions(&nodes[0]).await;

    let error = node.propose_after(seen, old).await.unwrap_err();
    assert!(
        matches!(&error, ConsensusError::NoQuorum { last, .. } if last.contains("arrived so late")),
        "{error}"
    );
    assert_eq!(nodes[1].get("key").await.as_deref(), Some("new"));
    assert!(!node.is_usable_position(seen));
    // Its own log is too old for a position.
    cluster.start(id).await.put("key", "newest").await.unwrap();
}
