//! Identity and membership of this node, and the checks of requests from other members.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use octopii_rpc::{Code, Context, Status};
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::core::Raft;
use crate::error::StartError;
use crate::network::message::RequestHeader;
use crate::protocol::member::Member;
use crate::protocol::types::{LogId, ServerMetrics, StoredMembership};
use crate::protocol::wire::WireVote;

/// This node as a member of the group.
#[derive(Clone)]
pub(crate) struct LocalNode {
    pub(crate) node_id: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) raft: Raft,
    /// See [`role_changes`](crate::core::role_changes).
    pub(crate) changes: ServerMetrics,
    /// A member of an earlier cluster that has called this node; see `earlier_cluster`.
    pub(crate) earlier_member: watch::Sender<Option<NodeId>>,
    /// Whether a record outside the data directory shows that this node has been a member.
    pub(crate) has_formed_before: Arc<AtomicBool>,
    /// Reason why consensus has stopped, where the core may know only that it was shut down.
    pub(crate) stop_reason: Arc<OnceLock<String>>,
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

    /// Returns the index of the last entry in the log of this node.
    pub(crate) fn last_log_index(&self) -> Option<u64> {
        self.raft.data_metrics().borrow_watched().last_log.map(|id| id.index)
    }

    /// Returns whether this node leads. Use this after a change of the server metrics:
    /// `Raft::is_leader` reads other metrics, which openraft publishes later.
    pub(crate) fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state.is_leader()
    }

    /// Returns a channel that reports later changes of the role, the vote and the membership.
    pub(crate) fn role_changes(&self) -> ServerMetrics {
        let mut changes = self.changes.clone();
        drop(changes.borrow_and_update());
        changes
    }

    /// Waits while this node leads and is the only member.
    pub(crate) async fn wait_while_alone(&self) {
        self.wait_while(|| self.is_leader() && self.membership().nodes().count() == 1).await;
    }

    /// Waits while a condition on the role or the membership holds, and consensus runs.
    pub(crate) async fn wait_while(&self, condition: impl Fn() -> bool) {
        let mut metrics = self.role_changes();
        while condition() && metrics.changed().await.is_ok() {}
    }

    /// Returns the leader, as far as this node knows.
    pub(crate) fn leader(&self) -> Option<(NodeId, Member)> {
        let leader = self.raft.server_metrics().borrow_watched().current_leader?;
        Some((leader, self.member(leader)?))
    }

    pub(crate) fn member(&self, id: NodeId) -> Option<Member> {
        self.membership().get_node(&id).cloned()
    }

    /// Returns whether this node may start an election: its id is in a membership that counts for
    /// elections, and belongs to no other incarnation there.
    pub(crate) fn may_campaign(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
        let listed = memberships.map(|membership| membership.get_node(&self.node_id));
        listed.iter().any(Option::is_some)
            && listed.iter().flatten().all(|member| member.incarnation == self.incarnation)
    }

    fn has_membership(&self) -> bool {
        self.membership().nodes().next().is_some()
    }

    /// Returns whether this node has formed its cluster from a blank log, and the membership is
    /// still the first one.
    fn has_first_membership(&self) -> bool {
        self.membership().log_id().is_some_and(|id| id.index == 0)
            && self
                .member(self.node_id)
                .is_some_and(|member| member.incarnation == self.incarnation)
    }

    /// Returns whether an earlier cluster forbids this node to form one.
    pub(crate) fn has_lost_its_log(&self) -> bool {
        self.earlier_member.borrow().is_some()
            && (!self.has_membership() || self.has_first_membership())
    }

    /// Returns whether nothing shows that this node has been a member before.
    pub(crate) fn may_form(&self) -> bool {
        !self.has_lost_its_log() && !self.has_formed_before.load(Ordering::Relaxed)
    }

    /// Returns an error if this node has formed a cluster beside an earlier one.
    pub(crate) fn second_cluster(&self) -> Option<StartError> {
        let member = (*self.earlier_member.borrow())?;
        self.has_first_membership()
            .then_some(StartError::SecondCluster { node: self.node_id, member })
    }

    /// Waits until a member of an earlier cluster has called, and returns its id. Cancel-safe.
    pub(crate) async fn wait_for_earlier_member(&self) -> NodeId {
        let mut member = self.earlier_member.subscribe();
        let called = member.wait_for(Option::is_some).await;
        called.ok().and_then(|member| *member).expect("`self` owns the sender")
    }

    /// Records that node `from` knows this node with another incarnation.
    fn record_earlier_member(&self, from: NodeId) {
        // If the id of the caller is in use here, the operator has replaced the caller's cluster on
        // purpose.
        if !self.has_membership() || (self.has_first_membership() && self.member(from).is_none()) {
            self.earlier_member.send_if_modified(|member| member.replace(from).is_none());
        }
    }

    /// Refuses a request for another node or another incarnation of this node. Also refuses a
    /// sender with another incarnation than the membership contains, unless that is outdated.
    pub(crate) fn check(&self, context: &Context, header: RequestHeader) -> Result<(), Status> {
        self.check_with_entry(context, header, None)
    }

    /// Like [`check`](Self::check), for a request that names an `entry` of the sender's log.
    pub(crate) fn check_with_entry(
        &self,
        context: &Context,
        header: RequestHeader,
        entry: Option<LogId>,
    ) -> Result<(), Status> {
        let from = context.peer.node_id;
        let own = self.node_id;
        if header.to != own {
            let message = format!(
                "node {from} has sent a Raft request for node {} to node {own}: correct the address",
                header.to
            );
            return Err(refused(Code::FailedPrecondition, message));
        }
        if header.to_incarnation != self.incarnation {
            self.record_earlier_member(from);
            let message = format!(
                "node {from} expects an earlier data directory of node {own}. Unless node {own} \
                 has been added again since, it has lost its data: remove it, and let it join as \
                 a new member"
            );
            return Err(refused(Code::FailedPrecondition, message));
        }
        self.check_sender(from, header.from_incarnation, entry)
    }

    fn check_sender(
        &self,
        from: NodeId,
        incarnation: u64,
        entry: Option<LogId>,
    ) -> Result<(), Status> {
        let membership = self.membership();
        if membership.get_node(&from).is_none_or(|member| member.incarnation == incarnation) {
            return Ok(());
        }

        // A later entry can have given the id to a new node. This node must accept that node as a
        // candidate and as a leader, or it might never receive that entry.
        let leader_id = self.raft.server_metrics().borrow_watched().vote.leader_id;
        let term_start = (leader_id.node_id == from).then_some(LogId { leader_id, index: 0 });
        if entry.max(term_start) > *membership.log_id() {
            return Ok(());
        }
        Err(refused(
            Code::PermissionDenied,
            format!(
                "node {from} no longer uses the data directory with which it joined the cluster. A \
                 node that lost its data must be removed, and join as a new member"
            ),
        ))
    }

    /// Returns the id of the caller, if it is a member.
    pub(crate) fn require_member(&self, context: &Context) -> Result<NodeId, Status> {
        let from = context.peer.node_id;
        if self.member(from).is_none() {
            return Err(refused(
                Code::PermissionDenied,
                format!("node {from} is not a member of the cluster"),
            ));
        }
        Ok(from)
    }

    /// Refuses a request with the vote of another node. The certificate determines the id of the
    /// sender.
    pub(crate) fn check_vote(&self, context: &Context, vote: &WireVote) -> Result<(), Status> {
        let from = context.peer.node_id;
        if vote.leader.node != from {
            return Err(refused(
                Code::PermissionDenied,
                format!("node {from} sent a Raft request in the name of node {}", vote.leader.node),
            ));
        }
        Ok(())
    }
}

pub(crate) fn refused(code: Code, message: String) -> Status {
    tracing::warn!("refused a consensus request: {message}");
    Status::new(code, message)
}
