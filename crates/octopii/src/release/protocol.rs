//! Methods and messages for releases. `replicator` serves them.

use octopii_raft::internal::releases::{Record, Report};
use serde::{Deserialize, Serialize};

use crate::service::Member;

/// [`Read`] → [`View`], linearizably.
pub(crate) const READ: &str = "octopii.read_releases";
/// The name of a release and a [`Change`](octopii_raft::internal::releases::Change) → its revision.
pub(crate) const CHANGE: &str = "octopii.change_release";
/// The name of a release, a version and [`Work`] → a stream of [`Step`](crate::release::exchange::call::Step)s.
pub(crate) const WORK: &str = "octopii.release_content";

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Read {
    /// `None` for all releases that the caller can read.
    pub(crate) name: Option<String>,
    /// If the record has last changed at this revision, the member waits up to 5 s for a change. 0 stands for no record.
    pub(crate) known: Option<u64>,
    pub(crate) has_followers: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) formation: u64,
    pub(crate) members: Vec<Member>,
    pub(crate) records: Vec<Record>,
    pub(crate) followers: Vec<Report>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Work {
    /// The member receives the version from the caller, and becomes its first holder.
    Upload,
    /// A holder sends the version to the caller.
    Send(Sending),
    /// A holder checks its copy, and withdraws if it is damaged.
    Verify,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Sending {
    /// The last copy was damaged. The holder checks its own first, and both sides compare all files by their content.
    pub(crate) is_suspect: bool,
    /// Entries that the version lacks stay.
    pub(crate) keeps_added: bool,
}
