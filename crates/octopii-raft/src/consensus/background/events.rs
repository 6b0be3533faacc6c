//! Turns changes of the leader, the quorum and the members into events. It sends no requests.
//!
//! It only compares states, so it cannot disturb an election.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{EventKind, NodeId};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::time::{Instant, timeout};

use crate::config::RaftConfig;
use crate::log::sync_watch::DISK_HANGS;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::removal::RemovalDetector;
use crate::protocol::types::{StoredMembership, TypeConfig};
use crate::store::HOW_TO_REPAIR;

type RaftMetrics = openraft::RaftMetrics<TypeConfig>;

/// Interval of the checks for silence and progress. Other changes wake the task at once.
const TICK: Duration = Duration::from_secs(1);

/// Runs until consensus stops.
pub(crate) async fn run(local: LocalNode, network: MemberNetwork, removal: Arc<RemovalDetector>) {
    let mut changes = local.role_changes();
    let mut reporter = ClusterEventReporter {
        local: &local,
        network: &network,
        was_member: local.member(local.node_id).is_some(),
        leader: None,
        leader_since: Instant::now(),
        last_contact: Instant::now(),
        is_damaged: false,
        is_disk_hanging: false,
        membership: None,
        lagging: BTreeSet::new(),
        target: None,
    };
    loop {
        let metrics = local.raft.metrics().borrow_watched().clone();
        if metrics.running_state.is_err() {
            break;
        }
        if !removal.is_removed() {
            reporter.observe(&metrics, silence(&metrics, &removal));
        }
        let is_alone = metrics.state.is_leader() && metrics.membership_config.nodes().count() == 1;
        let is_settled =
            is_alone && reporter.membership.as_ref() == Some(&metrics.membership_config);
        let changed = match is_settled {
            true => Ok(changes.changed().await),
            false => timeout(TICK, changes.changed()).await,
        };
        if let Ok(Err(_)) = changed {
            break;
        }
    }
    let state = local.raft.metrics().borrow_watched().running_state.clone();
    let cause = match state {
        Ok(()) | Err(Fatal::Stopped) => local.stop_reason.get().cloned(),
        Err(error) => Some(crate::core::cause(&error)),
    };
    if let Some(cause) = cause {
        tracing::error!(target: "octopii::node", node = local.node_id, "consensus has stopped: {cause}");
    }
}

/// Returns whether a majority has answered this leader recently, or a leader has called this
/// follower.
pub(crate) fn has_quorum(
    local: &LocalNode,
    removal: &RemovalDetector,
    config: &RaftConfig,
) -> bool {
    let metrics = local.raft.metrics().borrow_watched().clone();
    metrics.running_state.is_ok()
        && silence(&metrics, removal).is_some_and(|silence| silence < patience(config))
}

/// A leader in one of its terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaderTerm {
    pub(crate) id: NodeId,
    pub(crate) term: u64,
}

/// Returns the leader, unless this node has had no sign of a quorum for too long.
pub(crate) fn living_leader(
    local: &LocalNode,
    removal: &RemovalDetector,
    network: &MemberNetwork,
) -> Option<LeaderTerm> {
    let metrics = local.raft.metrics().borrow_watched().clone();
    // The votes are the first sign of a quorum.
    let since_election = metrics
        .state
        .is_leader()
        .then(|| network.counters.time_since_election(metrics.current_term));
    let is_recent = silence(&metrics, removal)
        .or(since_election)
        .is_some_and(|silence| silence < patience(&network.config));
    let leader = LeaderTerm { id: metrics.current_leader?, term: metrics.current_term };
    (is_recent && metrics.running_state.is_ok()).then_some(leader)
}

/// Returns the members that have not answered this leader recently.
pub(crate) fn silent_members(local: &LocalNode, config: &RaftConfig) -> BTreeSet<NodeId> {
    let answers = local.raft.data_metrics().borrow_watched().heartbeat.clone().unwrap_or_default();
    let silent =
        answers.into_iter().filter(|(_, at)| at.is_none_or(|at| at.elapsed() >= patience(config)));
    silent.map(|(id, _)| id).filter(|id| *id != local.node_id).collect()
}

/// Returns the time since the last sign of a quorum, if there was one.
fn silence(metrics: &RaftMetrics, removal: &RemovalDetector) -> Option<Duration> {
    match metrics.state.is_leader() {
        true if metrics.membership_config.voter_ids().eq([metrics.id]) => Some(Duration::ZERO),
        true => metrics.last_quorum_acked.map(|at| at.elapsed()),
        false => removal.last_leader_request().map(|at| at.elapsed()),
    }
}

/// Returns the silence that counts as a failure. An ordinary election is shorter.
fn patience(config: &RaftConfig) -> Duration {
    config.election_timeout_max.saturating_mul(5).max(Duration::from_secs(2))
}

/// The state that the events so far describe.
struct ClusterEventReporter<'a> {
    local: &'a LocalNode,
    network: &'a MemberNetwork,
    /// Whether this node was a member at its start.
    was_member: bool,
    /// The latest leader and its term.
    leader: Option<(NodeId, u64)>,
    leader_since: Instant,
    last_contact: Instant,
    is_damaged: bool,
    is_disk_hanging: bool,
    /// `None` until this node has caught up. The memberships before that are history.
    membership: Option<Arc<StoredMembership>>,
    /// On the leader: members that are new or were silent, until they have caught up.
    lagging: BTreeSet<NodeId>,
    /// A member has caught up when it has stored this entry of the leader. Under load, it always
    /// lacks the very latest ones.
    target: Option<CatchUpTarget>,
}

/// The end of the leader's log at a recent time.
#[derive(Clone, Copy)]
struct CatchUpTarget {
    index: u64,
    since: Instant,
}

impl ClusterEventReporter<'_> {
    fn observe(&mut self, metrics: &RaftMetrics, silence: Option<Duration>) {
        // After a restart, the stored vote names a leader that may be gone.
        if silence.is_some() || metrics.state.is_leader() {
            self.observe_leader(metrics);
        }
        self.observe_quorum(metrics, silence);
        self.observe_membership(metrics);
        self.observe_members(metrics);
        self.renew_target(metrics);
        self.observe_store();
        self.observe_disk();
    }

    /// Moves the target when the members have had their time to reach it.
    fn renew_target(&mut self, metrics: &RaftMetrics) {
        if let Some(target) = self.target {
            if target.since.elapsed() < self.network.check_time() {
                return;
            }
            self.network.counters.set_due_entry(target.index);
        }
        self.target =
            leaders_end(metrics).map(|index| CatchUpTarget { index, since: Instant::now() });
    }

    /// Returns whether a member that has stored the log up to `index` has caught up.
    fn has_caught_up(&self, metrics: &RaftMetrics, index: u64) -> bool {
        let target = self.target.map(|target| target.index).or(leaders_end(metrics));
        target.is_some_and(|target| index >= target)
    }

    fn observe_disk(&mut self) {
        let is_hanging = self.network.log.stall() >= DISK_HANGS;
        if is_hanging && !self.is_disk_hanging {
            let message = format!(
                "the disk of this node has completed no fsync for {DISK_HANGS:?}. If the disks of \
                 a majority of the voters hang, writes stop"
            );
            self.network.endpoint.monitor().record_repeated(EventKind::DiskStalled, message);
        }
        self.is_disk_hanging = is_hanging;
    }

    fn observe_store(&mut self) {
        let is_damaged = self.network.machine.is_damaged();
        if is_damaged && !self.is_damaged {
            self.record(
                EventKind::Damaged,
                format!("a part of the store cannot be read. {HOW_TO_REPAIR}"),
            );
        }
        self.is_damaged = is_damaged;
    }

    fn observe_leader(&mut self, metrics: &RaftMetrics) {
        let Some(id) = metrics.current_leader else { return };
        let term = metrics.current_term;
        if self.leader.replace((id, term)) != Some((id, term)) {
            self.leader_since = Instant::now();
            // A majority has just voted.
            self.last_contact = self.leader_since;
            self.lagging.clear();
            self.target = None;
            self.network.counters.record_election(term, self.leader_since);
            self.record(EventKind::Elected, format!("node {id} is the leader in term {term}"));
        }
    }

    fn observe_quorum(&mut self, metrics: &RaftMetrics, silence: Option<Duration>) {
        let now = Instant::now();
        let patience = patience(&self.network.config);
        let is_member = metrics.membership_config.get_node(&metrics.id).is_some();
        let contact = if is_member {
            silence.and_then(|silence| now.checked_sub(silence))
        } else {
            Some(now)
        };
        self.last_contact = self.last_contact.max(contact.unwrap_or(self.last_contact));
        let is_lost = now.duration_since(self.last_contact) >= patience;
        match (self.network.counters.replace_lost_quorum(is_lost), is_lost) {
            (false, true) => {
                let voters = metrics.membership_config.voter_ids().count();
                let silent = if metrics.state.is_leader() { "majority" } else { "leader" };
                let mut message = format!(
                    "no quorum: no {silent} has answered for {patience:?}. Reads and writes need {} of {voters} voters: see \
                     `octopii cluster status`",
                    voters / 2 + 1
                );
                for id in self.network.failures.silent_members(self.local) {
                    message += &format!("; {}", self.describe_silence(id));
                }
                self.record(EventKind::QuorumLost, message);
            }
            (true, false) => {
                self.record(
                    EventKind::QuorumRestored,
                    "this node can reach a quorum again".to_owned(),
                );
            }
            _ => {}
        }
    }

    fn observe_membership(&mut self, metrics: &RaftMetrics) {
        let now = &metrics.committed_membership_config;
        let Some(before) = self.membership.clone() else { return self.observe_start(metrics) };
        if now.log_id() <= before.log_id() {
            return;
        }
        self.membership = Some(Arc::clone(now));
        let before = votes(&before);
        let after = votes(now);
        for (id, member) in now.nodes().filter(|(id, _)| before.get(id) != after.get(id)) {
            let addr = &member.addr;
            let role = role(after[id]);
            if before.contains_key(id) {
                self.record(EventKind::Joined, format!("node {id} is now a {role}"));
            } else {
                self.lagging.extend(metrics.state.is_leader().then_some(*id));
                self.record(
                    EventKind::Joined,
                    format!("node {id} at {addr} has joined the cluster as a {role}"),
                );
            }
        }
        // `RemovalDetector` reports the removal of this node.
        for id in before.keys().filter(|id| !after.contains_key(id) && **id != metrics.id) {
            self.lagging.remove(id);
            self.record(EventKind::Removed, format!("node {id} has been removed from the cluster"));
        }
    }

    /// Reports that this node has caught up after its start.
    fn observe_start(&mut self, metrics: &RaftMetrics) {
        let id = metrics.id;
        let membership = &metrics.committed_membership_config;
        let (Some(_), Some(stored)) = (current_commit(metrics), metrics.last_log_index) else {
            return;
        };
        let Some(&is_voter) = votes(membership).get(&id) else { return };
        // A follower without room gets no entries, so it falls behind at once.
        let is_full = self.was_member && !metrics.state.is_leader() && self.network.is_disk_full();
        if self.leader.is_none() || is_full || !self.has_caught_up(metrics, stored) {
            return;
        }
        self.membership = Some(Arc::clone(membership));
        if !self.was_member {
            self.record(
                EventKind::Joined,
                format!("node {id} has joined the cluster as a {}", role(is_voter)),
            );
        } else if !metrics.state.is_leader() {
            self.record(EventKind::CaughtUp, format!("node {id} has caught up, at entry {stored}"));
        }
    }

    /// Reports on the leader that members fall silent and catch up.
    fn observe_members(&mut self, metrics: &RaftMetrics) {
        let (Some(answers), Some(matches)) = (&metrics.heartbeat, &metrics.replication) else {
            return;
        };
        let patience = patience(&self.network.config);
        for (&id, _) in metrics.membership_config.nodes().filter(|(id, _)| **id != metrics.id) {
            let silence = answers.get(&id).copied().flatten().map(|at| at.elapsed());
            let matched = matches.get(&id).copied().flatten();
            let matched = matched.filter(|entry| self.has_caught_up(metrics, entry.index));
            // A new member has not answered yet.
            let is_known =
                self.membership.as_ref().is_none_or(|known| known.get_node(&id).is_some());
            if silence.unwrap_or(self.leader_since.elapsed()) >= patience {
                if is_known && self.lagging.insert(id) {
                    self.record(EventKind::Unreachable, self.describe_silence(id));
                }
            } else if let (Some(_), Some(entry)) = (silence, matched)
                && self.lagging.remove(&id)
            {
                self.record(
                    EventKind::CaughtUp,
                    format!("node {id} has caught up, at entry {}", entry.index),
                );
            }
        }
    }

    /// Returns a sentence about a member that does not answer, with the cause if it is known.
    fn describe_silence(&self, id: NodeId) -> String {
        let addr = self.local.member(id).map(|it| format!(" at {}", it.addr)).unwrap_or_default();
        let mut sentence = format!("node {id}{addr} does not answer");
        let MemberNetwork { failures, endpoint, .. } = self.network;
        if let Some(reason) = failures.refusals(self.local, endpoint).get(&id) {
            sentence += &format!(", because one side refuses the other's certificate ({reason})");
        } else if let Some(error) = failures.dial_errors(self.local, endpoint).get(&id) {
            sentence += &format!(" ({error})");
        }
        sentence
    }

    fn record(&self, kind: EventKind, message: String) {
        self.network.endpoint.monitor().record(kind, message);
    }
}

/// Returns the end of the leader's log, as far as this node knows it.
fn leaders_end(metrics: &RaftMetrics) -> Option<u64> {
    if metrics.state.is_leader() { metrics.last_log_index } else { current_commit(metrics) }
}

/// Returns the last committed entry. That of an earlier term does not count, because it can be far
/// behind.
fn current_commit(metrics: &RaftMetrics) -> Option<u64> {
    let committed = metrics.cluster_committed?;
    (committed.leader_id.term == metrics.current_term).then_some(committed.index)
}

/// Returns for each member whether it is a voter.
fn votes(membership: &StoredMembership) -> BTreeMap<NodeId, bool> {
    membership
        .nodes()
        .map(|(id, _)| (*id, membership.voter_ids().any(|voter| voter == *id)))
        .collect()
}

fn role(is_voter: bool) -> &'static str {
    if is_voter { "voter" } else { "learner" }
}
