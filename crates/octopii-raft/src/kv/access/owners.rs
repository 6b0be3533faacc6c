//! Owners of leases in the map: `ho` and the id of the lease. The value is the id of a token, or
//! the hash for a certificate and the byte 1.

use std::io;

use bytes::Buf;

use super::idempotency;
use crate::state_machine::Rejected;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

/// The holder of a token, or of a limited certificate. Leases of other certificates have no owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseOwner {
    Token(u64),
    /// Hash of the node id and the prefixes.
    Node(u64),
}

pub(crate) fn find(state: &StateView, lease: u64) -> io::Result<Option<LeaseOwner>> {
    let Some(mut stored) = state.get(&stored_key(lease))? else { return Ok(None) };
    let id = stored.try_get_u64_le()?;
    Ok(Some(if stored.is_empty() { LeaseOwner::Token(id) } else { LeaseOwner::Node(id) }))
}

pub(crate) fn set(
    state: &mut StateWriter<'_>,
    lease: u64,
    owner: LeaseOwner,
) -> Result<(), Rejected> {
    match owner {
        LeaseOwner::Token(id) => state.put(&stored_key(lease), id.to_le_bytes().to_vec()),
        LeaseOwner::Node(id) => {
            state.put(&stored_key(lease), [&id.to_le_bytes()[..], &[1]].concat())
        }
    }
}

/// Removes the owner of a lease that has ended.
pub(crate) fn remove(state: &mut StateWriter<'_>, lease: u64) -> Result<(), MachineError> {
    if find(state, lease)?.is_none() {
        return Ok(());
    }
    state.delete(&stored_key(lease));
    // The grant could not start the timer of the table, because it had a timer of its own.
    idempotency::start_timer(state)
}

fn stored_key(lease: u64) -> Vec<u8> {
    [&b"ho"[..], &lease.to_be_bytes()].concat()
}
