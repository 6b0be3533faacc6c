//! Tests of an empty node that is added under the id of a removed member.

use std::time::Duration;

use octopii_raft::{RaftConfig, Role};
use octopii_testkit::loopback::{self, Link};
use octopii_testkit::{eventually, simulated};
use tokio::time::sleep;

use crate::cluster::{Cluster, Node, disconnect, form, reconnect};
use crate::snapshots::{check, fill};

/// More keys than fit into one append request, so that a new node stays for a while in the first
/// membership.
const KEYS: u32 = 130;

/// Returns a cluster that node 1 has formed alone, and the other `voters`. Node 2 leads, and node 1
/// has lost its disk and has been removed.
async fn without_first_node(voters: u64) -> (Cluster, Vec<Node>) {
    let mut cluster = Cluster::new(RaftConfig::default());
    let first = cluster.start(1).await;
    form(std::slice::from_ref(&first)).await;
    fill(&first, 0..KEYS).await;
    let mut others = Vec::new();
    for id in 2..=voters {
        others.push(cluster.start(id).await);
        add_voter(&first, others.last().unwrap()).await;
    }
    lead(&others[0]).await;
    first.stop().await;
    cluster.wipe(1).await;
    (cluster, others)
}

async fn add_voter(member: &Node, new: &Node) {
    member.consensus.add_learner(new.id, new.addr()).await.unwrap();
    member.consensus.promote_learner(new.id).await.unwrap();
}

async fn lead(node: &Node) {
    eventually("the transfer", async || node.consensus.transfer_leader(node.id).await).await;
    eventually("the node leads", async || node.consensus.is_leader()).await;
}

#[simulated]
async fn node_does_not_campaign_as_its_predecessor() {
    let (mut cluster, others) = without_first_node(3).await;
    let leader = &others[0];
    leader.consensus.remove(1).await.unwrap();
    let mut new = cluster.start(1).await;
    loopback::set_link(leader.addr(), Link { rate: 4_000_000, ..Link::default() });
    leader.consensus.add_learner(1, new.addr()).await.unwrap();
    eventually("the first membership", async || new.consensus.status().members.len() == 1).await;
    others.iter().for_each(|other| disconnect(&new, other));

    let term = leader.consensus.status().term;
    for _ in ["before", "after a restart"] {
        sleep(Duration::from_secs(3)).await;
        let status = new.consensus.status();
        assert_eq!((status.role, status.term), (Role::Follower, term), "{status:?}");
        assert_eq!(status.members.len(), 1, "the node has received later entries");
        new.stop().await;
        new = cluster.start(1).await;
    }

    others.iter().for_each(|other| reconnect(&new, other));
    leader.consensus.promote_learner(1).await.unwrap();
    check(&new, 0..KEYS).await;
    lead(&new).await;
}

/// The joining node replays memberships in which the id of its leader has another incarnation.
#[simulated]
async fn node_joins_while_a_node_with_a_reused_id_leads() {
    let (mut cluster, others) = without_first_node(3).await;
    others[0].consensus.remove(1).await.unwrap();
    let new = cluster.start(1).await;
    add_voter(&others[0], &new).await;
    lead(&new).await;

    let joining = cluster.start(4).await;
    loopback::set_link(new.addr(), Link { rate: 4_000_000, ..Link::default() });
    add_voter(&new, &joining).await;
    check(&joining, 0..KEYS).await;
}

/// Only the new node 1 has the latest entry, and it needs the vote of a member that still knows its
/// predecessor.
#[simulated]
async fn member_that_was_away_votes_for_a_node_with_a_reused_id() {
    let (mut cluster, mut others) = without_first_node(5).await;
    others.pop().unwrap().stop().await;
    others[0].consensus.remove(1).await.unwrap();
    let new = cluster.start(1).await;
    add_voter(&others[0], &new).await;
    lead(&new).await;
    others.remove(0).stop().await;
    new.put("latest", "entry").await.unwrap();
    new.kill().await;
    for other in others {
        other.kill().await;
    }

    let nodes = [cluster.start(1).await, cluster.start(2).await, cluster.start(5).await];
    eventually("node 1 leads", async || nodes[0].consensus.is_leader()).await;
    assert_eq!(nodes[2].get("latest").await.as_deref(), Some("entry"));
}
