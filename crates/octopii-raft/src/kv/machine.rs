//! Applies the commands of the key-value store and answers its queries.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use bytes::Bytes;
use octopii_transport::NodeId;

use crate::kv::access::message::{ACCESS, AccessCommand};
use crate::kv::access::owners;
use crate::kv::command::{LockCommand, StoreCommand};
use crate::kv::leases::{Lease, TransactionWeight, weight};
use crate::kv::message::{
    KeyRange, KvCommand, KvQuery, KvReply, KvResponse, KvTransaction, Operation, PAGE_END,
};
use crate::kv::releases::{self, Change};
use crate::kv::rights::guard;
use crate::kv::{keys, locks};
use crate::old_data;
use crate::protocol::{version, wire};
use crate::snapshot::header::FIRST_REVISION;
use crate::state_machine::Rejected;
use crate::store::Entries;
use crate::store::disk_machine::{DiskStateMachine, MachineError, Objection};
use crate::store::state::{StateView, StateWriter};

/// Number of keys that a command changes in about a millisecond.
const FEW_KEYS: usize = 128;

/// Start of the most frequent command: a transaction that has no conditions and runs one put.
const ONE_PUT: [u8; 4] = [3, 0, 1, 0];

/// A sorted key-value store on disk. It applies [`KvCommand`]s, answers [`KvQuery`]s and returns
/// [`KvReply`]s.
#[derive(Debug, Clone, Copy, Default)]
pub struct KvStore;

impl KvStore {
    /// Maximum length of a key in bytes.
    pub const KEY_LIMIT: usize = keys::KEY_LIMIT;
}

impl DiskStateMachine for KvStore {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        let reply = apply(state, StoreCommand::decode(command, state.cluster_version)?);
        reply.inspect_err(|error| record_damage(state, error))
    }

    fn validate(&self, command: &[u8]) -> Result<(), Rejected> {
        StoreCommand::decode(command, version::LATEST).map(drop)
    }

    fn needs_space(&self, command: &[u8]) -> bool {
        let command = match StoreCommand::decode(command, version::LATEST) {
            Ok(StoreCommand::Public(command)) => command,
            Ok(StoreCommand::Lock(command)) => {
                return matches!(command, LockCommand::Acquire { .. });
            }
            Ok(StoreCommand::Access(AccessCommand::ForToken { command, idempotency, .. })) => {
                // The table of keys stores the reply. Without values, it is a few bytes, so
                // deletions still pass.
                let stores_values = idempotency.is_some() && returns_values(&command);
                return stores_values || self.is_reserved(&command) || self.needs_space(&command);
            }
            Ok(StoreCommand::Access(AccessCommand::Release(_, change))) => {
                return matches!(change, Change::Begin { .. } | Change::Publish { .. });
            }
            Ok(StoreCommand::Access(command)) => {
                return matches!(command, AccessCommand::Create { .. });
            }
            Ok(StoreCommand::ForNode(_, command)) => {
                return self.is_reserved(command) || self.needs_space(command);
            }
            Err(_) => return true,
        };
        match command {
            KvCommand::Put { .. } | KvCommand::GrantLease(_) => true,
            KvCommand::CompareAndSet { value, .. } => value.is_some(),
            KvCommand::Transaction(KvTransaction { then, otherwise, .. }) => {
                then.iter().chain(&otherwise).any(|step| matches!(step, Operation::Put { .. }))
            }
            KvCommand::Delete { .. }
            | KvCommand::RenewLease(_)
            | KvCommand::RevokeLease(_)
            | KvCommand::ExpireLease { .. } => false,
        }
    }

    fn is_slow(&self, state: &StateView, command: &[u8]) -> bool {
        if command.starts_with(&ONE_PUT) {
            return false;
        }
        match public_command(command) {
            Some(KvCommand::Transaction(KvTransaction { conditions, then, otherwise })) => {
                conditions.len() + then.len() + otherwise.len() > FEW_KEYS
                    || then.iter().chain(&otherwise).any(Operation::removes_range)
            }
            Some(KvCommand::RevokeLease(lease)) => {
                matches!(Lease::find(state, lease), Ok(Some(lease)) if lease.weight > FEW_KEYS * weight(&[]))
            }
            // Expiries come in batches, and no client waits for them.
            other => matches!(other, Some(KvCommand::ExpireLease { .. })),
        }
    }

    fn drop_ended_timers(
        &self,
        state: &StateView,
        command: &[u8],
        timers: &mut BTreeSet<u64>,
    ) -> io::Result<()> {
        if let Some(KvCommand::RevokeLease(lease) | KvCommand::ExpireLease { lease, .. }) =
            public_command(command)
            && let Some(lease) = Lease::find(state, lease)?
        {
            timers.remove(&lease.renewed);
        }
        Ok(())
    }

    fn check_voters(
        &self,
        state: &StateView,
        members: &BTreeMap<NodeId, u64>,
        voters: &BTreeSet<NodeId>,
        removed: Option<NodeId>,
    ) -> io::Result<Option<Objection>> {
        releases::check_voters(state, members, voters, removed)
    }

    fn after_restore(&self, state: &mut StateWriter<'_>) -> Result<(), MachineError> {
        releases::halt_rollouts(state)
    }

    fn is_store(&self) -> bool {
        true
    }

    fn is_reserved(&self, command: &[u8]) -> bool {
        command.starts_with(ACCESS)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        answer(state, query).inspect_err(|error| record_damage(state, error))
    }

    fn import<'a>(&self, snapshot: &'a mut (dyn Read + Send)) -> io::Result<Entries<'a>> {
        let entries = old_data::read_store_in_memory(snapshot)?.map(|entry| {
            let (key, value) = entry?;
            let value = keys::stored_value(FIRST_REVISION, FIRST_REVISION, None, &value);
            Ok((keys::stored_key(&key).into(), value))
        });
        Ok(Box::new(entries))
    }
}

/// Malformed requests are rejected, so content that does not decode is damaged.
fn record_damage(state: &StateView, error: &MachineError) {
    if let MachineError::Io(error) = error {
        state.record_failure(error);
    }
}

fn answer(state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
    if let Some(keys) = query.strip_prefix(PAGE_END) {
        let end = keys::page_end(state, &wire::decode(keys).map_err(Rejected::new)?)?;
        return Ok(
            KvReply { revision: state.revision(), response: KvResponse::Value(end) }.encode()
        );
    }
    let response = match KvQuery::decode(query).map_err(Rejected::new)? {
        KvQuery::Get { key } => KvResponse::Value(keys::get(state, &key)?.map(|entry| entry.value)),
        KvQuery::Entry(key) => KvResponse::Found(keys::get(state, &key)?.into_iter().collect()),
        KvQuery::Range { start, end, limit } => {
            let mut rest = keys::range(state, &KeyRange { start, end });
            let page = keys::page(rest.by_ref().take(limit as usize))?;
            let entries = page.into_iter().map(|entry| (entry.key, entry.value)).collect();
            KvResponse::Entries { entries, more: rest.next().is_some() }
        }
        KvQuery::Revision => KvResponse::Done,
    };
    Ok(KvReply { revision: state.revision(), response }.encode())
}

/// Decodes a [`KvCommand`], also if it is for a token or a limited certificate.
fn public_command(command: &[u8]) -> Option<KvCommand> {
    match StoreCommand::decode(command, version::LATEST).ok()? {
        StoreCommand::Public(command) => Some(command),
        StoreCommand::Access(AccessCommand::ForToken { command, .. }) => {
            KvCommand::decode(&command).ok()
        }
        StoreCommand::ForNode(_, command) => KvCommand::decode(command).ok(),
        _ => None,
    }
}

fn returns_values(command: &[u8]) -> bool {
    let Ok(KvCommand::Transaction(steps)) = KvCommand::decode(command) else { return false };
    steps.then.iter().chain(&steps.otherwise).any(|step| matches!(step, Operation::Get(_)))
}

fn apply(state: &mut StateWriter<'_>, command: StoreCommand<'_>) -> Result<Bytes, MachineError> {
    let command = match command {
        StoreCommand::Public(command) => command,
        StoreCommand::Access(command) => return guard::apply(state, command, apply),
        StoreCommand::ForNode(owner, command) => {
            return guard::apply_for_node(state, owner, command, apply);
        }
        StoreCommand::Lock(command) => return locks::apply(state, command),
    };
    let response = match command {
        KvCommand::Put { key, value } => {
            KvResponse::Previous(keys::replace(state, &key, Some(&value))?)
        }
        KvCommand::Delete { key } => KvResponse::Previous(keys::replace(state, &key, None)?),
        KvCommand::CompareAndSet { key, expected, value } => {
            let previous = keys::get(state, &key)?.map(|entry| entry.value);
            let swapped = previous == expected;
            if swapped {
                keys::set(state, &key, value.as_deref(), None)?;
            }
            KvResponse::Swapped { swapped, previous }
        }
        KvCommand::Transaction(transaction) => commit(state, transaction)?,
        KvCommand::GrantLease(ttl) => Lease::grant(state, ttl).map(|()| KvResponse::Done)?,
        KvCommand::RenewLease(id) => {
            Lease::require(state, id)?.renew(state).map(|()| KvResponse::Done)?
        }
        KvCommand::RevokeLease(id) => {
            releases::refuse_revocation(state, id)?;
            end_lease(Lease::find(state, id)?, state)?
        }
        KvCommand::ExpireLease { lease, renewed } => {
            end_lease(Lease::find(state, lease)?.filter(|lease| lease.renewed == renewed), state)?
        }
    };
    locks::hand_over(state)?;
    Ok(KvReply { revision: state.revision(), response }.encode())
}

fn commit(
    state: &mut StateWriter<'_>,
    transaction: KvTransaction,
) -> Result<KvResponse, MachineError> {
    transaction.check_size()?;
    let KvTransaction { conditions, then, otherwise } = transaction;
    let succeeded = keys::all_hold(state, &conditions)?;
    let mut deleted = 0;
    let mut entries = Vec::new();
    let mut total = TransactionWeight::default();
    for operation in if succeeded { then } else { otherwise } {
        match operation {
            Operation::Put { key, value, lease } => keys::set(state, &key, Some(&value), lease)?,
            Operation::Delete(range) => deleted += keys::remove(state, &range, &mut total)?,
            Operation::Get(key) => {
                let entry = keys::get(state, &key)?;
                total.add(weight(&key) + entry.as_ref().map_or(0, |entry| entry.value.len()))?;
                entries.push(entry);
            }
        }
    }
    Ok(KvResponse::Committed { succeeded, deleted, entries })
}

fn end_lease(
    lease: Option<Lease>,
    state: &mut StateWriter<'_>,
) -> Result<KvResponse, MachineError> {
    if let Some(lease) = lease {
        for key in Lease::keys(state, lease.id, &KeyRange::prefix("")) {
            keys::remove_leased(state, &key?, lease.id)?;
        }
        let id = lease.id;
        lease.remove(state);
        owners::remove(state, id)?;
        releases::end_lease(state, id)?;
    }
    Ok(KvResponse::Done)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::state::KeyNamespace;
    use crate::store::{StoreChanges, StoreKey, StoreView};

    struct UnreadableValues(StoreChanges);

    impl StoreView for UnreadableValues {
        fn get(&self, _: &[u8]) -> io::Result<Option<Bytes>> {
            Err(io::Error::other("a value was read"))
        }

        fn range(&self, _: StoreKey, _: StoreKey) -> Entries<'static> {
            Box::new(std::iter::once(Err(io::Error::other("a value was read"))))
        }

        fn keys(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
            StoreView::range(&self.0, start, end)
        }
    }

    /// The values can be gigabytes, and all other commands would wait for them.
    #[test]
    fn range_with_too_many_keys_is_rejected_without_reading_its_values() {
        let key = |n: u32| {
            KeyNamespace::Application.key(&keys::stored_key(format!("{n:060000}").as_bytes()))
        };
        let stored = UnreadableValues((0..71).map(|n| (key(n), Some(Bytes::new()))).collect());
        let then = vec![Operation::Delete(KeyRange::prefix(""))];
        let command =
            KvCommand::Transaction(KvTransaction { then, ..KvTransaction::default() }).encode();
        let mut state = StateView::new(Arc::new(stored), 1);
        let error =
            state.apply(&KvStore, 2, version::LATEST, &command, &mut Vec::new()).unwrap_err();
        assert!(error.to_string().contains("at most 4 MiB"), "{error}");
    }

    #[test]
    fn commands_for_many_keys_are_slow() {
        let mut state = StateView::new(Arc::new(StoreChanges::new()), 1);
        let puts = |count: u16, lease| {
            let put =
                |n: u16| Operation::Put { key: n.to_be_bytes().into(), value: Vec::new(), lease };
            KvCommand::Transaction(KvTransaction {
                then: (0..count).map(put).collect(),
                ..Default::default()
            })
        };
        let grant = KvCommand::GrantLease(std::time::Duration::from_secs(1));
        for (revision, command) in
            (2..).zip([grant.clone(), grant, puts(200, Some(2)), puts(1, Some(3))])
        {
            state
                .apply(&KvStore, revision, version::LATEST, &command.encode(), &mut Vec::new())
                .unwrap();
        }
        let commands =
            [puts(200, None), puts(1, None), KvCommand::RevokeLease(2), KvCommand::RevokeLease(3)];
        assert_eq!(
            commands.map(|command| KvStore.is_slow(&state, &command.encode())),
            [true, false, true, false]
        );
        assert!(puts(1, None).encode().starts_with(&ONE_PUT));
    }

    /// Reads a key and a range, and turns their errors into an answer or a rejection.
    struct ErrorHidingMachine;

    impl DiskStateMachine for ErrorHidingMachine {
        fn apply(
            &self,
            state: &mut StateWriter<'_>,
            command: &[u8],
        ) -> Result<Bytes, MachineError> {
            self.query(state, command)
        }

        fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
            match query {
                b"get" => Ok(state.get(b"key").map_err(Rejected::new)?.unwrap_or_default()),
                b"count" => Ok(state.range(b"", None).count().to_string().into()),
                _ => Ok(Bytes::new()),
            }
        }
    }

    /// The other members can read their stores, so this one would diverge.
    #[test]
    fn error_of_the_store_is_never_a_rejection() {
        let apply = |state: &mut StateView, machine: &dyn DiskStateMachine, command: &[u8]| {
            state.apply(machine, 2, version::LATEST, command, &mut Vec::new())
        };
        let mut state = StateView::new(Arc::new(UnreadableValues(StoreChanges::new())), 1);
        for request in [&b"get"[..], b"count"] {
            assert!(matches!(state.query(&ErrorHidingMachine, request), Err(MachineError::Io(_))));
            assert!(matches!(
                apply(&mut state, &ErrorHidingMachine, request),
                Err(MachineError::Io(_))
            ));
            assert!(state.has_failed());
            assert!(apply(&mut state, &ErrorHidingMachine, b"nothing").is_ok());
        }
        let truncated = StoreChanges::unit(
            KeyNamespace::Application.key(&keys::stored_key(b"k")),
            Some("x".into()),
        );
        let mut state = StateView::new(Arc::new(truncated), 1);
        let (delete, get) =
            (KvCommand::Delete { key: "k".into() }, KvQuery::Get { key: "k".into() });
        assert!(matches!(state.query(&KvStore, &get.encode()), Err(MachineError::Io(_))));
        assert!(matches!(apply(&mut state, &KvStore, &delete.encode()), Err(MachineError::Io(_))));
    }
}
