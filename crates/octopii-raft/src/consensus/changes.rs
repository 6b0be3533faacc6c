//! Changes of the members and of the leader.

use std::time::Duration;

use octopii_macros::compile_once;
use octopii_rpc::Status;
use octopii_rpc::internal::Cause;
use octopii_transport::{Address, NodeId};
use tokio::time::Instant;

use super::Consensus;
use crate::consensus::request::leader_client::{LeaderAnswer, LeaderRequest};
use crate::error::ConsensusError;
use crate::network::message::{MembershipChange, StateLoss};

/// Pause before a change is repeated, if the node that it concerns does not answer.
const PAUSE: Duration = Duration::from_millis(500);

impl Consensus {
    /// Adds the node at `addr` as a learner, which receives the log but does not vote. `addr` is an
    /// IP address or a host name, with a port. The node must not belong to another cluster, and
    /// must answer within [`request_timeout`](crate::RaftConfig::request_timeout).
    ///
    /// Returns when the change is committed; the learner catches up later. Works on every member.
    /// Succeeds if the learner was added before.
    ///
    /// A member that has lost its data needs a new id, or must be [removed](Self::remove) first.
    pub async fn add_learner(
        &self,
        id: NodeId,
        addr: impl Into<Address>,
    ) -> Result<(), ConsensusError> {
        self.change(MembershipChange::AddLearner { id, addr: addr.into() }).await
    }

    /// Makes a learner a voter. Waits until the learner has caught up, within
    /// [`request_timeout`](crate::RaftConfig::request_timeout). Succeeds if the node is a voter
    /// already.
    ///
    /// The leader refuses this and every other change of voters if it would end the quorum, stop
    /// writes that work now, or leave only voters whose state has diverged or is damaged.
    pub async fn promote_learner(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.change(MembershipChange::Promote { id }).await
    }

    /// Like [`promote_learner`](Self::promote_learner), but does nothing if the cluster has the
    /// configured number of [`voters`](crate::RaftConfig::voters).
    pub async fn promote_if_needed(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.change(MembershipChange::PromoteIfNeeded { id }).await
    }

    /// Gives the vote of `old` to the learner `new` and removes `old`, in one change. `old` need
    /// not run.
    pub async fn replace(&self, old: NodeId, new: NodeId) -> Result<(), ConsensusError> {
        self.change(MembershipChange::Replace { old, new }).await
    }

    /// Changes the address of a member. The member must already run at `addr`, with its data.
    pub async fn move_member(
        &self,
        id: NodeId,
        addr: impl Into<Address>,
    ) -> Result<(), ConsensusError> {
        self.change(MembershipChange::Move { id, addr: addr.into() }).await
    }

    /// Removes a voter or a learner. A leader that removes itself steps down. Succeeds if the node
    /// is not a member.
    pub async fn remove(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.change(MembershipChange::Remove { id }).await
    }

    /// Asks the leader to transfer its leadership to the voter `to`. The leader refuses if that
    /// voter is down, behind or damaged, or differs from the other members. Returns before the
    /// election; [`status`](Self::status) shows the result.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ConsensusError> {
        self.change(MembershipChange::TransferLeader { to }).await
    }

    /// Makes a change for a client. The cause of a refusal says whether the client can wait for it.
    ///
    /// If a `loss` is accepted, the change is made even if only diverged voters remain. Their state
    /// then becomes that of the cluster.
    #[doc(hidden)]
    pub async fn change_for_client(
        &self,
        change: MembershipChange,
        loss: StateLoss,
    ) -> Result<(), Status> {
        match self.request_change(change, loss, self.change_deadline()).await? {
            LeaderAnswer::Delayed(cause, reason) => {
                Err(Status::from(ConsensusError::Refused(reason)).with_cause(cause))
            }
            _ => Ok(()),
        }
    }

    /// Makes a change, and repeats it while its node can be starting.
    #[compile_once]
    async fn change(&self, change: MembershipChange) -> Result<(), ConsensusError> {
        let executor = &self.inner.executor;
        let end = executor.deadline(self.inner.config.request_timeout);
        let deadline = self.change_deadline();
        loop {
            let begun = executor.now();
            let answer = self.request_change(change.clone(), StateLoss::Refused, deadline).await?;
            let LeaderAnswer::Delayed(cause, reason) = answer else { return Ok(()) };

            let now = executor.now();
            let has_time = now + PAUSE + (now - begun) < end;
            if cause != Cause::NodeSilent || !has_time {
                return Err(ConsensusError::Refused(reason));
            }
            executor.sleep(PAUSE).await;
        }
    }

    /// A change of voters first waits for a test entry, which takes seconds on slow disks.
    fn change_deadline(&self) -> Instant {
        let limit = self.inner.config.request_timeout;
        self.inner.executor.deadline(limit.saturating_add(limit / 2))
    }

    #[compile_once]
    async fn request_change(
        &self,
        change: MembershipChange,
        loss: StateLoss,
        deadline: Instant,
    ) -> Result<LeaderAnswer, ConsensusError> {
        let node_id = self.inner.node_id;
        let removes_this_node = matches!(
            change,
            MembershipChange::Remove { id } | MembershipChange::Replace { old: id, .. }
                if id == node_id
        );
        match self.ask_leader(LeaderRequest::Change(change, loss), deadline).await {
            Err(_) if removes_this_node && self.inner.removal.is_removed() => {
                Ok(LeaderAnswer::Changed)
            }
            answer => answer.map_err(|error| self.name_cause(error)),
        }
    }
}
