//! The transfer service of a node.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use octopii_transport::{Acceptor, Endpoint, Executor, StreamKind};
use octopii_vfs::{FileKind, Vfs};
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::directory::{self, SharedDir, TreeOptions, TreePolicy, TreeRequest, Trees};
use crate::fanout::{self, Distribution, TransferResult};
use crate::receiver::state::ReceiverState;
use crate::receiver::{local, session};
use crate::sender::block_source::SendSource;
use crate::sender::checkpoints;
use crate::sender::options::SendOptions;
use crate::sender::session::status_query;
use crate::sender::{self, SendOutcome};
use crate::shared::{OptionalDirSync, Shared, TransferOptions};
use crate::tracker::{self, TransferStats, count_refusal};
use crate::{
    ChunkSource, Digest, FailureCode, Offer, Receipt, ReceivePolicy, ReceivedChunk, Refusal, StartError,
    TransferError, TransferId, TransferStatus, TreeReport,
};

/// Sends and receives chunks and directories over one endpoint.
///
/// Clones are handles to the same service. It ends with its last handle or with the endpoint. Transfers in
/// progress then fail.
#[derive(Debug, Clone)]
pub struct Transfer {
    service: Arc<Service>,
}

struct Service {
    shared: Arc<Shared>,
    receiver: Arc<ReceiverState>,
    trees: Arc<Trees>,
    phase: watch::Sender<ServicePhase>,
    accepting: AbortOnDropHandle<()>,
    _sweeping: AbortOnDropHandle<()>,
    /// Tasks that continue after their caller has returned.
    background: Mutex<Vec<AbortOnDropHandle<()>>>,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").field("options", &self.shared.options).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServicePhase {
    Serving,
    /// The service accepts no more offers. Incoming transfers continue.
    Draining,
    Ended,
}

/// Maximum number of open streams per transfer slot. Streams without an offer and queries count too.
const PENDING_PER_SLOT: usize = 8;

impl Transfer {
    /// Starts the service on an endpoint. It reads and writes files through `vfs`.
    ///
    /// The service refuses all offers until [`receive`](Self::receive) or
    /// [`receive_trees`](Self::receive_trees) installs a policy.
    pub fn start(
        endpoint: &Endpoint,
        vfs: Arc<dyn Vfs>,
        options: TransferOptions,
    ) -> Result<Self, StartError> {
        let chunk_streams = endpoint.acceptor(StreamKind::Transfer)?;
        let tree_streams = endpoint.acceptor(StreamKind::Tree)?;
        let executor = endpoint.executor().clone();
        endpoint.monitor().declare_limits(&tracker::LIMITS);
        let shared = Arc::new(Shared {
            endpoint: endpoint.clone(),
            executor: executor.clone(),
            vfs: Arc::new(OptionalDirSync(vfs)),
            options,
            tracker: Default::default(),
            silent_relays: Default::default(),
            search_memory: Arc::new(tokio::sync::Semaphore::new(crate::shared::SEARCH_MEMORY)),
        });
        if let Some(dir) = shared.options.state_dir.clone() {
            let (on, vfs) = (executor.clone(), Arc::clone(&shared.vfs));
            executor.spawn(async move {
                let tidying = on.blocking(move || checkpoints::tidy(&*vfs, &dir, SystemTime::now()));
                if let Err(e) = tidying.await {
                    tracing::warn!("cannot clean up the state of earlier transfers: {e}");
                }
            });
        }
        let receiver = Arc::new(ReceiverState::new(&shared));
        let trees = Arc::new(Trees::new(&receiver));
        let phase = watch::Sender::new(ServicePhase::Serving);
        let streams = accept_streams(Arc::clone(&trees), phase.clone(), chunk_streams, tree_streams);
        let accepting = AbortOnDropHandle::new(executor.spawn(streams));
        let sweeping = AbortOnDropHandle::new(executor.spawn(Arc::clone(&receiver).keep_sweeping()));
        let background = Mutex::default();
        let service = Service { shared, receiver, trees, phase, accepting, _sweeping: sweeping, background };
        Ok(Self { service: Arc::new(service) })
    }

    /// Installs the policy for chunks of this purpose, in place of an earlier one.
    ///
    /// Offers of a purpose without a policy are refused. In the background, the service removes partial files
    /// that a crashed process has left in the directories of the policy.
    pub fn receive(&self, purpose: &str, policy: impl ReceivePolicy) {
        let receiver = Arc::clone(&self.service.receiver);
        let policy: Arc<dyn ReceivePolicy> = Arc::new(policy);
        receiver.install(purpose, Arc::clone(&policy), None);
        self.sweep_in_background(move || {
            policy.directories().iter().for_each(|dir| receiver.sweep_once(dir));
        });
    }

    /// Receives a chunk from this process, under the policy of its purpose and within the limits of the service. The caller
    /// must have authenticated [`Offer::peer`]. A file is durable on return.
    ///
    /// Discards content that differs from the size in the offer, or from `digest`. If the future is dropped, the transfer
    /// continues until `content` ends.
    pub async fn receive_local(
        &self,
        offer: Offer,
        digest: Option<Digest>,
        content: BoxStream<'static, Result<Bytes, Refusal>>,
    ) -> Result<ReceivedChunk, Refusal> {
        let stopped = || Refusal::new(FailureCode::ShuttingDown, "the receiver is shutting down");
        if *self.service.phase.borrow() != ServicePhase::Serving {
            return Err(stopped());
        }
        let receiving = local::receive(Arc::clone(&self.service.receiver), offer, digest, content);
        let received =
            self.service.shared.executor.spawn(receiving).await.unwrap_or_else(|e| match e.is_panic() {
                true => Err(Refusal::new(FailureCode::Io, "the receive policy has panicked")),
                false => Err(stopped()),
            });
        received.inspect_err(|refusal| count_refusal(self.service.shared.endpoint.monitor(), refusal))
    }

    /// Sends a chunk to the node at `addr` and waits for the acknowledgement. After `Ok`, the receiver has
    /// the whole chunk with this digest, at the level of the receipt.
    ///
    /// If the connection is lost after all content was sent, the sender queries the result.
    ///
    /// Dropping the future cancels the transfer. Both sides then free all resources, unless the receiver
    /// already has the whole chunk. The future can run on any executor.
    pub async fn send(
        &self,
        addr: SocketAddr,
        source: &ChunkSource,
        options: SendOptions,
    ) -> Result<Receipt, TransferError> {
        let shared = Arc::clone(&self.service.shared);
        let executor = shared.executor.clone();
        let sending = sender::send(shared, addr, SendSource::Chunk(source.clone()), options);
        executor.run(sending).await.map_or(Err(TransferError::ShuttingDown), |outcome| outcome.result)
    }

    /// Returns whether [`send`](Self::send) would transfer content. `false` means that the receiver has it.
    ///
    /// Offers the chunk, and cancels the transfer after the answer. Fails if the receiver refuses the offer.
    pub async fn would_send(
        &self,
        addr: SocketAddr,
        source: &ChunkSource,
        options: SendOptions,
    ) -> Result<bool, TransferError> {
        let asking =
            sender::dry_run::would_send(self.shared(), addr, SendSource::Chunk(source.clone()), options);
        self.executor().run(asking).await.unwrap_or(Err(TransferError::ShuttingDown))
    }

    /// Sends a chunk to all peers at the same time. Returns one result per peer, in the order of `peers`.
    ///
    /// The failure of one peer does not affect the others. Dropping the future cancels all transfers.
    ///
    /// `how` is either [`SendOptions`] or a [`Distribution`]. Each peer that this node supplies takes about 8
    /// MiB of memory during its transfer. Sources in memory take none.
    pub async fn send_to_all(
        &self,
        source: &ChunkSource,
        peers: Vec<SocketAddr>,
        how: impl Into<Distribution>,
    ) -> Vec<TransferResult> {
        self.distribute(SendSource::Chunk(source.clone()), peers, how.into()).await
    }

    /// Like [`send_to_all`](Self::send_to_all) for a file. Also keeps its numeric owner, set-id and sticky bits,
    /// extended attributes and ACL.
    ///
    /// Some of these need a [privileged](ReceivePolicy::is_privileged) receiver. Both sides log a warning for
    /// metadata that the receiver cannot set. A receiver of version 0.1.0 gets the file without it.
    pub async fn send_archived(
        &self,
        path: impl Into<PathBuf>,
        peers: Vec<SocketAddr>,
        how: impl Into<Distribution>,
    ) -> Vec<TransferResult> {
        let file = SendSource::Chunk(ChunkSource::File(path.into()));
        self.distribute(SendSource::Archive(Box::new(file)), peers, how.into()).await
    }

    async fn distribute(
        &self,
        source: SendSource,
        peers: Vec<SocketAddr>,
        how: Distribution,
    ) -> Vec<TransferResult> {
        let Distribution { send, topology, quorum } = how;
        let (tx, outcomes) = mpsc::channel(peers.len().max(1));
        let sending = fanout::dispatch(self.shared(), source, peers.clone(), send, topology, tx);
        let sending = AbortOnDropHandle::new(self.executor().spawn(sending));
        let (outcomes, unfinished) = fanout::collect(outcomes, peers.len(), quorum).await;
        if unfinished {
            self.run_in_background(sending);
        }
        let missing = || {
            // Without a quorum, an outcome is missing only if the runtime has ended.
            let why = if unfinished { TransferError::Unfinished } else { TransferError::ShuttingDown };
            SendOutcome::failed(why, Duration::ZERO)
        };
        let outcomes = outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(missing));
        peers.into_iter().zip(outcomes).map(|(peer, outcome)| TransferResult::new(peer, outcome)).collect()
    }

    /// Sends a stream of unknown length, for example standard input, like [`send`](Self::send).
    ///
    /// The stream is read once, on Octopii's threads. If the transfer is interrupted, it can therefore
    /// neither be retried nor resumed. The latest 40 MiB stay in memory, to replace damaged blocks.
    ///
    /// The reader can be silent for any time. Only [`SendOptions::timeout`] limits it.
    pub async fn send_stream(
        &self,
        addr: SocketAddr,
        bytes: impl AsyncRead + Send + 'static,
        options: SendOptions,
    ) -> Result<Receipt, TransferError> {
        let shared = Arc::clone(&self.service.shared);
        let executor = shared.executor.clone();
        let sending = sender::send_stream(shared, addr, Box::pin(bytes), options);
        executor.run(sending).await.unwrap_or(Err(TransferError::ShuttingDown))
    }

    /// Installs the policy for directories of this purpose, in place of an earlier one.
    ///
    /// Offers of a purpose without a policy are refused. In the background, the service removes files that a
    /// crashed process has left in the directories of the policy.
    pub fn receive_trees(&self, purpose: &str, policy: impl TreePolicy) {
        let trees = Arc::clone(&self.service.trees);
        let policy: Arc<dyn TreePolicy> = Arc::new(policy);
        trees.install(purpose, Arc::clone(&policy));
        self.sweep_in_background(move || policy.directories().iter().for_each(|dir| trees.sweep(dir)));
    }

    fn sweep_in_background(&self, sweep: impl FnOnce() + Send + 'static) {
        let executor = self.executor().clone();
        self.executor().spawn(async move { executor.blocking(sweep).await });
    }

    /// Returns whether the path leads to a directory, to be sent with [`send_tree`](Self::send_tree).
    pub async fn is_directory(&self, path: &Path) -> bool {
        let (path, vfs) = (path.to_owned(), Arc::clone(&self.service.shared.vfs));
        let look = move || vfs.canonicalize(&path).and_then(|target| vfs.metadata(&target));
        // The transfer reports the error of a path that cannot be read.
        self.executor().blocking(look).await.is_ok_and(|found| found.kind == FileKind::Directory)
    }

    /// Sends the directory at `path`, with all its content, to the node at `addr`.
    ///
    /// After `Ok`, all entries that the report counts as stored or unchanged are durable at the receiver. The
    /// report lists the entries that failed: check [`TreeReport::is_complete`].
    ///
    /// After an error, complete files stay at the receiver. The next call sends only the rest. Dropping the
    /// future has the same effect. The future can run on any executor.
    pub async fn send_tree(
        &self,
        addr: SocketAddr,
        path: impl Into<PathBuf>,
        options: impl Into<TreeOptions>,
    ) -> Result<TreeReport, TransferError> {
        let shared = Arc::clone(&self.service.shared);
        let executor = shared.executor.clone();
        let sending = Box::pin(directory::send(shared, addr, path.into(), options.into()));
        executor.run(sending).await.unwrap_or(Err(TransferError::ShuttingDown))
    }

    /// Sends a directory to all peers at the same time, like [`send_tree`](Self::send_tree), with separate
    /// options for each peer. At most 32 transfers run at once.
    ///
    /// Returns one result per peer, in the order of `peers`. The failure of one peer
    /// does not affect the others.
    ///
    /// This node uploads a file about once if several peers request it within 10 s. The peers relay it to
    /// each other, as with [`Topology::Chain`](crate::Topology::Chain). Files of up to 1 MiB are combined
    /// into chunks of up to 16 MiB, which are held in memory.
    ///
    /// This node sends the list of files, and files that few peers lack, to each peer. If a peer delays the
    /// others, it gets its remaining files from this node.
    pub async fn send_tree_to_all(
        &self,
        path: impl Into<PathBuf>,
        peers: Vec<(SocketAddr, TreeOptions)>,
    ) -> Vec<Result<TreeReport, TransferError>> {
        let peers = peers.into_iter().map(|(addr, options)| (addr, options.into())).collect();
        self.send_tree_with(path, peers).await
    }

    /// Like [`send_tree_to_all`](Self::send_tree_to_all), with the further settings of a [`TreeRequest`].
    pub async fn send_tree_with(
        &self,
        path: impl Into<PathBuf>,
        peers: Vec<(SocketAddr, TreeRequest)>,
    ) -> Vec<Result<TreeReport, TransferError>> {
        let shared = Arc::clone(&self.service.shared);
        let (executor, count) = (shared.executor.clone(), peers.len());
        let sending = Box::pin(directory::send_to_all(shared, path.into(), peers));
        let ended = executor.run(sending).await;
        ended.unwrap_or_else(|| (0..count).map(|_| Err(TransferError::ShuttingDown)).collect())
    }

    /// Sends a file or directory that a peer has selected from a [`SharedDir`] to the node at `addr`, like
    /// [`send`](Self::send) and [`send_tree`](Self::send_tree).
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
        let shared = Arc::clone(&self.service.shared);
        let executor = shared.executor.clone();
        let sending = Box::pin(directory::send_shared(shared, addr, dir.clone(), path, request));
        executor.run(sending).await.unwrap_or(Err(TransferError::ShuttingDown))
    }

    /// Queries the status of a transfer from this node to the node at `addr`.
    pub async fn status(&self, addr: SocketAddr, id: TransferId) -> Result<TransferStatus, TransferError> {
        let shared = Arc::clone(&self.service.shared);
        let executor = shared.executor.clone();
        let asking =
            async move { status_query::status(&shared, (addr, None), id, shared.options.idle_timeout).await };
        executor.run(asking).await.unwrap_or(Err(TransferError::ShuttingDown))
    }

    /// Accepts no more offers, and waits until all incoming transfers have ended and their senders have the
    /// result. Returns after `limit` at the latest.
    ///
    /// Outgoing transfers continue. Idempotent and cancel-safe.
    pub async fn drain(&self, limit: Duration) {
        let phases = self.service.phase.clone();
        let draining = async move {
            phases.send_if_modified(|phase| {
                let serving = *phase == ServicePhase::Serving;
                if serving {
                    *phase = ServicePhase::Draining;
                }
                serving
            });
            let mut phase = phases.subscribe();
            // After the limit, the remaining transfers fail when the service ends.
            let _ = timeout(limit, phase.wait_for(|phase| *phase == ServicePhase::Ended)).await;
        };
        // `None` means that the runtime has ended, and all transfers with it.
        self.executor().clone().run(draining).await.unwrap_or(());
    }

    /// Keeps a task running until it ends or the service ends.
    pub(crate) fn run_in_background(&self, task: AbortOnDropHandle<()>) {
        let mut background = self.service.background.lock();
        background.retain(|task| !task.is_finished());
        background.push(task);
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.service.shared)
    }

    /// Returns the running transfers, and totals since the start.
    pub fn stats(&self) -> TransferStats {
        self.service.shared.tracker.stats(self.executor().now())
    }

    /// Returns the [directories](ReceivePolicy::directories) of the policies for chunks. A policy can block the thread.
    pub fn directories(&self) -> Vec<PathBuf> {
        self.service.receiver.policies().iter().flat_map(|policy| policy.directories()).collect()
    }

    /// Returns the executor that runs the tasks of the service.
    pub fn executor(&self) -> &Executor {
        &self.service.shared.executor
    }

    /// Returns whether the service has stopped accepting streams. It stops with its endpoint.
    pub fn is_closed(&self) -> bool {
        self.service.accepting.is_finished()
    }
}

/// Serves each incoming stream in its own task. Dropping the future ends these tasks.
async fn accept_streams(
    trees: Arc<Trees>,
    phases: watch::Sender<ServicePhase>,
    mut chunk_streams: Acceptor,
    mut tree_streams: Acceptor,
) {
    let receiver = &trees.receiver;
    let executor = receiver.executor.handle();
    let pending = receiver.options.max_incoming.saturating_mul(PENDING_PER_SLOT);
    let mut phase = phases.subscribe();
    let mut draining = false;
    let mut tasks = JoinSet::new();
    while !(draining && tasks.is_empty()) {
        tokio::select! {
            biased;
            _ = phase.wait_for(|phase| *phase == ServicePhase::Draining), if !draining => draining = true,
            Some(ended) = tasks.join_next() => {
                if let Err(e) = ended && e.is_panic() {
                    tracing::error!("a receive policy panicked, so its transfer failed");
                }
            }
            // Beyond this number, streams wait in the bounded queue of the transport.
            incoming = chunk_streams.accept(), if !draining && tasks.len() < pending => {
                let Some(incoming) = incoming else { break };
                tasks.spawn_on(session::serve(Arc::clone(receiver), incoming), executor);
            }
            incoming = tree_streams.accept(), if !draining && tasks.len() < pending => {
                let Some(incoming) = incoming else { break };
                tasks.spawn_on(directory::serve(Arc::clone(&trees), incoming), executor);
            }
        }
    }
    phases.send_replace(ServicePhase::Ended);
}
