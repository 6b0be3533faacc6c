//! Keeps calling the members that do not answer, on new connections.
//!
//! A member that has lost its data learns from these calls that its cluster exists; see
//! `earlier_cluster`.

use std::sync::Arc;

use futures_util::future::join_all;
use octopii_transport::NodeId;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, MembershipReply};
use crate::network::removal::RemovalDetector;

/// Runs until consensus stops.
pub(crate) async fn run(local: LocalNode, network: MemberNetwork, removal: Arc<RemovalDetector>) {
    let patience = network.patience();
    // The leader expects answers from all members. A follower looks for the others only if it has
    // no leader.
    let is_silent = |id: NodeId| match &local.raft.metrics().borrow_watched().heartbeat {
        _ if removal.is_removed() => false,
        Some(answers) => {
            answers.get(&id).copied().flatten().is_none_or(|at| at.elapsed() > patience)
        }
        None => removal.last_leader_request().is_none_or(|at| at.elapsed() > patience),
    };
    loop {
        local.wait_while(|| local.membership().nodes().count() <= 1).await;
        tokio::time::sleep(patience).await;
        if local.raft.metrics().borrow_watched().running_state.is_err() {
            return;
        }
        let membership = local.membership();
        let network = &network;
        let silent = membership.nodes().filter(|(id, _)| **id != local.node_id && is_silent(**id));
        join_all(silent.map(|(id, member)| async move {
            if network.redial_if_silent(&member.addr).await {
                // Only the arrival of the request matters: it contains the incarnation of the
                // member.
                let _ = network
                    .call::<_, MembershipReply>(*id, member, message::MEMBERSHIP, (), patience)
                    .await;
            }
        }))
        .await;
    }
}
