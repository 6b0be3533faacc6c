//! `octopii rsync`: rsync's command line, on Octopii's transfers.
//!
//! A run is one transfer of one directory. The sender reads through a view that shows rsync's file
//! list, and the receiver follows the rules in `destination`. Both ends parse the same options,
//! and the command prints their events.
//!
//! **This crate has no API.** It is a part of the `octopii` command, and any version can change any
//! of its items.
//!
//! Its log messages have targets below `octopii::rsync`, because users name these in `OCTOPII_LOG`.

#![expect(clippy::disallowed_methods, reason = "the files that the user names are never simulated")]

mod change;
mod destination;
mod error;
#[doc(hidden)]
pub mod internal;
mod invocation;
mod layers;
mod links;
mod names;
mod options;
mod roles;
mod selection;
mod source;
