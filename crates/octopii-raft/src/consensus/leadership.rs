//! The leader, as an application should see it.
//!
//! openraft keeps a leader in its role until it hears of a newer term, which a partition can
//! prevent for ever.

use futures_util::stream::{BoxStream, StreamExt, unfold};
use octopii_transport::NodeId;

use super::Consensus;
use super::background::events::living_leader;
use crate::error::ConsensusError;

impl Consensus {
    /// Returns whether this node is the leader, and a majority has answered it within five election
    /// timeouts, or 2 s if that is longer.
    pub fn is_leader(&self) -> bool {
        self.inner.raft.is_leader() && self.living_leader() == Some(self.inner.node_id)
    }

    /// Returns the current leader, and then each other one, until this node has
    /// [ended](Self::ended).
    #[doc(hidden)]
    pub fn leader_changes(&self) -> BoxStream<'static, Option<NodeId>> {
        let changes = unfold((self.clone(), None), async |(consensus, reported)| {
            let leader = tokio::select! {
                biased;
                // A scheduler must learn that this node no longer leads.
                _ = consensus.ended() => None,
                leader = consensus.other_leader(reported) => leader,
            };
            (reported != Some(leader)).then_some((leader, (consensus, Some(leader))))
        });
        changes.fuse().boxed()
    }

    /// Waits until consensus has stopped, or this node is removed from its cluster. Cancel-safe.
    #[doc(hidden)]
    pub async fn ended(&self) -> ConsensusError {
        tokio::select! {
            biased;
            () = self.inner.removal.wait_until_removed() => ConsensusError::Removed { node: self.inner.node_id },
            reason = self.stopped() => ConsensusError::Stopped(reason),
        }
    }

    /// Polls, because silence is no event.
    async fn other_leader(&self, known: Option<Option<NodeId>>) -> Option<NodeId> {
        loop {
            let leader = self.living_leader();
            if known != Some(leader) {
                return leader;
            }
            self.inner.executor.sleep(self.inner.config.heartbeat_interval / 2).await;
            // After the end of the runtime, the sleep returns at once.
            tokio::task::yield_now().await;
        }
    }

    fn living_leader(&self) -> Option<NodeId> {
        // The times are those of the node's runtime. That of the caller can have a paused clock.
        let _clock = self.inner.executor.handle().enter();
        let leader = &self.inner.leader;
        living_leader(&leader.operations.local, &self.inner.removal, &leader.network)
    }
}
