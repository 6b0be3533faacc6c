//! Directories that a node shares, and the acceptance of content that it fetches from other nodes.
//!
//! The fetching node calls a method of the sharing node, which then sends the content with an ordinary
//! transfer. That transfer uses the connection that the fetching node has opened. The fetching node accepts
//! only the transfer with the random id of its call. The end of the call ends the transfer.
//!
//! [`crate::transfer::Fetch`] is the caller.

mod arrivals;
mod digests;
mod message;
mod serve;
mod shares;

pub(crate) use self::arrivals::{ArrivalState, Arrivals, Arrived, Target};
pub(crate) use self::message::{FETCH, FetchPhase, FetchProgress, FetchRequest, LIST, Requested, refusal_of};
pub use self::message::{SharedFile, SharedKind};
pub(crate) use self::serve::register;
pub(crate) use self::shares::{Permits, Shares};
