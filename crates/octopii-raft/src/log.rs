//! Stores entries and votes in the write-ahead log.

#[cfg(test)]
mod durability;
pub(crate) mod entry;
mod entry_cache;
pub(crate) mod incarnation;
pub(crate) mod location;
pub(crate) mod new_cluster;
pub(crate) mod store;
pub(crate) mod sync_watch;
