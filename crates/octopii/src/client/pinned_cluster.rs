//! Keeps a client with one cluster. Certificates cannot do that, because several clusters can have
//! the same authority.
//!
//! The client asks each process for its [`Formation`] before the first request. The id of a process
//! never changes once it has one.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use octopii_raft::internal::Formation;
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transport::{Address, Connection, NodeId};
use tokio::time::Instant;

use super::failover::RetryRule;
use super::{Client, no_answer};
use crate::service::{
    DialError, FORMATION, NodeStatus, QUORUM, STATUS, connect_to_member, decode_response,
};

/// Time after which the client asks a node without an id again, because its cluster can adopt one.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Longest wait for the other nodes, before the client accepts a doubtful one.
const SEARCH: Duration = Duration::from_secs(2);

/// Pause before the client asks a starting node again.
const PAUSE: Duration = Duration::from_millis(50);

/// Difference in revisions that may stem from a restore or a recovery. They skip a million
/// revisions for each second.
const JUMP: u64 = 100_000;

/// The cluster of a client.
#[derive(Debug, Default)]
pub(super) struct PinnedCluster {
    /// `None` until the client has accepted a node with an id.
    id: Option<u64>,
    /// A higher revision in another cluster shows that it was restored after the client had adopted
    /// `id`.
    adopted: u64,
    /// Revision of the cluster, at its latest [`JUMP`]. The cluster from before a restore has the
    /// same id, but stays far below.
    highest: u64,
    /// The process of each accepted node. If the node has no id, also the time at which the client
    /// asks it again.
    accepted: BTreeMap<NodeId, (u64, Option<Instant>)>,
    /// The process of each node that is known to take calls, whatever its cluster is.
    started: BTreeMap<NodeId, u64>,
}

impl Client {
    /// Connects to a member of this client's cluster. `FailedPrecondition` means that the node has
    /// another cluster.
    ///
    /// An issuing node need not be in any cluster, so a request that `is_for_issuer` also goes to a
    /// node without one.
    pub(super) async fn connect(
        &self,
        node: &Address,
        end: Instant,
        is_for_issuer: bool,
    ) -> Result<Connection, DialError> {
        let connection = connect_to_member(&self.endpoint, node).await?;
        let accepted = self.pinned_cluster.lock().accepted.get(&connection.peer().node_id).copied();
        let is_accepted = accepted.is_some_and(|(instance, expires)| {
            connection.instance() == Some(instance)
                && expires.is_none_or(|at| self.executor().now() < at)
        });
        if !is_accepted {
            Box::pin(self.accept(&connection, end, is_for_issuer)).await?;
            return Ok(self.successor(&connection).unwrap_or(connection));
        }
        Ok(connection)
    }

    /// Asks `node` until the client knows an id. An idle watch sends no other request that would
    /// learn it after an upgrade.
    pub(super) async fn adopt_id(&self, node: &Address) {
        while self.pinned_cluster.lock().id.is_none() {
            self.executor().sleep(ASK_AGAIN).await;
            if let Err(DialError { status, .. }) =
                self.connect(node, self.executor().deadline(self.timeout), false).await
            {
                return tracing::debug!(
                    "cannot get the cluster's formation id from the node that serves this client's \
                     watches: {status}"
                );
            }
        }
    }

    /// Waits while a node is starting. For requests to a node that the caller has chosen, whose
    /// cluster does not matter.
    pub(super) async fn wait_for_start(
        &self,
        node: &Connection,
        end: Instant,
    ) -> Result<(), Status> {
        let id = node.peer().node_id;
        let instance = node.instance();
        if instance.is_none() || self.pinned_cluster.lock().started.get(&id) != instance.as_ref() {
            Box::pin(self.formation_of(node, end)).await?;
            self.pinned_cluster.lock().started.extend(instance.map(|instance| (id, instance)));
        }
        Ok(())
    }

    /// Asks a node for its formation. Waits while the node is starting, which it does with an open
    /// port.
    async fn formation_of(&self, node: &Connection, end: Instant) -> Result<Formation, Status> {
        loop {
            // The caller gives up at `end`, and could then not name the reason.
            let left = end.saturating_duration_since(self.executor().now()) / 20 * 19;
            let until = self.executor().deadline(left);
            let status =
                match self.call(node, FORMATION, Bytes::new(), until, RetryRule::ReadOnly).await {
                    Ok(body) => return decode_response(&body),
                    Err(status) => status,
                };
            match status.code {
                // The node has no consensus.
                Code::Unimplemented => return Ok(Formation::default()),
                Code::Unavailable if !node.is_closed() && left > 2 * PAUSE => {
                    self.executor()
                        .run(async { tokio::time::sleep(PAUSE).await })
                        .await
                        .ok_or(status)?;
                }
                Code::Unavailable | Code::ResourceExhausted => return Err(status),
                _ => return Err(no_answer(&node.remote_addr().into())),
            }
        }
    }

    async fn accept(
        &self,
        connection: &Connection,
        end: Instant,
        is_for_issuer: bool,
    ) -> Result<(), Status> {
        let node = connection.peer().node_id;
        let addr = connection.remote_addr();
        let refuse =
            |code, why| Err(Status::new(code, format!("node {node} at {addr} {why}")).nested());
        let is_doubtful = |found: &Formation| {
            let own = self.pinned_cluster.lock();
            if own.id.is_none() { found.is_alone } else { own.may_follow(found) }
        };
        let mut found = self.formation_of(connection, end).await?;
        if is_for_issuer && found.is_alone && found.id.is_none() {
            return Ok(());
        }
        if is_doubtful(&found) && self.other_member_answers(addr).await {
            // The other member can have joined this node meanwhile.
            found = self.formation_of(connection, end).await?;
            if is_doubtful(&found) {
                return refuse(
                    Code::Unavailable,
                    "is not in the cluster of the other nodes: add this node to the cluster, or \
                     stop the node",
                );
            }
        }
        if self.pinned_cluster.lock().is_far_ahead_of(&found) {
            // A member that only lags behind catches up for this read.
            let left = end.saturating_duration_since(self.executor().now());
            if let Err(status) = self.rpc.call_on(connection, QUORUM, Bytes::new(), left).await {
                let message = format!("node {node} at {addr} is far behind: {}", status.message);
                return Err(Status::new(Code::Unavailable, message).nested());
            }
            found = self.formation_of(connection, end).await?;
        }
        let mut own = self.pinned_cluster.lock();
        if (own.id.is_none() && found.id.is_some()) || own.may_follow(&found) {
            let now = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
            // The clock of this machine can be behind that of an earlier restore.
            *own = PinnedCluster {
                id: found.id,
                adopted: now.max(found.revision),
                ..PinnedCluster::default()
            };
        }
        if found.id.is_some() && found.id != own.id {
            return refuse(
                Code::FailedPrecondition,
                "belongs to another cluster than this client: if the cluster was recreated, \
                 restart the client",
            );
        }
        // Such a node can form a new cluster while it holds a request.
        if found.id != own.id && found.is_new {
            return refuse(Code::Unavailable, "has not joined this client's cluster yet");
        }
        if own.is_far_ahead_of(&found) {
            return refuse(
                Code::Unavailable,
                "is still running the old cluster from before a restore or recovery: stop that \
                 node",
            );
        }
        if found.id.is_some() && found.revision.saturating_sub(own.highest) > JUMP {
            own.highest = found.revision;
            // The nodes so far may be from before a restore.
            own.accepted.clear();
        }
        let expires = found.id.is_none().then(|| self.executor().deadline(ASK_AGAIN));
        own.accepted.extend(connection.instance().map(|instance| (node, (instance, expires))));
        Ok(())
    }

    /// Returns whether a node besides `doubtful` is in this client's cluster. Before the client has
    /// one, any cluster counts that is more than a new, single node.
    async fn other_member_answers(&self, doubtful: SocketAddr) -> bool {
        let patience = SEARCH.min(self.timeout / 3);
        let own = self.pinned_cluster.lock().id;
        let end = self.executor().deadline(patience);
        let is_member = move |addr: SocketAddr| async move {
            let node = connect_to_member(&self.endpoint, addr).await.ok()?;
            let found = self.formation_of(&node, end).await.ok()?;
            // Only the status shows whether a node without a formation id is in a cluster.
            let status = self.rpc.call_on(&node, STATUS, Bytes::new(), patience).await.ok()?;
            let has_members = !Bincode::decode::<NodeStatus>(&status).ok()?.members.is_empty();
            Some(if own.is_some() { found.id == own } else { has_members && !found.is_alone })
        };
        let any_member = move |node: Address| async move {
            let mut others = self.endpoint.resolve(&node).await.unwrap_or_default();
            // A name such as `localhost` has an address in each family, and its only node often
            // listens on one of them.
            let is_own_name = others.contains(&doubtful);
            others.retain(|addr| {
                *addr != doubtful && (!is_own_name || addr.is_ipv4() == doubtful.is_ipv4())
            });
            // The ports of this machine say nothing about a simulated network.
            if !self.executor().is_simulated() {
                others.retain(|addr| !is_unused(*addr));
            }
            any(others.into_iter().map(is_member)).await.then_some(true)
        };
        let searching = any(self.nodes.clone().into_iter().map(any_member));
        self.executor().timeout(patience, searching).await == Some(true)
    }
}

impl PinnedCluster {
    fn is_far_ahead_of(&self, found: &Formation) -> bool {
        found.id == self.id && self.highest.saturating_sub(found.revision) > JUMP
    }

    /// Returns whether a cluster with another id may continue this one. A backup from before the
    /// upgrade has no id.
    fn may_follow(&self, found: &Formation) -> bool {
        self.id.is_some()
            && found.id.is_some()
            && found.id != self.id
            && found.revision > self.adopted
    }
}

/// Returns whether `addr` is a port of this machine without a listener, as two of the command's
/// default nodes are beside a single node. The system reports that at once, but QUIC ignores the
/// report.
fn is_unused(addr: SocketAddr) -> bool {
    let probe = || {
        let socket = UdpSocket::bind((addr.ip(), 0))?;
        socket.set_read_timeout(Some(Duration::from_millis(1)))?;
        socket.connect(addr).and_then(|()| socket.send(&[0])).and_then(|_| socket.recv(&mut [0]))
    };
    addr.ip().is_loopback() && probe().is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
}

/// Runs the checks concurrently, until one of them returns true. `None` stands for a node that does
/// not answer.
fn any<F: Future<Output = Option<bool>>>(
    checks: impl Iterator<Item = F>,
) -> impl Future<Output = bool> {
    checks
        .collect::<stream::FuturesUnordered<_>>()
        .any(|answer| std::future::ready(answer == Some(true)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_listener_differs_from_an_unused_port() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let addr = socket.local_addr().unwrap();
        assert!(!is_unused(addr));
        // The port now refuses all other senders, and no other test can take it.
        socket.connect(addr).unwrap();
        assert!((0..100).any(|_| is_unused(addr)));
    }
}
