//! The node that fetches.

use std::net::SocketAddr;

use octopii_transfer::TransferError;
use octopii_transfer::internal::Retry;
use octopii_transport::{Address, ConnectError, Connection, Executor, NodeId};

use super::receiver::FetchReceiver;
use crate::node::FileNode;
use crate::slots::RequestSlot;

/// The right to run one fetch from a peer.
pub(super) struct FetchTurn {
    pub(super) peer: SocketAddr,
    pub(super) node_id: NodeId,
    pub(super) slot: RequestSlot,
}

impl FileNode {
    /// Connects to a peer that may still be starting. Dials again up to `retries` times.
    pub(super) async fn dial(
        &self,
        address: &Address,
        retries: u32,
    ) -> Result<Connection, ConnectError> {
        let mut failures = 0;
        loop {
            let error = match self.endpoint().connect(address).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };
            if failures == retries || !TransferError::Connect(error.clone()).is_retryable() {
                return Err(error);
            }

            failures += 1;
            tracing::info!(peer = %address, "connecting to the peer again: {error}");
            self.executor().sleep(Retry::BACKOFF.jittered(failures)).await;
        }
    }

    /// Connects to a sharing node. Returns the address for calls, and the connection.
    pub(super) async fn connect(
        &self,
        address: &Address,
    ) -> Result<(SocketAddr, Connection), ConnectError> {
        if let Some(addr) = address.ip() {
            self.transfer_service().restore_carrier(addr).await?;
        }
        let connection = self.endpoint().connect(address).await?;
        Ok((address.ip().unwrap_or_else(|| connection.remote_addr()), connection))
    }

    /// Connects to a sharing node, and waits until a further fetch from it can run.
    pub(super) async fn take_turn(&self, address: &Address) -> Result<FetchTurn, ConnectError> {
        loop {
            let (peer, connection) = self.connect(address).await?;
            let node_id = connection.peer().node_id;
            tokio::select! {
                biased;
                slot = self.fetch_receiver().turns.acquire(node_id) => {
                    return Ok(FetchTurn { peer, node_id, slot });
                }
                // All waiting fetches share the next dial, so they leave a dead peer together.
                () = connection.closed() => {}
            }
        }
    }

    /// Returns the executor that has the threads for fetches.
    pub(super) fn fetch_executor(&self) -> &Executor {
        &self.0.services().fetch_executor
    }

    /// Returns the receiver of what this node fetches.
    pub(super) fn fetch_receiver(&self) -> &FetchReceiver {
        &self.0.services().fetch_receiver
    }
}
