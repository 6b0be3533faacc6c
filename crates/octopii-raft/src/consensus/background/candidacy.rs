//! Lets this node start elections only as the member that it really is.
//!
//! openraft knows a member by its id. A node that reuses the id of a removed member replays the
//! memberships of its predecessor. Where that member was the only voter, the node would elect
//! itself, and overwrite committed entries in its own log.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;

use crate::network::copy_guard::CopyGuard;
use crate::network::local_node::LocalNode;

/// Runs until consensus stops. The core starts with its elections turned off.
pub(crate) async fn run(local: LocalNode, copy: Arc<CopyGuard>) {
    let mut changes = local.role_changes();
    let mut knowledge = copy.changes();
    let mut is_allowed = false;
    loop {
        if (local.may_campaign() && copy.may_campaign()) != is_allowed {
            is_allowed = !is_allowed;
            local.raft.runtime_config().elect(is_allowed);
        }
        tokio::select! {
            biased;
            changed = changes.changed() => if changed.is_err() { return },
            _ = knowledge.changed() => {}
        }
    }
}
