//! The engine of `octopii send` and `get`.
//!
//! `sources` finds what typed paths stand for, wherever they are. A job takes the resulting items
//! and its peers. It decides what is copied when, counts the outcomes, and ends with a typed result.
//! Only `push` and `pull` know the direction. Meanwhile the job reports typed events. It knows no
//! arguments and prints nothing, so it runs unchanged on a source host and in the simulator.
//!
//! **This crate has no API.** It is a part of the `octopii` command, and any version can change any
//! of its items.

mod copy;
mod error;
mod event;
mod fetch;
mod from;
#[doc(hidden)]
pub mod internal;
mod job;
mod outcome;
mod peer;
mod plan;
mod pull;
mod push;
mod release;
mod report;
mod send;
mod source_host;
mod sources;
mod ticket;
mod watch;
