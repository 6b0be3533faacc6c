//! Compares the revision of this node with that of another member, at the same log entry.

use std::collections::BTreeSet;
use std::time::Duration;

use octopii_rpc::Status;
use octopii_transport::{EventKind, NodeId};

use crate::network::differences::AgreementChange;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, RevisionSample};
use crate::protocol::member::Member;

impl MemberNetwork {
    /// Returns whether this node differs from a member, and no majority has decided between them.
    /// Unlike the marker on disk, this includes a difference that was found a moment ago.
    pub(crate) fn is_disputed(&self) -> bool {
        self.machine.is_disputed() || self.differences.has_undecided()
    }

    /// Returns the other members that have diverged, even if they do not know it yet.
    pub(crate) fn diverged_members(&self) -> BTreeSet<NodeId> {
        let mut diverged = self.differences.diverged();
        if !self.machine.is_diverged() {
            diverged.extend(self.differences.outvoted());
        }
        diverged
    }

    /// Returns the sample of this node after the last entry that it has applied.
    pub(crate) fn latest_sample(&self) -> Option<RevisionSample> {
        let index = self.machine.applied().borrow().index?;
        self.sample_at(index)
    }

    /// Returns `None` unless this node remembers its revision after the entry `index`.
    pub(crate) fn sample_at(&self, index: u64) -> Option<RevisionSample> {
        let recent = self.machine.recent_revisions();
        Some(RevisionSample {
            index,
            revision: recent.at(index)?,
            epoch: recent.epoch,
            is_diverged: self.machine.is_diverged(),
        })
    }

    /// Compares this node with a member, and returns the member's sample if it remembers the entry.
    pub(crate) async fn compare_with(
        &self,
        id: NodeId,
        member: &Member,
        own: RevisionSample,
        limit: Duration,
    ) -> Result<Option<RevisionSample>, Status> {
        let other = self.call(id, member, message::COMPARE, own, limit).await?;
        if let Some(other) = other {
            self.record_comparison(id, own, other);
        }
        Ok(other)
    }

    /// Records two samples of the same entry, and reports a change.
    pub(crate) fn record_comparison(
        &self,
        member: NodeId,
        own: RevisionSample,
        other: RevisionSample,
    ) {
        let monitor = self.endpoint.monitor();
        match self.differences.record(member, own, other) {
            Some(AgreementChange::Differs) => {
                let message = format!(
                    "node {member} has revision {} at Raft log entry {}, but this node has \
                     revision {}, so one of them has skipped a command: see `octopii cluster \
                     status`",
                    other.revision, own.index, own.revision
                );
                monitor.record(EventKind::Diverged, message);
                self.differences.found.notify_one();
            }
            Some(AgreementChange::AgreesAgain) => {
                let message = format!("node {member} has the same revision as this node again");
                monitor.record(EventKind::Converged, message);
            }
            None => {}
        }
    }
}
