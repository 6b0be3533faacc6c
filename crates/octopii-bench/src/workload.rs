//! One module for each benchmark.

pub(crate) mod beside;
pub(crate) mod chunks;
pub(crate) mod distribute;
pub(crate) mod file_tools;
pub(crate) mod fleet;
pub(crate) mod large;
pub(crate) mod limited;
pub(crate) mod metrics;
pub(crate) mod propose;
pub(crate) mod releases;
pub(crate) mod rpc;
pub(crate) mod sha256;
pub(crate) mod small_chunks;
pub(crate) mod store;
pub(crate) mod transfer;
pub(crate) mod trees;
pub(crate) mod wal;
