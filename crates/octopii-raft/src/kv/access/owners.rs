//! Owners of leases in the map: `ho` and the id of the lease. The value is the id of the token.

use std::io;

use bytes::Buf;

use super::idempotency;
use crate::state_machine::Rejected;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

pub(crate) fn find(state: &StateView, lease: u64) -> io::Result<Option<u64>> {
    Ok(state.get(&stored_key(lease))?.map(|mut owner| owner.try_get_u64_le()).transpose()?)
}

pub(crate) fn set(state: &mut StateWriter<'_>, lease: u64, token: u64) -> Result<(), Rejected> {
    state.put(&stored_key(lease), token.to_le_bytes().to_vec())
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
