//! Checks on the leader that the members work on which a change of the membership depends.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all};
use octopii_rpc::Status;
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::consensus::survey;
use crate::member_health::MemberHealth;
use crate::network::liveness::MemberLiveness;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, RevisionSample, StateLoss};
use crate::protocol::types::is_majority;
use crate::protocol::wire::WireVote;

/// Pause between two requests to a member.
const PAUSE: Duration = Duration::from_millis(100);

/// A change that arrives within this time after a refusal counts as a retry of the same client.
const RETRY_TIME: Duration = Duration::from_secs(10);

/// Why the voters cannot change now. The texts say what is wrong with the members.
pub(super) enum VoterChangeError {
    /// The current voters commit nothing. The change would stay in the log, and take effect at some
    /// later time.
    NoQuorum(String),
    /// The new voters would have no quorum, or take no writes.
    Harmful(String),
    /// The new voters could all lack a command that the cluster has applied.
    LosesState(String),
    /// None of the new voters has applied enough of the log to be compared with the leader.
    Unconfirmed,
}

/// Why a member cannot become a voter or the leader.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnfitMember {
    #[error("node {0} is not a member")]
    Unknown(NodeId),
    #[error("node {0} has diverged from the majority")]
    Diverged(NodeId),
    #[error("node {0} has a damaged store")]
    Damaged(NodeId),
    #[error("node {0} differs from another member")]
    Disputed(NodeId),
    #[error("node {id} does not work ({})", status.message)]
    NotWorking { id: NodeId, status: Status },
    #[error("node {id} lags by {lag} entries")]
    Lagging { id: NodeId, lag: u64 },
}

/// Checks that the cluster would work with `voters`, and returns the condition of the members.
/// Takes up to two thirds of the time until `deadline`.
///
/// The caller appends the entry `test_entry` meanwhile. As in the status, a member counts only if
/// it stores that entry, because a member with a hung disk still answers.
pub(super) async fn check_change(
    local: &LocalNode,
    network: &MemberNetwork,
    voters: &BTreeSet<NodeId>,
    loss: StateLoss,
    test_entry: u64,
    deadline: Instant,
) -> Result<MemberHealth, VoterChangeError> {
    let begun = Instant::now();
    let end_for_slow = begun + deadline.saturating_duration_since(begun) * 2 / 3;
    let end_for_silent = end_of_probes(network, deadline);
    let membership = local.membership();
    let involved: BTreeSet<_> = membership.voter_ids().chain(voters.iter().copied()).collect();

    // All comparisons use one entry, because a voter that always lags never reaches the latest.
    let own = network.latest_sample();
    let surveying = survey_for(local, network, voters, end_for_silent);
    let comparing = find_agreeing(local, network, own, &involved, end_for_silent);
    let (standing, mut agreeing) = Box::pin(join(surveying, comparing)).await;
    let mut standing = standing?;
    standing.voters = membership.get_joint_config().clone();
    standing.is_lag_unknown = false;

    // The operator accepts bad states, but no change may end the quorum.
    let judged = |standing: &MemberHealth| match loss {
        StateLoss::Refused => standing.clone(),
        StateLoss::Accepted => MemberHealth { damaged: BTreeSet::new(), ..standing.clone() },
    };
    enter_differences(&mut standing, local, network, &agreeing);
    let mut metrics = local.raft.metrics();
    let has_quorum = loop {
        let matched = metrics.borrow_and_update().replication.clone().unwrap_or_default();
        let stored =
            matched.into_iter().filter(|(_, last)| last.is_some_and(|it| it.index >= test_entry));
        let stored: BTreeSet<_> = stored.map(|(id, _)| id).collect();
        let late = &involved - &stored;
        observe(&mut standing, network, &stored, &late);

        let has_quorum = is_majority(&membership, &stored);
        if has_quorum && judged(&standing).with_voters(voters).takes_writes() {
            break true;
        }
        let end = if standing.behind.is_empty() { end_for_silent } else { end_for_slow };
        if late.is_empty() || Instant::now() >= end {
            break has_quorum;
        }
        if let Ok(Err(_stopped)) = timeout_at(end, metrics.changed()).await {
            break false;
        }
    };
    if !has_quorum {
        return Err(VoterChangeError::NoQuorum(describe_faults(&standing, &involved)));
    }

    if loss == StateLoss::Refused && !standing.keeps_good_state(voters) {
        return Err(VoterChangeError::LosesState(describe_faults(&standing, &involved)));
    }
    if !judged(&standing).allows_change(voters) {
        return Err(VoterChangeError::Harmful(describe_faults(&standing, &involved)));
    }

    // A member that was starting or slow during the comparison can have diverged unnoticed.
    // Retries compare at the entry of the first attempt, because a voter can need several attempts
    // to apply that entry.
    let earlier = network.unconfirmed_entry.lock().take();
    let earlier = earlier.filter(|(_, at)| begun.saturating_duration_since(*at) < RETRY_TIME);
    let own = earlier.and_then(|(index, _)| network.sample_at(index)).or(own);
    while loss == StateLoss::Refused && agreeing.is_disjoint(voters) {
        if Instant::now() + PAUSE >= end_for_slow {
            *network.unconfirmed_entry.lock() = own.map(|own| (own.index, Instant::now()));
            return Err(VoterChangeError::Unconfirmed);
        }
        sleep_until(Instant::now() + PAUSE).await;
        agreeing = Box::pin(find_agreeing(local, network, own, voters, end_for_slow)).await;
    }
    Ok(standing)
}

/// Checks the state of the member `id`, which the operator wants as the leader. Takes up to half of
/// the time until `deadline`.
pub(super) async fn check_next_leader(
    local: &LocalNode,
    network: &MemberNetwork,
    id: NodeId,
    deadline: Instant,
) -> Result<(), UnfitMember> {
    // A survey would delay the transfer for each member that is silent.
    let end = end_of_probes(network, deadline);
    let member = local.member(id).ok_or(UnfitMember::Unknown(id))?;
    let limit = network.check_time().min(end.saturating_duration_since(Instant::now()));
    let asking = network.call::<_, bool>(id, &member, message::IS_DAMAGED, (), limit);
    let only = BTreeSet::from([id]);
    let comparing = find_agreeing(local, network, network.latest_sample(), &only, end);
    let (is_damaged, agreeing) = Box::pin(join(asking, comparing)).await;

    let mut standing = MemberHealth::default();
    match is_damaged {
        Ok(is_damaged) => standing.damaged.extend(is_damaged.then_some(id)),
        // The transfer itself refuses a silent member.
        Err(status) => tracing::debug!("node {id} has not said whether it is damaged: {status}"),
    }
    enter_differences(&mut standing, local, network, &agreeing);
    // A dispute is no obstacle if the member has the same state as this leader. If this leader has
    // diverged, a good member is expected to differ from it.
    if agreeing.contains(&id) || network.machine.is_diverged() {
        standing.disputed.clear();
    }
    check_state(&standing, id)
}

/// Checks that nothing is known against the state of the member `id`.
pub(super) fn check_state(standing: &MemberHealth, id: NodeId) -> Result<(), UnfitMember> {
    if standing.diverged.contains(&id) {
        Err(UnfitMember::Diverged(id))
    } else if standing.damaged.contains(&id) {
        Err(UnfitMember::Damaged(id))
    } else if standing.disputed.contains(&id) {
        Err(UnfitMember::Disputed(id))
    } else {
        Ok(())
    }
}

fn describe_faults(standing: &MemberHealth, involved: &BTreeSet<NodeId>) -> String {
    let silent = involved.difference(&standing.running);
    let mut faults: Vec<_> = silent.map(|id| format!("node {id} does not work")).collect();
    let late = standing.behind.difference(&standing.full);
    faults.extend(late.map(|id| format!("node {id} is behind, or its disk hangs")));
    faults.extend(MemberHealth { behind: BTreeSet::new(), ..standing.clone() }.ailments());
    faults.join(", ")
}

/// Returns the findings of a survey that matter for a change to `voters`.
async fn survey_for(
    local: &LocalNode,
    network: &MemberNetwork,
    voters: &BTreeSet<NodeId>,
    end: Instant,
) -> Result<MemberHealth, VoterChangeError> {
    if voters.contains(&local.node_id) {
        // A leader that stays needs no links between its followers, and sees their progress itself.
        return Ok(survey_stores(local, network, end).await);
    }
    match survey::collect(local, network).await {
        Ok(survey) => Ok(survey.standing),
        Err(error) => Err(VoterChangeError::NoQuorum(error.to_string())),
    }
}

/// Returns the full disks and the damaged stores. If a busy member delays the survey beyond `end`,
/// only the damage of this node is known.
async fn survey_stores(local: &LocalNode, network: &MemberNetwork, end: Instant) -> MemberHealth {
    let surveyed = timeout_at(end, survey::collect(local, network)).await;
    let survey = surveyed.ok().and_then(Result::ok).unwrap_or_default();
    let MemberHealth { full, mut damaged, .. } = survey.standing;
    damaged.extend(network.machine.is_damaged().then_some(local.node_id));
    MemberHealth { full, damaged, ..MemberHealth::default() }
}

/// Compares the sample `own` of this leader with `members` now, because the comparison in the
/// background can lag. Returns the leader, plus the members that have the same state.
async fn find_agreeing(
    local: &LocalNode,
    network: &MemberNetwork,
    own: Option<RevisionSample>,
    members: &BTreeSet<NodeId>,
    end: Instant,
) -> BTreeSet<NodeId> {
    let mut agreeing = BTreeSet::from([local.node_id]);
    let Some(own) = own else { return agreeing };
    let limit = network.check_time().min(end.saturating_duration_since(Instant::now()));
    let others = members.iter().filter(|id| **id != local.node_id);
    let comparing = others.map(async |&id| {
        let member = local.member(id)?;
        network.compare_with(id, &member, own, limit).await.ok()?.map(|_| id)
    });
    agreeing.extend(join_all(comparing).await.into_iter().flatten());

    let differences = network.differences.all();
    let diverged = network.differences.diverged();
    agreeing.retain(|id| !differences.contains_key(id) && !diverged.contains(id));
    agreeing
}

/// Enters the members whose state differs from that of this leader and the `agreeing` members.
fn enter_differences(
    standing: &mut MemberHealth,
    local: &LocalNode,
    network: &MemberNetwork,
    agreeing: &BTreeSet<NodeId>,
) {
    standing.add_diverged(&network.diverged_members());
    let differing: BTreeSet<_> = network.differences.all().into_keys().collect();
    let undecided = &differing - &standing.diverged;
    if is_majority(&local.membership(), agreeing) {
        // These members do not know it yet, or are down.
        standing.add_diverged(&undecided);
    } else if !undecided.is_empty() {
        standing.disputed = &undecided | agreeing;
    }
}

/// Enters what the leader knows of the members that have `stored` the test entry, and of the `late`
/// ones.
fn observe(
    standing: &mut MemberHealth,
    network: &MemberNetwork,
    stored: &BTreeSet<NodeId>,
    late: &BTreeSet<NodeId>,
) {
    let is_running =
        |id: &NodeId| network.liveness(*id, network.patience()) != MemberLiveness::Down;
    standing.behind = late.iter().copied().filter(is_running).collect();
    standing.running = stored | &standing.behind;
    standing.full.extend(survey::full_members(network, true));
}

/// Waits until a member has caught up: it has stored every entry that the log of this leader has
/// now. At `end`, or when this node no longer leads, returns the number of entries that it lacks.
pub(super) async fn wait_until_caught_up(
    local: &LocalNode,
    id: NodeId,
    end: Instant,
) -> Result<(), u64> {
    let mut metrics = local.raft.metrics();
    let goal = metrics.borrow_watched().last_log_index.map_or(0, |last| last + 1);
    loop {
        let Some(matches) = metrics.borrow_and_update().replication.clone() else {
            return Err(goal);
        };
        let stored = matches.get(&id).copied().flatten().map_or(0, |last| last.index + 1);
        if stored >= goal {
            return Ok(());
        }
        if !matches!(timeout_at(end, metrics.changed()).await, Ok(Ok(()))) {
            return Err(goal - stored);
        }
    }
}

/// Checks that a member answers with its log, and has not diverged. Otherwise, returns what is
/// wrong. Takes up to half of the time until `deadline`.
pub(super) async fn check_member(
    local: &LocalNode,
    network: &MemberNetwork,
    id: NodeId,
    deadline: Instant,
) -> Result<(), UnfitMember> {
    let end = end_of_probes(network, deadline);
    if id == local.node_id {
        return Ok(());
    }
    let member = local.member(id).ok_or(UnfitMember::Unknown(id))?;
    if network.differences.diverged().contains(&id) {
        return Err(UnfitMember::Diverged(id));
    }
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let answer =
            network.call::<_, Option<WireVote>>(id, &member, message::CURRENT_VOTE, (), left).await;
        let Err(status) = answer else { return Ok(()) };
        // A last request without time would hide the cause.
        if Instant::now() + 2 * PAUSE >= end {
            return Err(UnfitMember::NotWorking { id, status });
        }
        sleep_until(Instant::now() + PAUSE).await;
    }
}

/// Returns the time at which a member that has not answered counts as down.
fn end_of_probes(network: &MemberNetwork, deadline: Instant) -> Instant {
    let now = Instant::now();
    now + (deadline.saturating_duration_since(now) / 2).min(4 * network.patience())
}
