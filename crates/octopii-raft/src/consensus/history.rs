//! Notices a leader that lacks entries which this node has applied.
//!
//! Raft rules that out, unless a voter has lost acknowledged entries, as after the rollback of its
//! disk. The core would keep the applied entries, and continue with those of the leader. This node
//! has the only proof of the loss, so it saves its state, and takes no further part.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use octopii_rpc::{Code, Status};
use octopii_transport::EventKind;
use openraft::async_runtime::watch::WatchReceiver;

use crate::apply::revisions::Divergence;
use crate::core::muted;
use crate::log::store::EntryDigest;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message;
use crate::protocol::member::Member;
use crate::protocol::types::{LogId, Vote};
use crate::protocol::wire::WireVote;

/// Time without a leader after which this node may have missed a whole term.
pub(super) const ABSENCE: Duration = Duration::from_secs(2);

/// The last committed entry, and the last entry.
pub(super) const COMPARED_ENTRIES: usize = 2;

const LOST_WRITES: &str = "this node has applied writes that the leader lacks, so it keeps its \
    state, and takes no further part in the cluster: see `octopii cluster status`";

/// A request of a leader to this node.
pub(super) struct LeaderCall<'a> {
    pub(super) local: &'a LocalNode,
    pub(super) network: &'a MemberNetwork,
    pub(super) vote: Vote,
}

impl LeaderCall<'_> {
    /// Fails if one of these `ids` from the leader's log contradicts an entry that is committed
    /// here.
    pub(super) async fn check_ids(
        &self,
        mut ids: impl Iterator<Item = LogId>,
    ) -> Result<(), Status> {
        if self.network.machine.has_lost_writes() {
            return Err(refusal());
        }
        let Some(committed) = self.last_committed() else { return Ok(()) };
        let has_conflict = ids.any(|id| contradicts(id, committed));
        self.conclude(has_conflict).await
    }

    /// Compares the content of the latest entries with the leader's. A node whose disk was rolled
    /// back can lead the same term twice, and then writes other entries with the same ids.
    pub(super) async fn check_content(&self, leader: &Member) -> Result<(), Status> {
        let committed = self.last_committed();
        let last = self.local.raft.data_metrics().borrow_watched().last_log;
        let ids: Vec<_> = committed.into_iter().chain(last).collect();
        if ids.is_empty() {
            return Ok(());
        }
        let indexes: Vec<_> = ids.iter().map(|id| id.index).collect();
        let own = self.network.log.digests(&indexes).await;
        let own = own.map_err(|error| Status::new(Code::Unavailable, error.to_string()))?;

        let id = self.vote.leader_id.node_id;
        let request = (WireVote::from(self.vote), indexes);
        // A heartbeat that takes longer has failed.
        let limit = self.network.config.heartbeat_interval;
        let answer = self.network.call(id, leader, message::DIGESTS, request, limit).await;
        let theirs: Vec<EntryDigest> = answer.unwrap_or_else(|status| {
            tracing::debug!("cannot compare the Raft log with that of node {id}: {status}");
            Vec::new()
        });

        let has_conflict = ids.iter().zip(own).zip(theirs).any(|((id, own), theirs)| {
            let is_required = Some(*id) == committed || id.leader_id == self.vote.leader_id;
            match (own, theirs) {
                (_, EntryDigest::Purged) => false,
                (
                    EntryDigest::Stored { id, checksum },
                    EntryDigest::Stored { id: other_id, checksum: other_checksum },
                ) if id == other_id => checksum != other_checksum,
                (_, EntryDigest::Stored { id: other, .. }) => is_required && *id != other.into(),
                (_, EntryDigest::Missing) => is_required,
            }
        });
        self.conclude(has_conflict).await
    }

    fn last_committed(&self) -> Option<LogId> {
        self.local.raft.data_metrics().borrow_watched().local_committed
    }

    async fn conclude(&self, has_conflict: bool) -> Result<(), Status> {
        if !has_conflict {
            return Ok(());
        }
        // A replaced leader lacks entries too, and the core refuses it. Only the core knows its
        // latest vote for certain.
        let own = muted(self.local.raft.with_raft_state(|state| state.vote_ref().leader_id)).await;
        if !own.is_ok_and(|own| self.vote.leader_id >= own) {
            return Ok(());
        }

        if self.network.machine.claim_lost_writes() {
            self.network.endpoint.monitor().record(EventKind::Diverged, LOST_WRITES);
            let machine = Arc::clone(&self.network.machine);
            let log = self.network.log.clone();
            // The request can end before the disk has answered.
            self.network.endpoint.executor().spawn(async move {
                let marking = machine.set_divergence(Some(Divergence::LOST_WRITES));
                join(log.flush_committed(), marking).await;
                if let Err(error) = machine.save_backup().await {
                    tracing::warn!("{error}");
                }
            });
        }
        Err(refusal())
    }
}

fn refusal() -> Status {
    Status::new(Code::FailedPrecondition, LOST_WRITES)
}

/// Returns whether no log can contain both entries. Along a log, the leaders never go back.
fn contradicts(a: LogId, b: LogId) -> bool {
    (a.index <= b.index && a.leader_id > b.leader_id)
        || (a.index >= b.index && a.leader_id < b.leader_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::types::LeaderId;

    #[test]
    fn a_later_leader_has_no_earlier_index() {
        let id = |term, index| LogId { leader_id: LeaderId { term, node_id: 1 }, index };
        for fitting in [id(1, 4), id(2, 4), id(2, 5), id(2, 6), id(3, 6)] {
            assert!(!contradicts(fitting, id(2, 5)), "{fitting}");
        }
        for other in [id(3, 4), id(3, 5), id(1, 5), id(1, 6)] {
            assert!(contradicts(other, id(2, 5)), "{other}");
        }
    }
}
