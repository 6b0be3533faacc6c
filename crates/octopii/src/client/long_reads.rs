//! Selects the node for a list or a backup, which arrive in many parts from one node.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use octopii_rpc::{CallOptions, Code, Status};
use octopii_transport::{Address, Connection};

use super::Client;
use super::failover::LATE;
use super::member_connections::MemberConnections;
use crate::service::streams::{LongRead, Part};

/// Time limit for all parts of a list or a backup.
pub(super) const LONG_READ_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Time for which lists and backups avoid a node that has broken one off.
const AVOIDED_FOR: Duration = Duration::from_secs(60);

impl Client {
    /// Starts a list or a backup on the first node that can serve it.
    pub(crate) async fn long_read(
        &self,
        method: &str,
        request: &(impl serde::Serialize + Sync),
    ) -> Result<LongRead, Status> {
        self.find_quorum(self.executor().deadline(self.timeout)).await?;
        self.open_long_read(method, request).await
    }

    /// Like [`long_read`](Self::long_read), without a search for a node that answers reads.
    pub(crate) async fn open_long_read(
        &self,
        method: &str,
        request: &(impl serde::Serialize + Sync),
    ) -> Result<LongRead, Status> {
        let malformed =
            || Status::new(Code::DataLoss, "the node sent its responses in the wrong order");
        let mut first_error = None;
        let mut connections = MemberConnections::new(self, self.executor().deadline(self.timeout));
        self.avoided.lock().retain(|(_, until)| self.executor().now() < *until);
        let mut postponed = Vec::new();
        while let Some((node, connection)) =
            self.next_reader(&mut connections, &mut postponed).await
        {
            let opening = async {
                let addr = connection.remote_addr();
                let options = CallOptions::new(LONG_READ_TIMEOUT).metadata(self.metadata.clone());
                let mut parts = self.rpc.server_stream(addr, method, request, options).await?;
                let Some(Part::Revision(revision)) = parts.next().await.transpose()? else {
                    return Err(malformed());
                };
                // The read owns a client, which keeps its connection open.
                let client = self.clone();
                let node = node.clone();
                let content = move |part: Result<_, _>| match part
                    .map_err(|status| client.leave(&node, status))?
                {
                    Part::Content(content) => Ok(Bytes::from(content)),
                    Part::Revision(_) => Err(malformed()),
                };
                Ok((revision, parts.map(content).boxed()))
            };
            match self
                .executor()
                .timeout(self.timeout, opening)
                .await
                .unwrap_or_else(|| Err(not_begun(&node)))
            {
                Err(_) if self.successor(&connection).is_some() => connections.repeat(node),
                Err(status) if status.code == Code::Unavailable => {
                    first_error = first_error.or(Some(status));
                }
                opened => return opened,
            }
            connections.end = self.executor().deadline(self.timeout);
        }
        Err(first_error.unwrap_or_else(|| connections.into_error()))
    }

    /// Returns the next node for a long read. An avoided node gets its turn, and is forgiven, when
    /// no other node has connected within half of the timeout.
    async fn next_reader(
        &self,
        connections: &mut MemberConnections<'_>,
        postponed: &mut Vec<(Address, Connection)>,
    ) -> Option<(Address, Connection)> {
        loop {
            let next = if postponed.is_empty() {
                connections.next().await
            } else {
                self.executor().timeout(self.timeout / 2, connections.next()).await.flatten()
            };
            let mut avoided = self.avoided.lock();
            let Some((node, connection)) = next else {
                let (node, connection) = postponed.pop()?;
                avoided.retain(|(other, _)| *other != node);
                return Some((node, connection));
            };
            if avoided.iter().all(|(other, _)| *other != node) {
                return Some((node, connection));
            }
            postponed.push((node, connection));
        }
    }

    /// Avoids a node that has broken off a long read. Returns the error of that read.
    pub(super) fn leave(&self, node: &Address, status: Status) -> Status {
        if self.is_closed()
            || (status.code != Code::Unavailable && !status.code.is_outcome_unknown())
        {
            return status;
        }
        self.avoided.lock().push((node.clone(), self.executor().deadline(AVOIDED_FOR)));
        // A read changes nothing, so its outcome is known.
        Status::new(Code::Unavailable, format!("{node}: {}", status.message)).nested()
    }

    /// Returns whether this client has a single node, and a connection to it.
    pub(crate) fn reaches_only_node(&self) -> bool {
        // One name can stand for several nodes.
        let connections = self.endpoint.connections();
        let reached: BTreeSet<_> = connections.iter().map(|it| it.peer.node_id).collect();
        self.nodes.len() == 1 && reached.len() == 1
    }
}

/// Returns the error for a read that `node` has not begun in time. The node has accepted the
/// connection, so the error does not blame the network.
fn not_begun(node: &Address) -> Status {
    let message = format!("no answer from {node} in time{LATE}");
    Status::new(Code::Unavailable, message).nested()
}
