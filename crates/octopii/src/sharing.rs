//! Directories that a node shares, and the acceptance of content that it fetches from other nodes.
//!
//! The fetching node calls a method of the sharing node, which then sends the content with an ordinary
//! transfer. That transfer uses the connection that the fetching node has opened. The fetching node accepts
//! only the transfer with the random id of its call. The end of the call ends the transfer.
//!
//! [`crate::transfer::Fetch`] is the caller.

mod arrivals;
mod changes;
mod digests;
mod download;
#[cfg(any(test, feature = "fuzzing"))]
#[cfg_attr(not(feature = "fuzzing"), expect(unreachable_pub, reason = "only the feature exports it"))]
pub mod fuzzing;
mod message;
mod pull;
mod serve;
mod shares;

pub(crate) use self::arrivals::{ArrivalState, Arrivals, Arrived, History, Target};
pub use self::download::Download;
pub(crate) use self::message::{FETCH, FetchPhase, FetchProgress, FetchRequest, LIST, Requested, refusal_of};
pub use self::message::{SharedFile, SharedKind};
pub(crate) use self::pull::{Changes, PULL, PullEvent, PullRequest, Selected, Summary, WATCH, WatchRequest};
pub(crate) use self::serve::{ShareServer, register};
pub use self::shares::SharedPath;
pub(crate) use self::shares::Shares;
