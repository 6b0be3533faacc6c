//! State of the rights: HTTP tokens, owners of leases, and idempotency keys.
//!
//! All its entries in the map begin with `h`, so they are outside the key space.
//!
//! Commands for tokens are reserved. A certificate without limits can propose any bytes, so
//! `Consensus::propose` refuses these.

pub(super) mod idempotency;
pub(crate) mod message;
pub(super) mod owners;
pub(super) mod tokens;
