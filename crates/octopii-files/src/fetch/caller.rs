//! The node that fetches.

use std::net::SocketAddr;
use std::sync::Arc;

use octopii_rpc::Client;
use octopii_transfer::internal::Retry;
use octopii_transfer::{Transfer, TransferError};
use octopii_transport::{Address, ConnectError, Connection, Endpoint, Executor, NodeId};

use super::claims::FetchClaims;
use super::receiver::FetchReceiver;
use crate::slots::RequestSlot;

/// The parts of a node that a fetch uses.
pub(crate) struct FetchingNode {
    pub(crate) endpoint: Endpoint,
    /// Has the threads for fetches.
    pub(crate) executor: Executor,
    pub(crate) rpc: Client,
    pub(crate) transfer: Transfer,
    pub(crate) receiver: FetchReceiver,
    /// Keeps the node running.
    pub(crate) _node: Arc<dyn Send + Sync>,
}

/// The right to run one fetch from a peer.
pub(super) struct FetchTurn {
    pub(super) peer: SocketAddr,
    pub(super) node_id: NodeId,
    pub(super) slot: RequestSlot,
}

impl FetchingNode {
    /// Connects to a peer that may still be starting. Dials again up to `retries` times.
    pub(super) async fn dial(
        &self,
        address: &Address,
        retries: u32,
    ) -> Result<Connection, ConnectError> {
        let mut failures = 0;
        loop {
            let error = match self.endpoint.connect(address).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };
            if failures == retries || !TransferError::Connect(error.clone()).is_retryable() {
                return Err(error);
            }

            failures += 1;
            tracing::info!(peer = %address, "connecting to the peer again: {error}");
            self.endpoint.executor().sleep(Retry::BACKOFF.jittered(failures)).await;
        }
    }

    /// Connects to a sharing node. Returns the address for calls, and the connection.
    pub(super) async fn connect(
        &self,
        address: &Address,
    ) -> Result<(SocketAddr, Connection), ConnectError> {
        if let Some(addr) = address.ip() {
            self.transfer.restore_carrier(addr).await?;
        }
        let connection = self.endpoint.connect(address).await?;
        Ok((address.ip().unwrap_or_else(|| connection.remote_addr()), connection))
    }

    /// Connects to a sharing node, and waits until a further fetch from it can run.
    pub(super) async fn take_turn(&self, address: &Address) -> Result<FetchTurn, ConnectError> {
        loop {
            let (peer, connection) = self.connect(address).await?;
            let node_id = connection.peer().node_id;
            tokio::select! {
                biased;
                slot = self.receiver.turns.acquire(node_id) => {
                    return Ok(FetchTurn { peer, node_id, slot });
                }
                // All waiting fetches share the next dial, so they leave a dead peer together.
                () = connection.closed() => {}
            }
        }
    }

    /// Returns what the running fetches of this node have claimed.
    pub(super) fn claims(&self) -> &Arc<FetchClaims> {
        &self.receiver.claims
    }
}
