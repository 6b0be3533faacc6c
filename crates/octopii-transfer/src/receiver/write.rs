//! Verifies the content of a chunk, and writes it to its destination.

pub(crate) mod archived;
pub(crate) mod content_reader;
pub(crate) mod destination;
pub(crate) mod earlier_content;
pub(crate) mod existing_file;
pub(crate) mod finished_chunk;
pub(crate) mod inode;
pub(crate) mod layout;
pub(crate) mod memory_budget;
pub(crate) mod metadata;
pub(crate) mod older_version;
pub(crate) mod piece_signatures;
pub(crate) mod protection;
pub(crate) mod storage;
pub(crate) mod verifier;
