//! What this node knows about the health of its cluster. Nothing here sends a request.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use octopii_transport::NodeId;

use super::{Consensus, ConsensusInner, background};
use crate::apply::headroom::SHORT;
use crate::error::ConsensusError;
use crate::stats::{HistoryFaults, MemberFaults, Stats, WriteObstacles};

impl Consensus {
    /// Returns counters, latencies and the size of the store. Sends no requests.
    pub fn stats(&self) -> Stats {
        let ConsensusInner { leader, machine, removal, config, log, .. } = &*self.inner;
        let counters = &leader.network.counters;
        let applied = *machine.applied().borrow();
        Stats {
            has_quorum: background::events::has_quorum(leader.local(), removal, config),
            leader_changes: counters.leader_changes.load(Ordering::Relaxed),
            revision: applied.revision,
            proposals: counters.proposals.stats(),
            queries: counters.queries.stats(),
            syncs: log.syncs(),
            store_bytes: machine.is_on_disk.then(|| machine.stored_bytes()),
            store_unsaved_bytes: machine.is_on_disk.then_some(applied.unsaved_bytes),
            store_room: machine.is_on_disk.then(|| machine.headroom.own().max(0).unsigned_abs()),
        }
    }

    /// Returns the obstacles to writes that this node knows of. Sends no requests.
    #[doc(hidden)]
    pub fn troubles(&self) -> WriteObstacles {
        let ConsensusInner { leader, machine, config, node_id, .. } = &*self.inner;
        let rooms =
            machine.headroom.reports().into_iter().chain([(*node_id, machine.headroom.own())]);
        let silent = background::events::silent_members(leader.local(), config);
        let refusal = match leader.network.admit(0) {
            Err(refusal) if self.inner.raft.is_leader() => Some(refusal.to_string()),
            _ => None,
        };
        WriteObstacles { silent, refusal, short: rooms.filter(|(_, room)| *room < SHORT).collect() }
    }

    /// Returns the faults of the members that this node knows of. Sends no requests.
    #[doc(hidden)]
    pub fn member_faults(&self) -> MemberFaults {
        let local = self.inner.local();
        let network = self.inner.network();
        let mut diverged = network.diverged_members();
        diverged.extend(self.is_diverged().then_some(local.node_id));

        let due_entry = network.counters.due_entry.load(Ordering::Relaxed);
        let progress = self.peer_progress();
        let behind = progress.iter().filter(|it| it.matched < Some(due_entry)).map(|it| it.id);
        MemberFaults {
            differences: network.differences.all(),
            diverged,
            reverted: network.failures.reverted_members(local),
            dial_errors: network.failures.dial_errors(local, &network.endpoint),
            behind: (!progress.is_empty()).then(|| behind.collect()),
        }
    }

    /// Returns whether this node has stopped answering from its state, because a majority of the
    /// voters has another revision.
    #[doc(hidden)]
    pub fn is_diverged(&self) -> bool {
        self.inner.machine.is_diverged()
    }

    /// Fails if this node does not answer from its state, because it has diverged, or differs from
    /// a member while no majority has decided.
    #[doc(hidden)]
    pub fn check_trusted(&self) -> Result<(), ConsensusError> {
        self.inner.machine.check_trusted()
    }

    /// Returns what is wrong with the history of this node. Sends no requests.
    #[doc(hidden)]
    pub fn history_faults(&self) -> HistoryFaults {
        HistoryFaults {
            is_copy: self.inner.network().copy.is_copy(),
            has_lost_writes: self.inner.machine.has_lost_writes(),
            is_disputed: self.inner.machine.is_disputed(),
        }
    }

    /// Returns how long writes to the log have waited without any sync ending.
    #[doc(hidden)]
    pub fn disk_stall(&self) -> Duration {
        self.inner.log.stall()
    }

    /// Returns the members that this node cannot connect to because a certificate is refused, each
    /// with the reason.
    #[doc(hidden)]
    pub fn refusals(&self) -> BTreeMap<NodeId, String> {
        let leader = &self.inner.leader;
        leader.network.failures.refusals(leader.local(), &leader.network.endpoint)
    }

    /// Returns the members that have recently left a request of this node unanswered.
    #[doc(hidden)]
    pub fn silent_members(&self) -> Vec<NodeId> {
        let leader = &self.inner.leader;
        leader.network.failures.silent_members(leader.local())
    }
}
