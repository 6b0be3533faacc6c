//! The versions of a release on one disk. Members, followers and the hosts of `send --release`
//! share this layer.
//!
//! A [`repository`] is a directory with versions, and a [`site`] adds the link `current`. A version
//! gets its name only after a check against its [`manifest`].
//!
//! Versions are plain directories, not a store of chunks. A new one shares unchanged files through
//! hard links, and arrives by an ordinary directory transfer. Differences, resuming and relays
//! therefore apply unchanged, and collecting garbage means removing a directory. A changed large
//! file takes its whole size again.

mod access;
pub(crate) mod archive;
pub(crate) mod error;
pub(crate) mod file_list;
mod links;
pub(crate) mod manifest;
mod modes;
pub(crate) mod removal;
pub(crate) mod repository;
pub(crate) mod site;
pub(crate) mod source;
mod times;
