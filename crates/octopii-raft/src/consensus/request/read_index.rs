//! Finds the log position that a linearizable query must wait for.
//!
//! This is the commit position of the leader, if no other leader was elected before the query
//! began. An election needs the durable votes of a majority. The leader therefore checks that a
//! majority still has its own vote.
//!
//! The read index of openraft is slower, because it sends a heartbeat to every member. Here, the
//! leader asks only a majority, and a follower's request already counts as its confirmation.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_transport::NodeId;
use parking_lot::Mutex;

use crate::consensus::request::leader_operations::AttemptResult;
use crate::core::{cause, muted};
use crate::network::copy_guard::STILL_COPY;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message;
use crate::protocol::types::{LeaderId, StoredMembership, Vote, is_majority};
use crate::protocol::wire::WireVote;

/// Time after which the leader asks all voters, instead of only the previous majority.
const ASK_ALL_AFTER: Duration = Duration::from_millis(5);

pub(crate) struct ReadIndex {
    local: LocalNode,
    network: MemberNetwork,
    /// The members that have confirmed the latest read.
    majority: Mutex<BTreeSet<NodeId>>,
}

impl ReadIndex {
    pub(crate) fn new(local: LocalNode, network: MemberNetwork) -> Self {
        Self { local, network, majority: Mutex::default() }
    }

    /// Returns the durable vote of this node.
    pub(crate) fn vote(&self) -> Option<WireVote> {
        self.network.trusted_vote()
    }

    /// Returns the position for the queries of node `from`. That node has read its `vote` after
    /// they began.
    pub(crate) async fn find(&self, from: NodeId, vote: Option<WireVote>) -> AttemptResult<u64> {
        let state = self.local.raft.with_raft_state(|state| {
            let committed = state.cluster_committed().max(state.local_committed()).copied();
            let membership = state.membership_state.effective().clone();
            state
                .server_state
                .is_leader()
                .then(|| (state.vote_ref().leader_id, committed, membership))
        });
        let (leader, committed, membership) = match muted(state).await {
            Ok(Some(state)) => state,
            Ok(None) => return AttemptResult::NotLeader,
            Err(error) => return AttemptResult::Stopped(cause(&error)),
        };
        if self.network.copy.is_copy() {
            return AttemptResult::Failed(STILL_COPY.to_owned());
        }
        // A node that has not accepted this leader has not compared their histories yet.
        let follows = |vote: WireVote| vote.committed && is_for(leader, Some(vote));
        if from != self.local.node_id && !vote.is_none_or(follows) {
            return AttemptResult::Failed(format!("node {from} does not follow the leader yet"));
        }
        // Until then, a new leader does not know how far the previous one has committed.
        let Some(committed) = committed.filter(|id| id.leader_id == leader) else {
            return AttemptResult::Failed(
                "the new leader cannot serve reads until it has committed its first Raft log entry"
                    .to_owned(),
            );
        };
        let mut confirmed = BTreeSet::from([self.local.node_id]);
        confirmed.extend(is_for(leader, vote).then_some(from));
        match self.confirm(leader, &membership, confirmed).await {
            Ok(()) => AttemptResult::Done(committed.index),
            Err(causes) => AttemptResult::Failed(format!(
                "no majority confirms the leader ({})",
                causes.join("; ")
            )),
        }
    }

    /// Asks further voters until a majority is for `leader`. Otherwise, returns why each of the
    /// others is not.
    async fn confirm(
        &self,
        leader: LeaderId,
        membership: &StoredMembership,
        mut confirmed: BTreeSet<NodeId>,
    ) -> Result<(), Vec<String>> {
        if is_majority(membership, &confirmed) {
            return Ok(());
        }
        let majority = || self.majority.lock();
        let ask = async |id| {
            if !majority().contains(&id) {
                tokio::time::sleep(ASK_ALL_AFTER).await;
            }
            let member = membership.get_node(&id);
            let limit = self.network.config.election_timeout_max;
            let member = member.ok_or_else(|| format!("node {id} has no address"))?;
            let vote = self.network.call(id, member, message::CURRENT_VOTE, (), limit).await;
            let vote = vote.map_err(|status| format!("node {id}: {status}"))?;
            if is_for(leader, vote) {
                Ok(id)
            } else {
                Err(format!(
                    "node {id} does not recognize this node as the leader: it last voted for \
                     another node, or in another term"
                ))
            }
        };
        let others = membership.voter_ids().filter(|id| !confirmed.contains(id));
        let mut answers: FuturesUnordered<_> = others.map(&ask).collect();
        let mut causes = Vec::new();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(id) => confirmed.extend([id]),
                Err(cause) => causes.push(cause),
            }
            if is_majority(membership, &confirmed) {
                *majority() = confirmed;
                return Ok(());
            }
        }
        Err(causes)
    }
}

fn is_for(leader: LeaderId, vote: Option<WireVote>) -> bool {
    vote.is_some_and(|vote| Vote::from(vote).leader_id == leader)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::protocol::member::Member;

    #[test]
    fn joint_membership_needs_both_majorities() {
        let member = Member { addr: "127.0.0.1:1".parse().unwrap(), incarnation: 1 };
        let nodes: BTreeMap<_, _> = (1..=6).map(|id| (id, member.clone())).collect();
        let joint =
            openraft::Membership::new(vec![[1, 2, 3].into(), [2, 3, 4, 5].into()], nodes).unwrap();
        let joint = StoredMembership::new(None, joint);
        // Node 6 is a learner.
        for (nodes, expected) in
            [([2, 3, 4], true), ([1, 2, 3], false), ([3, 4, 5], false), ([2, 3, 6], false)]
        {
            assert_eq!(is_majority(&joint, &nodes.into()), expected, "{nodes:?}");
        }
    }
}
