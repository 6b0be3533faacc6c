//! Methods and messages for releases. `replicator` serves them.

use std::collections::{BTreeMap, BTreeSet};

use octopii_files::internal::releases::FileSize;
use octopii_raft::internal::releases::{Content, FollowerDetail, RolloutTracking, StoredReleases};
use octopii_transport::NodeId;
use serde::{Deserialize, Serialize};

use crate::service::Member;

/// [`Read`] → [`FullView`], linearizably.
pub(crate) const EXAMINE: &str = "octopii.examine_releases";
/// The name of a release and a [`Change`](octopii_raft::internal::releases::Change) → its revision.
pub(crate) const UPDATE: &str = "octopii.update_release";
/// The name of a release, a version and [`Work`] → a stream of
/// [`Step`](octopii_files::internal::releases::Step)s.
pub(crate) const WORK: &str = "octopii.release_content";
/// [`Demand`] → [`Shortage`]s.
pub(crate) const ROOM: &str = "octopii.release_room";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Read {
    /// `None` for all releases that the caller can read.
    pub(crate) name: Option<String>,
    /// If the record has last changed at this revision, the member waits up to 5 s for a change. 0
    /// stands for no record.
    pub(crate) known: Option<u64>,
    pub(crate) has_followers: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) formation: u64,
    pub(crate) members: Vec<Member>,
    pub(crate) stored: StoredReleases,
}

/// A view with the parts that its released encoding leaves out.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FullView {
    view: View,
    has_courses: bool,
    courses: BTreeMap<String, RolloutTracking>,
    /// In the order of the followers.
    details: Vec<Option<FollowerDetail>>,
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
    /// The last copy was damaged. The holder checks its own first, and both sides compare all files
    /// by their content.
    pub(crate) is_suspect: bool,
    /// Entries that the version lacks stay.
    pub(crate) keeps_added: bool,
}

/// A version that needs room.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Demand {
    pub(crate) name: String,
    pub(crate) content: Content,
    /// Without these files, a member counts the whole content. With them, it counts only those that
    /// it lacks.
    pub(crate) largest: Option<Vec<FileSize>>,
    /// Whether the member answers for all voters, and not only for itself.
    pub(crate) is_for_voters: bool,
}

/// A member without room for a version.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Shortage {
    pub(crate) node: NodeId,
    pub(crate) needed: u64,
    pub(crate) room: u64,
}

impl View {
    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|it| it.voter).map(|it| it.id).collect()
    }
}

impl From<View> for FullView {
    fn from(view: View) -> Self {
        let StoredReleases { ledgers, followers, tracks_rollouts, .. } = &view.stored;
        Self {
            has_courses: *tracks_rollouts,
            courses: ledgers.iter().map(|(name, it)| (name.clone(), it.tracking.clone())).collect(),
            details: followers.iter().map(|follower| follower.detail).collect(),
            view,
        }
    }
}

impl From<FullView> for View {
    fn from(FullView { mut view, has_courses, mut courses, details }: FullView) -> Self {
        view.stored.tracks_rollouts = has_courses;
        for (name, ledger) in &mut view.stored.ledgers {
            ledger.tracking = courses.remove(name).unwrap_or_default();
        }
        for (follower, detail) in view.stored.followers.iter_mut().zip(details) {
            follower.detail = detail;
        }
        view
    }
}

/// Streams a version for a backup: [`ArchiveRequest`] → batches of its parts, each in bincode.
pub(crate) const ARCHIVE: &str = "octopii.release.archive";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ArchiveRequest {
    pub(crate) name: String,
    pub(crate) version: u64,
    /// The version that the backup has before this one.
    pub(crate) base: Option<u64>,
}
