//! Sends consensus requests to other members.

use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, Stream, StreamExt};
use octopii_rpc::{Client, Code, Status};
use octopii_transfer::Transfer;
use octopii_transport::internal::RUNS_OLDER_VERSION;
use octopii_transport::{Connection, Endpoint, EventKind, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2, Snapshot};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::apply::state::SharedMachine;
use crate::config::RaftConfig;
use crate::log::store::LogStore;
use crate::log::sync_watch::LONGEST_ELECTION;
use crate::network::commit_notice::merge_notices;
use crate::network::copy_guard::CopyGuard;
use crate::network::differences::RevisionDifferences;
use crate::network::failures::MemberFailures;
use crate::network::message::{
    self, AppendPosition, AppendReply, AppendRequest, LogSummary, MemberRequest, RequestHeader,
};
use crate::network::snapshot_transfer::SnapshotTransfer;
use crate::protocol::member::Member;
use crate::protocol::muting::{polled_with, unmute};
use crate::protocol::types::{
    DataMetrics, LeaderId, LogId, Membership, ServerMetrics, TypeConfig, Vote,
};
use crate::protocol::wire::{self, WireVote};
use crate::snapshot::store::SnapshotData;
use crate::stats::describe_reversion;

/// Maximum number of concurrent append requests to one member.
const MAX_CONCURRENT_APPENDS: usize = 16;

/// Rate at which these requests must arrive together, in bytes per second.
const MIN_APPEND_RATE: u64 = 16 << 10;

pub(super) const NO_ROOM: &str = "the member's disk has no room";

/// Sends requests to all other members.
#[derive(Clone)]
pub(crate) struct MemberNetwork {
    pub(crate) node_id: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) endpoint: Endpoint,
    /// For heartbeats, elections and reads.
    pub(crate) client: Client,
    /// For commands and entries. Small requests of a client share a stream, and heartbeats must not
    /// wait for these.
    pub(crate) write_client: Client,
    pub(crate) transfer: Transfer,
    pub(crate) config: Arc<RaftConfig>,
    pub(crate) machine: Arc<SharedMachine>,
    pub(crate) log: LogStore,
    pub(crate) copy: Arc<CopyGuard>,
    pub(crate) failures: Arc<MemberFailures>,
    pub(crate) differences: Arc<RevisionDifferences>,
    pub(crate) counters: Arc<crate::stats::ConsensusCounters>,
    /// Number of append sequences and snapshots so far; see [`AppendPosition`].
    pub(crate) sequences: Arc<AtomicU64>,
    /// Index of the last committed entry that a leader has announced. This node may lack the entry.
    pub(crate) announced_commit: Arc<AtomicU64>,
    /// Sends the delayed commit notices at once.
    pub(crate) flush_notices: Arc<Notify>,
    /// Source of the current addresses. openraft keeps its clients when a member moves.
    pub(crate) metrics: Arc<OnceLock<ServerMetrics>>,
    /// Source of the times at which the members have answered the leader.
    pub(crate) data_metrics: Arc<OnceLock<DataMetrics>>,
    /// Has one receiver for each snapshot in transit. The value is the time at which the latest one
    /// was installed.
    pub(crate) snapshots_in_transit: watch::Sender<Option<Instant>>,
    /// Log index and time of the latest change that was refused because no new voter had applied
    /// that entry. A retry compares the revisions at the same index.
    pub(crate) unconfirmed_entry: Arc<parking_lot::Mutex<Option<(u64, Instant)>>>,
    /// The latest time at which damage has kept this node from sending a snapshot.
    pub(crate) snapshot_damaged_at: Arc<parking_lot::Mutex<Option<Instant>>>,
}

impl RaftNetworkFactory<TypeConfig> for MemberNetwork {
    type Network = MemberClient;

    async fn new_client(&mut self, target: NodeId, member: &Member) -> MemberClient {
        MemberClient {
            network: self.clone(),
            target,
            member: member.clone(),
            is_ordered: true,
            unanswered: UnansweredBytes::default(),
            snapshot: SnapshotTransfer::default(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, member: &Member) -> MemberClient {
        MemberClient { is_ordered: false, ..self.new_client(target, member).await }
    }
}

/// Sends requests to one member. The endpoint pools the connections and re-establishes them.
pub(crate) struct MemberClient {
    pub(super) network: MemberNetwork,
    pub(super) target: NodeId,
    pub(super) member: Member,
    /// Whether the append requests are numbered to keep their order. Heartbeats are not, because
    /// they must not wait for entries.
    is_ordered: bool,
    unanswered: UnansweredBytes,
    pub(super) snapshot: SnapshotTransfer,
}

impl MemberClient {
    pub(super) async fn append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        position: Option<(AppendPosition, &MemberInstance)>,
        option: &RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if !request.entries.is_empty() && self.network.holds_back(self.target, &request.entries) {
            return Err(retry_later(NO_ROOM));
        }
        let previous = request.prev_log_id;
        let last = last_log_id(&request);
        let header = self.network.header(self.target, &self.member);
        let body =
            AppendRequest { header, position: position.map(|(position, _)| position), request }
                .encode();
        let _waiting = self.unanswered.add(body.len() as u64);
        let deadline = if self.is_ordered {
            // The request waits for the earlier ones. To send them again would only fill a slow
            // link further.
            let transmission = Duration::from_secs(self.unanswered.total() / MIN_APPEND_RATE);
            self.network.config.append_timeout + transmission
        } else {
            // openraft sends the next heartbeat only after this one has ended.
            option.hard_ttl()
        };
        let end = Instant::now() + deadline;
        let failed = |status: Status| self.to_rpc_error(RPCTypes::AppendEntries, &status, deadline);
        let connection =
            self.network.connect(self.target, &self.member, end).await.map_err(failed)?;
        if let Some((_, instance)) = position {
            instance.check(&connection).map_err(failed)?;
        }
        let mut left = end.saturating_duration_since(Instant::now());
        let client = if self.is_ordered {
            &self.network.write_client
        } else {
            // Behind a deep queue, every reply is late. openraft counts it from the time of its
            // request, and only in the term of that request.
            left += 2 * connection.stats().rtt;
            &self.network.client
        };
        let reply = client.call_on(&connection, message::APPEND, body, left).await;
        let reply = reply.map_err(failed)?;
        let reply: AppendReply =
            wire::decode(&reply).map_err(|e| RPCError::Network(NetworkError::new(&e)))?;
        Ok(match reply {
            AppendReply::Success => Ok(last),
            AppendReply::Partial(accepted) => Ok(accepted.map(Into::into)),
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
            AppendReply::Conflict => {
                let invalid = "invalid answer from the member: it reports a conflict before the \
                    first entry of the Raft log";
                let log_id = previous.ok_or_else(|| NetworkError::from_string(invalid))?;
                self.check_for_reversion(log_id).await;
                Err(AppendError::Conflict { log_id, hint: None })
            }
        })
    }

    /// Reports the member if it has acknowledged the entry that is now `missing` from its log.
    async fn check_for_reversion(&self, missing: LogId) {
        let id = self.target;
        let matched =
            |metrics: &DataMetrics| *metrics.borrow_watched().replication.as_ref()?.get(&id)?;
        let acknowledged = self.network.data_metrics.get().and_then(matched);
        if acknowledged.is_none_or(|last| last.index < missing.index) {
            return;
        }
        // A node that knows of its loss does no harm.
        let limit = self.network.check_time();
        let asking = self.network.call(id, &self.member, message::LOG_SUMMARY, (), limit);
        if Box::pin(asking).await.is_ok_and(|summary: LogSummary| summary.is_copy) {
            return;
        }
        if self.network.failures.record_reversion(id, self.member.incarnation) {
            let _audible = unmute();
            self.network.endpoint.monitor().record(EventKind::Reverted, describe_reversion(id));
        }
    }

    async fn request_vote(
        &self,
        method: &'static str,
        request: VoteRequest<TypeConfig>,
        deadline: Duration,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // A transfer of the leadership starts an election even if elections are turned off.
        if !self.network.may_elect(request.last_log_id) {
            return Err(retry_later("this node may not vote for its own log"));
        }
        let body = message::VoteRequest {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
            leadership_transfer: request.leadership_transfer_from.is_some(),
        };
        let reply: message::VoteReply = self
            .network
            .call(self.target, &self.member, method, body, deadline)
            .await
            .map_err(|status| self.to_rpc_error(RPCTypes::Vote, &status, deadline))?;
        Ok(VoteResponse {
            vote: reply.vote.into(),
            vote_granted: reply.granted,
            last_log_id: reply.last.map(Into::into),
        })
    }

    pub(super) fn to_rpc_error(
        &self,
        action: RPCTypes,
        status: &Status,
        timeout: Duration,
    ) -> RPCError<TypeConfig> {
        if matches!(status.code, Code::DeadlineExceeded | Code::Unavailable) {
            self.network.failures.record_silence(self.target, status);
        }
        match status.code {
            Code::DeadlineExceeded => RPCError::Timeout(Timeout {
                action,
                id: self.network.node_id,
                target: self.target,
                timeout,
            }),
            // `Unreachable` makes openraft pause before the next attempt. The member is not
            // running, or it refuses this node.
            Code::Unavailable | Code::PermissionDenied | Code::FailedPrecondition => {
                tracing::debug!(target = self.target, addr = %self.member.addr, %action, %status, "a member does not answer");
                RPCError::Unreachable(Unreachable::new(status))
            }
            _ => RPCError::Network(NetworkError::new(status)),
        }
    }
}

impl MemberNetwork {
    /// Returns whether this member has had no sign of a quorum for longer than an election takes.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.counters.has_lost_quorum.load(Ordering::Relaxed)
    }

    /// Returns whether this node may vote for a log that ends with `last`.
    pub(crate) fn may_elect(&self, last: Option<LogId>) -> bool {
        self.copy.may_elect(last) && !self.machine.has_lost_writes()
    }

    /// Returns the durable vote of this node, unless it may have forgotten a later one.
    pub(crate) fn trusted_vote(&self) -> Option<WireVote> {
        self.log.vote().filter(|vote| self.copy.is_current(vote)).map(Into::into)
    }

    pub(crate) fn header(&self, to: NodeId, member: &Member) -> RequestHeader {
        RequestHeader { to, to_incarnation: member.incarnation, from_incarnation: self.incarnation }
    }

    /// Sends a typed request to a member and decodes its response.
    pub(crate) async fn call<B, R>(
        &self,
        to: NodeId,
        member: &Member,
        method: &'static str,
        body: B,
        deadline: Duration,
    ) -> Result<R, Status>
    where
        B: serde::Serialize + Sync,
        R: serde::de::DeserializeOwned,
    {
        let request = wire::encode(&MemberRequest { header: self.header(to, member), body });
        let reply = self.call_raw(to, member, method, request.into(), deadline).await?;
        wire::decode(&reply).map_err(|e| {
            Status::new(
                Code::DataLoss,
                format!("node {to} sent a malformed response to {method}: {e}"),
            )
        })
    }

    /// Sends a request to a member at its address in the membership. Fails if another node answers
    /// there, for example because a host name now resolves to that node.
    pub(crate) async fn call_raw(
        &self,
        to: NodeId,
        member: &Member,
        method: &'static str,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, Status> {
        let end = Instant::now() + deadline;
        let connection = self.connect(to, member, end).await?;
        let left = end.saturating_duration_since(Instant::now());
        let client = if method == message::PROPOSE { &self.write_client } else { &self.client };
        client.call_on(&connection, method, body, left).await.map_err(|mut status| {
            if status.code == Code::Unimplemented {
                status.message += &format!("; node {to} {RUNS_OLDER_VERSION}");
            }
            status
        })
    }

    pub(crate) async fn connect(
        &self,
        to: NodeId,
        member: &Member,
        end: Instant,
    ) -> Result<Connection, Status> {
        let unavailable = |reason: String| Status::new(Code::Unavailable, reason);
        let current = |metrics: &ServerMetrics| {
            Some(metrics.borrow_watched().membership_config.get_node(&to)?.addr.clone())
        };
        let addr = self.metrics.get().and_then(current).unwrap_or_else(|| member.addr.clone());
        match timeout_at(end, self.endpoint.connect_to(to, &addr)).await {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(error)) => {
                self.failures.record_dial(to, &error);
                Err(unavailable(error.to_string()))
            }
            Err(_) => Err(unavailable(format!(
                "no connection to node {to} at {addr} before the deadline"
            ))),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.append(request, None, &option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let client = &*self;
        let sequence = self.network.sequences.fetch_add(1, Ordering::Relaxed);
        let instance = Arc::new(MemberInstance::default());
        let mut number = 0;
        let answers = merge_notices(input, &client.network.flush_notices)
            .map(move |request| {
                let sequence = (request.vote.leader_id.term, sequence);
                let position = client.is_ordered.then_some(AppendPosition { sequence, number });
                number += 1;
                let last = last_log_id(&request);
                let option = option.clone();
                let instance = Arc::clone(&instance);
                async move {
                    let position = position.map(|position| (position, &*instance));
                    (client.append(request, position, &option).await, last)
                }
            })
            .buffered(if self.is_ordered { MAX_CONCURRENT_APPENDS } else { 1 });
        let results = stream::unfold(Some(Box::pin(answers)), |answers| async move {
            let mut answers = answers?;
            let (answer, last) = answers.next().await?;
            // After an incomplete response, the later requests do not match the member's log. The
            // end of the stream makes the leader start again.
            let is_complete = matches!(answer, Ok(Ok(accepted)) if accepted == last);
            Some((answer, is_complete.then_some(answers)))
        });
        async move { Ok(results.boxed()) }.boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        // The voter answers after a sync. openraft counts a late vote while the candidacy lasts.
        let deadline = option.hard_ttl().max(LONGEST_ELECTION);
        self.request_vote(message::VOTE, request, deadline).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.network.log.is_electing() {
            return Err(NetworkError::from_string("an election is under way").into());
        }
        self.request_vote(message::PRE_VOTE, request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<LeaderId, Membership, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = self.bring_up_to(vote, snapshot, &option);
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = polled_with(unmute, Box::pin(sending)) => Ok(SnapshotResponse { vote: sent? }),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let body = message::LeaderTransferRequest {
            from: (*request.from_leader()).into(),
            to: *request.to_node_id(),
            last: request.last_log_id().copied().map(Into::into),
        };
        let deadline = option.hard_ttl();
        let reply: message::LeaderTransferReply = self
            .network
            .call(self.target, &self.member, message::TRANSFER, body, deadline)
            .await
            .map_err(|status| self.to_rpc_error(RPCTypes::TransferLeader, &status, deadline))?;
        Ok(match reply {
            message::LeaderTransferReply::Accepted => {
                // The successor asks for votes only after it has stored its own.
                if self.target == *request.to_node_id() {
                    self.network.log.expect_election();
                }
                Ok(())
            }
            message::LeaderTransferReply::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged {
                    expected: expected.into(),
                    actual: actual.into(),
                })
            }
            message::LeaderTransferReply::LogNotFlushed { expected, actual } => {
                Err(TransferLeaderError::LogNotFlushed {
                    expected: expected.map(Into::into),
                    actual: actual.map(Into::into),
                })
            }
        })
    }
}

/// The instance of the member that received the first request of an append sequence. The member
/// keeps its position in the sequence in memory only. After a restart, it would wait for requests
/// that it answered before.
#[derive(Debug, Default)]
pub(super) struct MemberInstance(OnceLock<Option<u64>>);

impl MemberInstance {
    fn check(&self, connection: &Connection) -> Result<(), Status> {
        if *self.0.get_or_init(|| connection.instance()) == connection.instance() {
            return Ok(());
        }
        Err(Status::new(
            Code::Aborted,
            "the member has restarted, so the leader restarts replication to it".to_owned(),
        ))
    }
}

/// Counts the bytes of the append requests that wait for their answers.
#[derive(Debug, Default)]
struct UnansweredBytes(AtomicU64);

/// Counts a request until it is dropped.
struct UnansweredRequest<'a> {
    all: &'a UnansweredBytes,
    len: u64,
}

impl UnansweredBytes {
    fn add(&self, len: u64) -> UnansweredRequest<'_> {
        self.0.fetch_add(len, Ordering::Relaxed);
        UnansweredRequest { all: self, len }
    }

    fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for UnansweredRequest<'_> {
    fn drop(&mut self) {
        self.all.0.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// Returns an error after which openraft tries again within a second.
pub(super) fn retry_later(reason: impl std::fmt::Display) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(reason.to_string()))
}

/// Returns the last entry that a member has after it has accepted all of `request`.
pub(crate) fn last_log_id(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}
