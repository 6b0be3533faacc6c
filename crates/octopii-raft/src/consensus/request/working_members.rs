//! Checks on the leader that the members work on which a change of the membership depends.

use std::collections::BTreeSet;
use std::time::Duration;

use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::consensus::survey::{self, MAX_LAG};
use crate::network::local_node::LocalNode;
use crate::network::member_client::Network;
use crate::network::message;
use crate::network::presence::Presence;
use crate::protocol::types::is_majority;
use crate::protocol::wire::WireVote;
use crate::standing::Standing;

/// Pause between two requests to a member.
const PAUSE: Duration = Duration::from_millis(100);

/// Why the voters cannot change now. Each variant says what is wrong with the members.
pub(super) enum Obstacle {
    /// The current voters commit nothing. The change would stay in the log, and take effect at some
    /// later time.
    NoQuorum(String),
    /// The new voters would have no quorum, or take no writes.
    Harmful(String),
}

/// Checks that the cluster would work with `voters`. Takes up to half of the time until `deadline`.
///
/// The caller appends the entry `test_entry` meanwhile. As in the status, a member counts only if
/// it stores that entry, because a member with a hung disk still answers.
pub(super) async fn check_change(
    local: &LocalNode,
    network: &Network,
    voters: &BTreeSet<NodeId>,
    test_entry: u64,
    deadline: Instant,
) -> Result<(), Obstacle> {
    let end = halfway_to(deadline);
    let membership = local.membership();
    let involved: BTreeSet<_> = membership.voter_ids().chain(voters.iter().copied()).collect();

    // The links between the followers matter only if they must elect another leader.
    let mut surveyed = Standing::default();
    if !voters.contains(&local.node_id) {
        let survey = Box::pin(survey::collect(local, network)).await;
        surveyed = survey.map_err(|error| Obstacle::NoQuorum(error.to_string()))?.standing;
    }

    let mut metrics = local.raft.metrics();
    loop {
        let matched = metrics.borrow_and_update().replication.clone().unwrap_or_default();
        let has_stored = |id: &NodeId| {
            matched.get(id).copied().flatten().is_some_and(|it| it.index >= test_entry)
        };
        let (stored, late): (BTreeSet<_>, BTreeSet<_>) =
            involved.iter().partition(|id| has_stored(id));
        let is_running = |id: &NodeId| network.presence(*id, network.patience()) != Presence::Down;
        let (behind, silent): (BTreeSet<_>, BTreeSet<_>) =
            late.iter().partition(|id| is_running(id));
        let standing = Standing {
            voters: membership.get_joint_config().clone(),
            running: &stored | &behind,
            behind,
            full: survey::full_members(network, true),
            is_lag_unknown: false,
            ..surveyed.clone()
        };

        let has_quorum = is_majority(&membership, &stored);
        if has_quorum && standing.with_voters(voters).takes_writes() {
            return Ok(());
        }
        let can_improve = !late.is_empty() && Instant::now() < end;
        if can_improve && !matches!(timeout_at(end, metrics.changed()).await, Ok(Err(_))) {
            continue;
        }

        let mut faults: Vec<_> =
            silent.iter().map(|id| format!("node {id} does not work")).collect();
        faults.extend(standing.ailments());
        let faults = faults.join(", ");
        if !has_quorum {
            return Err(Obstacle::NoQuorum(faults));
        }
        return if standing.allows_change(voters) {
            Ok(())
        } else {
            Err(Obstacle::Harmful(faults))
        };
    }
}

/// Checks that a member answers with its log, and has caught up. Otherwise, returns what is wrong.
/// Takes up to half of the time until `deadline`.
pub(super) async fn check_member(
    local: &LocalNode,
    network: &Network,
    id: NodeId,
    deadline: Instant,
) -> Result<(), String> {
    let end = halfway_to(deadline).min(Instant::now() + 4 * network.patience());
    if id == local.node_id {
        return Ok(());
    }
    let member = local.member(id).ok_or_else(|| format!("node {id} is not a member"))?;
    let goal = local.raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
    let lag = || {
        let metrics = local.raft.metrics();
        let matched =
            metrics.borrow_watched().replication.as_ref().and_then(|all| *all.get(&id)?);
        goal.saturating_sub(matched.map_or(0, |matched| matched.index))
    };
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let answer =
            network.call::<_, Option<WireVote>>(id, &member, message::CURRENT_VOTE, (), left).await;
        let fault = match (answer, lag()) {
            (Ok(_), ..=MAX_LAG) => return Ok(()),
            (Ok(_), lag) => format!("node {id} lags by {lag} entries"),
            (Err(status), _) => format!("node {id} does not work ({})", status.message),
        };
        // A last request without time would hide the cause.
        if Instant::now() + 2 * PAUSE >= end {
            return Err(fault);
        }
        sleep_until(Instant::now() + PAUSE).await;
    }
}

fn halfway_to(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}
