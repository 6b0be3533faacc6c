//! Built-in state machine: a sorted key-value store on disk, with transactions, leases and watches.

mod command;
mod keys;
mod leases;
pub(crate) mod machine;
pub(crate) mod message;
mod streams;
