//! Transfers to and from hosts that ssh reaches.
//!
//! The command logs in to each host and starts its own version of `octopii remote` there, after an
//! upload if necessary. It gives that *remote side* a certificate and one task. Both sides then run
//! an ordinary node. Their datagrams begin in frames on the ssh connection, and move to UDP if it
//! works.
//!
//! The host listens and the command dials, because laptops are behind NAT. Hosts can relay to each
//! other, but not send or read. For `send --from`, the command hands its part to one host, and
//! keeps only the logins (`delegation`).
//!
//! **This crate has no API.** It is a part of the `octopii` command, and any version can change any
//! of its items.
//!
//! It prints nothing: a session reports typed events, and fails with typed errors. Warnings for the
//! user are log messages with the target `octopii::advice`. The other log messages have targets
//! below `octopii::ssh`, because users name these in `OCTOPII_LOG`.

#![expect(clippy::disallowed_methods, reason = "a simulated host has real files")]

mod delegation;
mod error;
mod event;
mod foreign_messages;
#[doc(hidden)]
pub mod internal;
mod login;
mod machine;
mod node;
mod paths;
mod peer_name;
mod private_dir;
mod protocol;
mod remote;
mod session;
mod signals;
mod upload;
