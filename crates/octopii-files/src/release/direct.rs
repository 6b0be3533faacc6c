//! The same versions and the same switch without a cluster, for `octopii send --release`, and for
//! `release status` and `release undo` over ssh. Not a part of the API.
//!
//! The sender asks each host what it has, uploads to all, and lets them switch only when all have
//! the version. A rollback is the same switch, to a version that the hosts have kept.

pub(crate) mod client;
pub(crate) mod host;
pub(crate) mod protocol;
mod record;
pub(crate) mod sender;
