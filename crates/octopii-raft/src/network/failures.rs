//! Remembers which members this node has recently called in vain, to name them to the operator.

use std::collections::BTreeMap;
use std::time::Duration;

use octopii_transport::{ConnectError, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::network::local_node::LocalNode;
use crate::network::member_client::Network;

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
}

impl Network {
    /// Returns the members that this node cannot connect to, because one of the two refuses the
    /// certificate of the other. Each has the reason from TLS.
    pub(crate) fn refusals(&self, local: &LocalNode) -> BTreeMap<NodeId, String> {
        let mut refused = self.failures.refused.lock().clone();
        refused.retain(|id, (at, _)| {
            let Some(member) = local.member(*id) else { return false };
            let connection = self.endpoint.cached_connection(&member.addr);
            at.elapsed() < RECENT && connection.is_none_or(|it| it.is_closed())
        });
        refused.into_iter().map(|(id, (_, reason))| (id, reason)).collect()
    }

    /// Returns a sentence about a member that does not answer, with the cause if it is known.
    pub(crate) fn describe_silence(&self, local: &LocalNode, id: NodeId) -> String {
        let addr = local.member(id).map(|it| format!(" at {}", it.addr)).unwrap_or_default();
        let mut sentence = format!("node {id}{addr} does not answer");
        if let Some(reason) = self.refusals(local).get(&id) {
            sentence += &format!(", because a certificate is refused ({reason})");
        }
        sentence
    }

    /// Returns such a sentence for each member that has recently left a request unanswered.
    pub(crate) fn describe_silent_members(&self, local: &LocalNode) -> Vec<String> {
        let mut silent = self.failures.silent.lock().clone();
        silent.retain(|id, at| at.elapsed() < RECENT && local.member(*id).is_some());
        silent.into_keys().map(|id| self.describe_silence(local, id)).collect()
    }
}
