//! Methods of a node and of a peer that start and receive transfers.

use std::net::SocketAddr;
use std::time::Duration;

use octopii_transfer::{
    ChunkSource, Receipt, ReceivedChunk, SendOptions, TransferError, TransferId, TransferResult,
    TransferStatus,
};
use octopii_transport::{Address, ConnectError};

use super::options::{All, One, Transfer};
use super::source::Source;
use crate::node::inbox::INBOX;
use crate::{OctopiiNode, Peer};

impl OctopiiNode {
    /// Sends a file, a directory or memory to a peer. Set [options](crate::transfer::Transfer) if necessary,
    /// then await the result.
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) -> Result<(), octopii::TransferError> {
    /// let receipt = node.transfer("big.iso", "web1:4700").await?;
    /// node.transfer("site/", "web1:4700").delete().rate_limit(50 << 20).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn transfer(
        &self,
        source: impl Into<Source>,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
    ) -> Transfer<One> {
        Transfer::to_one(self.clone(), source.into(), peer)
    }

    /// Sends a file, a directory or memory to several peers at the same time. Set
    /// [options](crate::transfer::Transfer) if necessary, then await one result per peer, in the given order.
    ///
    /// The peers relay the content to each other, so this node uploads it about once. A failure of one peer
    /// does not affect the others.
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) {
    /// for (peer, outcome) in node.transfer_to_all("site/", ["web1:4700", "web2:4700"]).await {
    ///     match outcome {
    ///         Ok(receipt) => println!("{peer}: {} bytes", receipt.bytes),
    ///         Err(error) => println!("{peer}: {error}"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn transfer_to_all<P>(
        &self,
        source: impl Into<Source>,
        peers: impl IntoIterator<Item = P>,
    ) -> Transfer<All<P>>
    where
        P: Clone + TryInto<Address, Error: Into<ConnectError>>,
    {
        Transfer::to_all(self.clone(), source.into(), peers)
    }

    /// Sends a chunk to the inboxes of several peers, like [`transfer_to_all`](Self::transfer_to_all).
    /// `timeout` limits each transfer as a whole.
    pub async fn transfer_chunk_to_peers(
        &self,
        chunk: ChunkSource,
        peers: Vec<SocketAddr>,
        timeout: Duration,
    ) -> Vec<TransferResult> {
        let options = SendOptions { timeout: Some(timeout), ..SendOptions::new(INBOX) };
        self.parts.transfer.send_to_all(&chunk, peers, options).await
    }
}

impl Peer {
    /// Sends a file, a directory or memory to the peer, like [`OctopiiNode::transfer`].
    pub fn transfer(&self, source: impl Into<Source>) -> Transfer<One> {
        self.node.transfer(source, self.addr())
    }

    /// Returns the status of a transfer to the peer with this [id](Transfer::id), for example after
    /// [`TransferError::OutcomeUnknown`].
    pub async fn transfer_status(&self, id: TransferId) -> Result<TransferStatus, TransferError> {
        self.node.parts.transfer.status(self.addr(), id).await
    }

    /// Sends a chunk to the peer's inbox, like [`transfer`](Self::transfer).
    pub async fn send_chunk_verified(&self, chunk: &ChunkSource) -> Result<Receipt, TransferError> {
        self.transfer(chunk).await
    }

    /// Waits for the next chunk from this peer. The chunk is verified, durable in the inbox and acknowledged.
    /// Cancel-safe.
    pub async fn recv_chunk_verified(&self) -> Result<ReceivedChunk, ConnectError> {
        let id = self.node_id().await?;
        Ok(self.node.parts.inbox.take_from(id).await)
    }
}
