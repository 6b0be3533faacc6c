//! Notices a member that has skipped a command, by comparing revisions at the same log index.
//!
//! Each applied command takes one revision, and a rejected command takes none. Replies and
//! snapshots are not compared, because they can differ between correct members.
//!
//! After it has applied entries, a follower compares itself with the leader, so an idle cluster
//! sends nothing. While a node knows of a difference, it compares itself with all members. If a
//! majority of the voters agrees on another revision, the node has *diverged*, and stops answering
//! from its state. Until a majority has decided, the state is *disputed*. The node then gives no
//! answers either, and neither sends a snapshot nor takes one from a disputed member. Otherwise,
//! the copy would count as a vote for the sender's state.
//!
//! Equal revisions hide a command that all members have skipped. They also hide that two members
//! have skipped equally many different commands, unless one member was outvoted in between.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use octopii_rpc::{Code, Status};
use octopii_transport::{EventKind, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::apply::revisions::Divergence;
use crate::apply::state::DIVERGED;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, RevisionSample};
use crate::protocol::member::Member;
use crate::protocol::types::{StoredMembership, is_majority};

/// Minimum time between two comparisons.
const PAUSE: Duration = Duration::from_millis(250);

/// Time that a majority gets to decide a difference, before the members stop answering.
const DECISION_TIME: Duration = Duration::from_millis(500);

/// Runs until consensus stops.
pub(crate) async fn run(local: LocalNode, network: MemberNetwork) {
    tokio::select! {
        biased;
        () = keep_comparing(&local, &network) => {}
        () = store_commit_position(&network) => {}
    }
}

/// Stores the commit position when no further entries do. After a crash without it, this node could
/// not tell that a leader lacks the last write.
async fn store_commit_position(network: &MemberNetwork) {
    let mut applied = network.machine.applied();
    loop {
        sleep(PAUSE).await;
        if applied.has_changed().is_ok_and(|has_changed| !has_changed) {
            network.log.flush_committed().await;
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}

async fn keep_comparing(local: &LocalNode, network: &MemberNetwork) {
    let mut applied = network.machine.applied();
    let mut roles = local.role_changes();
    while local.raft.metrics().borrow_watched().running_state.is_ok() {
        let index = applied.borrow_and_update().index;
        let is_settled = match index.and_then(|index| network.sample_at(index)) {
            Some(own) => compare(local, network, own).await,
            None => true,
        };
        sleep(PAUSE).await;
        if is_settled {
            tokio::select! {
                biased;
                _ = applied.changed() => {}
                _ = roles.changed() => {}
                () = network.differences.found.notified() => {}
            }
        }
    }
}

/// Returns this node's sample at the index of `other`, which is the sample of the node `from`.
/// Returns `None` if this node no longer remembers that entry.
pub(crate) async fn answer(
    local: &LocalNode,
    network: &MemberNetwork,
    from: NodeId,
    other: RevisionSample,
) -> Result<Option<RevisionSample>, Status> {
    let mut applied = network.machine.applied();
    let applying = applied.wait_for(|applied| applied.index >= Some(other.index));
    if timeout(network.patience(), applying).await.is_err() {
        return Err(Status::new(Code::Unavailable, "this node has not applied that entry yet"));
    }

    let own = network.sample_at(other.index);
    if let Some(own) = own
        && local.member(from).is_some()
    {
        network.record_comparison(from, own, other);
    }
    Ok(own)
}

/// What this node knows of the sender of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderState {
    /// No difference is known.
    Unsuspected,
    /// The sender differs from a member, and no majority has confirmed the sender's state.
    Disputed,
    /// The sender may differ from this node, but reports no dispute, or cannot be asked.
    Confirmed,
}

/// Compares this node with the sender `id` of a snapshot now. After a restart, the snapshot can
/// arrive before the first comparison in the background.
pub(crate) async fn check_sender(
    local: &LocalNode,
    network: &MemberNetwork,
    id: NodeId,
) -> SenderState {
    // This node has applied nothing that it could lose.
    let Some(own) = network.latest_sample() else { return SenderState::Unsuspected };
    let Some(member) = local.member(id) else {
        // This node has no address to ask. But the sender has become a voter since this node fell
        // behind, and the voters do not change in a dispute.
        let has_differed = network.machine.is_disputed();
        return if has_differed { SenderState::Confirmed } else { SenderState::Unsuspected };
    };
    let sample = ask(network, id, &member, own).await.unwrap_or_else(|status| {
        tracing::debug!("cannot compare revisions with node {id}: {status}");
        None
    });
    let differs = network.differences.all().contains_key(&id);
    if sample.is_some() && !differs {
        return SenderState::Unsuspected;
    }

    // The marker on disk survives a restart, but does not name the member that differed.
    let may_differ = differs || network.machine.is_disputed();
    // Ask the sender for the decision. The other members may no longer remember their revisions at
    // this node's last entry.
    match network.call(id, &member, message::IS_DISPUTED, (), network.check_time()).await {
        Ok(true) => SenderState::Disputed,
        _ if !may_differ => SenderState::Unsuspected,
        Ok(false) => SenderState::Confirmed,
        Err(_) => SenderState::Disputed,
    }
}

/// Returns whether there is nothing more to find out until the state or the leader changes.
async fn compare(local: &LocalNode, network: &MemberNetwork, own: RevisionSample) -> bool {
    let machine = &network.machine;
    let is_calm =
        || network.differences.is_empty() && !machine.is_diverged() && !machine.is_disputed();
    if is_calm() {
        let leader = local.leader().filter(|(id, _)| *id != local.node_id);
        let Some((id, member)) = leader else { return true };
        if ask(network, id, &member, own).await.is_err() {
            return false;
        }
    }
    if !is_calm() {
        // A voter that always lags never reaches the latest entry, but may decide an earlier one.
        let disputed = network.differences.first_index().filter(|index| *index < own.index);
        let samples = disputed.and_then(|index| network.sample_at(index)).into_iter().chain([own]);
        let mut comparing =
            pin!(join_all(samples.map(|sample| compare_with_all(local, network, sample))));
        // A silent member must not delay the marker, or a restart would end the dispute.
        if timeout(DECISION_TIME, &mut comparing).await.is_err() {
            let is_undecided = network.differences.has_undecided() && !machine.is_diverged();
            join(comparing, machine.set_disputed(is_undecided || machine.is_disputed())).await;
        }
        if machine.is_diverged() {
            machine.set_disputed(false).await;
        } else if !network.differences.is_empty() {
            machine.set_disputed(network.differences.has_undecided()).await;
        }
    }
    is_calm()
}

async fn compare_with_all(local: &LocalNode, network: &MemberNetwork, own: RevisionSample) {
    let membership = local.membership();
    keep_state_if_forced(local, network).await;
    network.differences.retain(|id| membership.get_node(&id).is_some());
    let others = membership.nodes().filter(|(id, _)| **id != local.node_id);
    let mut answers: FuturesUnordered<_> = others
        .map(|(&id, member)| async move { (id, ask(network, id, member, own).await) })
        .collect();

    // A silent member must not delay the judgement of a majority.
    let mut revisions = BTreeMap::from([(local.node_id, own.revision)]);
    loop {
        judge(network, &membership, own, &revisions).await;
        let Some((id, answer)) = answers.next().await else { return };
        match answer {
            Ok(sample) => revisions.extend(sample.map(|sample| (id, sample.revision))),
            Err(status) => tracing::debug!("cannot compare revisions with node {id}: {status}"),
        }
    }
}

/// Resumes the answers of this node, if a forced change has left the cluster no better state.
async fn keep_state_if_forced(local: &LocalNode, network: &MemberNetwork) {
    let membership = local.membership();
    let Some(forced) = network.machine.forced_voters() else { return };
    if *membership.get_joint_config() == [forced] {
        let monitor = network.endpoint.monitor();
        network.machine.keep_diverged_state("a forced change of the voters", monitor).await;
    }
}

/// Stops or resumes the answers of this node, if a majority of the voters has the same revision.
async fn judge(
    network: &MemberNetwork,
    membership: &StoredMembership,
    own: RevisionSample,
    revisions: &BTreeMap<NodeId, u64>,
) {
    let members_with = |revision: u64| -> BTreeSet<NodeId> {
        revisions.iter().filter(|(_, it)| **it == revision).map(|(id, _)| *id).collect()
    };
    let mut agreeing = members_with(own.revision);
    let differences = network.differences.all();
    agreeing.retain(|id| !differences.contains_key(id));
    // Otherwise, a new voter with the same fault would let a diverged member outvote a good one.
    let diverged = network.differences.diverged();
    let has_majority = |revision| is_majority(membership, &(&members_with(revision) - &diverged));
    let mut others = revisions.values().filter(|revision| **revision != own.revision);
    let is_outvoted = others.any(|revision| has_majority(*revision));

    let machine = &network.machine;
    // A snapshot has replaced the state since the sample, or the replay of the log is not over.
    let is_outdated = own.epoch != machine.recent_revisions().epoch
        || machine.divergence().is_some_and(|divergence| own.index < divergence.index);
    if is_outdated {
        return;
    }

    if !machine.is_diverged() && is_majority(membership, &(&agreeing - &diverged)) {
        network.differences.record_majority(own);
        if !network.differences.has_undecided() {
            machine.set_disputed(false).await;
        }
    }

    let monitor = network.endpoint.monitor();
    let may_agree = machine.is_rebuilt();
    if is_outvoted && (may_agree || !machine.is_diverged()) {
        monitor.record(EventKind::Diverged, DIVERGED);
        let divergence = Divergence { index: own.index, revision: own.revision };
        // After a crash, the node must replay the disputed command before it saves its state.
        join(machine.set_divergence(Some(divergence)), network.log.flush_committed()).await;
    } else if may_agree && is_majority(membership, &agreeing) {
        let message = "this node agrees with a majority of the voters, so it answers reads again";
        monitor.record(EventKind::Converged, message);
        machine.set_divergence(None).await;
    }
}

async fn ask(
    network: &MemberNetwork,
    id: NodeId,
    member: &Member,
    own: RevisionSample,
) -> Result<Option<RevisionSample>, Status> {
    network.compare_with(id, member, own, 4 * network.patience()).await
}
