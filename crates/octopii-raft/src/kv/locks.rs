//! Queues of locks.
//!
//! A lock is the key `locks/NAME` with a lease. A waiter is the key `lock-queue/NAME/REVISION` with
//! a lease, so it leaves the queue when that ends. A command that removes the key of a lock also
//! sets it for the first waiter, with the value of the waiter's key.
//!
//! While a lock can have waiters, the map contains `q` and its name. The value is the revision at
//! which the search for waiters begins, behind the removed ones.
//!
//! A waiter's lease lasts at most 10 s, and grows when it has the lock.

use std::io;

use bytes::{Buf, Bytes};

use crate::kv::command::{LockCommand, LockLease, LockReply, LockState};
use crate::kv::keys;
use crate::kv::leases::Lease;
use crate::kv::message::{KeyRange, KvEntry};
use crate::protocol::version::SEVENTH;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

const LOCKS: &[u8] = b"locks/";

pub(super) fn apply(
    state: &mut StateWriter<'_>,
    command: LockCommand,
) -> Result<Bytes, MachineError> {
    let revision = state.revision();
    let (lease, outcome) = match command {
        LockCommand::Acquire { name, lease: LockLease::Existing(id), waits, value } => {
            match Lease::find(state, id)? {
                Some(_) => (id, acquire(state, name.as_bytes(), id, waits, &value)?),
                None => (id, LockState::LeaseEnded),
            }
        }
        LockCommand::Acquire { name, lease: LockLease::New(ttl), waits, value } => {
            Lease::check_ttl(ttl)?;
            if waits || keys::get(state, &lock_key(name.as_bytes()))?.is_none() {
                Lease::grant(state, ttl.min(LockLease::FIRST_TTL))?;
            }
            (revision, acquire(state, name.as_bytes(), revision, waits, &value)?)
        }
        LockCommand::Leave { name, lease } => (lease, leave(state, name.as_bytes(), lease)?),
        LockCommand::Prolong { name, lease, ttl } => {
            let outcome = leave(state, name.as_bytes(), lease)?;
            if matches!(outcome, LockState::Held { .. }) {
                Lease::require(state, lease)?.prolong(state, ttl)?;
            }
            (lease, outcome)
        }
    };
    Ok(LockReply { revision, lease, state: outcome }.encode())
}

/// Gives each lock that the current command has freed to its first waiter.
pub(super) fn hand_over(state: &mut StateWriter<'_>) -> Result<(), MachineError> {
    let names: Vec<_> =
        keys::removed(state).filter_map(|key| Some(key.strip_prefix(LOCKS)?.to_vec())).collect();
    for name in names {
        // A transaction can set the key again.
        if let Some(waiters) = waiters(state, &name)?
            && keys::get(state, &lock_key(&name))?.is_none()
        {
            let Some(KvEntry { key, value, lease, .. }) = first_waiter(state, &waiters)? else {
                state.delete(&queue_key(&name));
                continue;
            };
            let place =
                String::from_utf8_lossy(&key[key.len() - DIGITS..]).parse().unwrap_or(0_u64);
            state.put(&queue_key(&name), place.to_le_bytes().to_vec())?;
            // The waiter watches only its own key. The order keeps the weight of the lease within
            // its limit.
            keys::set(state, &key, Some(LockState::GRANTED), None)?;
            keys::set(state, &key, None, None)?;
            // Anyone can put a value into a waiter's key. Members of 0.1.6 ignore it.
            let is_carried =
                state.cluster_version >= SEVENTH && value.len() <= LockCommand::VALUE_LIMIT;
            let value: &[u8] = if is_carried { &value } else { &[] };
            keys::set(state, &lock_key(&name), Some(value), lease)?;
        }
    }
    Ok(())
}

fn acquire(
    state: &mut StateWriter<'_>,
    name: &[u8],
    lease: u64,
    waits: bool,
    value: &[u8],
) -> Result<LockState, MachineError> {
    let revision = state.revision();
    match keys::get(state, &lock_key(name))? {
        None => {
            keys::set(state, &lock_key(name), Some(value), Some(lease))?;
            return Ok(LockState::Held { token: revision });
        }
        Some(lock) if lock.lease == Some(lease) => {
            return Ok(LockState::Held { token: lock.modified });
        }
        Some(_) if !waits => return Ok(LockState::Taken),
        Some(_) => {}
    }
    if let Some(key) = find_waiter(state, name, lease)? {
        return Ok(LockState::Waiting { key });
    }
    let key = waiter_key(name, revision);
    keys::set(state, &key, Some(value), Some(lease))?;
    if waiters(state, name)?.is_none() {
        state.put(&queue_key(name), revision.to_le_bytes().to_vec())?;
    }
    Ok(LockState::Waiting { key })
}

fn leave(state: &mut StateWriter<'_>, name: &[u8], lease: u64) -> Result<LockState, MachineError> {
    if let Some(key) = find_waiter(state, name, lease)? {
        keys::set(state, &key, None, None)?;
    }
    let held = keys::get(state, &lock_key(name))?.filter(|lock| lock.lease == Some(lease));
    Ok(held.map_or(LockState::Taken, |lock| LockState::Held { token: lock.modified }))
}

/// Returns the range of the waiters, if the lock has a queue. The waiters of other locks in it have
/// longer keys.
fn waiters(state: &StateView, name: &[u8]) -> io::Result<Option<KeyRange>> {
    let Some(mut first) = state.get(&queue_key(name))? else { return Ok(None) };
    let start = waiter_key(name, first.try_get_u64_le()?);
    let end = waiter_key(name, state.revision());
    Ok(Some(KeyRange { start, end: Some(end) }))
}

/// Returns the entry of the first waiter. It has a lease.
fn first_waiter(state: &StateView, waiters: &KeyRange) -> io::Result<Option<KvEntry>> {
    for entry in keys::range(state, waiters) {
        let entry = entry?;
        if entry.lease.is_some() && entry.key.len() == waiters.start.len() {
            return Ok(Some(entry));
        }
    }
    Ok(None)
}

/// Returns the key with which `lease` waits.
fn find_waiter(state: &StateView, name: &[u8], lease: u64) -> io::Result<Option<Vec<u8>>> {
    let Some(waiters) = waiters(state, name)? else { return Ok(None) };
    let mut keys = Lease::keys(state, lease, &waiters);
    let key = keys.find(|key| key.as_ref().map_or(true, |key| key.len() == waiters.start.len()));
    Ok(key.transpose()?.map(|key| key.to_vec()))
}

/// Length of the revision in the key of a waiter.
const DIGITS: usize = 20;

fn waiter_key(name: &[u8], revision: u64) -> Vec<u8> {
    [b"lock-queue/", name, format!("/{revision:0DIGITS$}").as_bytes()].concat()
}

/// Returns the key of the lock for which the key `waiter` waits.
pub(super) fn lock_of(waiter: &[u8]) -> Option<Vec<u8>> {
    let (name, place) = waiter.strip_prefix(b"lock-queue/")?.split_last_chunk::<DIGITS>()?;
    if !place.iter().all(u8::is_ascii_digit) {
        return None;
    }
    name.strip_suffix(b"/").map(lock_key)
}

pub(super) fn lock_key(name: &[u8]) -> Vec<u8> {
    [LOCKS, name].concat()
}

fn queue_key(name: &[u8]) -> Vec<u8> {
    [b"q", name].concat()
}
