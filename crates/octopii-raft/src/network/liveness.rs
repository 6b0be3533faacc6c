//! Tells the leader which members run, from their answers to its heartbeats and entries.

use std::time::Duration;

use octopii_transport::NodeId;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use crate::network::member_client::MemberNetwork;

/// What the leader knows about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberLiveness {
    Running,
    /// The leader is new, and the first answer of the member can still arrive.
    Unknown,
    Down,
}

impl MemberNetwork {
    /// Returns whether a member runs. It counts as down after a silence of `limit`.
    pub(crate) fn liveness(&self, member: NodeId, limit: Duration) -> MemberLiveness {
        if member == self.node_id {
            return MemberLiveness::Running;
        }
        match self.time_since_answer(member) {
            Some(silence) if silence < limit => MemberLiveness::Running,
            None if self.time_since_election() < limit => MemberLiveness::Unknown,
            _ => MemberLiveness::Down,
        }
    }

    /// Returns how long to wait for an answer of a member, or `None` if it is down.
    ///
    /// After a failover, the old leader is unknown. All requests together wait for it only for the
    /// [`patience`](Self::patience).
    pub(crate) fn time_to_answer(&self, member: NodeId, limit: Duration) -> Option<Duration> {
        match self.liveness(member, limit) {
            MemberLiveness::Running => Some(limit),
            MemberLiveness::Unknown => {
                self.patience().min(limit).checked_sub(self.time_since_election())
            }
            MemberLiveness::Down => None,
        }
    }

    /// Returns `None` if the member has not answered in this term.
    fn time_since_answer(&self, member: NodeId) -> Option<Duration> {
        let metrics = self.data_metrics.get()?.borrow_watched();
        let answered_at = (*metrics.heartbeat.as_ref()?.get(&member)?)?;
        Some(answered_at.elapsed())
    }

    fn time_since_election(&self) -> Duration {
        let term =
            self.metrics.get().map_or(0, |metrics| metrics.borrow_watched().vote.leader_id.term);
        self.counters.time_since_election(term)
    }
}
