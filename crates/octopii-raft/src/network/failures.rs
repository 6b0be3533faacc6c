//! Remembers which members this node has recently called in vain, to name them to the operator.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii_transport::{ConnectError, Endpoint, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::network::local_node::LocalNode;

/// Time for which a failure counts. A node calls a member that it needs more often than this.
const RECENT: Duration = Duration::from_secs(3);

/// Maximum length of the reason for a refusal, in characters.
const MAX_REASON: usize = 200;

#[derive(Default)]
pub(crate) struct Failures {
    silent: Mutex<BTreeMap<NodeId, Instant>>,
    refused: Mutex<BTreeMap<NodeId, (Instant, String)>>,
}

impl Failures {
    pub(super) fn record_silence(&self, member: NodeId) {
        self.silent.lock().insert(member, Instant::now());
    }

    pub(super) fn record_dial(&self, member: NodeId, error: &ConnectError) {
        let ConnectError::NotTrusted { reason, .. } = error else { return };
        // The reason can come from a peer that has not authenticated itself.
        let printable = reason.chars().filter(|it| it.is_ascii_graphic() || *it == ' ');
        let reason = printable.take(MAX_REASON).collect();
        self.refused.lock().insert(member, (Instant::now(), reason));
    }

    /// Returns the members that this node cannot connect to, because one of the two refuses the
    /// certificate of the other. Each has the reason from TLS.
    pub(crate) fn refusals(
        &self,
        local: &LocalNode,
        endpoint: &Endpoint,
    ) -> BTreeMap<NodeId, String> {
        let mut refused = self.refused.lock().clone();
        refused.retain(|id, (at, _)| {
            let Some(member) = local.member(*id) else { return false };
            let connection = endpoint.cached_connection(&member.addr);
            at.elapsed() < RECENT && connection.is_none_or(|it| it.is_closed())
        });
        refused.into_iter().map(|(id, (_, reason))| (id, reason)).collect()
    }

    /// Returns the members that have recently left a request unanswered.
    pub(crate) fn silent_members(&self, local: &LocalNode) -> Vec<NodeId> {
        let mut silent = self.silent.lock().clone();
        silent.retain(|id, at| at.elapsed() < RECENT && local.member(*id).is_some());
        silent.into_keys().collect()
    }
}
