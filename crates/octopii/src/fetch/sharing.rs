//! Directories that a node shares, and the methods that serve them.

mod changes;
mod digests;
pub(crate) mod download;
pub(crate) mod serve;
pub(crate) mod shares;
