//! The hidden files of a received directory: the record of its owner, the probes of its file
//! systems, and its files before their rename.
//!
//! The log targets contain `place`, because users name them in `OCTOPII_LOG`.

pub(crate) mod history;
pub(crate) mod kind;
pub(crate) mod leftovers;
pub(crate) mod locations;
pub(crate) mod name_suffixes;
pub(crate) mod owner;
pub(crate) mod owner_store;
mod partials;
pub(crate) mod probe;
pub(crate) mod staging;
mod write_access;
