//! A second, simple implementation of the store. It replays the committed log and predicts every
//! reply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use octopii_raft::{
    Condition, KeyRange, KvChange, KvCommand, KvEntry, KvEvent, KvReply, KvResponse, KvTransaction,
    Operation,
};

use super::history::{Call, History, Request};

/// The store at one revision.
#[derive(Clone, Default)]
struct Model {
    revision: u64,
    keys: BTreeMap<Vec<u8>, KvEntry>,
    /// Time to live of each lease, and the revision of its latest renewal.
    leases: BTreeMap<u64, (Duration, u64)>,
    /// Effects of the command at this revision.
    events: Vec<KvEvent>,
    response: Option<KvResponse>,
}

pub(super) fn check(history: &History) {
    let (mut states, mut seen) = (BTreeMap::from([(1, Model::default())]), BTreeSet::new());
    for (&revision, (command, _)) in &history.log {
        let is_unique = matches!(command, KvCommand::Put { .. } | KvCommand::Transaction(_));
        assert!(
            seen.insert(command.encode()) || !is_unique,
            "revision {revision} repeats a command"
        );
        let before = states.get(&(revision - 1)).expect("revisions have no gaps");
        let mut model = Model { revision, events: Vec::new(), ..before.clone() };
        model.response = Some(model.apply(command.clone(), history));
        states.insert(revision, model);
    }
    let check_command = |command, KvReply { revision, response }: &KvReply| {
        assert_eq!(command, &history.log[revision].0, "two commands have revision {revision}");
        assert_eq!(
            Some(response),
            states[revision].response.as_ref(),
            "wrong reply at revision {revision}"
        );
    };
    history.applied.iter().for_each(|(command, reply)| check_command(command, reply));
    for call @ Call { node, request, after, reply } in &history.calls {
        let check_read = |keys: &KeyRange| {
            assert!(reply.revision >= *after, "stale read: {call:?}");
            let found =
                states[&reply.revision].keys.values().filter(|entry| keys.contains(&entry.key));
            assert_eq!(
                reply.response,
                KvResponse::Found(found.cloned().collect()),
                "wrong read: {request:?}"
            );
        };
        match (request, &reply.response) {
            (Request::Command(command), _) => {
                assert!(reply.revision > *after, "a revision went back: {call:?}");
                check_command(command, reply);
            }
            (Request::Get(key), _) => check_read(&KeyRange::key(key)),
            (Request::List(keys), _) => check_read(keys),
            (Request::Watch(keys, from), KvResponse::Changes { changes, next }) => {
                let expected: Vec<_> =
                    states.range(from..next).filter_map(|(_, model)| model.change(keys)).collect();
                assert_eq!(*changes, expected, "wrong changes from {from} to {next}");
            }
            // The history of the nodes has room for more revisions than this.
            (Request::Watch(_, from), KvResponse::Compacted { first })
                if from < first && first + 20 < reply.revision => {}
            (Request::Watch(_, from), KvResponse::Compacted { first })
                if from < first && history.has_lean_snapshot(node, *first, reply.revision) => {}
            (Request::Watch(..), _) => panic!("wrong reply to a watch: {call:?}"),
        }
    }
}

impl Model {
    fn apply(&mut self, command: KvCommand, history: &History) -> KvResponse {
        match command {
            KvCommand::Put { key, value } => {
                return KvResponse::Previous(self.put(key, value, None));
            }
            KvCommand::Transaction(transaction) => return self.commit(transaction),
            KvCommand::GrantLease(ttl) => {
                self.leases.insert(self.revision, (ttl, self.revision));
            }
            KvCommand::RenewLease(lease) => {
                self.leases.get_mut(&lease).expect("an ended lease was renewed").1 = self.revision;
            }
            KvCommand::RevokeLease(lease) => self.end(lease),
            KvCommand::ExpireLease { lease, renewed } => {
                if let Some((ttl, _)) =
                    self.leases.get(&lease).filter(|(_, latest)| *latest == renewed)
                {
                    let age = history.log[&self.revision].1 - history.log[&renewed].1;
                    assert!(
                        age >= *ttl,
                        "lease {lease} has expired after {age:?} instead of {ttl:?}"
                    );
                    self.end(lease);
                }
            }
            other => panic!("no client sends {other:?}"),
        }
        KvResponse::Done
    }

    fn commit(
        &mut self,
        KvTransaction { conditions, then, otherwise }: KvTransaction,
    ) -> KvResponse {
        let succeeded = conditions.iter().all(|condition| match condition {
            Condition::Revision { key, revision: 0 } => !self.keys.contains_key(key),
            Condition::Revision { key, revision } => {
                self.keys.get(key).is_some_and(|entry| entry.modified == *revision)
            }
            Condition::Value { key, value } => {
                self.keys.get(key).is_some_and(|entry| entry.value == *value)
            }
        });
        let mut entries = Vec::new();
        for operation in if succeeded { then } else { otherwise } {
            match operation {
                Operation::Put { key, value, lease } => drop(self.put(key, value, lease)),
                Operation::Delete(keys) => self.remove(|entry| keys.contains(&entry.key)),
                Operation::Get(key) => entries.push(self.keys.get(&key).cloned()),
            }
        }
        let deleted = self.events.iter().filter(|event| event.value.is_none()).count() as u64;
        KvResponse::Committed { succeeded, deleted, entries }
    }

    fn put(&mut self, key: Vec<u8>, value: Vec<u8>, lease: Option<u64>) -> Option<Vec<u8>> {
        assert!(
            lease.is_none_or(|lease| self.leases.contains_key(&lease)),
            "a key has an ended lease"
        );
        self.events.push(KvEvent { key: key.clone(), value: Some(value.clone()) });
        let created = self.keys.get(&key).map_or(self.revision, |entry| entry.created);
        let previous = self
            .keys
            .insert(key.clone(), KvEntry { key, value, created, modified: self.revision, lease });
        previous.map(|entry| entry.value)
    }

    fn remove(&mut self, is_selected: impl Fn(&KvEntry) -> bool) {
        let removed = self.keys.extract_if(.., |_, entry| is_selected(entry));
        self.events.extend(removed.map(|(key, _)| KvEvent { key, value: None }));
    }

    fn end(&mut self, lease: u64) {
        self.leases.remove(&lease);
        self.remove(|entry| entry.lease == Some(lease));
    }

    fn change(&self, keys: &KeyRange) -> Option<KvChange> {
        let events: Vec<_> =
            self.events.iter().filter(|event| keys.contains(&event.key)).cloned().collect();
        (!events.is_empty()).then_some(KvChange { revision: self.revision, events })
    }
}
