//! Built-in state machine: a sorted key-value store on disk, with transactions, leases, locks and
//! watches.

pub(crate) mod access;
pub(crate) mod command;
pub(crate) mod keys;
mod leases;
mod locks;
pub(crate) mod machine;
pub(crate) mod message;
pub(crate) mod release_requests;
pub mod releases;
mod renewals;
pub(crate) mod rights;
mod streams;
pub(crate) mod token_requests;
pub mod watch;
