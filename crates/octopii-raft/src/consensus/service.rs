//! Handles the requests of other members.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use octopii_rpc::{Bincode, Code, Codec, Context, Router, Status};
use octopii_transport::{EventKind, NodeId, Right};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendError, TransferLeaderError, TransferLeaderRequest};
use openraft::{Snapshot, raft};
use serde_bytes::ByteBuf;
use tokio::time::Instant;

use crate::apply::state::SharedMachine;
use crate::consensus::background::catch_up;
use crate::consensus::background::comparison::{self, SenderState};
use crate::consensus::background::dead_leader::DeadLeaderDetector;
use crate::consensus::history::{self, LeaderCall};
use crate::consensus::request::leader_operations::{AttemptResult, LeaderOperations};
use crate::consensus::request::read_index::ReadIndex;
use crate::consensus::request::schedule::LeaderTimers;
use crate::consensus::survey::{self, MemberView};
use crate::core::{cause, muted};
use crate::error::{SnapshotError, failed_snapshot};
use crate::log::store::{EntryDigest, LogStore};
use crate::network::append_order::AppendOrder;
use crate::network::local_node::{LocalNode, refused};
use crate::network::member_client::{MemberNetwork, last_log_id};
use crate::network::message::{
    self, AppendReply, AppendRequest, HelloReply, LeaderReply, MemberRequest, MembershipReply,
    ProposeReply, RequestHeader, RevisionSample, StateLoss,
};
use crate::network::removal::RemovalDetector;
use crate::network::segment_source::SegmentSource;
use crate::protocol::member::Member;
use crate::protocol::types::{LogId, SnapshotMeta, TypeConfig, Vote};
use crate::protocol::wire::{self, WireVote};
use crate::snapshot::received::ReceivedSnapshots;
use crate::snapshot::segment::SegmentPosition;

/// State that all request handlers share.
pub(crate) struct MemberService {
    pub(crate) local: LocalNode,
    pub(crate) operations: LeaderOperations,
    pub(crate) read_index: Arc<ReadIndex>,
    pub(crate) timers: Arc<LeaderTimers>,
    pub(crate) received: Arc<ReceivedSnapshots>,
    pub(crate) machine: Arc<SharedMachine>,
    pub(crate) network: MemberNetwork,
    pub(crate) append_order: AppendOrder,
    pub(crate) removal: Arc<RemovalDetector>,
    pub(crate) dead_leader: Arc<DeadLeaderDetector>,
    pub(crate) log: LogStore,
}

type HandlerResult<T> = Result<T, Status>;

impl MemberService {
    /// Returns a router with all consensus methods. The handlers keep the service, and thereby the
    /// consensus core, alive until the server stops.
    pub(crate) fn router(self: &Arc<Self>) -> Router {
        let mut router = Router::new();
        // Members speak only bincode. A typed handler would also compile JSON and reflection for
        // each message.
        macro_rules! register {
            ($method:expr, raw $handler:ident) => {{
                let service = Arc::clone(self);
                router.register_raw($method, move |context, request| {
                    let service = Arc::clone(&service);
                    async move { service.$handler(context, request).await }
                });
            }};
            ($method:expr, $handler:ident) => {{
                let service = Arc::clone(self);
                router.register_raw($method, move |context, request| {
                    let service = Arc::clone(&service);
                    async move {
                        let MemberRequest { header, body } = Bincode::decode(&request)?;
                        service.local.check(&context, header)?;
                        Ok(wire::encode(&service.$handler(context, body).await?).into())
                    }
                });
            }};
        }
        register!(message::APPEND, raw append);
        register!(message::PROPOSE, raw propose);
        register!(message::VOTE, raw vote);
        register!(message::PRE_VOTE, raw pre_vote);
        register!(message::TRANSFER, transfer_leader);
        register!(message::LEADER_GONE, leader_gone);
        register!(message::INSTALL, install_snapshot);
        register!(message::SNAPSHOT, snapshot);
        register!(message::READ_INDEX, read_index);
        register!(message::CURRENT_VOTE, current_vote);
        register!(message::CHANGE, change);
        register!(message::FORCE_CHANGE, force_change);
        register!(message::KEEP_STATE, keep_state);
        register!(message::IS_DAMAGED, is_damaged);
        register!(message::IS_DISPUTED, is_disputed);
        register!(message::MEMBERSHIP, membership);
        register!(message::HELLO, raw hello);
        register!(message::VERSION, version);
        register!(message::MACHINE, machine_kind);
        register!(message::UPGRADE, upgrade);
        register!(message::CHECK, check_commands);
        register!(message::ROOM, room);
        register!(message::RESTART_TIMERS, restart_timers);
        register!(message::VIEW, view);
        register!(message::COMPARE, compare);
        register!(message::LOG_SUMMARY, log_summary);
        register!(message::DIGESTS, digests);
        register!(message::INITIAL_STATE, initial_state);

        let service = Arc::clone(self);
        router.register_bidirectional(message::SEGMENTS, move |context, requests| {
            let source = SegmentSource::new(&service.local, &service.network, context);
            std::future::ready(Ok(source.answer(requests)))
        });

        // A removed node must learn of its removal, and can return. The handlers check the caller.
        for method in Vec::from_iter(router.methods().map(str::to_owned)) {
            router.require(&method, Right::Connect);
        }
        router
    }

    /// Refuses a request to the leader from outside the cluster. Only the leader is sure to know
    /// all members, and any other node refuses such a request anyway.
    fn check_member_as_leader(&self, context: &Context) -> HandlerResult<()> {
        let from = context.peer.node_id;
        if self.local.is_leader() && self.local.member(from).is_none() {
            return Err(Status::new(
                Code::PermissionDenied,
                format!("node {from} is not a member of the cluster"),
            ));
        }
        Ok(())
    }

    /// Refuses a removed member as a leader or a candidate, while this node has a leader. Without
    /// one, this node may only have missed that the member was added again.
    fn check_not_removed(&self, context: &Context) -> HandlerResult<()> {
        let is_recent = |at: Instant| at.elapsed() < history::ABSENCE;
        let has_leader =
            || self.local.is_leader() || self.removal.last_leader_request().is_some_and(is_recent);
        match context.rights.check(Right::Unlimited) {
            Err(denied) if has_leader() => Err(denied.into()),
            _ => Ok(()),
        }
    }

    /// Tells a node that runs from a copy whom it can ask. Returns the caller as a member.
    fn record_caller(&self, context: &Context, header: RequestHeader, vote: Vote) -> Member {
        let caller =
            Member { addr: context.remote_addr.into(), incarnation: header.from_incarnation };
        self.network.copy.learn(|known| known.caller = Some((vote, caller.clone())));
        caller
    }

    /// Refuses a leader that may be outdated, or that lacks entries which this node has applied.
    /// `ids` are entries of its log.
    async fn check_leader(
        &self,
        vote: Vote,
        leader: &Member,
        ids: impl Iterator<Item = LogId>,
    ) -> HandlerResult<()> {
        if self.network.copy.is_copy() {
            self.network.copy.check_leader(&vote, self.log.vote())?;
        }
        let call = LeaderCall { local: &self.local, network: &self.network, vote };
        call.check_ids(ids).await?;
        if self.removal.last_leader_request().is_none_or(|at| at.elapsed() > history::ABSENCE) {
            Box::pin(call.check_content(leader)).await?;
        }
        Ok(())
    }

    async fn append(&self, context: Context, request: Bytes) -> HandlerResult<Bytes> {
        let AppendRequest { header, position, request } =
            AppendRequest::decode(request).map_err(malformed)?;
        let last = last_log_id(&request);
        self.local.check_with_entry(&context, header, last.max(request.leader_commit))?;
        let vote = WireVote::from(request.vote);
        self.local.check_vote(&context, &vote)?;
        if !vote.committed {
            return Err(refused(
                Code::PermissionDenied,
                "refusing Raft log entries from a node that is not an elected leader".to_owned(),
            ));
        }
        self.check_not_removed(&context)?;
        self.dead_leader.record_sign_of_life();
        self.remember_address(&context);
        let leader = self.record_caller(&context, header, request.vote);
        let ids = request.entries.iter().map(|entry| entry.log_id);
        let ids = ids.chain(request.prev_log_id).chain(request.leader_commit);
        self.check_leader(request.vote, &leader, ids).await?;
        let commit = request.leader_commit.map_or(0, |id| id.index);
        self.network.announced_commit.fetch_max(commit, Ordering::Relaxed);
        let permit = match position {
            None => None,
            Some(position) => {
                let permit = self.append_order.wait_for_turn(context.peer.node_id, position).await;
                Some(permit.map_err(|_| {
                    Status::new(
                        Code::Aborted,
                        "the follower refused Raft log entries that arrived out of order; the \
                         leader resends missing entries automatically"
                            .to_owned(),
                    )
                })?)
            }
        };
        if !self.machine.can_store(&request.entries).await {
            return Err(Status::new(
                Code::Unavailable,
                "the disk has no space for new Raft log entries",
            ));
        }
        let mut appended = pin!(muted(self.local.raft.append_entries(request)));
        // The first poll passes the entries to the core, which preserves their order from then on.
        // The response follows when the entries are durable. The next request must not wait for
        // that.
        let first = poll_fn(|cx| Poll::Ready(appended.as_mut().poll(cx))).await;
        drop(permit);
        let answer = match first {
            Poll::Ready(answer) => answer,
            Poll::Pending => appended.await,
        };
        let reply = match answer.map_err(stopped)? {
            Ok(accepted) if accepted == last => AppendReply::Success,
            Ok(accepted) => AppendReply::Partial(accepted.map(Into::into)),
            Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote.into()),
        };
        if !matches!(reply, AppendReply::HigherVote(_)) {
            self.removal.record_leader_request(commit);
        }
        if reply == AppendReply::Success {
            self.network.copy.learn(|known| known.is_following = true);
        }
        Ok(wire::encode(&reply).into())
    }

    /// Keeps the caller reachable while its host name does not resolve. After a restart of this
    /// node, or a move of the caller, no earlier look-up can help.
    fn remember_address(&self, context: &Context) {
        let id = context.peer.node_id;
        let membership = self.local.membership();
        if let Some(host) = membership.get_node(&id).and_then(|member| member.addr.host()) {
            self.network.endpoint.set_fallback_address(host, id, context.remote_addr);
        }
    }

    async fn vote(&self, context: Context, request: Bytes) -> HandlerResult<Bytes> {
        let request = self.checked_vote(&context, &request)?;
        let reply = vote_reply(muted(self.local.raft.vote(request)).await)?;
        Ok(wire::encode(&reply).into())
    }

    async fn pre_vote(&self, context: Context, request: Bytes) -> HandlerResult<Bytes> {
        let request = self.checked_vote(&context, &request)?;
        let mut reply = vote_reply(muted(self.local.raft.pre_vote(request)).await)?;
        // The request may have waited for the sync of a vote, so this check comes last.
        reply.granted &= !self.log.is_electing();
        Ok(wire::encode(&reply).into())
    }

    fn checked_vote(
        &self,
        context: &Context,
        request: &Bytes,
    ) -> HandlerResult<raft::VoteRequest<TypeConfig>> {
        let MemberRequest::<message::VoteRequest> { header, body: request } =
            Bincode::decode(request)?;
        let last = request.last.map(Into::into);
        self.local.check_with_entry(context, header, last)?;
        self.local.check_vote(context, &request.vote)?;
        self.check_not_removed(context)?;
        self.record_caller(context, header, request.vote.into());
        if !self.network.may_elect(last) {
            return Err(Status::new(
                Code::Unavailable,
                "this node does not vote, because its history may differ from that of the cluster",
            ));
        }

        // The core ignores the lease of its leader only for that leader's successor. The request
        // does not name the leader, but a successor campaigns in the next term.
        let is_successor_of = |own: &Vote| {
            let is_next_term = request.vote.leader.term.checked_sub(1) == Some(own.leader_id.term);
            request.leadership_transfer && own.committed && is_next_term
        };
        Ok(raft::VoteRequest {
            vote: request.vote.into(),
            last_log_id: last,
            leadership_transfer_from: self.log.vote().filter(is_successor_of),
        })
    }

    async fn transfer_leader(
        &self,
        context: Context,
        request: message::LeaderTransferRequest,
    ) -> HandlerResult<message::LeaderTransferReply> {
        self.local.check_vote(&context, &request.from)?;
        let request = TransferLeaderRequest::new(
            request.from.into(),
            request.to,
            request.last.map(Into::into),
        );
        Ok(match muted(self.local.raft.handle_transfer_leader(request)).await.map_err(fatal)? {
            Ok(()) => message::LeaderTransferReply::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                message::LeaderTransferReply::VoteChanged {
                    expected: expected.into(),
                    actual: actual.into(),
                }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                message::LeaderTransferReply::LogNotFlushed {
                    expected: expected.map(Into::into),
                    actual: actual.map(Into::into),
                }
            }
        })
    }

    async fn leader_gone(
        &self,
        _: Context,
        leader: WireVote,
    ) -> HandlerResult<message::LeaderGoneReply> {
        Ok(self.dead_leader.confirm(leader.into()).await.map(Into::into))
    }

    async fn install_snapshot(
        &self,
        context: Context,
        request: message::InstallRequest,
    ) -> HandlerResult<WireVote> {
        let message::InstallRequest { vote, meta, digest, segment } = request;
        let from = context.peer.node_id;
        self.local.check_vote(&context, &vote)?;
        self.check_not_removed(&context)?;
        let meta: SnapshotMeta = meta.try_into().map_err(malformed)?;
        self.network.copy.check_leader(&vote.into(), self.log.vote())?;
        let call = LeaderCall { local: &self.local, network: &self.network, vote: vote.into() };
        call.check_ids(meta.last_log_id.into_iter()).await?;
        let Some(path) = self.received.take(&self.machine.executor, from, digest).await else {
            return Err(Status::new(
                Code::NotFound,
                "cannot install the leader's snapshot, because this node has not received the \
                 snapshot file"
                    .to_owned(),
            ));
        };
        let installed = self.install_segment(vote, meta, segment, &path).await;
        self.machine.discard(path).await;
        installed
    }

    /// Stages the file at `path`, and installs the snapshot after its last segment. `vote` is the
    /// sender's. Returns the vote of this node.
    async fn install_segment(
        &self,
        vote: WireVote,
        meta: SnapshotMeta,
        segment: SegmentPosition,
        path: &Path,
    ) -> HandlerResult<WireVote> {
        let from = vote.leader.node;
        // A replaced leader must not interrupt the snapshot of its successor.
        let newer_vote = || self.read_index.vote().filter(|own| own.leader.term > vote.leader.term);
        if let Some(newer) = newer_vote() {
            return Ok(newer);
        }
        self.guard_own_state(from, segment).await?;
        // If the sender has died, the guard waits for longer than an election takes.
        if let Some(newer) = newer_vote() {
            return Ok(newer);
        }

        let snapshot = self.machine.prepare_incoming(&meta, segment, path).await;
        let snapshot = snapshot.map_err(|error| {
            tracing::warn!(from, "refused a received snapshot: {error}");
            let kind = match &error {
                SnapshotError::Io { source, .. } => source.kind(),
                _ => std::io::ErrorKind::InvalidData,
            };
            failed_snapshot(kind, format!("{error}: send another snapshot"))
        })?;
        if !segment.is_last {
            return Ok(vote);
        }

        // Returns when the new state is durable. The core ignores the snapshot if this node has
        // caught up, or follows another leader.
        let installing =
            self.local.raft.install_full_snapshot(vote.into(), Snapshot { meta, snapshot });
        muted(installing).await.map(|installed| installed.vote.into()).map_err(fatal)
    }

    /// Keeps a snapshot of node `from` from destroying a state that may be the only good one.
    /// Refuses the `segment` in a dispute, and otherwise saves a state that has differed.
    async fn guard_own_state(&self, from: NodeId, segment: SegmentPosition) -> HandlerResult<()> {
        // A refusal of the first segment avoids the transfer. The last one replaces the state.
        let needs_check = (segment.number == 0 || segment.is_last) && !self.machine.is_diverged();
        let sender = match needs_check {
            true => comparison::check_sender(&self.local, &self.network, from).await,
            false => SenderState::Unsuspected,
        };
        if sender == SenderState::Disputed {
            return Err(self.refuse_disputed_snapshot(from));
        }

        if (self.machine.is_diverged() || sender == SenderState::Confirmed)
            && let Err(error) = self.machine.save_backup().await
        {
            tracing::warn!("refused a received snapshot: {error}");
            return Err(failed_snapshot(error.kind(), error.to_string()));
        }
        Ok(())
    }

    fn refuse_disputed_snapshot(&self, from: NodeId) -> Status {
        let message = format!(
            "node {} stays behind, and refuses the snapshots of node {from}, because their states \
             may differ and no majority has decided for node {from}: start all voters. If that \
             is not enough, `octopii cluster status` says how to repair one of them",
            self.local.node_id
        );
        self.network.endpoint.monitor().record_repeated(EventKind::Diverged, &message);
        Status::new(Code::FailedPrecondition, message)
    }

    /// Sends a snapshot to a member that found its own snapshot damaged.
    async fn snapshot(
        &self,
        context: Context,
        request: message::SnapshotRequest,
    ) -> HandlerResult<message::SnapshotReply> {
        let from = self.local.require_member(&context)?;
        self.machine.check_not_diverged().map_err(unavailable)?;
        let (meta, snapshot) =
            self.machine.snapshot_with(request.last).await.map_err(unavailable)?;
        let sending = self.network.send_snapshot(from, context.remote_addr, snapshot);
        let digest = sending.await.map_err(unavailable)?;
        Ok(message::SnapshotReply { meta: (&meta).into(), digest })
    }

    async fn propose(&self, context: Context, request: Bytes) -> HandlerResult<Bytes> {
        let (header, commands) = message::decode_propose(request).map_err(malformed)?;
        self.local.check(&context, header)?;
        self.check_member_as_leader(&context)?;
        let proposed = match self.operations.propose_forwarded(commands, context.deadline).await {
            AttemptResult::Done(outcomes) => ProposeReply::Applied(outcomes),
            AttemptResult::NotLeader => ProposeReply::NotLeader,
            AttemptResult::Refused(reason)
            | AttemptResult::Delayed(_, reason)
            | AttemptResult::Failed(reason) => ProposeReply::Failed(reason),
            AttemptResult::Stopped(reason) => return Err(Status::new(Code::Unavailable, reason)),
        };
        Ok(proposed.encode())
    }

    async fn read_index(
        &self,
        context: Context,
        request: Option<WireVote>,
    ) -> HandlerResult<LeaderReply> {
        self.check_member_as_leader(&context)?;
        let found = self.read_index.find(context.peer.node_id, request).await;
        // The sender cannot apply the log up to this position without the commit notice.
        self.network.flush_notices.notify_waiters();
        reply(found, LeaderReply::ReadIndex)
    }

    async fn restart_timers(
        &self,
        context: Context,
        request: (Option<WireVote>, Vec<u64>),
    ) -> HandlerResult<LeaderReply> {
        self.check_member_as_leader(&context)?;
        let (vote, timers) = request;
        reply(self.timers.restart(context.peer.node_id, vote, timers).await, LeaderReply::Restarted)
    }

    async fn current_vote(&self, _: Context, (): ()) -> HandlerResult<Option<WireVote>> {
        // After a shutdown, another instance of this node can open the log and vote.
        self.local.raft.metrics().borrow_watched().running_state.clone().map_err(fatal)?;
        Ok(self.read_index.vote())
    }

    async fn change(
        &self,
        context: Context,
        request: message::MembershipChange,
    ) -> HandlerResult<LeaderReply> {
        // A node that removes itself can have to ask again.
        if request != (message::MembershipChange::Remove { id: context.peer.node_id }) {
            self.check_member_as_leader(&context)?;
        }
        let changed = self.operations.change(request, StateLoss::Refused, context.deadline).await;
        reply(changed, |()| LeaderReply::Changed)
    }

    async fn force_change(
        &self,
        context: Context,
        request: message::MembershipChange,
    ) -> HandlerResult<LeaderReply> {
        self.check_member_as_leader(&context)?;
        let changed = self.operations.change(request, StateLoss::Accepted, context.deadline).await;
        reply(changed, |()| LeaderReply::Changed)
    }

    async fn keep_state(&self, context: Context, voters: BTreeSet<NodeId>) -> HandlerResult<()> {
        self.local.require_member(&context)?;
        self.machine.set_forced_voters(voters).await.map_err(unavailable)
    }

    async fn is_damaged(&self, _: Context, (): ()) -> HandlerResult<bool> {
        Ok(self.machine.is_damaged())
    }

    async fn is_disputed(&self, _: Context, (): ()) -> HandlerResult<bool> {
        self.machine.check_not_diverged().map_err(unavailable)?;
        Ok(self.network.is_disputed())
    }

    async fn version(&self, _: Context, (): ()) -> HandlerResult<message::VersionReply> {
        let support = self.machine.support();
        Ok(message::VersionReply { support, applied: self.machine.applied().borrow().index })
    }

    async fn view(&self, context: Context, (): ()) -> HandlerResult<MemberView> {
        self.check_not_removed(&context)?;
        let view = survey::view(&self.local, &self.network).await;
        view.map_err(|error| Status::new(Code::Unavailable, error.to_string()))
    }

    async fn compare(
        &self,
        context: Context,
        sample: RevisionSample,
    ) -> HandlerResult<Option<RevisionSample>> {
        comparison::answer(&self.local, &self.network, context.peer.node_id, sample).await
    }

    async fn log_summary(&self, _: Context, (): ()) -> HandlerResult<message::LogSummary> {
        self.local.raft.metrics().borrow_watched().running_state.clone().map_err(fatal)?;
        Ok(catch_up::summary(&self.local, &self.network))
    }

    async fn digests(
        &self,
        _: Context,
        (vote, mut indexes): (WireVote, Vec<u64>),
    ) -> HandlerResult<Vec<EntryDigest>> {
        indexes.truncate(history::COMPARED_ENTRIES);
        let digests = self.log.digests(&indexes).await.map_err(unavailable)?;
        // Another leader can have replaced entries of this log.
        let still_leads = self.local.is_leader() && self.log.vote() == Some(vote.into());
        Ok(if still_leads { digests } else { Vec::new() })
    }

    async fn initial_state(&self, context: Context, version: u32) -> HandlerResult<ByteBuf> {
        context.rights.check(Right::Unlimited)?;
        Ok(ByteBuf::from(self.log.initial_state(version).unwrap_or_default()))
    }

    async fn machine_kind(&self, _: Context, (): ()) -> HandlerResult<String> {
        Ok(self.machine.kind.to_owned())
    }

    async fn upgrade(&self, context: Context, request: ByteBuf) -> HandlerResult<LeaderReply> {
        self.check_member_as_leader(&context)?;
        let upgraded = self.operations.upgrade(&request).await;
        // The sender waits until it has applied the new version.
        self.network.flush_notices.notify_waiters();
        reply(upgraded, LeaderReply::Upgraded)
    }

    async fn check_commands(
        &self,
        _: Context,
        request: Vec<ByteBuf>,
    ) -> HandlerResult<Vec<Option<String>>> {
        let check = |command: &ByteBuf| self.machine.typed.as_ref()?.check(command, true).err();
        Ok(request.iter().map(check).collect())
    }

    async fn room(&self, context: Context, request: i64) -> HandlerResult<()> {
        if self.local.member(context.peer.node_id).is_some() {
            self.machine.headroom.report(context.peer.node_id, request);
        }
        Ok(())
    }

    async fn membership(&self, context: Context, (): ()) -> HandlerResult<MembershipReply> {
        let committed = self.local.committed_membership();
        Ok(MembershipReply {
            as_of: (*committed.log_id()).map(Into::into),
            is_member: committed.get_node(&context.peer.node_id).is_some(),
        })
    }

    async fn hello(&self, context: Context, request: Bytes) -> HandlerResult<Bytes> {
        let request: message::HelloRequest = Bincode::decode(&request)?;
        let hello = HelloReply {
            node: self.local.node_id,
            incarnation: self.local.incarnation,
            is_blank: self.log.is_blank() && self.local.may_form(),
            has_membership: self.local.membership().nodes().next().is_some(),
            is_same_sender: self
                .local
                .member(context.peer.node_id)
                .map(|m| m.incarnation == request.from_incarnation),
        };
        if hello.is_same_sender == Some(true) {
            self.remember_address(&context);
        }
        Ok(wire::encode(&hello).into())
    }
}

fn reply<T>(
    attempt: AttemptResult<T>,
    done: impl FnOnce(T) -> LeaderReply,
) -> HandlerResult<LeaderReply> {
    Ok(match attempt {
        AttemptResult::Done(value) => done(value),
        AttemptResult::NotLeader => LeaderReply::NotLeader,
        AttemptResult::Refused(reason) => LeaderReply::Refused(reason),
        // A reply has no room for the cause. A member of 0.1.6 takes this code for a refusal too.
        AttemptResult::Delayed(cause, reason) => {
            return Err(Status::new(Code::InvalidArgument, reason).with_cause(cause));
        }
        AttemptResult::Failed(reason) => LeaderReply::Failed(reason),
        AttemptResult::Stopped(reason) => return Err(Status::new(Code::Unavailable, reason)),
    })
}

fn vote_reply(
    answer: Result<raft::VoteResponse<TypeConfig>, RaftError<TypeConfig>>,
) -> HandlerResult<message::VoteReply> {
    let answer = answer.map_err(stopped)?;
    Ok(message::VoteReply {
        vote: answer.vote.into(),
        granted: answer.vote_granted,
        last: answer.last_log_id.map(Into::into),
    })
}

#[expect(clippy::needless_pass_by_value, reason = "it is a map_err argument")]
fn malformed(error: std::io::Error) -> Status {
    Status::new(Code::InvalidArgument, format!("malformed consensus message: {error}"))
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::new(Code::Unavailable, error.to_string())
}

fn stopped(error: RaftError<TypeConfig>) -> Status {
    match error {
        RaftError::Fatal(error) => fatal(error),
        RaftError::APIError(never) => match never {},
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is a map_err argument")]
fn fatal(error: Fatal<TypeConfig>) -> Status {
    Status::new(Code::Unavailable, format!("consensus on this node has stopped: {}", cause(&error)))
}
