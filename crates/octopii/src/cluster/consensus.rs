//! A node as a member: proposals, queries, its status and its log.

use std::time::Duration;

use bytes::Bytes;
use octopii_raft::{
    BootstrapError, Consensus, ConsensusError, PeerProgress, Status as ConsensusStatus,
};
use octopii_transport::{Address, NodeId};
use octopii_wal::WriteAheadLog;

use crate::node::{OctopiiNode, unreachable_member_address};

const SHUT_DOWN: &str = "the node has been shut down";

impl OctopiiNode {
    /// Proposes a command to the replicated state machine and returns its reply. Works on every
    /// node. A reply means that the command is durable on a majority of the voters and was applied
    /// exactly once.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Bytes, ConsensusError> {
        self.consensus()?.propose(command).await
    }

    /// Queries the replicated state machine, linearizably. Works on every node and changes nothing.
    pub async fn query(&self, query: &[u8]) -> Result<Bytes, ConsensusError> {
        let consensus = self.consensus()?;
        consensus.unless_cut_off(consensus.query(query)).await
    }

    /// Queries this node's own state, which **can be stale by any amount**. Needs neither the leader
    /// nor a quorum. Returns the revision of that state, and the answer.
    ///
    /// First waits until this node has reached `min_revision`. Pass 0 to accept any state, an
    /// earlier result to never go back in time, or the [`current_revision`](Self::current_revision)
    /// after your own write to see that write. Cancel-safe.
    ///
    /// # Errors
    /// [`ConsensusError::Unreadable`] if the node has diverged, or has not reached `min_revision`
    /// within [`request_timeout`](crate::raft::RaftConfig::request_timeout). A stopped or removed
    /// node fails too. In a handler whose caller can ask another server, a member without a quorum
    /// ends that wait earlier, with [`ConsensusError::NoLeader`].
    pub async fn query_stale(
        &self,
        min_revision: u64,
        query: &[u8],
    ) -> Result<(u64, Bytes), ConsensusError> {
        self.consensus()?.query_stale(min_revision, Bytes::copy_from_slice(query)).await
    }

    /// Returns a revision that includes every command that was acknowledged before this call. Each
    /// applied command raises the revision. Asks the leader, and fails like [`query`](Self::query).
    pub async fn current_revision(&self) -> Result<u64, ConsensusError> {
        let consensus = self.consensus()?;
        consensus.unless_cut_off(consensus.current_revision()).await
    }

    /// Waits until the revision of this node exceeds `revision`, and returns the new one. Pass the
    /// revision of your last read, or the last result, and you miss no change. Works with every
    /// state machine.
    ///
    /// Has no timeout, and also waits while the node is cut off. Fails when the node stops, is
    /// removed or has diverged. Cancel-safe.
    pub async fn changed_since(&self, revision: u64) -> Result<u64, ConsensusError> {
        let consensus = self.consensus()?;
        let reached = consensus.reached(revision.saturating_add(1)).await?;
        consensus.check_trusted()?;
        Ok(reached)
    }

    /// Waits until the cluster uses the newest formats and types of this program. The leader
    /// switches to them by itself when every member supports them; this call asks it to try now.
    ///
    /// Returns [`ConsensusError::Refused`] naming a member that lacks them or does not answer. If
    /// the future is dropped, the upgrade may still happen.
    pub async fn upgrade(&self) -> Result<(), ConsensusError> {
        self.consensus()?.upgrade().await
    }

    /// Returns whether this node is the leader. A leader returns `false` once no majority has
    /// answered it for five election timeouts, or 2 s if that is longer. Another node can lead
    /// before that, so work that must never overlap needs a command or a lock.
    pub fn is_leader(&self) -> bool {
        self.parts.consensus.as_ref().is_some_and(Consensus::is_leader)
    }

    /// Returns the state of consensus on this node. `None` without consensus.
    pub fn consensus_status(&self) -> Option<ConsensusStatus> {
        self.parts.consensus.as_ref().map(Consensus::status)
    }

    /// Waits until consensus has stopped, for example after a failed write, and returns the reason.
    /// The node is then useless for its cluster until it restarts. Without consensus, waits for the
    /// shutdown. Cancel-safe.
    pub async fn consensus_stopped(&self) -> String {
        match &self.parts.consensus {
            Some(consensus) => consensus.stopped().await,
            None => {
                self.parts.endpoint.closed().await;
                SHUT_DOWN.to_owned()
            }
        }
    }

    /// Returns the replication progress of every member. Empty unless this node is the leader.
    pub fn peer_progress(&self) -> Vec<PeerProgress> {
        self.parts.consensus.as_ref().map(Consensus::peer_progress).unwrap_or_default()
    }

    /// Waits until this node belongs to its cluster. Fails if the node cannot join, or has been
    /// shut down. Cancel-safe.
    ///
    /// Without initial members, only checks that the node has not been removed, which takes up to a
    /// second.
    pub async fn joined(&self) -> Result<(), BootstrapError> {
        let mut joined = self.parts.joined.clone();
        match joined.wait_for(Option::is_some).await {
            Ok(outcome) if !self.parts.stopped.initialized() => {
                outcome.clone().expect("waited for some")
            }
            _ => Err(BootstrapError::Stopped(SHUT_DOWN.to_owned())),
        }
    }

    /// Waits for a leader and returns its id and address. A leader that
    /// [`leader_changes`](Self::leader_changes) would not report does not count. Returns `None`
    /// after `timeout`, or if consensus has stopped. Cancel-safe.
    pub async fn wait_for_leader(&self, timeout: Duration) -> Option<(NodeId, Address)> {
        self.parts.consensus.as_ref()?.wait_for_leader(timeout).await
    }

    /// If the membership lists this node at an address where it does not listen, returns that
    /// address. No member can reach the node in this case. Restart the node with the returned
    /// address as [`Config::bind`](crate::Config::bind).
    #[doc(hidden)]
    pub fn unreachable_member_address(&self) -> Option<Address> {
        let advertised = self.parts.advertised.as_ref();
        unreachable_member_address(self.parts.consensus.as_ref()?, self.local_addr(), advertised)
    }

    /// Returns the write-ahead log, for additional topics of the application. `None` without
    /// consensus.
    ///
    /// The topic `raft` belongs to consensus. You can read it, but changes fail with
    /// [`ProtectedTopic`](crate::wal::Error::ProtectedTopic). Only [`shutdown`](Self::shutdown)
    /// closes this log. If you only drop the node, your topics and cursors keep the log open and
    /// locked.
    pub fn wal(&self) -> Option<&WriteAheadLog> {
        self.parts.lent_wal.as_ref()
    }
}
