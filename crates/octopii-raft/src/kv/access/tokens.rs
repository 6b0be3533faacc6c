//! Tokens in the map: `ht` and the id.

use std::io;

use super::message::HttpToken;
use crate::protocol::wire;
use crate::state_machine::Rejected;
use crate::store::disk_machine::MachineError;
use crate::store::state::{StateView, StateWriter};

/// With these limits, a list of all tokens fits into one response.
pub(crate) const MAX_TOKENS: usize = 4096;
const MAX_SIZE: usize = 2048;

pub(crate) fn find(state: &StateView, id: u64) -> io::Result<Option<HttpToken>> {
    state.get(&stored_key(id))?.map(|bytes| wire::decode(&bytes)).transpose()
}

pub(crate) fn list(state: &StateView) -> io::Result<Vec<HttpToken>> {
    state.range(b"ht", Some(b"hu")).map(|entry| wire::decode(&entry?.1)).collect()
}

/// Stores a token. A copy of the command changes nothing.
pub(crate) fn create(
    state: &mut StateWriter<'_>,
    token: &HttpToken,
    now: u64,
) -> Result<(), MachineError> {
    let encoded = wire::encode(token);
    if encoded.len() > MAX_SIZE {
        return Err(Rejected::new(
            "an HTTP token's name and key prefixes can total at most 2 KiB: use several tokens",
        )
        .into());
    }
    match find(state, token.id())? {
        Some(stored) if stored == *token => return Ok(()),
        Some(_) => {
            return Err(Rejected::new(
                "another HTTP token has the same id: create the token again",
            )
            .into());
        }
        None => {}
    }
    if state.range(b"ht", Some(b"hu")).count() >= MAX_TOKENS {
        let expired: Vec<_> =
            list(state)?.into_iter().filter(|token| token.expires <= now).collect();
        if expired.is_empty() {
            return Err(Rejected::new(format_args!(
                "a cluster can have at most {MAX_TOKENS} HTTP tokens: revoke one"
            ))
            .into());
        }
        expired.iter().for_each(|token| state.delete(&stored_key(token.id())));
    }
    Ok(state.put(&stored_key(token.id()), encoded)?)
}

/// Removes a token, and returns whether it existed. Its leases expire, because nobody renews them.
pub(crate) fn revoke(state: &mut StateWriter<'_>, id: u64) -> io::Result<bool> {
    let existed = find(state, id)?.is_some();
    state.delete(&stored_key(id));
    Ok(existed)
}

pub(crate) fn stored_key(id: u64) -> Vec<u8> {
    [&b"ht"[..], &id.to_be_bytes()].concat()
}
