//! Checks on the leader that the members work on which a change of the membership depends.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until};

use crate::network::local_node::LocalNode;
use crate::network::member_client::Network;
use crate::network::message;
use crate::protocol::wire::WireVote;

/// Maximum lag of a working member in entries. A learner that lags more cannot be promoted.
pub const MAX_LAG: u64 = 100;

/// Pause between two requests to a member.
const PAUSE: Duration = Duration::from_millis(100);

/// Checks that a majority of `voters` works. Otherwise, returns what is wrong with the others.
///
/// A member works if it answers with its log, and has caught up. The check takes up to half of the
/// time until `deadline`.
pub(super) async fn check_majority(
    local: &LocalNode,
    network: &Network,
    voters: &BTreeSet<NodeId>,
    deadline: Instant,
) -> Result<(), String> {
    let now = Instant::now();
    let end = now + (deadline.saturating_duration_since(now) / 2).min(4 * network.patience());
    let mut checks: FuturesUnordered<_> =
        voters.iter().map(|id| check(local, network, *id, end)).collect();
    let mut working = 0;
    let mut faults = BTreeSet::new();
    while let Some(checked) = checks.next().await {
        match checked {
            Ok(()) => working += 1,
            Err(fault) => faults.extend([fault]),
        }
        if 2 * working > voters.len() {
            return Ok(());
        }
    }
    Err(Vec::from_iter(faults).join("; "))
}

async fn check(
    local: &LocalNode,
    network: &Network,
    id: NodeId,
    end: Instant,
) -> Result<(), String> {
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
