//! The engine of `octopii send`.
//!
//! A job takes a plan and its destinations. It decides what is sent to whom and when, counts the
//! outcomes, and ends with a typed result. Meanwhile it passes typed events to an observer. It
//! knows no arguments and prints nothing, so it runs unchanged in the simulator.
//!
//! **This crate has no API.** It is a part of the `octopii` command, and any version can change any
//! of its items.

mod copy;
mod destination;
mod error;
mod event;
mod from;
#[doc(hidden)]
pub mod internal;
mod item;
mod job;
mod outcome;
mod plan;
mod release;
mod run;
mod small_files;
mod source_host;
mod watch;
