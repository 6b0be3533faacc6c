//! The transfer service of a node.

mod quorum;
pub(crate) mod source;
mod source_turns;

use std::fmt;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::BoxStream;
use octopii_transport::internal::{PerClass, WorkClass};
use octopii_transport::{Acceptor, ConnectError, Endpoint, Executor, StreamKind};
use octopii_vfs::Vfs;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use self::source::{ResolvedSource, Source};
use self::source_turns::{SourceTurn, SourceTurns};
use crate::directory::{self, IncomingTrees, TreePolicy};
use crate::fanout::unfinished::UnfinishedTransfers;
use crate::peer_address::PeerAddress;
use crate::plan::class_of;
use crate::receiver::delivery::ChunkHandler;
use crate::receiver::openings::Openings;
use crate::receiver::policy::panicked;
use crate::receiver::state::{InstalledPolicy, ReceiverState};
use crate::receiver::{local, session};
use crate::reconnect::Reconnect;
use crate::sender::dry_run::would_send;
use crate::sender::session::retry::Retry;
use crate::sender::session::status_query;
use crate::shared::{SharedServiceState, TransferOptions};
use crate::tracker::{self, TransferStats, count_refusal};
use crate::{
    Digest, FailureCode, Offer, Receipt, ReceivePolicy, ReceivedChunk, Refusal, StartError,
    TransferError, TransferId, TransferPlan, TransferStatus, TreeReport, sender,
};

/// Sends and receives chunks and directories over one endpoint.
///
/// Clones are handles to the same service. It ends with its last handle or with the endpoint.
/// Transfers in progress then fail.
#[derive(Debug, Clone)]
pub struct Transfer {
    service: Arc<Service>,
}

struct Service {
    senders: PerClass<Arc<SharedServiceState>>,
    trees: Arc<IncomingTrees>,
    phase: watch::Sender<ServicePhase>,
    accepting: AbortOnDropHandle<()>,
    _sweeping: AbortOnDropHandle<()>,
    /// Ends the tasks that continue after their caller has returned.
    background: DropGuard,
    source_turns: Arc<SourceTurns>,
    unfinished: UnfinishedTransfers,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = &self.senders[WorkClass::Application].options;
        f.debug_struct("Service").field("options", options).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServicePhase {
    Serving,
    /// The service accepts no more offers. Incoming transfers continue.
    Draining,
    Ended,
}

/// One result per peer.
pub(crate) type PeerResults<T> = Vec<Result<T, TransferError>>;

impl Transfer {
    /// Returns the file system of the sources.
    #[doc(hidden)]
    pub fn vfs(&self) -> Arc<dyn Vfs> {
        Arc::clone(&self.service.senders[WorkClass::Application].vfs)
    }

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
        endpoint.monitor().declare_limits(&[tracker::UNFINISHED]);
        let shared = SharedServiceState::new(endpoint, vfs, options);
        let receivers = Arc::new(ReceiverState::for_each_class(&shared));
        let trees = Arc::new(IncomingTrees::new(&receivers));
        let phase = watch::Sender::new(ServicePhase::Serving);
        let streams =
            accept_streams(Arc::clone(&trees), phase.clone(), chunk_streams, tree_streams);
        let accepting = AbortOnDropHandle::new(executor.spawn(streams));
        let sweeper = Arc::clone(&receivers[WorkClass::Application].sweeper);
        let service = Service {
            senders: PerClass::new(|class| Arc::new(shared.for_sending(class))),
            trees,
            phase,
            accepting,
            _sweeping: AbortOnDropHandle::new(executor.spawn(sweeper.run())),
            background: CancellationToken::new().drop_guard(),
            source_turns: Arc::default(),
            unfinished: UnfinishedTransfers::new(shared.options.max_unfinished_memory),
        };
        Ok(Self { service: Arc::new(service) })
    }

    /// Installs the policy for chunks of this purpose, in place of an earlier one.
    ///
    /// Offers of a purpose without a policy are refused. In the background, the service removes
    /// partial files that a crashed process has left in the directories of the policy.
    pub fn receive(&self, purpose: &str, policy: impl ReceivePolicy) {
        self.install(purpose, Arc::new(policy), None);
    }

    /// Like [`receive`](Self::receive), but a transfer succeeds only when `handler` accepts its
    /// chunk. The handler gets each chunk when it is verified and stored, even if the receiver had
    /// the file before. The sender waits for it at every [level](crate::AckLevel).
    ///
    /// The sender gets a refusal as [`TransferError::PeerFailed`]. [`Refusal::rejected`] is final,
    /// and [`FailureCode::Busy`] is [retryable](TransferError::is_retryable). A resumed
    /// transfer reports it as [`FailureCode::Stalled`]. A panic fails the transfer too. After a lost
    /// connection or a crash, the handler can get a chunk again.
    ///
    /// A file has its final name before the handler runs, and a refusal does not undo that. Do not
    /// remove it either: an earlier transfer of the same content can have been acknowledged. To
    /// keep a file out, refuse its offer in the policy. A pipe has taken all content before the
    /// handler runs, so that chunk has no bytes.
    ///
    /// Handlers run on the executor of the service, and must not block it. A chunk counts towards
    /// [`max_incoming`](TransferOptions::max_incoming) and
    /// [`max_memory`](TransferOptions::max_memory) until its handler returns, so a slow handler
    /// holds the senders back. A handler is dropped when the service ends, or after 20
    /// [idle timeouts](TransferOptions::idle_timeout) plus a second per 4 MiB.
    pub fn receive_with<F>(
        &self,
        purpose: &str,
        policy: impl ReceivePolicy,
        handler: impl Fn(ReceivedChunk) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        self.install(
            purpose,
            Arc::new(policy),
            Some(Arc::new(move |chunk| handler(chunk).boxed())),
        );
    }

    fn install(
        &self,
        purpose: &str,
        policy: Arc<dyn ReceivePolicy>,
        handler: Option<ChunkHandler>,
    ) {
        let receiver = Arc::clone(self.receiver());
        let installed = InstalledPolicy { policy: Arc::clone(&policy), handler, parents: None };
        receiver.install(purpose, installed);
        let sweep = move || {
            policy.directories().iter().for_each(|dir| receiver.sweeper.sweep_once(dir, &[]));
        };
        self.sweep_in_background(Box::new(sweep));
    }

    /// Receives a chunk from this process, under the policy of its purpose and within the limits of
    /// the service. The caller must have authenticated [`Offer::peer`]. A file is durable on
    /// return. With `must_be_new`, it refuses an existing name under every policy.
    ///
    /// Discards content that differs from the size in the offer, or from `digest`. If the future is
    /// dropped, the transfer continues until `content` ends.
    #[doc(hidden)]
    pub fn receive_local(
        &self,
        must_be_new: bool,
        offer: Offer,
        digest: Option<Digest>,
        content: BoxStream<'static, Result<Bytes, Refusal>>,
    ) -> BoxFuture<'_, Result<ReceivedChunk, Refusal>> {
        Box::pin(async move {
            let stopped =
                || Refusal::new(FailureCode::ShuttingDown, "the receiver is shutting down");
            if *self.service.phase.borrow() != ServicePhase::Serving {
                return Err(stopped());
            }
            let receiving =
                local::receive(Arc::clone(self.receiver()), offer, digest, must_be_new, content);
            let closed = self.state().endpoint.closed();
            let receiving = async move {
                tokio::select! {
                    biased;
                    received = AssertUnwindSafe(receiving).catch_unwind() => received.unwrap_or_else(panicked),
                    () = closed => Err(stopped()),
                }
            };
            let received =
                self.executor().spawn(receiving).await.unwrap_or_else(|_| Err(stopped()));
            received.inspect_err(|refusal| {
                count_refusal(self.state().endpoint.monitor(), refusal);
            })
        })
    }

    /// Sends a file, a directory, memory or a stream to all peers at the same time. Returns one
    /// result per peer, in the order of `peers`. The failure of one peer does not affect the
    /// others.
    ///
    /// After `Ok`, the receiver has the whole chunk with the digest of the receipt, at the level of
    /// the receipt. A directory with failed entries returns [`TransferError::Incomplete`]. A
    /// stream can have only one peer.
    ///
    /// You can start any number of transfers. They wait for their turn, and only then open their
    /// file or directory.
    ///
    /// Dropping the future cancels all transfers. It can run on any executor.
    pub fn execute(
        &self,
        source: Source,
        peers: Vec<SocketAddr>,
        plan: TransferPlan,
    ) -> BoxFuture<'_, PeerResults<Receipt>> {
        self.execute_with_names(source, peers.into_iter().map(PeerAddress::from).collect(), plan)
    }

    /// Like [`execute`](Self::execute), for peers that can have host names.
    #[doc(hidden)]
    pub fn execute_with_names(
        &self,
        source: Source,
        peers: Vec<PeerAddress>,
        mut plan: TransferPlan,
    ) -> BoxFuture<'_, PeerResults<Receipt>> {
        Box::pin(async move {
            let is_on_disk = source.path().is_some();
            let _turn = match self.wait_for_turn(is_on_disk, &peers, &mut plan).await {
                Ok(turn) => turn,
                Err(errors) => return errors.into_iter().map(Err).collect(),
            };
            let shared = self.sender_for(&plan);
            let invalid = TransferError::InvalidOptions;
            let opened = source.open(&shared, plan.only_directory || plan.dry_run, &plan).await;
            let error = match (opened, &peers[..]) {
                (Ok(ResolvedSource::Chunk(chunk)), [peer])
                    if plan.quorum.is_none() && !plan.archive =>
                {
                    let peer = peer.clone();
                    let sending = async move {
                        Box::pin(sender::send(shared, peer, chunk, plan)).await.result
                    };
                    return vec![self.run(Box::pin(sending)).await];
                }
                (Ok(ResolvedSource::Chunk(chunk)), _) => {
                    let outcomes = self.distribute(chunk, peers, plan).await;
                    return outcomes.into_iter().map(|outcome| outcome.result).collect();
                }
                (Ok(ResolvedSource::Stream(bytes, end)), [peer]) => {
                    let sending = sender::send_stream(shared, peer.clone(), bytes, end, plan);
                    return vec![self.run(sending).await];
                }
                (Ok(ResolvedSource::Directory(dir)), _) if plan.quorum.is_none() => {
                    let count = peers.len();
                    let sending = Box::pin(directory::send_to_all(shared, dir, peers, plan));
                    let reports = self.executor().run(sending).await;
                    let stopped = || vec![Err(TransferError::ShuttingDown); count];
                    let reports = reports.unwrap_or_else(stopped);
                    return reports.into_iter().map(|report| require_arrival(report?)).collect();
                }
                (Ok(ResolvedSource::Directory(_)), _) => {
                    invalid("a directory cannot be sent with a quorum: wait for all peers instead")
                }
                (Ok(ResolvedSource::Stream(..)), _) => invalid(
                    "a stream can be read only once: send it to one peer, or save it to a file \
                     first",
                ),
                (Err(error), _) => error,
            };
            vec![Err(error); peers.len()]
        })
    }

    /// Returns for each peer whether [`execute`](Self::execute) would transfer the content of a
    /// file or of memory. `false` means that the peer has it.
    ///
    /// Offers the chunk, and cancels the transfer after the answer. A refusal is an error.
    pub fn would_execute(
        &self,
        source: Source,
        peers: Vec<SocketAddr>,
        plan: TransferPlan,
    ) -> BoxFuture<'_, PeerResults<bool>> {
        let peers = peers.into_iter().map(PeerAddress::from).collect();
        self.would_execute_with_names(source, peers, plan)
    }

    /// Like [`would_execute`](Self::would_execute), for peers that can have host names.
    #[doc(hidden)]
    pub fn would_execute_with_names(
        &self,
        source: Source,
        peers: Vec<PeerAddress>,
        mut plan: TransferPlan,
    ) -> BoxFuture<'_, PeerResults<bool>> {
        Box::pin(async move {
            let is_on_disk = source.path().is_some();
            let _turn = match self.wait_for_turn(is_on_disk, &peers, &mut plan).await {
                Ok(turn) => turn,
                Err(errors) => return errors.into_iter().map(Err).collect(),
            };
            let error = match source.open(&self.shared(), plan.only_directory, &plan).await {
                Ok(ResolvedSource::Chunk(chunk)) => {
                    let ask = |peer| {
                        self.run(would_send(self.shared(), peer, chunk.clone(), plan.clone()))
                    };
                    return join_all(peers.into_iter().map(ask)).await;
                }
                Ok(_) => TransferError::InvalidOptions(
                    "`would_send` works only for files and in-memory buffers",
                ),
                Err(error) => error,
            };
            vec![Err(error); peers.len()]
        })
    }

    /// Waits until a push can open its source. Keep the turn until the push has ended.
    async fn wait_for_turn(
        &self,
        is_on_disk: bool,
        peers: &[PeerAddress],
        plan: &mut TransferPlan,
    ) -> Result<Option<SourceTurn>, Vec<TransferError>> {
        let shared = self.sender_for(plan);
        // The fetches that a node serves have had their turn.
        if !is_on_disk || peers.is_empty() || shared.class == WorkClass::Fetch {
            return Ok(None);
        }
        self.service.source_turns.wait(&shared, peers, plan).await.map(Some)
    }

    /// Runs a task on the executor of the service, so that the caller can run on any other.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, TransferError>> + Send + 'static,
    ) -> Result<T, TransferError> {
        self.executor().run(Box::pin(task)).await.unwrap_or(Err(TransferError::ShuttingDown))
    }

    /// Installs the policy for directories of this purpose, in place of an earlier one.
    ///
    /// Offers of a purpose without a policy are refused. In the background, the service removes
    /// files that a crashed process has left in the directories of the policy.
    pub fn receive_trees(&self, purpose: &str, policy: impl TreePolicy) {
        let sweeper = Arc::clone(&self.receiver().sweeper);
        let policy: Arc<dyn TreePolicy> = Arc::new(policy);
        self.service.trees.install(purpose, Arc::clone(&policy));
        let sweep = move || {
            for dir in policy.directories() {
                sweeper.search(Box::new(move |sweeper| sweeper.sweep_trees(&dir)));
            }
        };
        self.sweep_in_background(Box::new(sweep));
    }

    fn sweep_in_background(&self, sweep: Box<dyn FnOnce() + Send>) {
        let executor = self.executor().clone();
        self.executor().spawn(async move { executor.blocking(sweep).await });
    }

    /// Keeps all partial files until [`sweep`](Self::sweep) is called, the disk is full, or their
    /// time to live has passed once more. Call it before installing a policy.
    #[doc(hidden)]
    pub fn defer_sweeps(&self) {
        self.receiver().sweeper.defer();
    }

    /// Lets a transfer continue any partial file of its destination, whoever has sent it. Only for
    /// a service whose senders are all the receiving user.
    #[doc(hidden)]
    pub fn resume_by_destination(&self) {
        self.receiver().has_one_user.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Offers senders no older version to compare with. For a service whose senders are in this
    /// process, where the comparison costs more than the content.
    #[doc(hidden)]
    pub fn receive_whole_files(&self) {
        self.receiver().wants_whole_files.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Notes that this node is fetching from `peer`, so that the directories of many fetches wait
    /// for each other and share their syncs. Keep the result until the fetch has ended.
    #[doc(hidden)]
    pub fn expect_fetch(&self, peer: SocketAddr) -> impl Send + Sync + use<> {
        self.service.trees.receivers[WorkClass::Fetch].sync_groups.expect_offer(peer)
    }

    /// Removes the abandoned partial files that exceed the limits of the options.
    #[doc(hidden)]
    pub async fn sweep(&self) {
        let sweeper = Arc::clone(&self.receiver().sweeper);
        self.executor().blocking(move || sweeper.sweep_after_command()).await;
    }

    /// Accepts no more offers, and lets no incoming transfer remove, replace or publish a further
    /// file. Partial files stay.
    #[doc(hidden)]
    pub fn abort(&self) {
        self.state().abort.set();
        stop_accepting(&self.service.phase);
    }

    /// Returns whether [`abort`](Self::abort) was called.
    #[doc(hidden)]
    pub fn is_aborted(&self) -> bool {
        self.state().abort.is_set()
    }

    /// Lets each attempt of a transfer restore the carrier to its peer. Only the first call counts.
    #[doc(hidden)]
    pub fn set_reconnect(&self, reconnect: Arc<dyn Reconnect>) {
        self.state().reconnect.get_or_init(|| reconnect);
    }

    /// Connects to `addr` as an attempt of a transfer does, if peers have carriers.
    #[doc(hidden)]
    pub fn restore_carrier(&self, addr: SocketAddr) -> BoxFuture<'_, Result<(), ConnectError>> {
        Box::pin(async move {
            if self.state().has_carriers() {
                self.state().connect(addr, None).await?;
            }
            Ok(())
        })
    }

    /// Returns the counter for this number of consecutive retries of a transfer.
    #[doc(hidden)]
    pub fn retry(&self, allowed: u32) -> Retry {
        Retry::for_peer(self.state(), allowed)
    }

    /// Queries the status of a transfer from this node to the node at `addr`.
    pub fn status(
        &self,
        addr: SocketAddr,
        id: TransferId,
    ) -> BoxFuture<'_, Result<TransferStatus, TransferError>> {
        let shared = self.shared();
        let limit = self.state().options.idle_timeout;
        Box::pin(
            self.run(async move { status_query::status(&shared, (addr, None), id, limit).await }),
        )
    }

    /// Accepts no more offers, and waits until all incoming transfers have ended and their senders
    /// have the result. Returns after `limit` at the latest.
    ///
    /// Outgoing transfers continue. Idempotent and cancel-safe.
    pub async fn drain(&self, limit: Duration) {
        let phases = self.service.phase.clone();
        let draining = async move {
            stop_accepting(&phases);
            let mut phase = phases.subscribe();
            // After the limit, the remaining transfers fail when the service ends.
            let _ = timeout(limit, phase.wait_for(|phase| *phase == ServicePhase::Ended)).await;
        };
        // `None` means that the runtime has ended, and all transfers with it.
        self.executor().clone().run(draining).await.unwrap_or(());
    }

    fn state(&self) -> &SharedServiceState {
        &self.service.senders[WorkClass::Application]
    }

    /// Returns the state of pushed transfers. All classes share its policies and its sweeper.
    fn receiver(&self) -> &Arc<ReceiverState> {
        &self.service.trees.receivers[WorkClass::Application]
    }

    pub(crate) fn shared(&self) -> Arc<SharedServiceState> {
        Arc::clone(&self.service.senders[WorkClass::Application])
    }

    fn sender_for(&self, plan: &TransferPlan) -> Arc<SharedServiceState> {
        Arc::clone(&self.service.senders[class_of(&plan.purpose)])
    }

    /// Returns the running transfers, and totals since the start.
    pub fn stats(&self) -> TransferStats {
        self.state().tracker.stats(self.executor().now())
    }

    /// Returns the [directories](ReceivePolicy::directories) of the policies for chunks. A policy
    /// can block the thread.
    pub fn directories(&self) -> Vec<PathBuf> {
        self.receiver().policies().iter().flat_map(|policy| policy.directories()).collect()
    }

    /// Returns the executor that runs the tasks of the service.
    pub fn executor(&self) -> &Executor {
        self.state().endpoint.executor()
    }

    /// Returns whether the service has stopped accepting streams. It stops with its endpoint.
    pub fn is_closed(&self) -> bool {
        self.service.accepting.is_finished()
    }
}

fn require_arrival(report: TreeReport) -> Result<Receipt, TransferError> {
    if report.has_errors() {
        return Err(TransferError::Incomplete(Box::new(report)));
    }
    Ok(Receipt::from(report))
}

fn stop_accepting(phases: &watch::Sender<ServicePhase>) {
    phases.send_if_modified(|phase| {
        let serving = *phase == ServicePhase::Serving;
        if serving {
            *phase = ServicePhase::Draining;
        }
        serving
    });
}

/// Serves each incoming stream in its own task. Dropping the future ends these tasks.
async fn accept_streams(
    trees: Arc<IncomingTrees>,
    phases: watch::Sender<ServicePhase>,
    mut chunk_streams: Acceptor,
    mut tree_streams: Acceptor,
) {
    let receivers = &trees.receivers;
    let executor = receivers[WorkClass::Application].executor.handle();
    let mut phase = phases.subscribe();
    let mut draining = false;
    let openings = Openings::default();
    let mut tasks = JoinSet::new();
    while !(draining && tasks.is_empty()) {
        tokio::select! {
            biased;
            _ = phase.wait_for(|phase| *phase == ServicePhase::Draining), if !draining => {
                draining = true;
                receivers.values().for_each(|receiver| receiver.close_queues());
            }
            Some(ended) = tasks.join_next() => {
                if let Err(e) = ended && e.is_panic() {
                    tracing::error!("a receive policy panicked, so its transfer failed");
                }
            }
            incoming = chunk_streams.accept(), if !draining => {
                let Some(incoming) = incoming else { break };
                let opening = openings.acquire(incoming.connection.peer().node_id);
                let receivers = Arc::clone(receivers);
                // Boxed late, so that a waiting stream takes little memory.
                let serve = |permit| session::serve(receivers, incoming, permit).boxed();
                tasks.spawn_on(opening.then(serve), executor);
            }
            incoming = tree_streams.accept(), if !draining => {
                let Some(incoming) = incoming else { break };
                let opening = openings.acquire(incoming.connection.peer().node_id);
                let trees = Arc::clone(&trees);
                let serve = |permit| directory::serve(trees, incoming, permit).boxed();
                tasks.spawn_on(opening.then(serve), executor);
            }
        }
    }
    trees.remove_policies();
    phases.send_replace(ServicePhase::Ended);
}
