//! Fetching: the caller, the directories that a node shares, and the messages between them.
//!
//! The fetching node calls a method of the sharing node, which then sends the content with an
//! ordinary transfer. That transfer uses the connection that the fetching node has opened. The
//! fetching node accepts only the transfer with the random id of its call. The end of the call ends
//! the transfer.
//!
//! `run` makes the call, `sharing` serves it, and `receiver` accepts the transfer. A watch that
//! pushes uses `sync` and `watched_dir` too.

pub(crate) mod bundle;
pub(crate) mod caller;
mod claims;
mod destination;
pub(crate) mod error;
#[cfg(any(test, feature = "fuzzing"))]
#[cfg_attr(
    not(feature = "fuzzing"),
    expect(unreachable_pub, reason = "only the feature exports it")
)]
pub mod fuzzing;
mod link_targets;
pub(crate) mod list;
pub(crate) mod message;
pub(crate) mod peers;
pub(crate) mod pull;
pub(crate) mod receiver;
pub(crate) mod request;
mod run;
mod run_bundle;
pub(crate) mod sharing;
mod summary;
pub(crate) mod sync;
pub(crate) mod watch;
pub(crate) mod watched_dir;
