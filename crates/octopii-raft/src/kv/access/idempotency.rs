//! The table of idempotency keys. It is separate from the sessions, so it never evicts one.
//!
//! | key in the map | value |
//! |---|---|
//! | `hi`, token, key | the hash of the command, and its reply |
//! | `hq`, revision | token, key and weight of the entry from this revision |
//! | `hs` | the [`IdempotencyTable`] |
//! | `hw`, token | the weight of its entries |
//!
//! A timer removes the entries that existed when it was set. No member reads a clock for this, so
//! an entry never ends early.
//!
//! A full table refuses new keys, because an evicted key would turn a retry into a second write.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::message::{AccessCommand, Idempotency, TokenRefusal};
use crate::protocol::wire;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

/// Shortest lifetime of an entry.
pub(crate) const LIFETIME: Duration = Duration::from_secs(300);

/// Weight at which the table refuses new entries, for all tokens and for one. It is about their
/// size in bytes.
const MAX_WEIGHT: u64 = 1 << 30;
pub(crate) const MAX_TOKEN_WEIGHT: u64 = MAX_WEIGHT / 4;

/// Weight of an entry without its reply.
const OVERHEAD: u64 = 100;

/// Maximum number of entries that one command removes. All other commands wait for it.
pub(crate) const BATCH: usize = 1024;

#[derive(Default, Serialize, Deserialize)]
struct IdempotencyTable {
    weight: u64,
    /// Revision of the latest timer.
    timer: u64,
    /// Revision at which the search for old entries begins, behind the removed ones.
    first: u64,
}

/// Returns the reply to an earlier copy of the command, or `None` if the table has room for the
/// first one.
pub(crate) fn find(
    state: &StateView,
    token: u64,
    mark: Idempotency,
) -> io::Result<Option<Result<Bytes, TokenRefusal>>> {
    if let Some(stored) = state.get(&entry_key(token, mark.key))? {
        let reply = stored.strip_prefix(&mark.command[..]).map(|reply| stored.slice_ref(reply));
        return Ok(Some(reply.ok_or(TokenRefusal::KeyReused)));
    }
    let is_full =
        table(state)?.weight >= MAX_WEIGHT || token_weight(state, token)? >= MAX_TOKEN_WEIGHT;
    Ok(is_full.then_some(Err(TokenRefusal::TableFull)))
}

/// Records the reply to the current command.
pub(crate) fn record(
    state: &mut StateWriter<'_>,
    token: u64,
    mark: Idempotency,
    reply: &[u8],
) -> Result<(), MachineError> {
    let weight = OVERHEAD + reply.len() as u64;
    let mut table = table(state)?;
    state.put(&entry_key(token, mark.key), [&mark.command, reply].concat())?;
    state.put(&queue_key(state.revision()), wire::encode(&(token, mark.key, weight)))?;
    set_token_weight(state, token, token_weight(state, token)? + weight)?;
    table.weight += weight;
    store(state, table)
}

/// Removes entries up to the revision `until`, unless this timer has expired before.
pub(crate) fn forget(
    state: &mut StateWriter<'_>,
    timer: u64,
    until: u64,
) -> Result<(), MachineError> {
    let mut table = table(state)?;
    if table.timer != timer {
        return Ok(());
    }
    state.cancel_timer(timer);
    let mut old = state.range(&queue_key(table.first), Some(&queue_key(until + 1)));
    for entry in old.by_ref().take(BATCH) {
        let (queued, entry) = entry?;
        let (token, key, weight): (u64, [u8; 16], u64) = wire::decode(&entry)?;
        state.delete(&queued);
        state.delete(&entry_key(token, key));
        state.count_deleted(weight as usize);
        set_token_weight(state, token, token_weight(state, token)? - weight)?;
        table.weight -= weight;
        table.first = queued.slice(2..).try_get_u64().map_err(io::Error::from)? + 1;
    }
    if old.next().is_some() {
        set_timer(state, &mut table, Duration::ZERO, until);
    }
    store(state, table)
}

/// Starts the timer if the table has entries, but no timer.
pub(crate) fn start_timer(state: &mut StateWriter<'_>) -> Result<(), MachineError> {
    store(state, table(state)?)
}

fn store(state: &mut StateWriter<'_>, mut table: IdempotencyTable) -> Result<(), MachineError> {
    let revision = state.revision();
    // A revision has only one timer.
    if table.weight > 0 && !state.has_timer(table.timer)? && !state.has_timer(revision)? {
        set_timer(state, &mut table, LIFETIME, revision);
    }
    Ok(state.put(b"hs", wire::encode(&table))?)
}

fn set_timer(
    state: &mut StateWriter<'_>,
    table: &mut IdempotencyTable,
    delay: Duration,
    until: u64,
) {
    table.timer = state.revision();
    state.set_timer(delay, &AccessCommand::Forget { timer: table.timer, until }.encode());
}

fn table(state: &StateView) -> io::Result<IdempotencyTable> {
    state.get(b"hs")?.map_or_else(|| Ok(IdempotencyTable::default()), |bytes| wire::decode(&bytes))
}

fn token_weight(state: &StateView, token: u64) -> io::Result<u64> {
    Ok(state.get(&weight_key(token))?.map_or(Ok(0), |mut weight| weight.try_get_u64_le())?)
}

fn set_token_weight(
    state: &mut StateWriter<'_>,
    token: u64,
    weight: u64,
) -> Result<(), MachineError> {
    match weight {
        0 => state.delete(&weight_key(token)),
        _ => state.put(&weight_key(token), weight.to_le_bytes().to_vec())?,
    }
    Ok(())
}

fn entry_key(token: u64, key: [u8; 16]) -> Vec<u8> {
    [&b"hi"[..], &token.to_be_bytes(), &key].concat()
}

fn queue_key(revision: u64) -> Vec<u8> {
    [&b"hq"[..], &revision.to_be_bytes()].concat()
}

fn weight_key(token: u64) -> Vec<u8> {
    [&b"hw"[..], &token.to_be_bytes()].concat()
}
