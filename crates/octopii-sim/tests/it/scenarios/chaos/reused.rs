//! A member loses its disk. The operator removes it, starts it empty, and adds it under its old id.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use octopii_raft::{Consensus, Role};
use octopii_testkit::{Machine, Outcome, Scenario};
use octopii_transport::NodeId;

use super::{HOSTS, PATIENCE, World};
use crate::member;

#[derive(Default)]
pub(super) struct Reuse {
    step: Cell<Option<Step>>,
    /// Whether the first node forms the cluster alone.
    has_sole_founder: Cell<bool>,
    /// Number of nodes that wait for the outcome of the removal.
    removing: Cell<usize>,
    /// Id and incarnation of each member that has lost its disk.
    predecessors: RefCell<BTreeSet<(NodeId, u64)>>,
}

#[derive(Clone, Copy, PartialEq)]
enum Step {
    Remove(NodeId),
    Add(NodeId),
}

/// Grows the cluster from its first node, whose successor then replays a membership with one voter.
/// Call this before the nodes have run.
pub(super) fn grow_and_wipe_first_node(scenario: &mut Scenario, world: &World) {
    let reuse = &world.reuse;
    reuse.has_sole_founder.set(true);
    for id in [2, 3] {
        reuse.step.set(Some(Step::Add(id)));
        scenario.run_until(PATIENCE, || reuse.is_done()).expect("the cluster grows");
    }
    wipe_and_remove(scenario, world, 0);
}

/// Returns when the member at this position is removed, and runs without data. The leader adds it
/// during the next fault.
pub(super) fn wipe_and_remove(scenario: &mut Scenario, world: &World, at: usize) {
    let reuse = &world.reuse;
    let id = at as NodeId + 1;
    // A node that is starting, or has just been added, does not know its incarnation yet.
    let incarnation = || {
        let incarnations = world.nodes[at].consensus.borrow().as_ref()?.incarnations();
        incarnations
            .get(&id)
            .copied()
            .filter(|it| !reuse.predecessors.borrow().contains(&(id, *it)))
    };
    scenario.run_until(PATIENCE, || incarnation().is_some()).expect("the member runs");
    let predecessor = (id, incarnation().unwrap());
    scenario.crash(HOSTS[at]);
    scenario.disk(HOSTS[at]).erase();
    world.nodes[at].consensus.take();
    world.history.lock().unwrap().wipe(HOSTS[at]);

    // A removal that is repeated later would hit the new node.
    reuse.step.set(Some(Step::Remove(id)));
    let is_removed = || reuse.is_done() && reuse.removing.get() == 0;
    scenario.run_until(PATIENCE, is_removed).expect("the member is removed");

    reuse.predecessors.borrow_mut().insert(predecessor);
    scenario.boot(HOSTS[at]);
    reuse.step.set(Some(Step::Add(id)));
}

impl Reuse {
    /// Forms the cluster, on one of the first three nodes.
    pub(super) async fn bootstrap(&self, machine: &Machine, consensus: &Consensus) -> Outcome {
        let mut members = member::members(machine);
        if self.has_sole_founder.get() {
            members.retain(|id, _| *id == 1);
        }
        if members.contains_key(&consensus.node_id()) {
            consensus.bootstrap(members).await?;
        }
        Ok(())
    }

    pub(super) fn is_done(&self) -> bool {
        self.step.get().is_none()
    }

    /// Returns whether this id has been given to a new node.
    pub(super) fn has(&self, id: NodeId) -> bool {
        self.predecessors.borrow().iter().any(|(reused, _)| *reused == id)
    }

    /// Checks that this node does not act as its predecessor, and takes the next step if it leads.
    pub(super) async fn administer(&self, machine: &Machine, consensus: &Consensus) {
        let own = consensus.node_id();
        if matches!(consensus.status().role, Role::Leader | Role::Candidate)
            && let Some(incarnation) = consensus.incarnations().remove(&own)
        {
            let is_predecessor = self.predecessors.borrow().contains(&(own, incarnation));
            assert!(!is_predecessor, "node {own} campaigns as its predecessor");
        }

        let Some(step) = self.step.get().filter(|_| consensus.is_leader()) else { return };
        let is_done = match step {
            Step::Remove(id) => {
                self.removing.update(|count| count + 1);
                let removed = consensus.remove(id).await;
                self.removing.update(|count| count - 1);
                removed.is_ok()
            }
            Step::Add(id) => {
                let addr = machine.lookup(HOSTS[id as usize - 1], member::PORT);
                consensus.add_learner(id, addr).await.is_ok()
                    && consensus.promote_learner(id).await.is_ok()
            }
        };
        if is_done {
            self.step.update(|pending| pending.filter(|pending| *pending != step));
        }
    }
}
