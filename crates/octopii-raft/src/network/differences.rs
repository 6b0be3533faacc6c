//! Remembers the members whose revision has differed from this node's at the same log index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::network::message::RevisionSample;
use crate::stats::RevisionDifference;

#[derive(Default)]
pub(crate) struct RevisionDifferences {
    members: Mutex<BTreeMap<NodeId, RevisionMismatch>>,
    /// Members that have called themselves diverged. A second skipped command can give such a
    /// member the revision of this node.
    diverged: Mutex<BTreeSet<NodeId>>,
    /// Latest revision that a member has reported which has not diverged.
    sound_revision: AtomicU64,
    /// Wakes the comparison when another member has revealed a difference.
    pub(crate) found: Notify,
}

/// The latest comparison with a member that has shown different revisions.
#[derive(Debug, Clone, Copy)]
struct RevisionMismatch {
    /// Entry at which the difference was found.
    since: u64,
    own: RevisionSample,
    other: RevisionSample,
    /// Whether a majority of the voters has agreed with this node since then.
    is_decided: bool,
}

/// What a comparison has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgreementChange {
    Differs,
    AgreesAgain,
}

impl RevisionDifferences {
    /// Records two samples of the same index.
    pub(crate) fn record(
        &self,
        member: NodeId,
        own: RevisionSample,
        other: RevisionSample,
    ) -> Option<AgreementChange> {
        if other.is_diverged {
            self.diverged.lock().insert(member);
        } else {
            self.diverged.lock().remove(&member);
            self.sound_revision.fetch_max(other.revision, Ordering::Relaxed);
        }

        let mut members = self.members.lock();
        let is_equal = own.revision == other.revision;
        let Some(known) = members.get_mut(&member) else {
            if is_equal {
                return None;
            }
            members.insert(
                member,
                RevisionMismatch { since: own.index, own, other, is_decided: false },
            );
            return Some(AgreementChange::Differs);
        };

        if own.index < known.own.index {
            return None;
        }
        if !is_equal {
            *known = RevisionMismatch { own, other, ..*known };
            return None;
        }
        // Two different states can reach the same revision by skipping different commands. So they
        // become equal only if one of them has been rebuilt.
        let is_rebuilt = own.epoch != known.own.epoch || other.epoch != known.other.epoch;
        if !is_rebuilt || other.is_diverged {
            return None;
        }
        members.remove(&member);
        Some(AgreementChange::AgreesAgain)
    }

    /// Returns the earliest entry at which a difference was found.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.members.lock().values().map(|mismatch| mismatch.since).min()
    }

    /// Records that a majority of the voters has agreed with the sample `own`.
    pub(crate) fn record_majority(&self, own: RevisionSample) {
        let mut members = self.members.lock();
        // Forget the differences of an earlier state of this node, which a snapshot has replaced.
        // The majority has confirmed only the current state.
        members.retain(|_, mismatch| mismatch.own.epoch == own.epoch);
        for mismatch in members.values_mut() {
            mismatch.is_decided |= mismatch.since <= own.index;
        }
    }

    /// Returns the members that a majority has outvoted. They may not know it yet.
    pub(crate) fn outvoted(&self) -> BTreeSet<NodeId> {
        self.members.lock().iter().filter(|(_, it)| it.is_decided).map(|(id, _)| *id).collect()
    }

    /// Returns whether a member differs, and no majority has decided against it.
    pub(crate) fn has_undecided(&self) -> bool {
        let diverged = self.diverged();
        let members = self.members.lock();
        members.iter().any(|(id, mismatch)| !mismatch.is_decided && !diverged.contains(id))
    }

    /// Forgets the nodes that have left the cluster.
    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.members.lock().retain(|id, _| is_member(*id));
        self.diverged.lock().retain(|id| is_member(*id));
    }

    /// Returns whether no member is known to differ, or to have diverged.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.lock().is_empty() && self.diverged.lock().is_empty()
    }

    /// Returns a revision that the cluster has reached, or 0 before the first comparison.
    pub(crate) fn sound_revision(&self) -> u64 {
        self.sound_revision.load(Ordering::Relaxed)
    }

    pub(crate) fn all(&self) -> BTreeMap<NodeId, RevisionDifference> {
        let difference =
            |RevisionMismatch { own, other, .. }: &RevisionMismatch| RevisionDifference {
                index: own.index,
                own_revision: own.revision,
                other_revision: other.revision,
            };
        self.members.lock().iter().map(|(id, mismatch)| (*id, difference(mismatch))).collect()
    }

    /// Returns the members that have found that a majority differs from them.
    pub(crate) fn diverged(&self) -> BTreeSet<NodeId> {
        self.diverged.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(index: u64, revision: u64, epoch: u64) -> RevisionSample {
        RevisionSample { index, revision, epoch, is_diverged: false }
    }

    #[test]
    fn diverged_member_is_known_despite_an_equal_revision() {
        let differences = RevisionDifferences::default();
        let marked = RevisionSample { is_diverged: true, ..sample(10, 50, 2) };
        differences.record(2, sample(10, 50, 1), marked);
        assert_eq!(differences.diverged(), [2].into());
        differences.record(2, sample(11, 51, 1), sample(11, 51, 3));
        assert!(differences.is_empty());
    }

    #[test]
    fn majority_for_a_replaced_state_outvotes_nobody() {
        let differences = RevisionDifferences::default();
        differences.record(2, sample(10, 50, 1), sample(10, 49, 2));
        differences.record(3, sample(20, 59, 7), sample(20, 60, 3));
        differences.record_majority(sample(20, 59, 7));
        assert_eq!(differences.outvoted(), [3].into());
        assert!(!differences.has_undecided());
    }

    #[test]
    fn difference_ends_only_when_a_rebuilt_state_agrees_at_a_later_entry() {
        let differences = RevisionDifferences::default();
        let compare = |index, revision, epoch| {
            differences.record(2, sample(index, 50, 1), sample(index, revision, epoch))
        };
        assert_eq!(compare(10, 50, 2), None);
        assert_eq!(compare(11, 49, 2), Some(AgreementChange::Differs));
        assert_eq!(compare(12, 49, 2), None);

        assert_eq!(compare(13, 50, 2), None, "each state has skipped one command");
        assert_eq!(compare(10, 50, 3), None, "the member has not replayed the command yet");
        assert_eq!(differences.all()[&2].index, 12);

        assert_eq!(compare(12, 50, 3), Some(AgreementChange::AgreesAgain));
        assert!(differences.all().is_empty());
    }
}
