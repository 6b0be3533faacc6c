//! The released methods that send. Each converts its options to a [`TransferPlan`].

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use tokio::io::AsyncRead;

use crate::directory::sender::source_dir::SourceDir;
use crate::sender::block_source::SendSource;
use crate::service::PeerResults;
use crate::service::source::is_directory;
use crate::{
    ChunkSource, Distribution, Receipt, SendOptions, SharedDir, Source, Transfer, TransferError,
    TransferPlan, TransferResult, TreeOptions, TreeReport, TreeRequest,
};

impl Transfer {
    /// Sends a chunk to the node at `addr` and waits for the acknowledgement. After `Ok`, the
    /// receiver has the whole chunk with this digest, at the level of the receipt.
    ///
    /// If the connection is lost after all content was sent, the sender queries the result.
    ///
    /// Dropping the future cancels the transfer. Both sides then free all resources, unless the
    /// receiver already has the whole chunk. The future can run on any executor.
    pub async fn send(
        &self,
        addr: SocketAddr,
        source: &ChunkSource,
        options: SendOptions,
    ) -> Result<Receipt, TransferError> {
        only(self.execute(source.into(), vec![addr], options.into()).await)
    }

    /// Returns whether [`send`](Self::send) would transfer content. `false` means that the receiver
    /// has it.
    ///
    /// Offers the chunk, and cancels the transfer after the answer. Fails if the receiver refuses
    /// the offer.
    pub async fn would_send(
        &self,
        addr: SocketAddr,
        source: &ChunkSource,
        options: SendOptions,
    ) -> Result<bool, TransferError> {
        only(self.would_execute(source.into(), vec![addr], options.into()).await)
    }

    /// Sends a chunk to all peers at the same time. Returns one result per peer, in the order of
    /// `peers`.
    ///
    /// The failure of one peer does not affect the others. Dropping the future cancels all
    /// transfers.
    ///
    /// `how` is either [`SendOptions`] or a [`Distribution`]. Each peer that this node supplies
    /// takes about 8 MiB of memory during its transfer. Sources in memory take none.
    pub async fn send_to_all(
        &self,
        source: &ChunkSource,
        peers: Vec<SocketAddr>,
        how: impl Into<Distribution>,
    ) -> Vec<TransferResult> {
        self.send_chunk_to_all(source.clone(), peers, how.into().into()).await
    }

    /// Like [`send_to_all`](Self::send_to_all) for a file. Also keeps its numeric owner, set-id and
    /// sticky bits, extended attributes and ACL.
    ///
    /// Some of these need a [privileged](crate::ReceivePolicy::is_privileged) receiver. Both sides
    /// log a warning for metadata that the receiver cannot set. A receiver of version 0.1.0 gets
    /// the file without it.
    pub async fn send_archived(
        &self,
        path: impl Into<PathBuf>,
        peers: Vec<SocketAddr>,
        how: impl Into<Distribution>,
    ) -> Vec<TransferResult> {
        let plan = TransferPlan { archive: true, ..how.into().into() };
        self.send_chunk_to_all(ChunkSource::File(path.into()), peers, plan).await
    }

    /// Sends a stream of unknown length, for example standard input, like [`send`](Self::send).
    ///
    /// The stream is read once, on Octopii's threads. If the transfer is interrupted, it can
    /// therefore neither be retried nor resumed. The latest 40 MiB stay in memory, to replace
    /// damaged blocks.
    ///
    /// The reader can be silent for any time. Only [`SendOptions::timeout`] limits it.
    pub async fn send_stream(
        &self,
        addr: SocketAddr,
        bytes: impl AsyncRead + Send + 'static,
        options: SendOptions,
    ) -> Result<Receipt, TransferError> {
        only(self.execute(Source::stream(bytes), vec![addr], options.into()).await)
    }

    /// Sends the directory at `path`, with all its content, to the node at `addr`.
    ///
    /// After `Ok`, all entries that the report counts as stored or unchanged are durable at the
    /// receiver. The report lists the entries that failed: check [`TreeReport::is_complete`].
    ///
    /// After an error, complete files stay at the receiver. The next call sends only the rest.
    /// Dropping the future has the same effect. The future can run on any executor.
    pub async fn send_tree(
        &self,
        addr: SocketAddr,
        path: impl Into<PathBuf>,
        options: impl Into<TreeOptions>,
    ) -> Result<TreeReport, TransferError> {
        only(self.send_tree_to_all(path, vec![(addr, options.into())]).await)
    }

    /// Sends a directory to all peers at the same time, like [`send_tree`](Self::send_tree), with
    /// separate options for each peer. At most 32 transfers run at once.
    ///
    /// Returns one result per peer, in the order of `peers`. The failure of one peer
    /// does not affect the others.
    ///
    /// This node uploads a file about once if several peers request it within 10 s. The peers relay
    /// it to each other, as with [`Topology::Chain`](crate::Topology::Chain). Files of up to 1 MiB
    /// are combined into chunks of up to 16 MiB, which are held in memory.
    ///
    /// This node sends the list of files, and files that few peers lack, to each peer. If a peer
    /// delays the others, it gets its remaining files from this node.
    pub async fn send_tree_to_all(
        &self,
        path: impl Into<PathBuf>,
        peers: Vec<(SocketAddr, TreeOptions)>,
    ) -> Vec<Result<TreeReport, TransferError>> {
        self.send_tree_with(
            path,
            peers.into_iter().map(|(addr, options)| (addr, options.into())).collect(),
        )
        .await
    }

    /// Like [`send_tree_to_all`](Self::send_tree_to_all), with the further settings of a
    /// [`TreeRequest`].
    pub async fn send_tree_with(
        &self,
        path: impl Into<PathBuf>,
        peers: Vec<(SocketAddr, TreeRequest)>,
    ) -> Vec<Result<TreeReport, TransferError>> {
        self.send_requests(path.into(), peers).await
    }

    /// Sends a file or directory that a peer has selected from a [`SharedDir`] to the node at
    /// `addr`, like [`send`](Self::send) and [`send_tree`](Self::send_tree).
    pub async fn send_shared(
        &self,
        addr: SocketAddr,
        dir: &SharedDir,
        path: impl Into<PathBuf>,
        options: impl Into<TreeOptions>,
    ) -> Result<Receipt, TransferError> {
        self.send_shared_with(addr, dir, path.into(), options.into().into()).await
    }

    /// Like [`send_shared`](Self::send_shared), with the further settings of a [`TreeRequest`].
    pub async fn send_shared_with(
        &self,
        addr: SocketAddr,
        dir: &SharedDir,
        path: PathBuf,
        request: TreeRequest,
    ) -> Result<Receipt, TransferError> {
        only(self.execute(Source::shared(dir.clone(), path), vec![addr], request.into()).await)
    }

    /// Returns whether the path leads to a directory, to be sent with
    /// [`send_tree`](Self::send_tree).
    pub async fn is_directory(&self, path: &Path) -> bool {
        let path = path.to_owned();
        let vfs = self.shared().vfs.clone();
        self.shared().executor.blocking(move || is_directory(&*vfs, &path)).await
    }

    fn send_requests(
        &self,
        path: PathBuf,
        peers: Vec<(SocketAddr, TreeRequest)>,
    ) -> BoxFuture<'_, PeerResults<TreeReport>> {
        Box::pin(async move {
            let shared = self.shared();
            let opening = self.run(async move {
                let vfs = shared.vfs.clone();
                Ok(shared.executor.blocking(move || SourceDir::open(&vfs, path)).await?)
            });
            let peers: Vec<_> =
                peers.into_iter().map(|(addr, request)| (addr, request.into())).collect();
            match opening.await {
                Ok(dir) => self.send_directory(dir, peers).await,
                Err(error) => vec![Err(error); peers.len()],
            }
        })
    }

    fn send_chunk_to_all(
        &self,
        source: ChunkSource,
        peers: Vec<SocketAddr>,
        plan: TransferPlan,
    ) -> BoxFuture<'_, Vec<TransferResult>> {
        Box::pin(async move {
            let outcomes = self.distribute(SendSource::Chunk(source), peers.clone(), plan).await;
            peers.into_iter().zip(outcomes).map(TransferResult::new).collect()
        })
    }
}

fn only<T>(mut results: PeerResults<T>) -> Result<T, TransferError> {
    results.pop().unwrap_or(Err(TransferError::ShuttingDown))
}
