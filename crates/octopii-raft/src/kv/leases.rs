//! Leases in the map of the key-value store.
//!
//! A lease is stored under `l` and its id. Each of its keys has an entry directly behind it: `l`,
//! the id, `/` and the key.
//!
//! Only the leader reads a clock. It proposes the end of a lease as a command, which names the
//! renewal that has expired.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use crate::kv::message::{KeyRange, KvCommand};
use crate::protocol::wire;
use crate::state_machine::Rejected;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

const TTL: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(24 * 3600);

/// Maximum [`weight`] of the keys that one command removes or returns.
const MAX_WEIGHT: usize = 4 << 20;

/// Returns the approximate size of a key in the history, in bytes.
pub(super) fn weight(key: &[u8]) -> usize {
    key.len() + 16
}

/// Weight of what a transaction has read and removed.
#[derive(Default)]
pub(super) struct TransactionWeight(usize);

impl TransactionWeight {
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), Rejected> {
        if self.0 >= MAX_WEIGHT {
            return Err(Rejected::new("a transaction can read or remove at most 4 MiB: split it"));
        }
        self.0 += bytes;
        Ok(())
    }
}

/// A search of the leases costs about as much as reading this many bytes of values, at its start
/// and for each entry.
const SEARCH_COST: usize = 64 << 10;
const ENTRY_COST: usize = 1 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Lease {
    pub(super) id: u64,
    ttl: Duration,
    /// Revision of the latest renewal through the log. It identifies the timer.
    pub(super) renewed: u64,
    /// Weight of its keys. The end of the lease removes all of them in one command.
    pub(super) weight: usize,
}

impl Lease {
    pub(super) fn grant(state: &mut StateWriter<'_>, ttl: Duration) -> Result<(), Rejected> {
        Self::check_ttl(ttl)?;
        Self { id: state.revision(), ttl, renewed: state.revision(), weight: 0 }.renew(state)
    }

    pub(super) fn check_ttl(ttl: Duration) -> Result<(), Rejected> {
        if !TTL.contains(&ttl) {
            return Err(Rejected::new(
                "the time to live of a lease must be between 100 ms and 24 h",
            ));
        }
        Ok(())
    }

    pub(super) fn find(state: &StateView, id: u64) -> io::Result<Option<Self>> {
        state.get(&stored_key(id))?.map(|bytes| wire::decode(&bytes)).transpose()
    }

    pub(super) fn require(state: &StateView, id: u64) -> Result<Self, MachineError> {
        let ended = || Rejected::new(format_args!("lease {id} has ended: request a new one"));
        Ok(Self::find(state, id)?.ok_or_else(ended)?)
    }

    pub(super) fn renew(mut self, state: &mut StateWriter<'_>) -> Result<(), Rejected> {
        state.cancel_timer(self.renewed);
        self.renewed = state.revision();
        state.set_timer(
            self.ttl,
            &KvCommand::ExpireLease { lease: self.id, renewed: self.renewed }.encode(),
        );
        self.store(state)
    }

    /// Renews the lease with a time to live of at least `ttl`.
    pub(super) fn prolong(
        self,
        state: &mut StateWriter<'_>,
        ttl: Duration,
    ) -> Result<(), Rejected> {
        Self::check_ttl(ttl)?;
        Self { ttl: self.ttl.max(ttl), ..self }.renew(state)
    }

    pub(super) fn attach(
        mut self,
        state: &mut StateWriter<'_>,
        key: &[u8],
    ) -> Result<(), Rejected> {
        self.weight += weight(key);
        if self.weight > MAX_WEIGHT {
            return Err(Rejected::new(format_args!(
                "lease {} has reached its limit of 4 MiB of keys: use several leases",
                self.id
            )));
        }
        state.put(&attachment(self.id, key), Bytes::new())?;
        self.store(state)
    }

    pub(super) fn detach(
        mut self,
        state: &mut StateWriter<'_>,
        key: &[u8],
    ) -> Result<(), Rejected> {
        self.weight -= weight(key);
        state.delete(&attachment(self.id, key));
        self.store(state)
    }

    /// Returns the keys of the lease `id` within a range.
    pub(super) fn keys(
        state: &StateView,
        id: u64,
        within: &KeyRange,
    ) -> impl Iterator<Item = io::Result<Bytes>> + use<> {
        let all = KeyRange::prefix(attachment(id, &[]));
        let end = within.end.as_ref().map(|end| attachment(id, end)).or(all.end);
        let entries = state.range(&attachment(id, &within.start), end.as_deref());
        entries.map(move |entry| Ok(entry?.0.slice(all.start.len()..)))
    }

    /// Returns the lease of each key in a range that has one, unless that costs more than reading
    /// `bytes` of values.
    pub(super) fn by_key(
        state: &StateView,
        within: &KeyRange,
        bytes: usize,
    ) -> io::Result<Option<BTreeMap<Vec<u8>, u64>>> {
        let Some(bytes) = bytes.checked_sub(SEARCH_COST) else { return Ok(None) };
        let mut entries = state.keys(b"l", Some(b"m"));
        let mut leases = BTreeMap::new();
        for entry in entries.by_ref().take(bytes / ENTRY_COST) {
            let mut rest = entry?.slice(1..);
            let id = rest.try_get_u64()?;
            leases.extend(
                rest.strip_prefix(b"/")
                    .filter(|key| within.contains(key))
                    .map(|key| (key.to_vec(), id)),
            );
        }
        Ok(entries.next().is_none().then_some(leases))
    }

    /// Removes the lease, after its keys were removed.
    pub(super) fn remove(self, state: &mut StateWriter<'_>) {
        state.cancel_timer(self.renewed);
        state.delete(&stored_key(self.id));
    }

    fn store(&self, state: &mut StateWriter<'_>) -> Result<(), Rejected> {
        state.put(&stored_key(self.id), wire::encode(self))
    }
}

fn attachment(id: u64, key: &[u8]) -> Vec<u8> {
    [&stored_key(id), &b"/"[..], key].concat()
}

fn stored_key(id: u64) -> Vec<u8> {
    [&b"l"[..], &id.to_be_bytes()].concat()
}
