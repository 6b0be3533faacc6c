//! What a node does with files, above the protocol of transfers: it sends to named peers, fetches,
//! shares, watches directories, and keeps the versions of releases.
//!
//! Nothing here knows consensus, a log or a data directory. A `FileNode` is the handle for this
//! work. It belongs to a whole node of the crate `octopii`, or to the small node of this crate,
//! which a command starts for one copy.
//!
//! **This crate has no API.** Any version can change any of its items, except those that the crate
//! `octopii` publishes.

mod builder;
mod clock;
mod expected_transfers;
mod fetch;
#[doc(hidden)]
pub mod internal;
mod local_address;
mod methods;
mod node;
mod release;
mod services;
mod slots;
mod temporary;
mod transfer;
mod user_dirs;
