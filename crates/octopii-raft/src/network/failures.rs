//! Remembers what has gone wrong with other members, to name it to the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use octopii_rpc::Status;
use octopii_rpc::internal::Cause;
use octopii_transport::{ConnectError, Endpoint, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::network::local_node::LocalNode;
use crate::stats::DialFault;

/// Time for which a failure counts. A node calls a member that it needs more often than this.
const RECENT: Duration = Duration::from_secs(3);

/// Maximum length of the reason for a failed dial, in characters.
const MAX_REASON: usize = 200;

#[derive(Default)]
pub(crate) struct MemberFailures {
    silent: Mutex<BTreeMap<NodeId, Instant>>,
    starting: Mutex<BTreeMap<NodeId, Instant>>,
    dials: Mutex<BTreeMap<NodeId, (Instant, ConnectError)>>,
    /// Id and incarnation of the members that have lost acknowledged entries. Only a leader that
    /// remembers the acknowledgements can notice the loss.
    reverted: Mutex<BTreeSet<(NodeId, u64)>>,
}

impl MemberFailures {
    pub(super) fn record_silence(&self, member: NodeId, error: &Status) {
        self.silent.lock().insert(member, Instant::now());
        if error.cause == Some(Cause::NotServing) {
            self.starting.lock().insert(member, Instant::now());
        }
    }

    pub(super) fn record_dial(&self, member: NodeId, error: &ConnectError) {
        use ConnectError::{EndpointClosed, NoTcp, Unreachable};
        // These errors say no more than that the member is silent.
        if !matches!(error, Unreachable(_) | NoTcp { .. } | EndpointClosed) {
            self.dials.lock().insert(member, (Instant::now(), error.clone()));
        }
    }

    /// Records that a member has lost entries, and returns whether that is news.
    pub(super) fn record_reversion(&self, member: NodeId, incarnation: u64) -> bool {
        self.reverted.lock().insert((member, incarnation))
    }

    /// Returns the members that this node cannot connect to, because one of the two refuses the
    /// certificate of the other. Each has the reason from TLS.
    pub(crate) fn refusals(
        &self,
        local: &LocalNode,
        endpoint: &Endpoint,
    ) -> BTreeMap<NodeId, String> {
        let failed = self.failed_dials(local, endpoint).into_iter();
        let refusals = failed.filter_map(|(id, error)| match error {
            ConnectError::NotTrusted { reason, .. } => Some((id, printable(&reason))),
            _ => None,
        });
        refusals.collect()
    }

    /// Returns the members that this node cannot dial for another reason than a certificate or
    /// silence, each with the error.
    pub(crate) fn dial_errors(
        &self,
        local: &LocalNode,
        endpoint: &Endpoint,
    ) -> BTreeMap<NodeId, DialFault> {
        let mut failed = self.failed_dials(local, endpoint);
        let addr_of = |id| local.member(id).map(|member| member.addr);
        failed.retain(|id, error| match error {
            ConnectError::NotTrusted { .. } => false,
            // A successor has taken over the address, so the member is simply gone.
            ConnectError::WrongNode { found, .. } => addr_of(*found) != addr_of(*id),
            _ => true,
        });
        // While a name does not resolve, a dial waits for its last address, and returns no error.
        for (id, member) in local.membership().nodes() {
            failed.extend(endpoint.look_up_error(&member.addr).map(|error| (*id, error)));
        }
        let mut starting = self.starting.lock();
        starting.retain(|id, at| at.elapsed() < RECENT && local.member(*id).is_some());
        let starting = starting.keys().map(|id| (*id, DialFault::Starting));
        let failed = failed
            .into_iter()
            .map(|(id, error)| (id, DialFault::Failed(printable(&error.to_string()))));
        failed.chain(starting).collect()
    }

    /// Returns the members that have recently left a request unanswered.
    pub(crate) fn silent_members(&self, local: &LocalNode) -> Vec<NodeId> {
        let mut silent = self.silent.lock().clone();
        silent.retain(|id, at| at.elapsed() < RECENT && local.member(*id).is_some());
        silent.into_keys().collect()
    }

    /// Returns the members that have lost acknowledged entries while this node was the leader.
    pub(crate) fn reverted_members(&self, local: &LocalNode) -> BTreeSet<NodeId> {
        let mut reverted = self.reverted.lock();
        reverted.retain(|(id, incarnation)| {
            local.member(*id).is_some_and(|member| member.incarnation == *incarnation)
        });
        reverted.iter().map(|(id, _)| *id).collect()
    }

    /// Returns the recent errors for the members that have no connection.
    fn failed_dials(
        &self,
        local: &LocalNode,
        endpoint: &Endpoint,
    ) -> BTreeMap<NodeId, ConnectError> {
        let mut failed = self.dials.lock().clone();
        failed.retain(|id, (at, _)| {
            let Some(member) = local.member(*id) else { return false };
            let connection = endpoint.cached_connection(&member.addr);
            let is_connected =
                connection.is_some_and(|it| !it.is_closed() && it.peer().node_id == *id);
            at.elapsed() < RECENT && !is_connected
        });
        failed.into_iter().map(|(id, (_, error))| (id, error)).collect()
    }
}

/// The reason can come from a peer that has not authenticated itself.
fn printable(reason: &str) -> String {
    reason.chars().filter(|it| it.is_ascii_graphic() || *it == ' ').take(MAX_REASON).collect()
}
