//! What a node tells a client about its cluster, so that the client can distinguish clusters of the
//! same authority.

use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};

use super::Consensus;

/// The cluster of a node, as far as the node knows it without a quorum. The default stands for a
/// node without consensus.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Formation {
    /// Random id, which a cluster gets with cluster version 4. A restore and a recovery keep it.
    pub id: Option<u64>,
    /// Revision of the state. A restore or a recovery sets it to the Unix time in microseconds. A
    /// diverged node names a recent revision of another member instead.
    pub revision: u64,
    /// Whether the node has no membership yet, or still the first one.
    pub is_new: bool,
    /// Whether the node is new and knows no other member. A first node that has lost its data looks
    /// like this.
    pub is_alone: bool,
}

impl Consensus {
    /// Returns the formation of this node's cluster. Sends no requests.
    #[doc(hidden)]
    pub fn formation(&self) -> Formation {
        let membership =
            self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        let is_new = membership.log_id().is_none_or(|id| id.index == 0);
        let applied = *self.inner.machine.applied().borrow();
        let revision = match self.is_diverged() {
            true => self.inner.network().differences.sound_revision(),
            false => applied.revision,
        };
        Formation {
            id: Some(applied.formation).filter(|id| *id != 0),
            revision,
            is_new,
            is_alone: is_new && membership.nodes().count() <= 1,
        }
    }
}
