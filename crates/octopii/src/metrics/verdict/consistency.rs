//! Members whose state differs from that of others, or that have lost acknowledged entries.

use std::collections::{BTreeMap, BTreeSet};

use octopii_raft::internal::{MemberHealth, RevisionDifference, describe_reversion};
use octopii_transport::NodeId;

use crate::service::health::Report;

/// What the reports say about the data of the members.
#[derive(Debug, Clone, Default)]
pub struct Consistency {
    /// Members that a majority has outvoted. Once they know it, they answer no reads.
    pub diverged: BTreeSet<NodeId>,
    /// Members that have lost entries which they had acknowledged.
    pub reverted: BTreeSet<NodeId>,
    /// Members that were started from a copy of their data, and have not caught up.
    pub copies: BTreeSet<NodeId>,
    /// Members that have applied writes which the cluster has lost. They count as diverged too.
    with_lost_writes: BTreeSet<NodeId>,
    /// Members that have marked a dispute. After a restart, they do not know the other party.
    marked_disputed: BTreeSet<NodeId>,
    /// Members that report neither a divergence nor a difference. Other members can still call them
    /// diverged until the next comparison.
    unmarked: BTreeSet<NodeId>,
    /// Members that report a difference, but do not call themselves diverged.
    unaware: BTreeSet<NodeId>,
    /// The differences by the pair of members, of which the first has reported it.
    differences: BTreeMap<(NodeId, NodeId), RevisionDifference>,
}

impl Consistency {
    pub(super) fn new(reports: &[Report], is_member: impl Fn(&NodeId) -> bool) -> Self {
        let mut all = Self::default();
        for report in reports.iter().filter(|report| is_member(&report.node_id)) {
            let faults = &report.member_faults;
            all.copies.extend(report.history.is_copy.then_some(report.node_id));
            all.with_lost_writes.extend(report.history.has_lost_writes.then_some(report.node_id));
            all.marked_disputed.extend(report.history.is_disputed.then_some(report.node_id));
            all.diverged.extend(faults.diverged.iter().filter(|id| is_member(id)));
            if !faults.diverged.contains(&report.node_id) {
                let set = if faults.differences.is_empty() {
                    &mut all.unmarked
                } else {
                    &mut all.unaware
                };
                set.insert(report.node_id);
            }
            all.reverted.extend(faults.reverted.iter().filter(|id| is_member(id)));
            for (&other, &difference) in faults.differences.iter().filter(|(id, _)| is_member(id)) {
                if !all.differences.contains_key(&(other, report.node_id)) {
                    all.differences.insert((report.node_id, other), difference);
                }
            }
        }
        all
    }

    /// Returns whether the members have the same revisions, as far as anyone knows.
    pub fn is_equal(&self) -> bool {
        self.diverged.is_empty() && self.differences.is_empty() && self.marked_disputed.is_empty()
    }

    /// Returns whether a member takes part in a difference, and is not known to be the right one.
    pub fn differs(&self, id: NodeId) -> bool {
        self.diverged.contains(&id) || self.disputed().contains(&id)
    }

    /// Returns the members of the differences that no majority has decided.
    pub(super) fn disputed(&self) -> BTreeSet<NodeId> {
        let parties = self.undecided().flat_map(|((a, b), _)| [*a, *b]);
        parties.chain(self.without_opponent()).collect()
    }

    /// Returns whether a finding here explains why a member is behind.
    pub(super) fn has_cause(&self, id: NodeId) -> bool {
        self.copies.contains(&id) || self.with_lost_writes.contains(&id)
    }

    /// Returns the members in a dispute whose other party no report names.
    fn without_opponent(&self) -> impl Iterator<Item = NodeId> {
        let is_named = |id: &NodeId| self.differences.keys().any(|(a, b)| a == id || b == id);
        self.marked_disputed.iter().copied().filter(move |id| !is_named(id))
    }

    /// Returns the findings in a few words.
    pub fn ailments(&self) -> Vec<String> {
        let diverged = self.diverged.iter().map(|id| match self.with_lost_writes.contains(id) {
            true => format!("node {id} has writes that the cluster has lost"),
            false => format!("node {id} has diverged"),
        });
        let alone = self.without_opponent().map(|id| format!("node {id} differs from a member"));
        let copies = self.copies.iter().map(|id| format!("node {id} runs from a copy of its data"));
        let undecided = self.undecided().map(|((a, b), _)| format!("node {a} and node {b} differ"));
        let reverted = self.reverted.iter().map(|id| format!("node {id} has lost log entries"));
        diverged.chain(undecided).chain(alone).chain(reverted).chain(copies).collect()
    }

    /// Returns the findings with their next step.
    pub(super) fn warnings(
        &self,
        standing: &MemberHealth,
        starting: &BTreeSet<NodeId>,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for id in &self.with_lost_writes {
            warnings.push(format!(
                "node {id} has acknowledged writes that the other members have lost, as after the \
                 rollback of a disk. It takes no further part, and has saved its state as \
                 state/diverged-*.backup in its data directory: copy the lost keys from there, and \
                 replace the node. To give up the later writes instead, stop all members, and run \
                 `octopii cluster recover --force` on that node"
            ));
        }
        for id in self.diverged.difference(&self.with_lost_writes) {
            let mut involved = self.differences.iter().filter(|((a, b), _)| a == id || b == id);
            let example = involved.next().map(|it| format!(" ({})", describe(it)));
            let effect = if self.unaware.contains(id) {
                "but it does not know that yet, and still answers reads"
            } else {
                "so it answers no reads"
            };
            warnings.push(format!(
                "node {id} has diverged from a majority of the voters{}, {effect}: {}",
                example.unwrap_or_default(),
                self.remedy(*id, standing, starting)
            ));
        }
        for difference @ (&(a, b), _) in self.undecided() {
            let refusal = match [a, b].iter().find(|id| standing.behind.contains(id)) {
                Some(id) => format!(
                    ". Until then, node {id} takes no snapshot from the other one. It is too far \
                     behind to repair others, so without a further voter, only `octopii cluster \
                     recover --force` keeps its state, and that loses the later writes"
                ),
                None => String::new(),
            };
            warnings.push(format!(
                "two members differ, and no majority of the voters has decided between them ({}), \
                 so both answer no requests: start all voters, and run the same program and the \
                 same version of Octopii on them. If the two still differ, choose the wrong one, \
                 and stop all members that have its state. Then create the file state/repair in \
                 their data directories, and start them{refusal}",
                describe(difference)
            ));
        }
        for id in self.without_opponent() {
            warnings.push(format!(
                "node {id} has differed from another member, and no majority of the voters has \
                 decided between them, so it answers no reads: start all voters"
            ));
        }
        for id in &self.copies {
            warnings.push(format!(
                "node {id} was started from a copy of its data directory, so it takes part only \
                 once a leader has caught it up, or all voters answer: start the other voters. If \
                 one is gone for good and the cluster has no quorum, run `octopii cluster recover`"
            ));
        }
        warnings.extend(self.reverted.iter().copied().map(describe_reversion));
        warnings
    }

    /// Returns the next step for the diverged member `id`.
    fn remedy(
        &self,
        id: NodeId,
        standing: &MemberHealth,
        starting: &BTreeSet<NodeId>,
    ) -> &'static str {
        let is_source = |id: &NodeId| standing.is_intact(*id) && !standing.behind.contains(id);
        if starting.contains(&id) || self.unmarked.contains(&id) {
            "it is starting or catching up, as after a repair, so wait"
        } else if standing.running.iter().any(is_source) {
            "run the same program on all members. If the node still differs, create the file \
             state/repair in its data directory, and restart it"
        } else {
            "no working member can repair it, so start the other voters first. If there are none, \
             or they are lost for good, restore a backup, or keep the state of one node with \
             `octopii cluster recover --force`"
        }
    }

    fn undecided(&self) -> impl Iterator<Item = (&(NodeId, NodeId), &RevisionDifference)> {
        let is_diverged = |id| self.diverged.contains(id);
        self.differences.iter().filter(move |((a, b), _)| !is_diverged(a) && !is_diverged(b))
    }
}

fn describe(((reporter, other), difference): (&(NodeId, NodeId), &RevisionDifference)) -> String {
    let RevisionDifference { index, own_revision, other_revision } = difference;
    format!(
        "at log entry {index}, node {reporter} has revision {own_revision}, and node {other} has \
         {other_revision}"
    )
}
