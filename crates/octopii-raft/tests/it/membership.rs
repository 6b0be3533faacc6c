//! Tests of learners, promotion, removal, leadership transfer and catching up by snapshot.

use std::time::Duration;

use octopii_raft::{BootstrapError, ConsensusError, RaftConfig, Role};
use octopii_testkit::{eventually, simulated};

use crate::cluster::{Cluster, Node, leader, members, put, unused_address, without_elections};
use crate::snapshots::{check, compacting, fill};

/// Waits until the leader has purged the beginning of its log.
async fn purged(nodes: &[Node]) {
    let at = leader(nodes).await;
    eventually("the leader has purged its log", async || {
        nodes[at].consensus.status().purged > Some(20)
    })
    .await;
}

#[simulated]
async fn new_node_catches_up_by_snapshot_and_is_promoted() {
    let (mut cluster, mut nodes) = Cluster::of_three(compacting()).await;
    fill(&nodes[0], 0..40).await;
    purged(&nodes).await;
    let learner = cluster.start(4).await;
    let follower = (leader(&nodes).await + 1) % 3;
    nodes[follower].consensus.add_learner(4, learner.addr()).await.unwrap();
    nodes[follower].consensus.add_learner(4, learner.addr()).await.unwrap();
    check(&learner, 0..40).await;
    assert!(learner.consensus.status().snapshot > Some(20), "{:?}", learner.consensus.status());
    assert!(!learner.consensus.status().members[3].voter);

    learner.consensus.promote_learner(4).await.unwrap();
    let at = leader(&nodes).await;
    let progress = nodes[at].consensus.peer_progress();
    assert_eq!(progress.len(), 4);
    assert!(progress.iter().any(|peer| peer.id == 4 && peer.voter), "{progress:?}");
    assert!(nodes[(at + 1) % 3].consensus.peer_progress().is_empty());

    // Three of four voters remain. They are a quorum only if the new voter counts.
    nodes.remove(at).stop().await;
    nodes.push(learner);
    fill(&nodes[2], 40..42).await;
    check(&nodes[0], 40..42).await;
}

#[simulated]
async fn lagging_follower_catches_up_by_snapshot() {
    let (mut cluster, mut nodes) = Cluster::of_three(compacting()).await;
    fill(&nodes[0], 0..10).await;
    let away = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = away.id;
    away.stop().await;
    fill(&nodes[0], 0..50).await;
    purged(&nodes).await;
    let back = cluster.start(id).await;
    check(&back, 0..50).await;
    // The received snapshot is durable: the node restarts from it.
    let applied = back.consensus.status().applied;
    back.stop().await;
    let back = cluster.start(id).await;
    assert!(back.consensus.status().snapshot > Some(20));
    check(&back, 0..50).await;
    assert!(back.consensus.status().applied >= applied);
}

#[simulated]
async fn leadership_is_transferred_through_a_follower() {
    let (_cluster, nodes) = Cluster::of_three(without_elections()).await;
    fill(&nodes[0], 0..5).await;
    nodes[2].consensus.transfer_leader(nodes[1].id).await.unwrap();
    eventually("the leadership is transferred", async || nodes[1].consensus.is_leader()).await;
    check(&nodes[1], 0..5).await;
}

#[simulated]
async fn leader_is_removed_through_a_follower() {
    let (_cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    fill(&nodes[0], 0..5).await;
    let removed = leader(&nodes).await;
    let at = (removed + 2) % 3;
    nodes[at].consensus.remove(nodes[removed].id).await.unwrap();
    eventually("another node leads", async || {
        nodes.iter().enumerate().any(|(i, n)| i != removed && n.consensus.is_leader())
    })
    .await;
    fill(&nodes[at], 5..10).await;
    check(&nodes[(at + 2) % 3], 0..10).await;
    assert_eq!(nodes[at].consensus.status().members.len(), 2);
    nodes[at].consensus.remove(nodes[removed].id).await.unwrap();
}

/// The new membership lacks the leader, but the leader must still commit it.
#[simulated]
async fn leader_can_remove_itself() {
    let (_cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    let leading = &nodes[leader(&nodes).await];
    leading.consensus.remove(leading.id).await.unwrap();
    eventually("another node leads", async || {
        nodes.iter().any(|n| n.id != leading.id && n.consensus.is_leader())
    })
    .await;
    leading.consensus.remove(leading.id).await.unwrap();
}

/// The leader stops sending to a removed node, so the log of that node does not contain the
/// removal.
#[simulated]
async fn removed_node_refuses_requests() {
    // A request that waits for a leader would take this long.
    let config = RaftConfig { request_timeout: Duration::from_secs(300), ..RaftConfig::default() };
    let (mut cluster, mut nodes) = Cluster::of_three(config).await;
    let all = members(&nodes);
    let removed = nodes.remove((leader(&nodes).await + 1) % 3);
    let id = removed.id;
    // The node is down during its removal.
    removed.stop().await;
    nodes[0].consensus.remove(id).await.unwrap();
    nodes[0].put("k", "v").await.unwrap();

    let removed = cluster.start(id).await;
    eventually("the node detects its removal", async || {
        removed.consensus.status().role == Role::Removed
    })
    .await;
    assert_eq!(removed.consensus.bootstrap(all).await, Err(BootstrapError::Removed { node: id }));
    assert_eq!(removed.consensus.query(b"").await, Err(ConsensusError::Removed { node: id }));
    assert_eq!(
        removed.consensus.propose(put("k", "w")).await,
        Err(ConsensusError::Removed { node: id })
    );
    assert_eq!(removed.consensus.remove(9).await, Err(ConsensusError::Removed { node: id }));

    // The node is a member again when a leader sends to it.
    nodes[1].consensus.add_learner(id, removed.addr()).await.unwrap();
    eventually("the node is a learner", async || removed.consensus.status().role == Role::Learner)
        .await;
    assert_eq!(removed.get("k").await.as_deref(), Some("v"));
}

/// The removal must also end a query that waits for the node's own state.
#[simulated]
async fn running_node_detects_its_removal() {
    let config = RaftConfig { request_timeout: Duration::from_secs(300), ..RaftConfig::default() };
    let (_cluster, nodes) = Cluster::of_three(config).await;
    let at = leader(&nodes).await;
    let removed = &nodes[(at + 1) % 3];
    nodes[at].consensus.remove(removed.id).await.unwrap();
    nodes[at].put("k", "v").await.unwrap();
    assert_eq!(
        removed.consensus.query(b"").await,
        Err(ConsensusError::Removed { node: removed.id })
    );
}

#[simulated]
async fn impossible_changes_are_refused_with_a_reason() {
    let (mut cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    let newcomer = cluster.start(9).await;
    let unused = unused_address();
    for node in &nodes {
        let consensus = &node.consensus;
        for refused in [
            consensus.add_learner(8, unused).await,
            consensus.add_learner(8, newcomer.addr()).await,
            consensus.promote_learner(9).await,
            consensus.transfer_leader(9).await,
            consensus.add_learner(nodes[0].id, newcomer.addr()).await,
        ] {
            assert!(matches!(refused, Err(ConsensusError::Refused(_))), "{refused:?}");
        }
        consensus.remove(77).await.unwrap();
        assert_eq!(consensus.status().members.len(), 3);
    }
}
