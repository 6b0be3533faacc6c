//! The changes of the leader, for the application.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use octopii_raft::Consensus;
use octopii_transport::NodeId;

use crate::node::OctopiiNode;

impl OctopiiNode {
    /// Returns the id of the current leader, and then the id of each new leader, within a
    /// heartbeat. `None` means that this node has not heard from a leader, or, if it is the leader,
    /// from a majority, for the time described at [`is_leader`](Self::is_leader).
    ///
    /// A slow reader gets only the latest state. Between two terms of the same leader, every reader
    /// gets `None`, because another node may have led meanwhile.
    ///
    /// When the node stops or is removed, the stream reports `None` and ends. It keeps the node
    /// running.
    ///
    /// A deposed leader notices that late, so fence a job that only the leader may run:
    ///
    /// ```
    /// use octopii::{ConsensusError, Replica, Replicated};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Default, Clone, Serialize, Deserialize)]
    /// struct Plan { term: u64, steps: Vec<String> }
    ///
    /// #[derive(Serialize, Deserialize)]
    /// struct Fenced { term: u64, step: Option<String> }
    ///
    /// impl Replicated for Plan {
    ///     type Command = Fenced;
    ///     type Reply = bool; // whether the command was accepted
    ///
    ///     fn apply(&mut self, command: Fenced) -> bool {
    ///         if command.term < self.term {
    ///             return false;
    ///         }
    ///         self.term = command.term;
    ///         self.steps.extend(command.step);
    ///         true
    ///     }
    /// }
    ///
    /// async fn add_step(plan: &Replica<Plan>) -> Result<bool, ConsensusError> {
    ///     let term = match plan.consensus_status() {
    ///         Some(status) if status.leader == Some(plan.node_id()) => status.term,
    ///         _ => return Ok(false),
    ///     };
    ///     plan.propose(Fenced { term, step: None }).await?; // no earlier job can write after this
    ///     let count = plan.read(|plan| plan.steps.len()).await?;
    ///     plan.propose(Fenced { term, step: Some(format!("step {count}")) }).await
    /// }
    /// ```
    pub fn leader_changes(&self) -> LeaderChanges {
        let changes = self
            .consensus()
            .map_or_else(|_| stream::iter([None]).boxed(), Consensus::leader_changes);
        LeaderChanges { changes, _node: self.clone() }
    }
}

/// Stream of [`OctopiiNode::leader_changes`].
pub struct LeaderChanges {
    changes: BoxStream<'static, Option<NodeId>>,
    _node: OctopiiNode,
}

impl LeaderChanges {
    /// Waits for the next change. Cancel-safe.
    pub async fn next(&mut self) -> Option<Option<NodeId>> {
        self.changes.next().await
    }
}

impl Stream for LeaderChanges {
    type Item = Option<NodeId>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.changes.poll_next_unpin(cx)
    }
}

impl fmt::Debug for LeaderChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeaderChanges")
    }
}
