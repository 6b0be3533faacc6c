//! Place of a received directory: its owner, its file systems, and its files before their rename.

pub(crate) mod kind;
pub(crate) mod leftovers;
pub(crate) mod name_suffixes;
pub(crate) mod owner;
pub(crate) mod owner_store;
mod partials;
pub(crate) mod probe;
pub(crate) mod staging;
