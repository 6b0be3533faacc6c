//! Place of a received directory: its owner, its file systems, and its files before their rename.

pub(crate) mod kind;
pub(crate) mod leftovers;
pub(crate) mod numbers;
pub(crate) mod owner;
mod partials;
pub(crate) mod probe;
pub(crate) mod record;
pub(crate) mod staging;
