//! Tests of membership changes that the leader refuses, because they would harm the cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use octopii_raft::internal::{MembershipChange, StateLoss};
use octopii_raft::{ConsensusError, RaftConfig};
use octopii_rpc::Code;
use octopii_rpc::internal::Cause;
use octopii_testkit::{eventually, simulated};

use crate::cluster::{Cluster, Node, form, leader};
use crate::survey::{cluster_with_files, damage};

#[track_caller]
fn assert_refused(result: Result<(), ConsensusError>, expected: &str) {
    match result {
        Err(ConsensusError::Refused(reason)) => assert!(reason.contains(expected), "{reason}"),
        other => panic!("expected {expected:?}, but got {other:?}"),
    }
}

fn voters(node: &Node) -> Vec<u64> {
    node.consensus
        .status()
        .members
        .iter()
        .filter(|member| member.voter)
        .map(|member| member.id)
        .collect()
}

async fn alone(cluster: &mut Cluster, id: u64) -> Node {
    let node = cluster.start(id).await;
    form(std::slice::from_ref(&node)).await;
    node
}

#[simulated]
async fn removal_that_loses_the_quorum_is_refused() {
    let (_cluster, mut nodes) = Cluster::of_three(RaftConfig::default()).await;
    let dead = nodes.remove((leader(&nodes).await + 1) % 3);
    let (id, fault) = (dead.id, format!("node {} does not work", dead.id));
    dead.stop().await;
    assert_refused(nodes[0].consensus.remove(nodes[1].id).await, &fault);
    assert_refused(nodes[0].consensus.transfer_leader(id).await, &fault);
    nodes[0].put("k", "v").await.unwrap();
    assert_eq!(voters(&nodes[0]), [1, 2, 3]);
    // In this order, a quorum remains.
    nodes[0].consensus.remove(id).await.unwrap();
    nodes[0].consensus.remove(nodes[1].id).await.unwrap();
    nodes[0].put("k", "w").await.unwrap();
}

/// The learner has caught up before it ends, so its lag does not show the problem.
#[simulated]
async fn every_member_says_that_a_refusal_can_end_by_itself() {
    let (mut cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    let learner = cluster.start(4).await;
    nodes[0].consensus.add_learner(4, learner.addr()).await.unwrap();
    learner.stop().await;
    nodes[0].put("k", "v").await.unwrap();

    for Node { consensus, .. } in &nodes {
        for (id, cause) in [(4, Some(Cause::LearnerBehind)), (5, None)] {
            let change = MembershipChange::Promote { id };
            let refusal =
                consensus.change_for_client(change, StateLoss::Refused).await.unwrap_err();
            assert_eq!((refusal.code, refusal.cause), (Code::FailedPrecondition, cause));
        }
        // Members of 0.1.6 have only these words.
        let promotion = consensus.promote_learner(4).await;
        assert_refused(promotion, "cannot be promoted until it has caught up");
    }
}

#[simulated]
async fn dead_learner_gets_no_vote() {
    let (mut cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    // A later upgrade would be an entry that the learner lacks.
    nodes[0].consensus.upgrade().await.unwrap();
    let learner = cluster.start(4).await;
    nodes[0].consensus.add_learner(4, learner.addr()).await.unwrap();
    assert_eq!(learner.get("k").await, None);
    learner.stop().await;
    assert_refused(nodes[0].consensus.promote_learner(4).await, "cannot vote");
    assert_refused(nodes[0].consensus.replace(3, 4).await, "cannot vote");
    assert_refused(nodes[0].consensus.replace(3, 2).await, "is already a voter");
    assert_eq!(voters(&nodes[0]), [1, 2, 3]);
}

/// Both logs begin with entries of the same positions, so the leader would not replace those of the
/// other node.
#[simulated]
async fn member_of_another_cluster_is_not_added() {
    let mut cluster = Cluster::new(RaftConfig::default());
    let (ours, theirs) = (alone(&mut cluster, 1).await, alone(&mut cluster, 2).await);
    theirs.put("k", "theirs").await.unwrap();
    assert_refused(ours.consensus.add_learner(2, theirs.addr()).await, "another cluster");
    assert_eq!(theirs.get("k").await.as_deref(), Some("theirs"));
}

#[simulated]
async fn wildcard_address_must_be_moved_before_nodes_join() {
    let mut cluster = Cluster::new(RaftConfig::default());
    let (first, second) = (cluster.start(1).await, cluster.start(2).await);
    let wildcard = SocketAddr::from(([0, 0, 0, 0], first.addr().port()));
    first.consensus.bootstrap(BTreeMap::from([(1, wildcard)])).await.unwrap();
    assert_refused(first.consensus.add_learner(2, second.addr()).await, "cluster move");
    first.consensus.move_member(1, first.addr()).await.unwrap();
    first.consensus.add_learner(2, second.addr()).await.unwrap();
    second.put("k", "v").await.unwrap();
}

#[simulated]
async fn member_is_not_moved_to_its_copy() {
    let mut cluster = Cluster::new(RaftConfig::default());
    let (first, second) = (alone(&mut cluster, 1).await, cluster.start(2).await);
    first.consensus.add_learner(2, second.addr()).await.unwrap();
    assert_eq!(second.get("k").await, None);
    second.stop().await;
    let copied = cluster.dir_of(9);
    cluster.copy_files(2, &copied);
    let original = cluster.start(2).await;
    cluster.move_away(2);
    let endpoint = cluster.bind(2).await;
    let _copy = cluster.open_in(&copied, &endpoint, cluster.machine()).await.unwrap();
    assert_refused(first.consensus.move_member(2, endpoint.local_addr()).await, "uses a copy");
    original.stop().await;
    first.consensus.move_member(2, endpoint.local_addr()).await.unwrap();
}

/// The leader still has a connection to the killed node at this address.
#[simulated]
async fn killed_member_is_replaced_at_its_address() {
    let mut cluster = Cluster::new(RaftConfig::default());
    cluster.idle_timeout = Duration::from_secs(600);
    let (first, old) = (alone(&mut cluster, 1).await, cluster.start(2).await);
    let addr = old.addr();
    first.consensus.add_learner(2, addr).await.unwrap();
    first.consensus.remove(2).await.unwrap();
    let connection = first.endpoint.connect(addr).await.unwrap();
    // The leader sends nothing to a removed node, so only the change itself can find the new one.
    old.kill().await;
    assert!(!connection.is_closed(), "the leader has noticed the kill");
    cluster.place(3, addr);
    let new = cluster.start(3).await;
    first.consensus.add_learner(3, addr).await.unwrap();
    new.put("k", "v").await.unwrap();
}

#[simulated]
async fn check_commits_an_entry_but_changes_nothing() {
    let config = RaftConfig { request_timeout: Duration::from_secs(3), ..RaftConfig::default() };
    let (_cluster, mut nodes) = Cluster::of_three(config).await;
    let node = nodes.remove((leader(&nodes).await + 1) % 3);
    let revision = node.consensus.current_revision().await.unwrap();
    let applied = node.consensus.status().applied;
    node.consensus.check_commit().await.unwrap();
    eventually("a new entry", async || node.consensus.status().applied > applied).await;
    assert_eq!(node.consensus.current_revision().await.unwrap(), revision);
    for other in nodes {
        other.stop().await;
    }
    assert!(node.consensus.check_commit().await.is_err());
}

#[simulated]
async fn only_intact_voter_is_not_removed_while_it_is_down() {
    let (cluster, mut nodes) = cluster_with_files(RaftConfig::default()).await;
    nodes.pop().unwrap().stop().await;
    for node in &nodes {
        damage(&cluster, node).await;
    }
    assert_refused(nodes[0].consensus.remove(3).await, "only good state");
    let removal = MembershipChange::Remove { id: 3 };
    nodes[0].consensus.change_for_client(removal, StateLoss::Accepted).await.unwrap();
}

/// A survey waits for the dead member longer than the change can.
#[simulated]
async fn leader_knows_its_own_damage_without_a_survey() {
    let config = RaftConfig { request_timeout: Duration::from_millis(600), ..Default::default() };
    let (mut cluster, mut nodes) = cluster_with_files(config).await;
    let leading = nodes.remove(leader(&nodes).await);
    leading.consensus.remove(nodes[0].id).await.unwrap();
    let learner = cluster.start(4).await;
    leading.consensus.add_learner(4, learner.addr()).await.unwrap();
    learner.kill().await;

    damage(&cluster, &leading).await;
    assert_refused(leading.consensus.remove(nodes[1].id).await, "has a damaged store");
}

#[simulated]
async fn damaged_member_gets_neither_a_vote_nor_the_leadership() {
    let (mut cluster, nodes) = cluster_with_files(RaftConfig::default()).await;
    let learner = cluster.start(4).await;
    nodes[0].consensus.add_learner(4, learner.addr()).await.unwrap();
    damage(&cluster, &learner).await;
    assert_refused(nodes[0].consensus.promote_learner(4).await, "node 4 has a damaged store");
    let follower = &nodes[(leader(&nodes).await + 1) % 3];
    assert_refused(nodes[0].consensus.replace(follower.id, 4).await, "node 4 has a damaged store");

    damage(&cluster, follower).await;
    assert_refused(nodes[0].consensus.transfer_leader(follower.id).await, "has a damaged store");
}
