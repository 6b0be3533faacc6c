//! Record of the committed log, and of everything that the clients have seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use octopii_raft::{
    DiskStateMachine, KeyRange, KvCommand, KvReply, KvStore, MachineError, StateView, StateWriter,
};
use octopii_testkit::{Machine, world};

use super::linearizability::Access;

#[derive(Default)]
pub(super) struct History {
    /// Commands by revision, with the time at which the first node has applied each.
    pub(super) log: BTreeMap<u64, (KvCommand, Duration)>,
    /// The reply of each node to each command.
    pub(super) applied: Vec<(KvCommand, KvReply)>,
    pub(super) calls: Vec<Call>,
    /// Highest revision that a client has received.
    pub(super) acknowledged: u64,
    pub(super) register: Vec<Access>,
    /// The revisions that each machine has applied itself.
    revisions: BTreeMap<String, BTreeSet<u64>>,
    /// Machines that have been short of space.
    pub(super) short: BTreeSet<&'static str>,
    /// The revisions that such machines had applied before they were wiped.
    wiped_short: Vec<BTreeSet<u64>>,
}

impl History {
    /// Returns whether the history of `node` can begin at the revision `first`, because of a
    /// snapshot without history. A machine that is short of space gets such a snapshot, and passes
    /// its short history on. `latest` is the current revision.
    pub(super) fn has_lean_snapshot(&self, node: &str, first: u64, latest: u64) -> bool {
        let has_resumed = |applied: &BTreeSet<u64>| {
            !applied.contains(&(first - 1)) && (applied.contains(&first) || first == latest + 1)
        };
        let none = BTreeSet::new();
        let applied_by = |name: &str| self.revisions.get(name).unwrap_or(&none);
        let mut short = self.short.iter().map(|name| applied_by(name)).chain(&self.wiped_short);
        !applied_by(node).contains(&(first - 1)) && short.any(has_resumed)
    }

    /// Records that a machine has lost its disk.
    pub(super) fn wipe(&mut self, name: &str) {
        let applied = self.revisions.remove(name).unwrap_or_default();
        if self.short.contains(name) {
            self.wiped_short.push(applied);
        }
    }
}

/// A request with its reply.
#[derive(Debug)]
pub(super) struct Call {
    /// Machine of the client, and of the node that has answered.
    pub(super) node: String,
    pub(super) request: Request,
    /// Highest revision that any client had received before the request.
    pub(super) after: u64,
    pub(super) reply: KvReply,
}

#[derive(Debug, Clone)]
pub(super) enum Request {
    Command(KvCommand),
    Get(Vec<u8>),
    List(KeyRange),
    Watch(KeyRange, u64),
}

/// The key-value store. It records each command that it applies.
pub(super) struct RecordingStore {
    pub(super) machine: Machine,
    pub(super) history: Arc<Mutex<History>>,
}

impl DiskStateMachine for RecordingStore {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        let reply = KvStore.apply(state, command)?;
        if self.machine.is_on() {
            self.machine.record(format_args!("revision {}", state.revision()), command);
            let (mut history, command) =
                (self.history.lock().unwrap(), KvCommand::decode(command).unwrap());
            history.log.entry(state.revision()).or_insert((command.clone(), world::elapsed()));
            history
                .revisions
                .entry(self.machine.name().to_owned())
                .or_default()
                .insert(state.revision());
            history.applied.push((command, KvReply::decode(&reply).unwrap()));
        }
        Ok(reply)
    }

    fn needs_space(&self, command: &[u8]) -> bool {
        KvStore.needs_space(command)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        KvStore.query(state, query)
    }
}
