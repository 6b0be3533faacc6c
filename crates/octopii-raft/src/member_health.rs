//! Decides how many voters may fail or go. This is the one rule behind the status, the page, the
//! metrics and the changes of voters.
//!
//! It only computes. `consensus/survey.rs` collects the facts from the members.

use std::collections::BTreeSet;

use octopii_transport::NodeId;
use serde::{Deserialize, Serialize};

/// A member that does not reach another one, although both run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename = "Cut")]
pub struct BrokenLink {
    /// The member that has called in vain.
    pub from: NodeId,
    /// The member that it has called.
    pub to: NodeId,
}

/// The condition of the members. Nodes exchange it in bincode, so further fields need a new method.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Standing")]
pub struct MemberHealth {
    /// The voters. During a change there are two sets, and each needs a majority.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// Members that take part in consensus, with their data.
    pub running: BTreeSet<NodeId>,
    /// Members that have not stored the latest entries.
    pub behind: BTreeSet<NodeId>,
    /// Members whose store has no room.
    pub full: BTreeSet<NodeId>,
    /// Members that have failed to read their store, or have diverged.
    pub damaged: BTreeSet<NodeId>,
    /// Members that answer others, but have not said what they see.
    pub unchecked: BTreeSet<NodeId>,
    /// Broken links between running members.
    pub cuts: BTreeSet<BrokenLink>,
    /// Whether no leader has said which members are behind, as during an election.
    pub is_lag_unknown: bool,
    /// Members that a majority of the voters has outvoted. Nodes send them as `damaged`.
    #[serde(skip)]
    pub diverged: BTreeSet<NodeId>,
    /// Members that differ from another one, while no majority has decided between them. Each can
    /// have the only good state.
    #[serde(skip)]
    pub disputed: BTreeSet<NodeId>,
}

impl MemberHealth {
    /// Enters members that a majority has outvoted.
    pub fn add_diverged(&mut self, ids: &BTreeSet<NodeId>) {
        self.diverged.extend(ids);
        self.damaged.extend(ids);
    }

    /// Returns the number of further voters that may fail, whichever they are. `None` if no voter
    /// reaches a majority.
    pub fn may_fail(&self) -> Option<usize> {
        let can_lead = |id: &NodeId| self.surplus(&self.reached_by(*id)).is_some();
        if !self.running_voters().iter().any(can_lead) {
            return None;
        }
        // A full or lagging voter keeps the quorum, but writes stop while they depend on it.
        Some(self.surplus(&self.connected(self.sound_voters())).unwrap_or(0))
    }

    /// Returns whether the other members take writes, and can elect a leader, without the member
    /// `id`.
    pub fn may_stop(&self, id: NodeId) -> bool {
        if self.voters.iter().all(|voters| !voters.contains(&id)) {
            return self.may_fail().is_some();
        }
        let mut others = self.sound_voters();
        others.remove(&id);
        self.surplus(&self.connected(others)).is_some()
    }

    /// Returns whether the member `id` runs, and has neither diverged nor found damage.
    pub fn is_intact(&self, id: NodeId) -> bool {
        self.running.contains(&id) && !self.damaged.contains(&id)
    }

    /// Returns whether a change to `voters` keeps a state that the others can be repaired from.
    pub fn keeps_good_state(&self, voters: &BTreeSet<NodeId>) -> bool {
        let current: BTreeSet<_> = self.voters.iter().flatten().copied().collect();
        // Any change of the voters could tip the dispute, or remove the voter that would decide it.
        if !self.disputed.is_empty() && current != *voters {
            return false;
        }
        // A voter that is down can have the only good state.
        if !current.is_subset(&self.damaged) {
            return voters.iter().any(|id| self.is_intact(*id));
        }
        // If all stores are damaged, the operator must still be able to remove some.
        !voters.is_subset(&self.diverged)
    }

    /// Returns the diverged ones of `voters`, if none of the others could repair them. A forced
    /// change to these voters makes their state that of the cluster.
    pub fn beyond_repair(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        if voters.iter().any(|id| self.is_intact(*id)) {
            return BTreeSet::new();
        }
        voters & &self.diverged
    }

    /// Returns whether the voters take writes, and can elect a leader.
    pub(crate) fn takes_writes(&self) -> bool {
        self.surplus(&self.connected(self.sound_voters())).is_some()
    }

    /// Returns the condition that the same members would have with other `voters`.
    pub(crate) fn with_voters(&self, voters: &BTreeSet<NodeId>) -> Self {
        Self { voters: vec![voters.clone()], ..self.clone() }
    }

    /// Returns whether a change to `voters` keeps the quorum, and the writes if they work now.
    pub(crate) fn allows_change(&self, voters: &BTreeSet<NodeId>) -> bool {
        let mut after = self.with_voters(voters);
        // A leader needs no links between its followers.
        let now = Self { cuts: BTreeSet::new(), unchecked: BTreeSet::new(), ..self.clone() };
        if !now.takes_writes() {
            // Such members keep the quorum, and the operator must be able to remove them one by
            // one.
            after.full.clear();
            after.damaged.clear();
        }
        after.takes_writes()
    }

    /// Returns in a few words why members that run do not count, the most urgent reason first.
    pub fn ailments(&self) -> Vec<String> {
        let mut ailments = Vec::new();
        for (ids, ailment) in [
            (&self.diverged, "has diverged"),
            (&self.disputed, "differs from another member"),
            (&(&self.damaged - &self.diverged), "has a damaged store"),
            (&self.full, "has a full disk"),
            (&self.behind, "is behind"),
        ] {
            ailments.extend(ids.iter().map(|id| format!("node {id} {ailment}")));
        }
        for BrokenLink { from, to } in &self.cuts {
            ailments.push(format!("node {from} does not reach node {to}"));
        }
        for id in &self.unchecked {
            ailments.push(format!("node {id} has not reported its connections"));
        }
        ailments
    }

    /// Returns the voters that run.
    pub fn running_voters(&self) -> BTreeSet<NodeId> {
        self.voters.iter().flatten().copied().filter(|id| self.running.contains(id)).collect()
    }

    /// Returns the voters that would store the next entry at once.
    fn sound_voters(&self) -> BTreeSet<NodeId> {
        if self.is_lag_unknown {
            return BTreeSet::new();
        }
        let mut voters = self.running_voters();
        for ailing in [&self.behind, &self.full, &self.damaged, &self.unchecked] {
            voters.retain(|id| !ailing.contains(id));
        }
        voters
    }

    /// Leaves out voters until the rest all reach each other, first those with the most cuts.
    ///
    /// One voter that reaches all others is not enough: it cannot win the vote of a member with a
    /// longer log.
    fn connected(&self, mut voters: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        loop {
            let is_among =
                |cut: &&BrokenLink| voters.contains(&cut.from) && voters.contains(&cut.to);
            let ends: Vec<_> =
                self.cuts.iter().filter(is_among).flat_map(|cut| [cut.from, cut.to]).collect();
            let Some(worst) =
                ends.iter().max_by_key(|id| ends.iter().filter(|end| end == id).count())
            else {
                return voters;
            };
            voters.remove(worst);
        }
    }

    fn reached_by(&self, from: NodeId) -> BTreeSet<NodeId> {
        self.running
            .iter()
            .copied()
            .filter(|&to| !self.cuts.contains(&BrokenLink { from, to }))
            .collect()
    }

    /// Returns by how many voters `members` exceed a majority. `None` if they are none.
    fn surplus(&self, members: &BTreeSet<NodeId>) -> Option<usize> {
        let of = |voters: &BTreeSet<NodeId>| {
            voters.intersection(members).count().checked_sub(voters.len() / 2 + 1)
        };
        self.voters.iter().map(of).min().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy(voters: NodeId) -> MemberHealth {
        MemberHealth {
            voters: vec![(1..=voters).collect()],
            running: (1..=voters).collect(),
            ..MemberHealth::default()
        }
    }

    fn with_cuts(voters: NodeId, cuts: &[[NodeId; 2]]) -> MemberHealth {
        MemberHealth {
            cuts: cuts.iter().map(|&[from, to]| BrokenLink { from, to }).collect(),
            ..healthy(voters)
        }
    }

    #[test]
    fn only_a_voter_that_stores_the_next_entry_is_spare() {
        assert_eq!([1, 2, 3, 5].map(|voters| healthy(voters).may_fail()), [0, 0, 1, 2].map(Some));
        for standing in [
            MemberHealth { running: [1, 2].into(), ..healthy(3) },
            MemberHealth { behind: [3].into(), ..healthy(3) },
            MemberHealth { full: [3].into(), ..healthy(3) },
            MemberHealth { damaged: [3].into(), ..healthy(3) },
            MemberHealth { unchecked: [3].into(), ..healthy(3) },
        ] {
            assert_eq!(standing.may_fail(), Some(0), "{standing:?}");
            assert_eq!(
                [1, 2, 3].map(|id| standing.may_stop(id)),
                [false, false, true],
                "{standing:?}"
            );
        }
    }

    #[test]
    fn survivors_must_reach_each_other() {
        let standing = with_cuts(3, &[[2, 3]]);
        assert_eq!(standing.may_fail(), Some(0));
        assert_eq!([1, 2, 3].map(|id| standing.may_stop(id)), [false, true, true]);
        assert_eq!(with_cuts(5, &[[1, 2], [1, 3], [1, 4]]).may_fail(), Some(1));
        assert_eq!(with_cuts(5, &[[1, 2], [3, 4]]).may_fail(), Some(0));
    }

    #[test]
    fn quorum_needs_one_voter_that_reaches_a_majority() {
        assert_eq!(with_cuts(2, &[[1, 2]]).may_fail(), Some(0));
        assert_eq!(with_cuts(2, &[[1, 2], [2, 1]]).may_fail(), None);
        assert_eq!(MemberHealth { running: [1, 4].into(), ..healthy(3) }.may_fail(), None);
        assert_eq!(MemberHealth::default().may_fail(), None);
    }

    #[test]
    fn a_removal_keeps_the_quorum_and_the_writes_that_work() {
        let may_go = |standing: &MemberHealth| {
            [[2, 3], [1, 3], [1, 2]].map(|rest| standing.allows_change(&rest.into()))
        };
        assert_eq!(may_go(&healthy(3)), [true; 3]);
        assert_eq!(may_go(&with_cuts(3, &[[2, 3]])), [false, true, true]);
        assert_eq!(
            may_go(&MemberHealth { behind: [3].into(), ..healthy(3) }),
            [false, false, true]
        );
        assert_eq!(may_go(&MemberHealth { full: [3].into(), ..healthy(3) }), [false, false, true]);
        assert_eq!(may_go(&MemberHealth { full: [2, 3].into(), ..healthy(3) }), [true; 3]);

        let full_and_hung = MemberHealth { full: [2].into(), behind: [3].into(), ..healthy(3) };
        assert_eq!(may_go(&full_and_hung), [false, false, true]);
        let full_and_cut = MemberHealth { full: [4, 5].into(), ..with_cuts(5, &[[2, 3]]) };
        assert!(!full_and_cut.allows_change(&(2..=5).collect()));
        assert!(healthy(2).allows_change(&[2].into()));
    }

    #[test]
    fn a_change_keeps_a_good_state() {
        let may_go =
            |health: &MemberHealth| [[2], [1]].map(|rest| health.keeps_good_state(&rest.into()));
        let mut diverged = healthy(2);
        diverged.add_diverged(&[2].into());
        assert_eq!(may_go(&healthy(2)), [true, true]);
        assert_eq!(may_go(&diverged), [false, true]);
        assert_eq!(diverged.beyond_repair(&[2].into()), [2].into());
        let beside_disputed = MemberHealth { disputed: [1].into(), ..diverged.clone() };
        assert_eq!(beside_disputed.beyond_repair(&[1, 2].into()), [].into());
        assert_eq!(may_go(&MemberHealth { damaged: [2].into(), ..healthy(2) }), [false, true]);
        assert_eq!(may_go(&MemberHealth { damaged: [1, 2].into(), ..healthy(2) }), [true, true]);
        assert_eq!(may_go(&MemberHealth { damaged: [1, 2].into(), ..diverged }), [false, true]);
        assert_eq!(may_go(&MemberHealth { disputed: [1, 2].into(), ..healthy(2) }), [false; 2]);
        let tie = MemberHealth { disputed: [1, 2].into(), running: [1, 2].into(), ..healthy(3) };
        assert!(!tie.keeps_good_state(&[1, 2].into()));
    }

    #[test]
    fn change_of_voters_needs_both_majorities() {
        let voters = vec![[1, 2, 3].into(), [1, 2, 4].into()];
        let standing =
            MemberHealth { voters, running: [1, 2, 4, 5].into(), ..MemberHealth::default() };
        assert_eq!(standing.may_fail(), Some(0));
        assert_eq!([1, 4, 5].map(|id| standing.may_stop(id)), [false, true, true]);
    }
}
