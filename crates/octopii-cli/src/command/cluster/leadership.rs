//! `octopii cluster transfer-leader`.

use std::time::Duration;

use octopii::raft::{MembershipChange, NodeStatus};
use octopii::{Client, NodeId};
use tokio::time::{Instant, sleep};

use crate::exit::Failure;
use crate::members::ClusterStatus;
use crate::output::CommandLine;
use crate::output::log::ADVICE;

/// Pause between two looks at the leader.
const PAUSE: Duration = Duration::from_millis(100);

/// Time within which a leader without room hands over again.
const FULL_LEADER_STAYS: Duration = Duration::from_secs(5);

/// Transfers the leadership, and waits up to `limit` for the election. Fails unless the node `to`
/// ends up leading.
pub(super) async fn transfer_and_wait(
    client: &Client,
    to: NodeId,
    limit: Duration,
) -> Result<(), Failure> {
    let before = ClusterStatus::query(client).await?;
    let term = before.answers.values().flatten().map(|node| node.term).max().unwrap_or(0);
    let (verdict, _) = before.judge(client).await;
    let ailments = verdict.ailments();
    if !ailments.is_empty() {
        tracing::warn!(
            target: ADVICE,
            "the leadership moves while not all members are healthy: {}",
            ailments.join(", ")
        );
    }
    client.change_membership(&MembershipChange::TransferLeader { to }).await?;
    if verdict.full.contains(&to) {
        sleep(FULL_LEADER_STAYS).await;
    }
    let status = CommandLine::new("cluster status").same_peers();
    let begun = Instant::now();
    loop {
        let cluster = ClusterStatus::query(client).await?;
        match winner(cluster.answers.values().flatten(), to, term) {
            Some(leader) if leader == to => return Ok(()),
            Some(leader) => {
                return Err(Failure::failed(format!(
                    "node {leader} has become the leader instead of node {to}: see `{status}`"
                )));
            }
            None if begun.elapsed() >= limit => {
                return Err(Failure::failed(format!(
                    "node {to} has not become the leader within {limit:?}: see `{status}`"
                )));
            }
            None => sleep(PAUSE).await,
        }
    }
}

/// Returns the leader of the latest term. `None` during the election, and while another node than
/// `to` still leads the term `before`.
fn winner<'a>(
    nodes: impl Iterator<Item = &'a NodeStatus>,
    to: NodeId,
    before: u64,
) -> Option<NodeId> {
    let latest = nodes
        .filter(|node| node.is_active())
        .max_by_key(|node| (node.term, node.leader.is_some()))?;
    latest.leader.filter(|leader| *leader == to || latest.term > before)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn follower(term: u64, leader: Option<NodeId>) -> NodeStatus {
        let status = json!({
            "node_id": 9, "addr": "127.0.0.1:1", "version": "", "role": "follower", "term": term, "leader": leader,
            "members": [],
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn only_a_finished_election_has_a_winner() {
        let after = |nodes: &[NodeStatus]| winner(nodes.iter(), 2, 5);
        assert_eq!(after(&[follower(5, Some(1))]), None);
        assert_eq!(after(&[follower(5, Some(2))]), Some(2));
        assert_eq!(after(&[follower(5, Some(1)), follower(6, None)]), None);
        assert_eq!(after(&[follower(6, Some(2)), follower(6, None)]), Some(2));
        assert_eq!(after(&[follower(6, Some(2)), follower(7, Some(1))]), Some(1));
    }
}
