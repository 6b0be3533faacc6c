//! Relayed chunks: a receiver fetches blocks from another receiver of the same chunk.
//!
//! The sender of a distribution sends the digests of all blocks to every receiver ([`assembler`]),
//! but their content only to few. A receiver offers its verified blocks to the nodes with the relay
//! key ([`store`]), and sends them as they arrive ([`serve`]).
//!
//! Relays need no trust. If a block does not match the digest of the sender, the receiver drops it
//! and requests another supplier.

pub(crate) mod assembler;
pub(crate) mod fetch;
pub(crate) mod serve;
pub(crate) mod store;
