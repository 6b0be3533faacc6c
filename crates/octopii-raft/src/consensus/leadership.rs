//! The leader, as an application should see it.
//!
//! openraft keeps a leader in its role until it hears of a newer term, which a partition can
//! prevent for ever.

use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt, unfold};
use octopii_macros::compile_once;
use octopii_rpc::internal::{deadline_for_failover, request_failover};
use octopii_transport::{Address, NodeId};
use openraft::async_runtime::watch::WatchReceiver;

use super::Consensus;
use super::background::events::{LeaderTerm, living_leader};
use super::status::Role;
use crate::error::ConsensusError;

impl Consensus {
    /// Returns whether this node is the leader, and a majority has answered it within five election
    /// timeouts, or 2 s if that is longer.
    pub fn is_leader(&self) -> bool {
        self.inner.raft.is_leader()
            && self.living_leader().is_some_and(|leader| leader.id == self.inner.node_id)
    }

    /// Waits for a leader and returns its id and address. A leader that has been silent for the
    /// time of [`is_leader`](Self::is_leader) does not count. Returns `None` after `timeout`, or if
    /// consensus has stopped.
    #[compile_once]
    pub async fn wait_for_leader(&self, timeout: Duration) -> Option<(NodeId, Address)> {
        let local = self.inner.local();
        let waiting = async {
            while self.status().role != Role::Stopped {
                // A new member can hear of the leader before it has the list with its address.
                if let Some(LeaderTerm { id, .. }) = self.living_leader()
                    && let Some(member) = local.member(id)
                {
                    return Some((id, member.addr));
                }
                self.next_poll().await;
            }
            None
        };
        self.inner.executor.timeout(timeout, waiting).await.flatten()
    }

    /// Runs a read of the application. In a handler whose caller can ask another server, a member
    /// without a quorum gives up after half of the call's remaining time.
    ///
    /// The read keeps waiting for a quorum in other calls, and if the handler's own task has
    /// proposed a command on this member. A member needs up to 3 s to tell a partition from an
    /// election, so a call with a shorter deadline can time out in those seconds.
    #[doc(hidden)]
    pub async fn unless_cut_off<T>(
        &self,
        read: impl Future<Output = Result<T, ConsensusError>>,
    ) -> Result<T, ConsensusError> {
        let Some(deadline) = deadline_for_failover() else { return read.await };
        let executor = &self.inner.executor;
        let begun = executor.now();
        // Meanwhile, the handler can write, or send the first response of a stream.
        let should_fail_over = || self.is_cut_off() && deadline_for_failover().is_some();
        let giving_up = async {
            executor.sleep(deadline.saturating_duration_since(begun) / 2).await;
            while !should_fail_over() {
                self.next_poll().await;
            }
        };
        tokio::select! {
            biased;
            result = read => match result {
                Err(
                    ConsensusError::NoQuorum { .. }
                    | ConsensusError::NoLeader { .. }
                    | ConsensusError::Unreadable(_),
                ) if should_fail_over() => {}
                result => return result,
            },
            () = giving_up => {}
        }
        request_failover();
        // As a status, `NoQuorum` would say that the caller's deadline has passed.
        Err(ConsensusError::NoLeader { waited: executor.now() - begun })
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
            let id = leader.map(|leader| leader.id);
            (reported != Some(leader)).then_some((id, (consensus, Some(leader))))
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

    async fn other_leader(&self, known: Option<Option<LeaderTerm>>) -> Option<LeaderTerm> {
        loop {
            match (known, self.living_leader()) {
                (Some(known), leader) if known == leader => self.next_poll().await,
                // Another node may have led between the two terms.
                (Some(Some(known)), Some(leader)) if known.id == leader.id => return None,
                (_, leader) => return leader,
            }
        }
    }

    /// Waits for a change of the roles, but only briefly, because silence is no event.
    async fn next_poll(&self) {
        let mut roles = self.inner.local().role_changes();
        self.inner
            .executor
            .timeout(self.inner.config.heartbeat_interval / 2, roles.changed())
            .await;
        // After the end of the runtime, the timeout returns at once.
        tokio::task::yield_now().await;
    }

    fn is_cut_off(&self) -> bool {
        // The flag can be a second old.
        self.inner.network().has_lost_quorum() && self.living_leader().is_none()
    }

    fn living_leader(&self) -> Option<LeaderTerm> {
        // The times are those of the node's runtime. That of the caller can have a paused clock.
        let _clock = self.inner.executor.handle().enter();
        let leader = &self.inner.leader;
        living_leader(leader.local(), &self.inner.removal, &leader.network)
    }
}
