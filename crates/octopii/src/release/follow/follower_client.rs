//! The two conversations of a follower with its cluster: it watches the release, and it reports its
//! own state.

use octopii_files::internal::releases::{DeploySite, is_transient};
use octopii_raft::internal::releases::{
    Change, FollowerActivity, FollowerDetail, FollowerPhase, FollowerProgress, FollowerReport,
};
use octopii_rpc::{Code, Metadata, Status};
use octopii_transfer::display_path;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::orders::FollowerOrders;
use super::{Follow, FollowEvent, RETRY};
use crate::client::deny_if_revoked;
use crate::release::handle::{RENEWAL, ReleaseSnapshot, Releases};
use crate::release::known_orders::ReleaseOrders;
use crate::release::protocol::View;

/// What a follower says about itself.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct FollowerStatus {
    pub(super) report: FollowerReport,
    pub(super) progress: FollowerProgress,
    pub(super) detail: FollowerDetail,
}

/// The way of one follower to its cluster.
pub(super) struct FollowerClient<'a> {
    follow: &'a Follow,
    /// The handle of the follower, with today's members behind its own nodes. Those can all be
    /// replaced while it runs.
    widened: Mutex<Releases>,
}

impl FollowerStatus {
    /// Adds an `activity`, which goes on during the open `rollout`. Returns whether that is news.
    pub(super) fn add(&mut self, activity: FollowerActivity, rollout: Option<u64>) -> bool {
        let before = self.clone();
        self.detail.activity = Some(activity);
        // Without an answer to a new rollout, the follower would look dead.
        if let Some(rollout) = rollout.filter(|id| *id != self.progress.rollout) {
            self.progress =
                FollowerProgress { rollout, phase: FollowerPhase::Busy, ..self.progress };
            self.detail.takes_turn = false;
        }
        *self != before
    }

    pub(super) fn into_change(self, replaces: Option<u64>) -> Change {
        let Self { report, progress, detail } = self;
        Change::FollowerStatusV3 { report, progress, detail, replaces }
    }
}

impl<'a> FollowerClient<'a> {
    pub(super) fn new(follow: &'a Follow) -> Self {
        Self { follow, widened: Mutex::new(follow.releases.clone()) }
    }

    /// Returns the handle for the next request.
    pub(super) fn releases(&self) -> Releases {
        self.widened.lock().clone()
    }

    /// Passes each state of the release on to the follower with this `id`. Ends only with an error
    /// that needs an operator.
    pub(super) async fn watch(
        &self,
        site: &DeploySite,
        id: u64,
        orders: &watch::Sender<Option<FollowerOrders>>,
    ) -> Status {
        let Follow { releases: own, name, runs_once, on_event, .. } = self.follow;
        let key = (own.client.endpoint.node_id(), id);
        let mut failures = 0;
        let mut known = Metadata::new();
        loop {
            let changed = orders.borrow().as_ref().map(|orders| orders.record.changed);
            // A majority of the nodes must call a client revoked. Members that it cannot reach, as
            // behind a forwarded port, would prevent that.
            let mut releases = if failures % 2 == 1 { own.clone() } else { self.releases() };
            releases.client.metadata = known.clone();
            let read = releases.read(name, changed, false).await.map_err(deny_if_revoked);
            let (snapshot, view) = match read.and_then(require_turns) {
                Ok(read) => read,
                Err(error) if is_fatal(&error) || (*runs_once && changed.is_none()) => {
                    return error;
                }
                Err(error) => {
                    failures += 1;
                    if failures == 2 {
                        on_event(FollowEvent::Warning(format!(
                            "cannot read the release from the cluster: {}",
                            error.message
                        )));
                    }
                    own.client.executor().sleep(RETRY.jittered(failures)).await;
                    continue;
                }
            };
            failures = 0;
            if !snapshot.record.versions.is_empty()
                && let Err(error) = self.check_formation(site, view.formation).await
            {
                return error;
            }
            self.learn_members(&view);
            let split = ReleaseOrders::new(snapshot.record.clone(), snapshot.ledger.clone());
            known = match split.and_then(|split| split.known_to(key.0, id).to_metadata()) {
                Ok(known) => known,
                Err(error) => return error,
            };
            let now = FollowerOrders::new(snapshot, key);
            orders.send_if_modified(|latest| latest.replace(now.clone()) != Some(now));
        }
    }

    /// Each report also renews the lease of this follower, and repairs the effect of a late copy.
    /// The first one `replaces` the entry of the process that had the directory before.
    pub(super) async fn report(
        &self,
        mut statuses: watch::Receiver<FollowerStatus>,
        mut replaces: Option<u64>,
    ) -> Status {
        let Follow { releases, name, on_event, .. } = self.follow;
        let mut failures = 0;
        loop {
            let change = statuses.borrow_and_update().clone().into_change(replaces);
            match self.releases().client.change_release(name, change).await {
                Ok(_) => {
                    failures = 0;
                    replaces = None;
                }
                Err(error) if error.code == Code::PermissionDenied => return error,
                Err(error) => {
                    failures += 1;
                    if failures == 2 && !is_transient(&error) {
                        on_event(FollowEvent::Warning(format!(
                            "cannot report to the cluster, so `octopii release status` does not \
                             show that this process follows the release: {}",
                            error.message
                        )));
                    }
                }
            }
            let pause = if failures == 0 { RENEWAL } else { RETRY.jittered(failures) };
            releases.client.executor().timeout(pause, statuses.changed()).await;
        }
    }

    fn learn_members(&self, view: &View) {
        let mut widened = self.follow.releases.clone();
        // A member that follows asks itself.
        if !widened.client.is_own_node {
            widened.client.add_members(view);
        }
        *self.widened.lock() = widened;
    }

    /// Another cluster has the same numbers for other versions.
    async fn check_formation(&self, site: &DeploySite, formation: u64) -> Result<(), Status> {
        match site.state().formation {
            own if own == formation => Ok(()),
            0 => {
                let record = move |site: &DeploySite| site.update(|it| it.formation = formation);
                Ok(self.follow.transfers().blocking(site, record).await?)
            }
            _ => {
                let dir = display_path(&self.follow.dir);
                let message = format!(
                    "{dir} was used to follow a release of another cluster: choose a new directory"
                );
                Err(Status::new(Code::FailedPrecondition, message))
            }
        }
    }
}

/// Fails for a release in a cluster below version 6. That cluster rejects the reports of this
/// follower, so its rollouts would move the head without giving the follower a turn.
fn require_turns(
    (snapshot, view): (ReleaseSnapshot, View),
) -> Result<(ReleaseSnapshot, View), Status> {
    if view.stored.tracks_rollouts || snapshot.record.versions.is_empty() {
        return Ok((snapshot, view));
    }
    let message = "release followers need cluster version 6: start and upgrade every member, or \
        remove the members that `octopii cluster status` names";
    Err(Status::new(Code::Unavailable, message))
}

fn is_fatal(error: &Status) -> bool {
    !is_transient(error) && error.code != Code::ResourceExhausted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_waits_for_cluster_version_6_before_it_obeys_a_release() {
        let read = |has_version, tracks_rollouts| {
            let mut snapshot = ReleaseSnapshot::default();
            if has_version {
                snapshot.record.versions.insert(2, Default::default());
            }
            let mut view = View::default();
            view.stored.tracks_rollouts = tracks_rollouts;
            require_turns((snapshot, view))
        };
        assert!(read(true, true).is_ok());
        assert!(read(false, false).is_ok(), "a new cluster has no release yet");
        let error = read(true, false).unwrap_err();
        assert!(error.message.contains("cluster version 6") && !is_fatal(&error), "{error}");
    }
}
