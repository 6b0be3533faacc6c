//! Sends the heartbeats of the leader.
//!
//! openraft has one heartbeat in flight for each member, and falls silent when no majority has
//! answered within its lease. If a transfer fills a deep queue on the way, the answers are only
//! late, and that silence would cause an election. This module sends additional heartbeats then.

use std::time::Duration;

use futures_util::future::join_all;
use octopii_transport::NodeId;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::consensus::background::handover;
use crate::consensus::request::leader_operations::LeaderOperations;
use crate::core::muted;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, AppendRequest};

/// Number of queueing delays by which the latest answered heartbeat can be older than the lease.
/// It has waited in the queue, so has the next one, and a silence of openraft can lie between them.
const QUEUE_DELAYS: u32 = 5;

/// Silence that no queue explains.
const LONGEST_DELAY: Duration = Duration::from_secs(30);

/// Runs until consensus stops.
///
/// A blocked state machine can also block the next task of its thread. The search for it therefore
/// shares this task: either it runs, or the heartbeats end and the others elect a leader.
pub(crate) async fn run(operations: LeaderOperations) {
    let sent = Notify::new();
    tokio::select! {
        biased;
        () = send(&operations.local, &operations.network, &sent) => {}
        () = handover::run(&operations, &sent) => {}
    }
}

async fn send(local: &LocalNode, network: &MemberNetwork, sent: &Notify) {
    let mut changes = local.role_changes();
    loop {
        local.wait_while(|| !local.is_leader()).await;
        local.wait_while_alone().await;
        if muted(local.raft.trigger().heartbeat()).await.is_err() {
            return;
        }
        sent.notify_one();

        let late = late_members(local, network);
        let reassuring = async {
            join_all(late.into_iter().map(|id| reassure(local, network, id))).await;
            std::future::pending().await
        };
        let changed = tokio::select! {
            biased;
            changed = timeout(network.config.heartbeat_interval, changes.changed()) => changed,
            never = reassuring => never,
        };
        if let Ok(Err(_)) = changed {
            return;
        }
    }
}

/// Returns the members whose answers are late by no more than a queue explains. There are none if
/// the majority is later than that, because this leader must then let the others elect a new one.
fn late_members(local: &LocalNode, network: &MemberNetwork) -> Vec<NodeId> {
    let metrics = local.raft.data_metrics().borrow_watched().clone();
    let overdue = network.config.heartbeat_interval * 3 / 2;
    let answered = metrics.heartbeat.into_iter().flatten();
    let silences = answered.filter_map(|(id, sent)| Some((id, sent?.elapsed())));
    let mut late: Vec<_> = silences
        .filter(|(id, silence)| *id != local.node_id && (overdue..LONGEST_DELAY).contains(silence))
        .collect();
    if late.is_empty() {
        return Vec::new();
    }

    // The connection that fills the queue measures it first. That of a client can have a queue
    // elsewhere.
    let mut connections = network.endpoint.connections();
    connections.retain(|it| local.member(it.peer.node_id).is_some());
    let queue = connections.iter().map(|it| it.rtt.saturating_sub(it.min_rtt)).max();
    let limit = network.config.election_timeout_max + QUEUE_DELAYS * queue.unwrap_or_default();
    let has_quorum = local.membership().voter_ids().eq([local.node_id])
        || metrics.last_quorum_acked.is_some_and(|sent| sent.elapsed() < limit);
    late.retain(|(_, silence)| has_quorum && *silence < limit);
    late.into_iter().map(|(id, _)| id).collect()
}

/// Sends a heartbeat that only keeps the member from starting an election. Its answer counts
/// neither for the lease nor for a read.
async fn reassure(local: &LocalNode, network: &MemberNetwork, id: NodeId) {
    let role = local.raft.server_metrics().borrow_watched().clone();
    let Some(member) = role.membership_config.get_node(&id) else { return };
    if !role.state.is_leader() {
        return;
    }
    let request = AppendEntriesRequest {
        vote: role.vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let body =
        AppendRequest { header: network.header(id, member), position: None, request }.encode();
    let limit = network.config.heartbeat_interval;
    // Only the arrival of the request matters.
    let _ = network.call_raw(id, member, message::APPEND, body, limit).await;
}
