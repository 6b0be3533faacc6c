//! Receives a directory. Each entry passes one pipeline, which [`checker`] drives:
//!
//! 1. [`manifest`] checks its place in the order of the sender.
//! 2. [`rules`] decide about it, without changing it: those of a mirror, of a release or of
//!    `octopii rsync`.
//! 3. [`apply`] carries the decision out, or only reports it in a dry run.
//! 4. [`metadata`] gives it its owner, attributes, mode and time.
//!
//! [`admission`] accepts the transfer, [`session`] exchanges the messages, and [`disk`] has the
//! state for blocking threads.

pub(crate) mod admission;
mod apply;
mod checker;
mod clones;
pub(crate) mod destination;
mod disk;
mod edited_files;
pub(crate) mod failure;
mod hard_link;
pub(crate) mod hidden_files;
pub(crate) mod incoming_files;
pub(crate) mod manifest;
pub(crate) mod metadata;
mod moved;
pub(crate) mod policy;
mod publisher;
pub(crate) mod read_only_dir;
pub(crate) mod requested;
pub(crate) mod rules;
pub(crate) mod session;
pub(crate) mod stored_files;
pub(crate) mod target_dir;
pub(crate) mod unlisted;
