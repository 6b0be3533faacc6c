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
        self.diverged.is_empty() && self.differences.is_empty()
    }

    /// Returns whether a member takes part in a difference, and is not known to be the right one.
    pub fn differs(&self, id: NodeId) -> bool {
        self.diverged.contains(&id) || self.disputed().contains(&id)
    }

    /// Returns the members of the differences that no majority has decided.
    pub(super) fn disputed(&self) -> BTreeSet<NodeId> {
        self.undecided().flat_map(|((a, b), _)| [*a, *b]).collect()
    }

    /// Returns the findings in a few words.
    pub fn ailments(&self) -> Vec<String> {
        let diverged = self.diverged.iter().map(|id| format!("node {id} has diverged"));
        let undecided = self.undecided().map(|((a, b), _)| format!("node {a} and node {b} differ"));
        let reverted = self.reverted.iter().map(|id| format!("node {id} has lost log entries"));
        diverged.chain(undecided).chain(reverted).collect()
    }

    /// Returns the findings with their next step.
    pub(super) fn warnings(
        &self,
        standing: &MemberHealth,
        starting: &BTreeSet<NodeId>,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        for id in &self.diverged {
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
                     recover` keeps its state, and that loses the later writes"
                ),
                None => String::new(),
            };
            warnings.push(format!(
                "two members differ, and no majority of the voters has decided between them ({}): \
                 start all voters, and run the same program and the same version of Octopii on \
                 them. If the two still differ, choose the wrong one, and stop all members that \
                 have its state. Then create the file state/repair in their data directories, and \
                 start them{refusal}",
                describe(difference)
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
             `octopii cluster recover`"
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
