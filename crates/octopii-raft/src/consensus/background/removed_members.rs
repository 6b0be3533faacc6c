//! Takes the rights of removed members away at the endpoint, for every kind of request.

use openraft::async_runtime::watch::WatchReceiver;

use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;

/// Runs until consensus stops.
pub(crate) async fn run(local: LocalNode, network: MemberNetwork) {
    let mut removed = network.machine.removed.subscribe();
    let mut roles = local.role_changes();
    loop {
        update(&local, &network);
        tokio::select! {
            biased;
            _ = removed.changed() => {}
            changed = roles.changed() => if changed.is_err() { return },
        }
    }
}

pub(crate) fn update(local: &LocalNode, network: &MemberNetwork) {
    let mut removed = network.machine.removed.borrow().as_ref().clone();
    // The state of this node can be behind. A node that was added again may even have to send the
    // snapshot that says so.
    let leader = local.raft.server_metrics().borrow_watched().current_leader;
    removed.retain(|id| local.member(*id).is_none() && Some(*id) != leader);
    network.endpoint.set_removed_members(removed);
}
