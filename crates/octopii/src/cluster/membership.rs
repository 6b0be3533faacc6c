//! Changes of the membership, a new node that adds itself, and checks of a cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use octopii_files::internal::client_bind_address;
use octopii_macros::compile_once;
use octopii_raft::ConsensusError;
use octopii_rpc::{Code, Status};
use octopii_transport::{Address, NodeId};

use crate::service::{
    CHECK_COMMIT, INCARNATIONS, MEMBER, MembershipChange, NodeStatus, STATUS, ask_any_member,
};
use crate::{Client, Config, OctopiiNode};

/// Attempts for each step of a join, and the pause between them. An election or another change can
/// delay a step.
const ATTEMPTS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(500);

impl OctopiiNode {
    /// Adds this node to the cluster of `members`, such as the addresses in its join token. Waits
    /// until it has caught up and holds the releases, and returns whether it votes.
    ///
    /// The node takes the place of the member `replaces`. If `replaces` is `None`, the node becomes
    /// a voter if the cluster has fewer than [`voters`](crate::raft::RaftConfig::voters). After an
    /// error or a dropped future, call this again.
    ///
    /// The members store the [advertised](crate::Config::advertise) address of the node, or else
    /// the IP address that it calls from.
    #[compile_once]
    pub async fn join_cluster(
        &self,
        members: &[Address],
        replaces: Option<NodeId>,
    ) -> Result<bool, Status> {
        let consensus = self.consensus()?;
        let id = self.node_id();
        // A removed node still has a membership, and must not return.
        if consensus.status().members.is_empty()
            && self.ask_to_be_added(members, replaces).await.is_err()
        {
            let ask_all = || async {
                let mut all = Box::pin(self.members_behind(members)).await;
                all.retain(|addr| !members.contains(addr));
                all.extend_from_slice(members);
                self.ask_to_be_added(&all, replaces).await
            };
            self.retry(ask_all).await?;
        }
        let end = self.executor().deadline(self.parts.config.raft.snapshot_timeout);
        while let Err(error) = consensus.current_revision().await {
            let lags =
                matches!(error, ConsensusError::NoLeader { .. } | ConsensusError::NoQuorum { .. });
            if !lags || self.executor().now() >= end {
                return Err(error.into());
            }
            self.pause().await;
        }
        let end = self.executor().deadline(self.parts.config.raft.snapshot_timeout);
        let promote = || async {
            // A version that has begun meanwhile can have prevented the last attempt.
            if let Some((replicator, _)) = &self.parts.replicator {
                replicator.catch_up(end).await;
            }
            match replaces {
                Some(old) => consensus.replace(old, id).await,
                None => consensus.promote_if_needed(id).await,
            }?;
            // The status below must contain the change.
            consensus.current_revision().await.map(drop)
        };
        self.retry(promote).await?;
        Ok(consensus.status().members.iter().any(|member| member.id == id && member.voter))
    }

    /// Adds a running, empty node as a learner, which receives the log but does not vote. Works on
    /// every node.
    ///
    /// The leader refuses if the node does not answer within the timeout, or has another state
    /// machine or data of another cluster.
    ///
    /// If the future is dropped, the change may still take effect. It is safe to repeat.
    pub async fn add_learner(
        &self,
        id: NodeId,
        addr: impl Into<Address>,
    ) -> Result<(), ConsensusError> {
        self.consensus()?.add_learner(id, addr).await
    }

    /// Makes a learner a voter after it has caught up. Works on every node.
    ///
    /// The leader refuses if the learner stays down or behind until the timeout, or is diverged,
    /// damaged or unable to store a write.
    ///
    /// If the future is dropped, the change may still take effect. It is safe to repeat.
    pub async fn promote_learner(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.consensus()?.promote_learner(id).await
    }

    /// Removes a member, unless that would leave the cluster without a working majority of voters.
    /// Works on every node.
    ///
    /// The leader refuses if the remaining voters would have no quorum or no good state, or could
    /// not commit writes although the current voters can.
    ///
    /// If the future is dropped, the change may still take effect. It is safe to repeat.
    pub async fn remove_member(&self, id: NodeId) -> Result<(), ConsensusError> {
        self.consensus()?.remove(id).await
    }

    /// Asks the leader to transfer its leadership to another voter. Works on every node.
    ///
    /// The leader refuses if the voter is down, behind or damaged, or its state differs from that
    /// of the others.
    ///
    /// If the future is dropped, the change may still take effect. It is safe to repeat.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ConsensusError> {
        self.consensus()?.transfer_leader(to).await
    }

    /// Makes the learner `new` a voter in place of `old`, and removes `old`, in one membership
    /// change. Works on every node.
    ///
    /// The leader refuses if `new` cannot be promoted, or is already a voter.
    ///
    /// If the future is dropped, the change may still take effect. It is safe to repeat.
    pub async fn replace_member(&self, old: NodeId, new: NodeId) -> Result<(), ConsensusError> {
        self.consensus()?.replace(old, new).await
    }

    /// Changes the address of a member that already runs at `addr`, with its data. Works on every
    /// node.
    ///
    /// The leader refuses if the member does not run at `addr`, or a copy of it runs at the old
    /// address.
    ///
    /// If the future is dropped, the change may still take effect. It is safe to repeat.
    pub async fn move_member(
        &self,
        id: NodeId,
        addr: impl Into<Address>,
    ) -> Result<(), ConsensusError> {
        self.consensus()?.move_member(id, addr).await
    }

    /// Returns a client of `via` whose connections this node can use too. Only for a node that no
    /// peer dials.
    #[doc(hidden)]
    pub fn client_of(&self, via: Address, timeout: Duration) -> Client {
        self.parts.endpoint.allow_temporary_ports();
        Client::on_endpoint(self.parts.endpoint.clone(), vec![via], timeout, &Config::default())
    }

    /// Asks for the addresses of the members themselves, as a client. Returns none without an
    /// answer.
    ///
    /// A member cannot rely on a balancer. Its one UDP port can always lead to a dead node, and its
    /// two TCP connections to different nodes.
    async fn members_behind(&self, addresses: &[Address]) -> Vec<Address> {
        if self.parts.vfs.is_simulated() {
            return Vec::new();
        }
        let asking = async {
            let endpoint = self.parts.endpoint.bind_client(client_bind_address(addresses));
            let endpoint = endpoint.map_err(|e| Status::new(Code::Unavailable, e.to_string()))?;
            let timeout = self.parts.config.raft.request_timeout.saturating_mul(2);
            let client =
                Client::on_endpoint(endpoint, addresses.to_vec(), timeout, &Config::default());
            let members = client.members().await;
            client.close().await;
            members
        };
        let members = asking
            .await
            .inspect_err(|status| tracing::debug!("cannot get the list of members: {status}"));
        members
            .into_iter()
            .flatten()
            .filter(|member| member.id != self.node_id())
            .map(|member| member.addr)
            .collect()
    }

    async fn ask_to_be_added(
        &self,
        members: &[Address],
        replaces: Option<NodeId>,
    ) -> Result<(), Status> {
        let timeout = self.parts.config.raft.request_timeout.saturating_mul(2);
        if let Some(old) = replaces {
            let cluster: NodeStatus =
                ask_any_member(&self.parts.endpoint, self.rpc(), members, STATUS, &(), timeout)
                    .await?;
            if cluster.members.iter().all(|member| member.id != old) {
                let message = format!(
                    "node {old} is not a member, so this node cannot replace it: check the id of \
                     the member to replace"
                );
                return Err(Status::new(Code::FailedPrecondition, message));
            }
        }
        let change = match self.parts.advertised.clone() {
            Some(addr) => MembershipChange::Add { id: self.node_id(), addr },
            None => MembershipChange::AddCaller,
        };
        ask_any_member(&self.parts.endpoint, self.rpc(), members, MEMBER, &change, timeout).await
    }

    async fn retry<E, F: Future<Output = Result<(), E>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<(), E> {
        for _ in 1..ATTEMPTS {
            if attempt().await.is_ok() {
                return Ok(());
            }
            self.pause().await;
        }
        attempt().await
    }

    async fn pause(&self) {
        self.executor().sleep(PAUSE).await;
    }
}

impl Client {
    /// Checks that the cluster accepts writes through this node. The cluster commits an entry that
    /// changes nothing.
    pub async fn check_commit_at(&self, node: impl Into<Address>) -> Result<(), Status> {
        self.ask_one(&node.into(), CHECK_COMMIT, Bytes::new()).await.map(drop)
    }

    /// Returns the incarnation of every member, according to this node. Two nodes belong to the
    /// same cluster if they have a member with the same id and incarnation.
    ///
    /// A node without consensus answers with [`Code::Unimplemented`](crate::Code::Unimplemented).
    pub async fn incarnations_of(
        &self,
        node: impl Into<Address>,
    ) -> Result<BTreeMap<NodeId, u64>, Status> {
        self.ask_for(&node.into(), INCARNATIONS).await
    }
}
