//! Identity and membership of this node, and the checks of requests from other members.

use std::sync::Arc;

use octopii_rpc::{Code, Context, Status};
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;

use crate::core::Raft;
use crate::member::Member;
use crate::network::message::RequestHeader;
use crate::types::StoredMembership;
use crate::wire::WireVote;

/// This node as a member of the group.
#[derive(Clone)]
pub(crate) struct LocalNode {
    pub(crate) node_id: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) raft: Raft,
}

impl LocalNode {
    /// Returns the newest membership in the log of this node. It may not be committed yet.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// Returns the newest committed membership that this node knows of.
    pub(crate) fn committed_membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().committed_membership_config.clone()
    }

    /// Waits while this node leads and is the only member.
    pub(crate) async fn wait_while_alone(&self) {
        self.wait_while(|| self.raft.is_leader() && self.membership().nodes().count() == 1).await;
    }

    /// Waits while a condition on the role or the membership holds, and consensus runs.
    pub(crate) async fn wait_while(&self, condition: impl Fn() -> bool) {
        let mut metrics = self.raft.server_metrics();
        while condition() && metrics.changed().await.is_ok() {}
    }

    pub(crate) fn member(&self, id: NodeId) -> Option<Member> {
        self.membership().get_node(&id).cloned()
    }

    /// Refuses a request for another node or another incarnation of this node. Also refuses a sender with
    /// another incarnation than the membership contains.
    pub(crate) fn check(&self, context: &Context, header: RequestHeader) -> Result<(), Status> {
        if header.to != self.node_id || header.to_incarnation != self.incarnation {
            return Err(refused(
                Code::FailedPrecondition,
                format!(
                    "the request is for node {} with another data directory, but this is node {}. A node that lost its data must \
                     join under a new id",
                    header.to, self.node_id
                ),
            ));
        }
        self.check_sender(context.peer.node_id, header.from_incarnation)
    }

    pub(crate) fn check_sender(&self, from: NodeId, incarnation: u64) -> Result<(), Status> {
        match self.member(from) {
            Some(member) if member.incarnation != incarnation => Err(refused(
                Code::PermissionDenied,
                format!(
                    "node {from} is a member with another data directory. A node that lost its data must join under a new id"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Refuses a request with the vote of another node. The certificate determines the id of the sender.
    pub(crate) fn check_vote(&self, context: &Context, vote: &WireVote) -> Result<(), Status> {
        let from = context.peer.node_id;
        if vote.leader.node != from {
            return Err(refused(
                Code::PermissionDenied,
                format!("node {from} sent a vote of node {}", vote.leader.node),
            ));
        }
        Ok(())
    }
}

pub(crate) fn refused(code: Code, message: String) -> Status {
    tracing::warn!(%message, "refused a consensus request");
    Status::new(code, message)
}
