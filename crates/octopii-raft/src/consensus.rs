//! The consensus handle of a node: start, proposals, queries and shutdown.

pub(crate) mod background;
mod changes;
pub(crate) mod formation;
mod health;
mod history;
mod leadership;
mod position;
pub(crate) mod request;
pub(crate) mod service;
mod stale_reads;
pub(crate) mod start;
pub(crate) mod status;
mod stored_types;
pub(crate) mod survey;
mod upgrade;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use octopii_macros::compile_once;
use octopii_rpc::Server;
use octopii_transfer::Transfer;
use octopii_transport::internal::WorkClass;
use octopii_transport::{Address, Endpoint, Executor, Monitor, NodeId};
use octopii_vfs::Vfs;
use octopii_wal::WriteAheadLog;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::apply::state::SharedMachine;
use crate::config::RaftConfig;
use crate::consensus::request::leader_client::{LeaderAnswer, LeaderClient, LeaderRequest};
use crate::consensus::request::proposals::PendingProposal;
use crate::consensus::request::queries::PendingQuery;
use crate::consensus::start::bootstrap::bootstrap;
use crate::consensus::start::earlier_cluster::wait_for_call;
use crate::consensus::status::{PeerProgress, Role, Status};
use crate::consensus::survey::Survey;
use crate::core::{Raft, fault, shutdown};
use crate::error::{BootstrapError, ConsensusError, SHUT_DOWN, StartError};
use crate::log::store::LogStore;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::removal::RemovalDetector;
use crate::protocol::proposal::{Command, ProposalId, Proposer};
use crate::snapshot::stream::to_stream;
use crate::state_machine::Rejected;
use crate::stats;
use crate::store::disk_machine::AnyStateMachine;

/// Resources and settings for [`Consensus::start`].
pub struct ConsensusOptions {
    /// Network endpoint. Its node id becomes the member id. Consensus registers the acceptor for
    /// `StreamKind::Raft` on it.
    pub endpoint: Endpoint,
    /// Transfer service for snapshots. Consensus registers the purpose `raft-snapshot` on it.
    pub transfer: Transfer,
    /// Write-ahead log for entries and votes, on the topic `raft`. Its durability must be
    /// `Durability::Synced`. It also contains the incarnation of this node; see
    /// [`ensure_incarnation`](crate::ensure_incarnation).
    pub wal: WriteAheadLog,
    /// File system that holds `state_dir`. Outside a simulation, the store uses the real file
    /// system.
    pub vfs: Arc<dyn Vfs>,
    /// Directory for snapshots and the store. Created if it is missing.
    pub state_dir: PathBuf,
    /// Timeouts and limits. Use the same values on every member.
    pub config: RaftConfig,
    /// The application's state machine.
    pub state_machine: AnyStateMachine,
}

/// Handle to the consensus of one node. Clones refer to the same instance.
///
/// The methods can be awaited on any executor; the work runs on the executor of the endpoint.
///
/// # Cancel safety
///
/// Every future can be dropped. Reads and waits then have no effect. A command of
/// [`propose`](Self::propose) is applied before the later commands of this instance, or never. That
/// also holds after an error. A change of the membership or of the version, and a
/// [`bootstrap`](Self::bootstrap), may still take effect. After a dropped
/// [`shutdown`](Self::shutdown), call it again.
///
/// Consensus stops on [`shutdown`](Consensus::shutdown), or when the last handle is dropped.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<ConsensusInner>,
}

struct ConsensusInner {
    executor: Executor,
    node_id: NodeId,
    raft: Raft,
    log: LogStore,
    machine: Arc<SharedMachine>,
    leader: LeaderClient,
    queries: RequestQueue<PendingQuery>,
    proposer: Arc<Proposer>,
    proposals: RequestQueue<PendingProposal>,
    config: Arc<RaftConfig>,
    removal: Arc<RemovalDetector>,
    /// Start and result of the latest request for an upgrade. Concurrent callers share one.
    last_upgrade: tokio::sync::Mutex<Option<(Instant, Result<(), ConsensusError>)>>,
    /// Start and result of the latest survey. Concurrent callers share one.
    last_survey: tokio::sync::Mutex<Option<(Instant, Survey)>>,
    /// Reason why the cluster has not formed yet.
    obstacle: Mutex<Option<BootstrapError>>,
    /// Dropping the set ends these tasks.
    tasks: Mutex<JoinSet<()>>,
    _server: Server,
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus").field("node_id", &self.inner.node_id).finish_non_exhaustive()
    }
}

impl Consensus {
    /// Starts consensus from the content of `wal` and `state_dir`. Verifies and restores the newest
    /// snapshot, then applies the committed entries after it.
    ///
    /// If the snapshot or the store is damaged and the log cannot replace it, this node asks the
    /// other members, for up to [`bootstrap_timeout`](RaftConfig::bootstrap_timeout).
    ///
    /// A node with an empty log waits until it joins a cluster. Call
    /// [`bootstrap`](Consensus::bootstrap) on every initial member, or
    /// [`add_learner`](Consensus::add_learner) on a member of an existing cluster.
    pub fn start(options: ConsensusOptions) -> impl Future<Output = Result<Self, StartError>> {
        let executor = options.endpoint.executor().clone();
        let started = executor.run(start::start(options));
        async {
            Ok(Self { inner: Arc::new(started.await.unwrap_or(Err(StartError::ShuttingDown))?) })
        }
    }

    /// Forms a new cluster of `members`. Every initial member must call this with the same map.
    ///
    /// Returns when this node belongs to the cluster, perhaps before the first election. Waits up
    /// to [`bootstrap_timeout`](RaftConfig::bootstrap_timeout) for the other members.
    ///
    /// Can be called at every start: if this node already belongs to the cluster, the call returns
    /// within about a second. The membership keeps host names as written, and every new connection
    /// resolves them.
    pub async fn bootstrap(
        &self,
        members: BTreeMap<NodeId, impl Into<Address>>,
    ) -> Result<(), BootstrapError> {
        let formed = self.form(members.into_iter().map(|(id, addr)| (id, addr.into())).collect());
        formed.await.unwrap_or_else(|| Err(BootstrapError::Stopped(SHUTTING_DOWN.to_owned())))
    }

    fn form(
        &self,
        members: BTreeMap<NodeId, Address>,
    ) -> impl Future<Output = Option<Result<(), BootstrapError>>> {
        let inner = Arc::clone(&self.inner);
        self.run(async move {
            if inner.removal.check().await {
                return Err(BootstrapError::Removed { node: inner.node_id });
            }
            let formed =
                bootstrap(&inner.leader.operations, &inner.log, &members, &inner.obstacle).await;
            *inner.obstacle.lock() = formed.clone().err();
            formed
        })
    }

    /// Keeps [`bootstrap`](Self::bootstrap) from forming a new cluster, because this node has been
    /// a member before. It can still be added to an existing one.
    #[doc(hidden)]
    pub fn forbid_formation(&self) {
        self.inner.local().has_formed_before.store(true, Ordering::Relaxed);
    }

    /// Returns the reason why [`bootstrap`](Self::bootstrap) has not formed the cluster so far.
    #[doc(hidden)]
    pub fn bootstrap_obstacle(&self) -> Option<BootstrapError> {
        self.inner.obstacle.lock().clone()
    }

    /// Waits until the members of an earlier cluster would have called this node, if its log is
    /// blank: 2.5 s, or ten heartbeat intervals if that is longer.
    ///
    /// Call this before [`bootstrap`](Self::bootstrap) on a node that is the only initial member.
    /// If the node has lost its log, `bootstrap` then fails. Without the wait, the node serves an
    /// empty cluster until the first call stops it.
    #[doc(hidden)]
    pub async fn wait_for_earlier_cluster(&self) {
        let inner = Arc::clone(&self.inner);
        self.run(async move {
            wait_for_call(inner.local(), inner.network(), &inner.log).await;
        })
        .await;
    }

    /// Commits an entry that changes nothing, to prove that the cluster accepts writes. The state
    /// machine does not see it. Fails like [`propose`](Self::propose).
    #[doc(hidden)]
    #[compile_once]
    pub async fn check_commit(&self) -> Result<(), ConsensusError> {
        match self.submit_unchecked(Command::no_op(), false).await {
            Ok(_) | Err(ConsensusError::ReplyLost) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Replicates and applies a command, and returns the reply of the state machine.
    ///
    /// A reply means that the command is durable on a majority of the voters. It was applied
    /// exactly once, even if this node had to send it repeatedly.
    ///
    /// Works on every node: the node forwards the command to the leader. If the leader fails, the
    /// node asks the next one. Fails after [`request_timeout`](RaftConfig::request_timeout).
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Bytes, ConsensusError> {
        self.submit(Command::new(ProposalId::default(), command.into()), true).await
    }

    /// Proposes a command that a client has numbered with a `Proposer`.
    /// Otherwise like [`propose`](Self::propose). The command is applied once, even if the client
    /// proposes it through several members.
    #[doc(hidden)]
    pub async fn propose_numbered(&self, numbered: Bytes) -> Result<Bytes, ConsensusError> {
        match Command::decode(numbered) {
            Ok(command) => self.submit(command, false).await,
            Err(error) => Err(Rejected::new(error.to_string()).into()),
        }
    }

    /// Proposes a command that [`propose`](Self::propose) refuses, because any client can send its
    /// bytes.
    pub(crate) async fn propose_reserved(&self, command: Bytes) -> Result<Bytes, ConsensusError> {
        let command = Command::new(ProposalId::default(), command);
        self.check_content(&command, true)?;
        self.submit_unchecked(command, true).await
    }

    /// If the command `is_own`, this node sets its id when it enters the queue. Otherwise a client
    /// has numbered it.
    #[compile_once]
    async fn submit(&self, command: Command, is_own: bool) -> Result<Bytes, ConsensusError> {
        self.check(&command, is_own)?;
        self.submit_unchecked(command, is_own).await
    }

    /// Refuses a command before it reaches the log. Another member may accept it.
    fn check(&self, command: &Command, is_own: bool) -> Result<(), ConsensusError> {
        if self.inner.machine.is_reserved(&command.payload) {
            return Err(Rejected::new(
                "this command is reserved for HTTP tokens and releases: use `octopii http-token` \
                 or `octopii release`",
            )
            .into());
        }
        self.check_content(command, is_own)
    }

    fn check_content(&self, command: &Command, is_own: bool) -> Result<(), ConsensusError> {
        let size = command.payload.len();
        let limit = self.inner.config.max_command;
        if size > limit {
            self.inner.monitor().hit(stats::COMMAND_SIZE);
            return Err(ConsensusError::TooLarge { size, limit });
        }
        if let Some(machine) = &self.inner.machine.disk_machine {
            machine.validate(&command.payload)?;
        }
        // With agreed types, the leader checks the commands of clients. Other types may have
        // accepted an earlier copy.
        if let Some(typed) = &self.inner.machine.typed
            && !command.is_typed
            && (is_own || self.inner.machine.version().types.is_empty())
        {
            typed.check(&command.payload, false).map_err(Rejected::new)?;
        }
        Ok(())
    }

    async fn submit_unchecked(
        &self,
        mut command: Command,
        is_own: bool,
    ) -> Result<Bytes, ConsensusError> {
        octopii_rpc::internal::forgo_failover();
        let ConsensusInner { executor, proposer, proposals, config, .. } = &*self.inner;
        let waited = config.request_timeout;
        let deadline = executor.deadline(waited);
        let mut awaited = None;
        if is_own && !proposer.wait_for_turn(executor, waited).await {
            return Err(ConsensusError::NoLeader { waited });
        }
        let proposal = |_permit, reply| {
            let open = is_own.then(|| proposer.open());
            if let Some(open) = &open {
                command.id = open.id();
                awaited = Some(open.awaited());
            }
            PendingProposal { command, open, _permit, deadline, reply }
        };
        let answer =
            self.inner.enqueue(proposals, deadline, proposal).await.map_err(|e| self.name_cause(e));
        if let Some(awaited) = &mut awaited {
            awaited.set_awaited(!matches!(answer, Ok(_) | Err(ConsensusError::Rejected(_))));
        }
        answer
    }

    /// Sends a query to the state machine. Queries are linearizable: the answer reflects every
    /// command that any node acknowledged before the query began.
    ///
    /// Works on every node. The leader confirms with a majority that it still leads, and returns a
    /// log position. This node applies the log up to that position and answers from its own state.
    ///
    /// A query changes nothing and writes nothing to the log. Fails after
    /// [`request_timeout`](RaftConfig::request_timeout).
    pub async fn query(&self, query: &[u8]) -> Result<Bytes, ConsensusError> {
        self.read(Some(Bytes::copy_from_slice(query))).await
    }

    /// Waits until this node has applied every command that was acknowledged before this call, and
    /// returns its revision. Fails like [`query`](Self::query).
    pub async fn current_revision(&self) -> Result<u64, ConsensusError> {
        self.read(None).await?;
        Ok(self.local_revision())
    }

    /// Like [`current_revision`](Self::current_revision), but returns the revision of the leader,
    /// so it also works on a diverged node.
    #[doc(hidden)]
    #[compile_once]
    pub async fn leader_revision(&self) -> Result<u64, ConsensusError> {
        self.read_even_if_diverged(None).await?;
        let inner = Arc::clone(&self.inner);
        let comparing = self.run(async move {
            let network = inner.network();
            let (id, leader) = inner.local().leader().filter(|(id, _)| *id != inner.node_id)?;
            let own = network.latest_sample()?;
            let answer = network.compare_with(id, &leader, own, network.check_time()).await;
            answer.inspect_err(|status| tracing::debug!("cannot ask the leader: {status}")).ok()?
        });
        match comparing.await.flatten() {
            Some(sample) if !sample.is_diverged => Ok(sample.revision),
            _ => self.current_revision().await,
        }
    }

    #[compile_once]
    async fn read(&self, query: Option<Bytes>) -> Result<Bytes, ConsensusError> {
        self.inner.machine.check_trusted()?;
        let answer = self.read_even_if_diverged(query).await;
        if self.inner.network().is_disputed() {
            self.wait_for_decision().await;
        }
        self.inner.machine.check_trusted().and(answer)
    }

    /// Waits until the comparison has judged a difference that was found a moment ago.
    async fn wait_for_decision(&self) {
        let inner = Arc::clone(&self.inner);
        let waiting = self.run(async move {
            let end = Instant::now() + inner.config.request_timeout;
            while inner.network().is_disputed()
                && inner.machine.check_trusted().is_ok()
                && Instant::now() < end
            {
                tokio::time::sleep(DECISION_POLL).await;
            }
        });
        waiting.await;
    }

    async fn read_even_if_diverged(&self, query: Option<Bytes>) -> Result<Bytes, ConsensusError> {
        let deadline = self.inner.executor.deadline(self.inner.config.request_timeout);
        let query = |_permit, reply| PendingQuery { query, _permit, deadline, reply };
        self.inner
            .enqueue(&self.inner.queries, deadline, query)
            .await
            .map_err(|e| self.name_cause(e))
    }

    /// A request notices only that the core has ended. Names the fault that has ended it, if any.
    fn name_cause(&self, error: ConsensusError) -> ConsensusError {
        match error {
            ConsensusError::Stopped(reason) => {
                let cause = self.own_stop_reason().or_else(|| fault(&self.inner.raft));
                ConsensusError::Stopped(cause.unwrap_or(reason))
            }
            error => error,
        }
    }

    /// Returns the reason why this node has stopped its core, unless that was a shutdown.
    fn own_stop_reason(&self) -> Option<String> {
        let local = self.inner.local();
        let second_cluster = local.second_cluster().map(|error| error.to_string());
        second_cluster.or_else(|| local.stop_reason.get().cloned())
    }

    /// Returns a backup with its revision. It contains every command that was acknowledged before
    /// this call. The node applies further commands meanwhile.
    /// [`stage_backup`](crate::stage_backup) restores it.
    ///
    /// Fails on a node that has diverged from the majority, or differs from another member.
    #[compile_once]
    pub async fn backup(
        &self,
    ) -> Result<(u64, BoxStream<'static, io::Result<Bytes>>), ConsensusError> {
        self.read(None).await?;
        self.own_backup().await
    }

    /// Like [`backup`](Self::backup), but a node with a doubtful state returns that state.
    #[doc(hidden)]
    #[compile_once]
    pub async fn force_backup(
        &self,
    ) -> Result<(u64, BoxStream<'static, io::Result<Bytes>>), ConsensusError> {
        // Such a node takes no further entries, so it cannot catch up.
        if !self.inner.machine.has_lost_writes() {
            self.read_even_if_diverged(None).await?;
        }
        self.own_backup().await
    }

    async fn own_backup(
        &self,
    ) -> Result<(u64, BoxStream<'static, io::Result<Bytes>>), ConsensusError> {
        let machine = &self.inner.machine;
        let unreadable = |e: io::Error| ConsensusError::Unreadable(e.to_string());
        let last = machine.applied().borrow().index.unwrap_or(0);
        let (_, snapshot) = machine.snapshot_with(last).await.map_err(unreadable)?;
        let executor = self.inner.executor.for_class(WorkClass::Application);
        let opening = machine.open_outgoing(&executor, snapshot);
        let (revision, parts) = opening.await.map_err(unreadable)?;
        Ok((revision, to_stream(executor, parts)))
    }

    pub(crate) fn machine(&self) -> &Arc<SharedMachine> {
        &self.inner.machine
    }

    /// Returns whether this node has been removed from its cluster. If no leader sends to this
    /// node, asks the other members, which takes up to a second.
    #[compile_once]
    pub async fn is_removed(&self) -> bool {
        let inner = Arc::clone(&self.inner);
        self.run(async move { inner.removal.check().await }).await.unwrap_or(false)
    }

    /// Returns whether the node `id` is a member, as far as this node knows. Sends no requests.
    #[doc(hidden)]
    pub fn has_member(&self, id: NodeId) -> bool {
        self.inner.local().member(id).is_some()
    }

    /// Returns the nodes that have been removed, and not added again. Sends no requests.
    #[doc(hidden)]
    pub fn removed_members(&self) -> Vec<NodeId> {
        self.inner.machine.removed.borrow().iter().copied().collect()
    }

    /// Returns the id of this node.
    pub fn node_id(&self) -> NodeId {
        self.inner.node_id
    }

    /// Returns the id and address of the current leader, or `None` if this node has found none.
    pub fn leader(&self) -> Option<(NodeId, Address)> {
        let status = self.status();
        let leader = status.leader?;
        let member = status.members.into_iter().find(|member| member.id == leader)?;
        Some((leader, member.addr))
    }

    /// Returns the state of this node and its view of the group. Sends no requests.
    pub fn status(&self) -> Status {
        let status = status::status(
            &self.inner.raft,
            self.inner.removal.is_removed(),
            self.inner.machine.version().number,
        );
        match self.own_stop_reason() {
            Some(reason) => Status { role: Role::Stopped, stopped: Some(reason), ..status },
            None => status,
        }
    }

    /// Returns the incarnation of every member. Two nodes belong to the same cluster if they have a
    /// member with the same id and incarnation. Sends no requests.
    #[doc(hidden)]
    pub fn incarnations(&self) -> BTreeMap<NodeId, u64> {
        let membership = self.inner.local().membership();
        membership.nodes().map(|(id, member)| (*id, member.incarnation)).collect()
    }

    /// Waits until consensus has stopped, after an error or a shutdown, and returns the reason.
    /// Cancel-safe.
    pub async fn stopped(&self) -> String {
        self.inner.local().wait_while(|| true).await;
        self.status().stopped.unwrap_or_else(|| SHUT_DOWN.to_owned())
    }

    /// Returns the replication progress of every member. Empty unless this node is the leader.
    pub fn peer_progress(&self) -> Vec<PeerProgress> {
        status::peer_progress(&self.inner.raft)
    }

    /// Stops consensus on this node, and interrupts a snapshot that is being written. The node
    /// remains a member of the cluster. Idempotent.
    ///
    /// A leader first hands over to another voter, if the others are a majority. It waits for that
    /// election at most [`election_timeout_max`](RaftConfig::election_timeout_max), and never more
    /// than 2 s.
    #[compile_once]
    pub async fn shutdown(&self) {
        let inner = Arc::clone(&self.inner);
        self.run(async move {
            background::handover::before_stop(&inner.leader.operations).await;
            let mut tasks = std::mem::take(&mut *inner.tasks.lock());
            tasks.shutdown().await;
            // The core can wait for a log that lacks a descriptor. Closing the log ends that wait.
            if tokio::time::timeout(CORE_TIMEOUT, shutdown(&inner.raft)).await.is_err() {
                tracing::warn!("consensus still waits for its log, which is being closed");
            }
            inner.machine.close().await;
            // After this time, closing the log completes the write.
            drop(tokio::time::timeout(Duration::from_secs(1), inner.log.flush_committed()).await);
        })
        .await;
    }

    /// Asks the leader to start the delays of these timers again. Returns whether it did, for each
    /// one.
    pub(crate) async fn restart_timers(
        &self,
        revisions: Vec<u64>,
    ) -> Result<Vec<bool>, ConsensusError> {
        let deadline = self.inner.executor.deadline(self.inner.config.request_timeout);
        match self.ask_leader(LeaderRequest::RestartTimers(revisions), deadline).await? {
            LeaderAnswer::Restarted(restarted) => Ok(restarted),
            other => {
                Err(ConsensusError::Stopped(format!("unexpected answer to a renewal: {other:?}")))
            }
        }
    }

    fn ask_leader(
        &self,
        request: LeaderRequest,
        deadline: Instant,
    ) -> impl Future<Output = Result<LeaderAnswer, ConsensusError>> {
        let inner = Arc::clone(&self.inner);
        let answer = self.run(async move { inner.leader.ask(&request, deadline).await });
        async { answer.await.unwrap_or_else(|| Err(ConsensusError::stopped(SHUTTING_DOWN))) }
    }

    fn run<F>(&self, future: F) -> impl Future<Output = Option<F::Output>> + use<F>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.inner.executor.run(future)
    }
}

/// Time for the core to finish its current write at a shutdown.
const CORE_TIMEOUT: Duration = Duration::from_secs(30);

const DECISION_POLL: Duration = Duration::from_millis(10);

const SHUTTING_DOWN: &str = "the runtime is shutting down";

impl Drop for ConsensusInner {
    fn drop(&mut self) {
        // The receive policy for snapshots keeps a handle to the core, so the core does not stop by
        // itself. A repeated shutdown has no effect.
        let raft = self.raft.clone();
        let machine = Arc::clone(&self.machine);
        self.executor.spawn(async move {
            shutdown(&raft).await;
            machine.close().await;
        });
    }
}

impl ConsensusInner {
    fn local(&self) -> &LocalNode {
        self.leader.local()
    }

    fn network(&self) -> &MemberNetwork {
        &self.leader.network
    }

    fn monitor(&self) -> &Monitor {
        self.network().endpoint.monitor()
    }

    /// Waits for a place in the queue, adds a request, and waits for its answer.
    async fn enqueue<T>(
        &self,
        queue: &RequestQueue<T>,
        deadline: Instant,
        request: impl FnOnce(OwnedSemaphorePermit, oneshot::Sender<Result<Bytes, ConsensusError>>) -> T,
    ) -> Result<Bytes, ConsensusError> {
        let waited = self.config.request_timeout;
        let permit = match Arc::clone(&queue.permits).try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => {
                self.monitor().hit(stats::IN_FLIGHT);
                let left = deadline.saturating_duration_since(self.executor.now());
                self.executor
                    .timeout(left, Arc::clone(&queue.permits).acquire_owned())
                    .await
                    .and_then(Result::ok)
            }
        };
        let (reply, answer) = oneshot::channel();
        // After a shutdown, this drops `reply`.
        drop(
            queue.requests.send(request(permit.ok_or(ConsensusError::NoLeader { waited })?, reply)),
        );
        answer.await.unwrap_or_else(|_| Err(ConsensusError::stopped(SHUT_DOWN)))
    }
}

/// Requests for a task. A request holds its permit until it is answered.
struct RequestQueue<T> {
    requests: mpsc::UnboundedSender<T>,
    permits: Arc<Semaphore>,
}

impl<T> RequestQueue<T> {
    fn new(limit: usize) -> (Self, mpsc::UnboundedReceiver<T>) {
        let (requests, receiver) = mpsc::unbounded_channel();
        (Self { requests, permits: Arc::new(Semaphore::new(limit)) }, receiver)
    }
}
