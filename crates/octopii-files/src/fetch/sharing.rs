//! Directories that a node shares, and the methods that serve them.

mod changes;
mod digests;
pub(crate) mod download;
mod recent_searches;
pub(crate) mod serve;
pub(crate) mod shares;
