//! The keys at each revision, the promises that clients have received, and the rules for both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use octopii_raft::{
    DiskStateMachine, KvCommand, KvEntry, KvQuery, KvResponse, KvStore, MachineError, StateView,
    StateWriter,
};
use octopii_testkit::{Machine, world};

pub(super) const LOCK: &str = "job";

#[derive(Default)]
pub(super) struct Record {
    states: BTreeMap<u64, State>,
    /// Renewed leases, each with the time until which it must last.
    pub(super) promises: Vec<(u64, Duration)>,
    /// Tokens that clients have received, each with the time until which its lease must last.
    pub(super) holders: Vec<(u64, Duration)>,
}

/// The store after a command.
struct State {
    /// Time at which the first node has applied the command.
    time: Duration,
    is_expiry: bool,
    entries: Vec<KvEntry>,
}

impl State {
    fn holder(&self) -> Option<&KvEntry> {
        self.entries.iter().find(|entry| entry.key.starts_with(b"locks/"))
    }

    fn waiters(&self) -> impl Iterator<Item = &KvEntry> {
        self.entries.iter().filter(|entry| entry.key.starts_with(b"lock-queue/"))
    }
}

impl Record {
    pub(super) fn is_empty(&self) -> bool {
        self.states.values().next_back().is_some_and(|state| state.entries.is_empty())
    }

    pub(super) fn check(&self) {
        for (lease, until) in &self.promises {
            let lasts =
                |state: &&State| state.entries.iter().any(|entry| entry.lease == Some(*lease));
            let end = self
                .states
                .values()
                .skip_while(|state| !lasts(state))
                .find(|state| !lasts(state))
                .unwrap();
            assert!(
                end.time >= *until,
                "lease {lease} has ended at {:?} instead of {until:?}",
                end.time
            );
        }
        let mut tokens = BTreeSet::new();
        for (token, until) in &self.holders {
            let holds =
                |state: &&State| state.holder().is_some_and(|holder| holder.modified == *token);
            assert!(
                tokens.insert(token) && holds(&&self.states[token]),
                "token {token} is not that of a holder"
            );
            let end = self
                .states
                .range(token..)
                .map(|(_, state)| state)
                .find(|state| !holds(state))
                .unwrap();
            assert!(
                !end.is_expiry || end.time >= *until,
                "the lock with token {token} has expired early"
            );
        }
        for (before, (revision, state)) in self.states.values().zip(self.states.iter().skip(1)) {
            let Some(first) = state.waiters().map(|waiter| waiter.created).min() else { continue };
            let holder = state
                .holder()
                .unwrap_or_else(|| panic!("a free lock has waiters at revision {revision}"));
            let was_first = before
                .waiters()
                .any(|waiter| waiter.lease == holder.lease && waiter.created < first);
            assert!(
                holder.modified < *revision || was_first,
                "a waiter is overtaken at revision {revision}"
            );
        }
    }
}

/// The key-value store. It records its keys after each command.
pub(super) struct RecordingStore {
    pub(super) machine: Machine,
    pub(super) record: Arc<Mutex<Record>>,
}

impl DiskStateMachine for RecordingStore {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        let reply = KvStore.apply(state, command)?;
        if self.machine.is_on() {
            self.machine.record(format_args!("revision {}", state.revision()), command);
            self.record.lock().unwrap().states.entry(state.revision()).or_insert_with(|| State {
                time: world::elapsed(),
                is_expiry: matches!(KvCommand::decode(command), Ok(KvCommand::ExpireLease { .. })),
                entries: entries(state),
            });
        }
        Ok(reply)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        KvStore.query(state, query)
    }
}

fn entries(state: &StateView) -> Vec<KvEntry> {
    let ask = |query: KvQuery| {
        KvResponse::decode(&KvStore.query(state, &query.encode()).unwrap()).unwrap()
    };
    let KvResponse::Entries { entries, .. } =
        ask(KvQuery::Range { start: Vec::new(), end: None, limit: u32::MAX })
    else {
        panic!("a range returns entries")
    };
    let entry = |(key, _)| match ask(KvQuery::Entry(key)) {
        KvResponse::Found(found) => found,
        other => panic!("{other:?}"),
    };
    entries.into_iter().flat_map(entry).collect()
}
