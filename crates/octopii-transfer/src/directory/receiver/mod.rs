//! Receiving a directory: comparison with the existing files, storage and removal.

pub(crate) mod admission;
mod clones;
pub(crate) mod commit;
pub(crate) mod compare;
pub(crate) mod disk;
pub(crate) mod hard_link;
pub(crate) mod incoming_files;
pub(crate) mod moved;
mod parallel;
pub(crate) mod place;
pub(crate) mod read_only_dir;
pub(crate) mod removal;
pub(crate) mod requested;
pub(crate) mod session;
pub(crate) mod target_dir;
pub(crate) mod unlisted;
