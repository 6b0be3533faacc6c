//! Sends the heartbeats of the leader, and stops the clock of openraft while no election can be
//! due.
//!
//! This clock wakes a node five times per heartbeat interval.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::config::RaftConfig;
use crate::consensus::background::handover;
use crate::consensus::request::leader_operations::LeaderOperations;
use crate::core::catch_core_panic;
use crate::network::local_node::LocalNode;
use crate::network::removal::Removal;

/// Runs until consensus stops.
///
/// A blocked state machine can also block the next task of its thread. The search for it therefore
/// shares this task: either it runs, or the heartbeats end and the others elect a leader.
pub(crate) async fn run(operations: LeaderOperations, removal: Arc<Removal>) {
    let sent = Notify::new();
    tokio::select! {
        biased;
        () = send(&operations.local, &removal, &operations.config, &sent) => {}
        () = handover::run(&operations, &sent) => {}
    }
}

async fn send(local: &LocalNode, removal: &Removal, config: &RaftConfig, sent: &Notify) {
    let mut metrics = local.raft.server_metrics();
    loop {
        let is_leader = local.is_leader();
        // A follower starts no election during the lease of its leader.
        let lease_end = removal.last_leader_request().map(|at| at + config.election_timeout_max);
        let lease_end = lease_end.filter(|end| !is_leader && *end > Instant::now());
        local.raft.runtime_config().tick(!is_leader && lease_end.is_none());
        if is_leader {
            local.wait_while_alone().await;
            if catch_core_panic(local.raft.trigger().heartbeat()).await.is_err() {
                return;
            }
            sent.notify_one();
        }
        let next = lease_end.unwrap_or_else(|| Instant::now() + config.heartbeat_interval);
        if let Ok(Err(_)) = timeout_at(next, metrics.changed()).await {
            return;
        }
    }
}
