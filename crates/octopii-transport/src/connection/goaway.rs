//! The last word of a node that shuts down: which streams have started no call.
//!
//! A call can cross the packet that closes its connection. Its caller could then not tell whether
//! the call has run. So the code of that packet names the first stream of the peer from which on
//! none has run, like the GOAWAY of HTTP/2.

use quinn::{ConnectionError, VarInt};

/// Codes from this value on are the sum of it and the index of a stream.
const FIRST_CODE: u64 = 1 << 32;

pub(crate) fn encode(first_unserved: u64) -> VarInt {
    // QUIC has at most 2^60 streams. A code of 0 would claim nothing.
    VarInt::from_u64(FIRST_CODE + first_unserved).unwrap_or_default()
}

/// Returns the index of the first stream that the peer has not served, if it has named one.
pub(crate) fn decode(end: &ConnectionError) -> Option<u64> {
    let ConnectionError::ApplicationClosed(close) = end else { return None };
    close.error_code.into_inner().checked_sub(FIRST_CODE)
}
