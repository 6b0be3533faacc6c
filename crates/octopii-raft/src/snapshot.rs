//! Snapshots: file format, storage and receipt.

pub(crate) mod checkpoint;
pub(crate) mod file;
pub(crate) mod header;
pub(crate) mod received;
pub(crate) mod restore;
pub(crate) mod segment;
pub(crate) mod store;
pub(crate) mod stream;
