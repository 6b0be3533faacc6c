//! Asks the members what they see of each other.
//!
//! Followers do not talk to each other while a leader lives, so only a probe shows whether they
//! could elect the next one. A survey runs only on request, and its connections end soon after it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use octopii_macros::compile_once;
use octopii_rpc::Status;
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::{Consensus, SHUTTING_DOWN};
use crate::consensus::status::peer_progress;
use crate::core::cause;
use crate::error::ConsensusError;
use crate::member_health::{BrokenLink, MemberHealth};
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, VersionReply};
use crate::protocol::member::Member;
use crate::protocol::version;
use crate::protocol::wire::WireVote;

/// Lag in entries up to which a member counts as working where nobody has timed it: without a
/// report of the leader, and between storing and applying.
pub const MAX_LAG: u64 = 100;

/// Pause before a probe is repeated. The first one can fail on a connection from before a restart.
const PAUSE: Duration = Duration::from_millis(100);

/// Time without a call after which a connection ends that only a probe has needed. Its timers would
/// wake an idle node.
const QUIET: Duration = Duration::from_secs(5);

/// What the members have told one of them. Nodes exchange it in bincode, so further fields need a
/// new method.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The condition of the members.
    pub standing: MemberHealth,
    /// Members that another member has reached at their address.
    pub dialled: BTreeSet<NodeId>,
    /// Entries that each member lacks, as far as the leader knows.
    pub lag: BTreeMap<NodeId, u64>,
    /// Version that the cluster uses.
    pub cluster_version: u32,
    /// Newest cluster version that each running member supports.
    pub supports: BTreeMap<NodeId, u32>,
}

/// What one member sees.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct MemberView {
    /// The answer of each member, including this one. `None` if there was none.
    contacts: BTreeMap<NodeId, Option<ProbeResult>>,
    /// Members without room. Only the leader knows that of others.
    full: BTreeSet<NodeId>,
    is_damaged: bool,
    cluster_version: u32,
    replication: Option<ReplicationView>,
}

/// The answer to a probe.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct ProbeResult {
    supports: u32,
    /// Last entry that the member has applied.
    applied: Option<u64>,
}

/// What only the leader sees.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct ReplicationView {
    term: u64,
    lag: BTreeMap<NodeId, u64>,
    behind: BTreeSet<NodeId>,
}

/// The answer of a member to the request for its view.
enum SurveyAnswer {
    View(MemberView),
    Missing,
}

impl Consensus {
    /// Lets all members probe each other. Takes about a second, or four heartbeat intervals if that
    /// is longer, unless all answer and have caught up. Needs no quorum. Concurrent callers share
    /// one survey.
    ///
    /// After [`check_commit`](Self::check_commit), the result also shows which members still store
    /// entries.
    #[doc(hidden)]
    #[compile_once]
    pub async fn survey(&self) -> Result<Survey, ConsensusError> {
        let inner = Arc::clone(&self.inner);
        let surveyed = self.run(async move {
            let called = Instant::now();
            let mut last = inner.last_survey.lock().await;
            if let Some((_, survey)) = last.as_ref().filter(|(begun, _)| *begun > called) {
                return Ok(survey.clone());
            }
            let begun = Instant::now();
            let survey = Box::pin(collect(inner.local(), inner.network())).await?;
            *last = Some((begun, survey.clone()));
            Ok(survey)
        });
        surveyed.await.unwrap_or_else(|| Err(ConsensusError::stopped(SHUTTING_DOWN)))
    }
}

pub(super) async fn collect(
    local: &LocalNode,
    network: &MemberNetwork,
) -> Result<Survey, ConsensusError> {
    let membership = local.membership();
    let applied = network.machine.applied().borrow().index.unwrap_or(0);
    let committed = network.announced_commit.load(Ordering::Relaxed).max(applied);
    let others = membership.nodes().filter(|(id, _)| **id != local.node_id);
    let asking =
        others.map(|(&id, member)| async move { (id, ask_for_view(network, id, member).await) });
    let (own, answers) = join(view(local, network), join_all(asking)).await;
    let mut answers = BTreeMap::from_iter(answers);
    answers.insert(local.node_id, SurveyAnswer::View(own?));
    Ok(summarize(membership.get_joint_config().clone(), &answers, committed))
}

async fn ask_for_view(network: &MemberNetwork, id: NodeId, member: &Member) -> SurveyAnswer {
    // A dead member must not take the longer time that a view needs.
    if probe(network, id, member).await.is_none() {
        return SurveyAnswer::Missing;
    }
    match network.call(id, member, message::VIEW, (), 2 * network.check_time()).await {
        Ok(view) => SurveyAnswer::View(view),
        Err(status) => {
            tracing::debug!("node {id} has not reported its view of the cluster: {status}");
            SurveyAnswer::Missing
        }
    }
}

/// Combines the `answers` of all members. The entry `committed` was committed before they were
/// asked.
fn summarize(
    voters: Vec<BTreeSet<NodeId>>,
    answers: &BTreeMap<NodeId, SurveyAnswer>,
    committed: u64,
) -> Survey {
    let mut survey = Survey::default();
    let mut standing = MemberHealth { voters, ..MemberHealth::default() };
    let mut leaders = Vec::new();
    for (&from, answer) in answers {
        let SurveyAnswer::View(view) = answer else { continue };
        survey.cluster_version = survey.cluster_version.max(view.cluster_version);
        standing.full.extend(&view.full);
        standing.damaged.extend(view.is_damaged.then_some(from));
        leaders.extend(&view.replication);
        for (&to, contact) in view.contacts.iter().filter(|(id, _)| answers.contains_key(id)) {
            let Some(contact) = contact else {
                standing.cuts.insert(BrokenLink { from, to });
                continue;
            };
            standing.running.insert(to);
            survey.supports.insert(to, contact.supports);
            survey.dialled.extend((to != from).then_some(to));
            if contact.applied.is_some_and(|applied| applied.saturating_add(MAX_LAG) < committed) {
                standing.behind.insert(to);
            }
        }
    }
    standing.is_lag_unknown = leaders.is_empty();
    // A deposed leader may not know it yet.
    if let Some(replication) = leaders.into_iter().max_by_key(|replication| replication.term) {
        standing.behind.extend(&replication.behind);
        survey.lag.clone_from(&replication.lag);
    }
    let running = &standing.running;
    standing.behind.retain(|id| running.contains(id));
    standing.full.retain(|id| answers.contains_key(id));
    standing.cuts.retain(|cut| running.contains(&cut.to));
    standing.unchecked =
        running.iter().copied().filter(|id| matches!(answers[id], SurveyAnswer::Missing)).collect();
    Survey { standing, ..survey }
}

/// Probes the other members, and returns what this one sees. Fails if its consensus has stopped.
pub(crate) async fn view(
    local: &LocalNode,
    network: &MemberNetwork,
) -> Result<MemberView, ConsensusError> {
    let membership = local.membership();
    let others = membership.nodes().filter(|(id, _)| **id != local.node_id);
    let probing = others.map(|(&id, member)| async move { (id, probe(network, id, member).await) });
    let replicating = replication(local, network.check_time());
    let (contacts, replication, ()) =
        join3(join_all(probing), replicating, measure_room(network)).await;
    let running_state = local.raft.metrics().borrow_watched().running_state.clone();
    running_state.map_err(|error| ConsensusError::Stopped(cause(&error)))?;
    let machine = &network.machine;
    let own = ProbeResult { supports: version::LATEST, applied: machine.applied().borrow().index };
    let mut contacts = BTreeMap::from_iter(contacts);
    contacts.insert(local.node_id, Some(own));
    Ok(MemberView {
        contacts,
        full: full_members(network, replication.is_some()),
        // The survey has no field for a diverged member, which must count as failed too.
        is_damaged: machine.is_damaged() || machine.is_diverged(),
        cluster_version: machine.version().number,
        replication,
    })
}

/// Updates the free space of this node, which an idle node measures only every few seconds.
async fn measure_room(network: &MemberNetwork) {
    // On a disk that hangs, each measurement would occupy a thread.
    if !network.machine.is_on_disk || network.log.stall() >= network.patience() {
        return;
    }
    let machine = Arc::clone(&network.machine);
    let measuring = network.machine.executor.blocking(move || machine.measure_room());
    let measured = timeout(network.patience(), measuring).await;
    if !matches!(measured, Ok(Ok(()))) {
        tracing::debug!("cannot measure the free space: {measured:?}");
    }
}

/// Returns the members without room. Only the leader gets the reports of the others.
pub(super) fn full_members(network: &MemberNetwork, is_leader: bool) -> BTreeSet<NodeId> {
    let room = &network.machine.headroom;
    let mut rooms = if is_leader { room.reports() } else { BTreeMap::new() };
    rooms.insert(network.node_id, room.own());
    rooms.into_iter().filter(|(_, room)| *room < 0).map(|(id, _)| id).collect()
}

/// On the leader, gives the members the time `limit` to store the entries that exist now.
///
/// A number of entries would be no measure: under load a sound member lacks many, and a stuck one
/// can lack a single one.
async fn replication(local: &LocalNode, limit: Duration) -> Option<ReplicationView> {
    if !local.raft.is_leader() {
        return None;
    }
    let goal = local.raft.metrics().borrow_watched().last_log_index;
    let waiting = local.raft.wait(Some(limit));
    let stored = waiting.metrics(
        |now| {
            now.replication.iter().flatten().all(|(_, matched)| matched.map(|id| id.index) >= goal)
        },
        "all members have stored the log",
    );
    // After a timeout, the progress names the members that are late.
    drop(stored.await);
    let progress = Some(peer_progress(&local.raft)).filter(|progress| !progress.is_empty())?;
    Some(ReplicationView {
        term: local.raft.metrics().borrow_watched().current_term,
        lag: progress.iter().filter(|it| it.matched.is_some()).map(|it| (it.id, it.lag)).collect(),
        behind: progress.iter().filter(|it| it.matched < goal).map(|it| it.id).collect(),
    })
}

/// Returns the answer of a member whose consensus runs with its data. `None` if there is none
/// within the time limit.
async fn probe(network: &MemberNetwork, id: NodeId, member: &Member) -> Option<ProbeResult> {
    let endpoint = &network.endpoint;
    let was_connected = endpoint.cached_connection(&member.addr).is_some();
    let contact = call_until_answered(network, id, member).await;
    if !was_connected && let Some(connection) = endpoint.cached_connection(&member.addr) {
        endpoint.executor().spawn(connection.close_when_unused(QUIET, b"unused"));
    }
    contact
}

async fn call_until_answered(
    network: &MemberNetwork,
    id: NodeId,
    member: &Member,
) -> Option<ProbeResult> {
    let end = Instant::now() + network.check_time();
    loop {
        match call(network, id, member, end.saturating_duration_since(Instant::now())).await {
            Ok(contact) => return Some(contact),
            Err(status) if Instant::now() + 2 * PAUSE >= end => {
                tracing::debug!("node {id} does not answer a probe: {status}");
                return None;
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn call(
    network: &MemberNetwork,
    id: NodeId,
    member: &Member,
    limit: Duration,
) -> Result<ProbeResult, Status> {
    // A member whose consensus has stopped still tells its version, but not its vote.
    let (vote, reply) = join(
        network.call::<_, Option<WireVote>>(id, member, message::CURRENT_VOTE, (), limit),
        network.call::<_, VersionReply>(id, member, message::VERSION, (), limit),
    )
    .await;
    vote?;
    let VersionReply { support, applied } = reply?;
    Ok(ProbeResult { supports: support.number, applied: applied.or(Some(0)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the view of a member that reaches those of the members 1 to 3 that have `applied` an
    /// entry.
    fn seeing(applied: [Option<u64>; 3]) -> SurveyAnswer {
        let contacts = applied.map(|applied| applied.map(|_| ProbeResult { supports: 4, applied }));
        SurveyAnswer::View(MemberView {
            contacts: (1..).zip(contacts).collect(),
            ..MemberView::default()
        })
    }

    fn standing(answers: [SurveyAnswer; 3]) -> MemberHealth {
        summarize(vec![[1, 2, 3].into()], &(1..).zip(answers).collect(), 500).standing
    }

    #[test]
    fn nobody_is_spare_without_the_view_of_a_leader() {
        let electing =
            standing([seeing([Some(500); 3]), seeing([Some(500); 3]), seeing([Some(500); 3])]);
        assert_eq!(electing.may_fail(), Some(0));
        assert!(!electing.may_stop(2));
    }

    #[test]
    fn dead_member_is_no_cut() {
        let without_third = || seeing([Some(500), Some(500), None]);
        let dead = standing([without_third(), without_third(), SurveyAnswer::Missing]);
        assert_eq!((dead.running, dead.cuts), ([1, 2].into(), [].into()));
        let cut_off = standing([without_third(), seeing([Some(500); 3]), SurveyAnswer::Missing]);
        assert_eq!(
            (cut_off.unchecked, cut_off.cuts),
            ([3].into(), [BrokenLink { from: 1, to: 3 }].into())
        );
    }
}
