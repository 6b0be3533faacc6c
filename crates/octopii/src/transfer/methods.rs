//! Methods of a node and of a peer that start and receive transfers.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use octopii_files::internal::{All, Fetch, FetchError, One, SharedFiles, Transfer, distinct};
use octopii_transfer::{
    ChunkSource, Digest, Offer, Receipt, ReceivedChunk, Source, TransferError, TransferId,
    TransferPlan, TransferResult, TransferStatus,
};
use octopii_transport::{Address, ConnectError};
use tokio::io::AsyncWrite;

use crate::{OctopiiNode, Peer};

impl OctopiiNode {
    /// Sends a file, a directory or memory to a peer. Set [options](crate::transfer::Transfer) if
    /// necessary, then await the result.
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
        self.files().transfer(source, peer)
    }

    /// Sends a file, a directory or memory to several peers at the same time. Set
    /// [options](crate::transfer::Transfer) if necessary, then await one result per peer, in the
    /// given order.
    ///
    /// The peers relay the content to each other, so this node uploads it about once. A failure of
    /// one peer does not affect the others. An address that is named twice receives the content
    /// once, and has its result twice.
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
        self.files().transfer_to_all(source, peers)
    }

    /// Sends a chunk to the inboxes of several peers, like
    /// [`transfer_to_all`](Self::transfer_to_all). `timeout` limits each transfer as a whole.
    /// Dropping the future cancels the transfers.
    pub async fn transfer_chunk_to_peers(
        &self,
        chunk: ChunkSource,
        peers: Vec<SocketAddr>,
        timeout: Duration,
    ) -> Vec<TransferResult> {
        let mut plan = TransferPlan::push();
        plan.set_timeout(Some(timeout));
        let results =
            self.parts.files.transfer.distribute_chunk(chunk, distinct(&peers), plan).await;
        peers
            .iter()
            .filter_map(|peer| results.iter().find(|result| result.peer == *peer))
            .cloned()
            .collect()
    }

    /// Fetches a file or directory that a peer [shares](crate::NodeBuilder::share). Set
    /// [options](Fetch) if necessary, then await the result. `path` begins with the name of the
    /// shared directory.
    ///
    /// If the destination is an existing directory or ends with a slash, the content is stored
    /// inside it. If the name is taken there, the new copy gets a numeric suffix. Any other
    /// destination is the path of the copy itself: a file replaces the file at that path. In both
    /// cases, an earlier copy of the same directory is updated, also if the destination itself is
    /// that copy. [`Fetch::existing`] sets another policy.
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) -> Result<(), octopii::transfer::FetchError> {
    /// let fetched = node.fetch("web1:4700", "logs/today.log", "copies/").await?;
    /// println!("{} SHA-256 {}", fetched.path.display(), fetched.digest);
    /// # Ok(())
    /// # }
    /// ```
    pub fn fetch(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
        destination: impl Into<PathBuf>,
    ) -> Fetch {
        self.files().fetch(peer, path, destination)
    }

    /// Fetches the file with this SHA-256 from the first peer that shares it. Accepts no other
    /// content.
    ///
    /// Asks the peers in order, and skips peers that do not answer within half a second. Later
    /// fetches do not wait for such a peer until it has answered again. After 20 s behind this
    /// node's other fetches from a peer, it takes the first peer with room. If a peer
    /// fails or sends other content, the next peer resumes the partial file. If the destination is
    /// a directory, the file is named after its digest. If the destination has this content
    /// already, the fetch needs no peer.
    pub fn fetch_digest<P>(
        &self,
        digest: Digest,
        peers: impl IntoIterator<Item = P>,
        destination: impl Into<PathBuf>,
    ) -> Fetch
    where
        P: TryInto<Address, Error: Into<ConnectError>>,
    {
        self.files().fetch_digest(digest, peers, destination)
    }

    /// Fetches a shared file into a writer, like [`fetch`](Self::fetch). Nothing is stored on disk.
    ///
    /// The writer gets verified bytes in order, and each byte once, even after a retry. A slow
    /// writer slows the peer down. Only `Ok` shows that the content is complete; the writer is then
    /// shut down. See [`Pipe`](super::Pipe).
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) -> Result<(), octopii::transfer::FetchError> {
    /// node.fetch_into("vault:4700", "dumps/shop.sql", tokio::io::stdout()).retries(5).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn fetch_into(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
        writer: impl AsyncWrite + Send + 'static,
    ) -> Fetch {
        self.fetch(peer, path, "").into_writer(writer)
    }

    /// Fetches the file with this SHA-256 into a writer, like [`fetch_digest`](Self::fetch_digest)
    /// and [`fetch_into`](Self::fetch_into).
    ///
    /// The digest can be compared only at the end. If a peer sends other content, the fetch fails,
    /// but the writer has received it.
    pub fn fetch_digest_into<P>(
        &self,
        digest: Digest,
        peers: impl IntoIterator<Item = P>,
        writer: impl AsyncWrite + Send + 'static,
    ) -> Fetch
    where
        P: TryInto<Address, Error: Into<ConnectError>>,
    {
        self.fetch_digest(digest, peers, "").into_writer(writer)
    }

    /// Lists a directory that a peer shares. For an empty path, lists the shared directories
    /// themselves. Cancel-safe.
    pub async fn list_shared(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
    ) -> Result<SharedFiles, FetchError> {
        self.files().list_shared(peer, path).await
    }
}

impl Peer {
    /// Sends a file, a directory or memory to the peer, like [`OctopiiNode::transfer`].
    pub fn transfer(&self, source: impl Into<Source>) -> Transfer<One> {
        self.node.transfer(source, self.addr())
    }

    /// Returns the status of a transfer to the peer with this [id](Transfer::id), for example after
    /// [`TransferError::OutcomeUnknown`]. Cancel-safe.
    pub async fn transfer_status(&self, id: TransferId) -> Result<TransferStatus, TransferError> {
        self.node.transfer_service().status(self.addr(), id).await
    }

    /// Sends a chunk to the peer's inbox, like [`transfer`](Self::transfer). Dropping the future
    /// cancels the transfer, unless the peer already has the whole chunk.
    pub async fn send_chunk_verified(&self, chunk: &ChunkSource) -> Result<Receipt, TransferError> {
        self.transfer(chunk).await
    }

    /// Waits for the next chunk from this peer. The chunk is verified, durable in the inbox and
    /// acknowledged. Cancel-safe.
    ///
    /// Returns a waiting chunk even if the peer has left. Without one, connects, waits and fails
    /// like [`recv`](Self::recv): once connected, it keeps waiting even if the peer never returns.
    ///
    /// Fails once with [`ConnectError::ChunksSkipped`] after the
    /// [queue](crate::Config::chunk_queue) has overflowed. The next call continues behind the gap.
    pub async fn recv_chunk_verified(&self) -> Result<ReceivedChunk, ConnectError> {
        let parts = &self.node.parts;
        let last_id = *self.last_id.lock();
        let is_own = |offer: &Offer| {
            last_id.map_or(offer.remote_addr == self.addr(), |id| id == offer.peer.node_id)
        };
        if let Some(chunk) = parts.inbox.try_take(is_own) {
            return chunk;
        }
        match self.node_id().await {
            Ok(id) => tokio::select! {
                biased;
                chunk = parts.inbox.take_from(id) => chunk,
                () = parts.endpoint.closed() => Err(ConnectError::EndpointClosed),
            },
            // The peer can have come and left during the dial.
            Err(error) => parts.inbox.try_take(is_own).unwrap_or(Err(error)),
        }
    }
}
