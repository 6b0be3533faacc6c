//! Releases with members and callers of earlier versions.
//!
//! What the cluster as a whole can do arrives with each view, as [`ClusterCapabilities`]. The
//! methods of a member are not remembered: during an upgrade, each request can reach a member of
//! another version. So a request tries today's method, and comes here if the member lacks it.

use std::time::Duration;

use octopii_raft::internal::releases::{
    Change, FollowerRecord, FollowerReport, ReleaseLedger, ReleaseRecord, StoredReleases,
};
use octopii_rpc::{Code, Status};
use serde::{Deserialize, Serialize};

use super::protocol::{CHANGE, READ, Read, VIEW, View};
use crate::client::Client;
use crate::client::failover::RetryRule;
use crate::service::Member;

/// What a cluster can do for releases, at the time of one view.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ClusterCapabilities {
    /// Whether it accepts [`Change::RollBack`].
    pub(super) rolls_back_in_batches: bool,
    /// Whether it accepts [`Change::TestedOrder`].
    pub(super) tests_rollouts: bool,
    /// Whether it accepts [`Change::FollowerStatusV3`], and so records which followers take their
    /// turns.
    pub(super) records_turns: bool,
}

/// A view in the encoding of 0.1.2.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReleasedView {
    formation: u64,
    members: Vec<Member>,
    records: Vec<ReleaseRecord>,
    followers: Vec<FollowerReport>,
}

impl ClusterCapabilities {
    pub(super) fn of(view: &View) -> Self {
        let has_sixth_version = view.stored.tracks_rollouts;
        Self {
            rolls_back_in_batches: has_sixth_version,
            tests_rollouts: has_sixth_version,
            records_turns: has_sixth_version,
        }
    }
}

/// Returns whether a request has failed because the peer does not have its method.
pub(super) fn lacks_method(status: &Status) -> bool {
    status.code == Code::Unimplemented
}

impl Client {
    /// Reads with the method of 0.1.3, or else with the method of 0.1.2.
    pub(super) async fn read_from_older_member(
        &self,
        read: &Read,
        hold: Duration,
    ) -> Result<View, Status> {
        match self.ask_patiently(VIEW, read, hold).await {
            Err(status) if lacks_method(&status) => {}
            view => return view,
        }
        let view = self.ask_patiently::<ReleasedView>(READ, read, hold).await;
        view.map(View::from).map_err(|status| self.explain_missing_method(status))
    }

    /// Makes a change with the method and the commands of 0.1.2, and returns its revision.
    pub(super) async fn change_at_older_member(
        &self,
        name: &str,
        change: &Change,
        rule: RetryRule,
    ) -> Result<u64, Status> {
        let earlier = change.for_fourth_version().ok_or_else(needs_ledgers)?;
        let mut revision = 0;
        for change in earlier {
            revision = self
                .ask_typed(CHANGE, &(name, change), rule)
                .await
                .map_err(|status| self.explain_missing_method(status))?;
        }
        Ok(revision)
    }

    /// Names the cause if a node lacks the methods of releases.
    pub(super) fn explain_missing_method(&self, status: Status) -> Status {
        let cause = match status.code {
            Code::Unimplemented if self.is_own_node => {
                "this node was configured without consensus, so it is not a cluster member: use \
                 `Client::releases`"
            }
            Code::Unimplemented => {
                "releases need Octopii 0.1.2 on every member: upgrade the members, or check that \
                 this node is a member of a cluster"
            }
            _ => return status,
        };
        Status::new(status.code, cause)
    }
}

impl View {
    /// Adapts the view for a caller of 0.1.3, which knows no rollout tracking. Its followers ask
    /// for one release without the followers, and must see a rollback to wait for their turns. Its
    /// `status`, `list` and `--wait` ask otherwise, and must see the rollout that has failed.
    pub(crate) fn for_earlier_caller(mut self, read: &Read) -> Self {
        if read.name.is_some() && !read.has_followers {
            self.stored.ledgers.values_mut().for_each(ReleaseLedger::show_rollback);
        }
        self
    }
}

impl From<View> for ReleasedView {
    fn from(View { formation, members, stored }: View) -> Self {
        let followers = stored.followers.into_iter().map(|follower| follower.report).collect();
        Self { formation, members, records: stored.records, followers }
    }
}

impl From<ReleasedView> for View {
    fn from(ReleasedView { formation, members, records, followers }: ReleasedView) -> Self {
        let followers = followers.into_iter().map(|report| FollowerRecord {
            lease: 0,
            report,
            progress: None,
            detail: None,
        });
        let stored =
            StoredReleases { records, followers: followers.collect(), ..StoredReleases::default() };
        Self { formation, members, stored }
    }
}

fn needs_ledgers() -> Status {
    let message = "batches, notes and --interrupt need Octopii 0.1.3 on every member: upgrade the \
        members, or leave these options out";
    Status::new(Code::FailedPrecondition, message)
}
