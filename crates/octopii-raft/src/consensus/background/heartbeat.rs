//! Sends the heartbeats of the leader.

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::config::RaftConfig;
use crate::consensus::background::handover;
use crate::consensus::request::leader_operations::LeaderOperations;
use crate::core::muted;
use crate::network::local_node::LocalNode;

/// Runs until consensus stops.
///
/// A blocked state machine can also block the next task of its thread. The search for it therefore
/// shares this task: either it runs, or the heartbeats end and the others elect a leader.
pub(crate) async fn run(operations: LeaderOperations) {
    let sent = Notify::new();
    tokio::select! {
        biased;
        () = send(&operations.local, &operations.config, &sent) => {}
        () = handover::run(&operations, &sent) => {}
    }
}

async fn send(local: &LocalNode, config: &RaftConfig, sent: &Notify) {
    let mut changes = local.role_changes();
    loop {
        local.wait_while(|| !local.is_leader()).await;
        local.wait_while_alone().await;
        if muted(local.raft.trigger().heartbeat()).await.is_err() {
            return;
        }
        sent.notify_one();
        if let Ok(Err(_)) = timeout(config.heartbeat_interval, changes.changed()).await {
            return;
        }
    }
}
