//! Operations that only the leader can perform.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use octopii_rpc::internal::Cause;
use octopii_transport::{Address, ConnectError, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::{ChangeMembers, ServerState};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::config::RaftConfig;
use crate::consensus::request::working_members::{
    UnfitMember, check_member, check_next_leader, wait_until_caught_up,
};
use crate::core::{cause, muted};
use crate::error::SHUT_DOWN;
use crate::network::copy_guard::STILL_COPY;
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, HelloReply, HelloRequest, MembershipChange, StateLoss};
use crate::protocol::member::Member;
use crate::protocol::proposal::{CommandOutcome, EntryContent};
use crate::protocol::types::{LeaderId, StoredMembership, TypeConfig};
use crate::protocol::wire;

/// Result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AttemptResult<T> {
    Done(T),
    /// The node is not the leader.
    NotLeader,
    /// The request is not possible. Contains the reason.
    Refused(String),
    /// A change of the voters is not possible yet, for a cause that can end by itself.
    Delayed(Cause, String),
    /// The attempt failed. Another one may succeed.
    Failed(String),
    /// Consensus on the node has stopped.
    Stopped(String),
}

/// Performs the leader's operations on this node. They return [`AttemptResult::NotLeader`] if
/// another node leads.
#[derive(Clone)]
pub(crate) struct LeaderOperations {
    pub(crate) local: LocalNode,
    pub(crate) network: MemberNetwork,
    pub(crate) config: Arc<RaftConfig>,
    /// Serializes the membership changes of this node. A replacement takes two entries.
    pub(crate) change_lock: Arc<Mutex<()>>,
}

impl LeaderOperations {
    /// Commits and applies one entry.
    pub(super) async fn write(&self, commands: EntryContent) -> AttemptResult<Vec<CommandOutcome>> {
        if self.network.copy.is_copy() {
            return AttemptResult::Failed(STILL_COPY.to_owned());
        }
        match muted(self.local.raft.client_write(commands)).await {
            Ok(response) => AttemptResult::Done(response.data),
            Err(error) => from_write_error(error),
        }
    }

    /// Like [`write`](Self::write), but only in the term of `leader`.
    pub(crate) async fn write_in_term(
        &self,
        leader: LeaderId,
        commands: EntryContent,
    ) -> AttemptResult<()> {
        if self.network.copy.is_copy() {
            return AttemptResult::Failed(STILL_COPY.to_owned());
        }
        let (responder, applied) = ProgressResponder::complete_only();
        let writing = self.local.raft.write(commands).with_leader(leader).responder(responder);
        if let Err(error) = muted(writing.into_future()).await {
            return AttemptResult::Stopped(cause(&error));
        }
        match applied.await {
            Ok(Ok(_)) => AttemptResult::Done(()),
            Ok(Err(error)) => from_write_error(RaftError::APIError(error)),
            Err(_) => AttemptResult::Stopped(SHUT_DOWN.to_owned()),
        }
    }

    /// Changes the membership. Repeating a completed change succeeds.
    pub(crate) async fn change(
        &self,
        change: MembershipChange,
        loss: StateLoss,
        deadline: Instant,
    ) -> AttemptResult<()> {
        let Some(term) = self.term_as_leader() else { return AttemptResult::NotLeader };
        match self.change_as_leader(change, loss, deadline).await {
            // The checks take time. A node that has lost the leadership meanwhile sees no progress
            // of the members, and its successor may reach those that it does not.
            AttemptResult::Refused(_) | AttemptResult::Delayed(..)
                if self.term_as_leader() != Some(term) =>
            {
                AttemptResult::NotLeader
            }
            attempt => attempt,
        }
    }

    /// Returns the current term, if this node leads and its consensus runs.
    fn term_as_leader(&self) -> Option<u64> {
        let metrics = self.local.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader().then_some(metrics.current_term)
    }

    async fn change_as_leader(
        &self,
        change: MembershipChange,
        loss: StateLoss,
        deadline: Instant,
    ) -> AttemptResult<()> {
        if !matches!(change, MembershipChange::TransferLeader { .. }) && !self.is_change_complete()
        {
            return AttemptResult::Failed(IN_PROGRESS.to_owned());
        }
        match change {
            MembershipChange::AddLearner { id, addr } => {
                match self.find(id, addr, deadline).await {
                    Ok(member) => self.add_learner(id, member).await,
                    Err(refusal) => refusal,
                }
            }
            MembershipChange::Move { id, addr } => match self.find(id, addr, deadline).await {
                Ok(member) => self.move_member(id, member).await,
                Err(refusal) => refusal,
            },
            MembershipChange::Promote { id } => self.promote(id, usize::MAX, deadline).await,
            MembershipChange::PromoteIfNeeded { id } => {
                self.promote(id, self.config.voters, deadline).await
            }
            MembershipChange::Replace { old, new } => self.replace(old, new, loss, deadline).await,
            MembershipChange::Remove { id } => self.remove(id, loss, deadline).await,
            MembershipChange::TransferLeader { to } => self.transfer_on_request(to, deadline).await,
        }
    }

    /// Checks that node `id` answers at `addr`, that it has not lost the log of a member, and that
    /// it has no log of another cluster.
    async fn find(
        &self,
        id: NodeId,
        addr: Address,
        deadline: Instant,
    ) -> Result<Member, AttemptResult<()>> {
        // A host name must be resolved first, which takes longer.
        let hello_timeout =
            if addr.host().is_some() { 3 * message::HELLO_TIMEOUT } else { message::HELLO_TIMEOUT };
        // The rest of the time is for the commit of the change, or for the refusal to arrive.
        let limit = deadline.saturating_duration_since(Instant::now()) * 3 / 4;
        let end = Instant::now() + limit.min(hello_timeout.max(4 * self.network.patience()));
        // The connection can still lead to a dead node that had this address.
        let _ = timeout_at(end, self.network.redial_if_silent(&addr)).await;
        let wait = end.saturating_duration_since(Instant::now());
        let no_answer = |reason| format!("node {id} does not answer at {addr}: {reason}");
        let hello = match self.hello(id, &addr, wait).await {
            Ok(hello) => hello,
            Err(HelloError::OtherNode(found)) => {
                return Err(AttemptResult::Refused(format!(
                    "node {found} answers at {addr} instead of node {id}: correct the id or the address"
                )));
            }
            Err(HelloError::NoAnswer(reason)) => {
                return Err(AttemptResult::Delayed(Cause::NodeSilent, no_answer(reason)));
            }
            Err(HelloError::Unusable(reason)) => {
                return Err(AttemptResult::Refused(no_answer(reason)));
            }
        };
        if self.local.member(id).is_some_and(|known| known.incarnation != hello.incarnation) {
            return Err(AttemptResult::Refused(format!(
                "node {id} is a member already, but with a different data directory: start the \
                 new node under a new id, add and promote it, then remove node {id}. To keep the \
                 id, remove node {id} first"
            )));
        }
        // Entries of two clusters can have the same position and leader, so the node would keep
        // foreign ones.
        if self.local.member(id).is_none()
            && hello.has_membership
            && hello.is_same_sender != Some(true)
        {
            return Err(AttemptResult::Refused(format!(
                "node {id} has old data, from this or another cluster: start it with an empty data \
                 directory and without initial members"
            )));
        }
        Ok(Member { addr, incarnation: hello.incarnation })
    }

    async fn move_member(&self, id: NodeId, member: Member) -> AttemptResult<()> {
        match self.local.member(id) {
            None => AttemptResult::Refused(format!(
                "node {id} is not a member, so it cannot be moved: add it instead"
            )),
            Some(known) if known == member => AttemptResult::Done(()),
            Some(known) if self.runs_twice(id, &known.addr, &member.addr).await => {
                AttemptResult::Refused(format!(
                    "node {id} is running both at {} and at {}: stop the process that uses a copy \
                     of the data directory, and never start that copy again",
                    known.addr, member.addr
                ))
            }
            Some(_) => {
                let _changing = self.change_lock.lock().await;
                self.commit_change(ChangeMembers::SetNodes(BTreeMap::from([(id, member)])), true)
                    .await
            }
        }
    }

    /// Returns whether two different processes answer as node `id`.
    async fn runs_twice(&self, id: NodeId, first: &Address, second: &Address) -> bool {
        let instance = async |addr| {
            self.hello(id, addr, self.network.patience()).await.ok()?;
            self.network.endpoint.cached_connection(addr)?.instance()
        };
        matches!(tokio::join!(instance(first), instance(second)), (Some(first), Some(second)) if first != second)
    }

    async fn add_learner(&self, id: NodeId, member: Member) -> AttemptResult<()> {
        match self.local.member(id) {
            Some(known) if known == member => return AttemptResult::Done(()),
            Some(known) => {
                return AttemptResult::Refused(format!(
                    "node {id} is a member already, with the address {}",
                    known.addr
                ));
            }
            None => {}
        }
        let membership = self.local.membership();
        let is_wildcard =
            |member: &Member| member.addr.ip().is_some_and(|addr| addr.ip().is_unspecified());
        if let Some((other, Member { addr, .. })) =
            membership.nodes().find(|(_, member)| is_wildcard(member))
        {
            return AttemptResult::Refused(format!(
                "node {id} would not be able to reach node {other} at the wildcard address \
                 {addr}: give node {other} a real address first (`octopii cluster move`)"
            ));
        }
        // The lock keeps the version from rising between the check and the change.
        let _changing = self.change_lock.lock().await;
        match self.check_joiner(id, &member).await {
            AttemptResult::Done(()) => {}
            refused => return refused,
        }
        match muted(self.local.raft.add_learner(id, member, false)).await {
            Ok(_) => AttemptResult::Done(()),
            Err(error) => from_write_error(error),
        }
    }

    /// Asks the node at `addr` for its identity and state. Fails if its id is not `id`. The node
    /// need not be a member.
    pub(crate) async fn hello(
        &self,
        id: NodeId,
        addr: &Address,
        deadline: Duration,
    ) -> Result<HelloReply, HelloError> {
        let end = Instant::now() + deadline;
        let no_answer = HelloError::NoAnswer;
        let connection = match timeout_at(end, self.network.endpoint.connect_to(id, addr)).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(ConnectError::WrongNode { found, .. })) => {
                return Err(HelloError::OtherNode(found));
            }
            Ok(Err(
                e @ (ConnectError::NotTrusted { .. }
                | ConnectError::WireVersion(_)
                | ConnectError::InvalidAddress { .. }),
            )) => return Err(HelloError::Unusable(e.to_string())),
            Ok(Err(e)) => return Err(no_answer(e.to_string())),
            Err(_) => return Err(no_answer("no connection in time".to_owned())),
        };
        let request = wire::encode(&HelloRequest { from_incarnation: self.local.incarnation });
        let left = end.saturating_duration_since(Instant::now());
        let answer =
            self.network.client.call_on(&connection, message::HELLO, request.into(), left).await;
        let hello: HelloReply = answer
            .map_err(|status| status.to_string())
            .and_then(|answer| wire::decode(&answer).map_err(|e| e.to_string()))
            .map_err(no_answer)?;
        if hello.node == id { Ok(hello) } else { Err(HelloError::OtherNode(hello.node)) }
    }

    /// Commits a change. The caller holds `change_lock`.
    pub(super) async fn commit_change(
        &self,
        change: ChangeMembers<u64, Member>,
        retain: bool,
    ) -> AttemptResult<()> {
        match muted(self.local.raft.change_membership(change, retain)).await {
            Ok(_) => AttemptResult::Done(()),
            Err(error) => from_write_error(error),
        }
    }

    /// Returns whether the last membership change is complete: committed, and not a joint
    /// membership.
    pub(super) fn is_change_complete(&self) -> bool {
        let metrics = self.local.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let committed = &metrics.committed_membership_config;
        membership.log_id() == committed.log_id() && !is_joint(membership)
    }

    /// Completes changes of voters that another leader or a cancelled request left unfinished.
    /// Returns when consensus stops.
    ///
    /// A replacement writes a joint membership first, then the new one. While the joint
    /// membership is in effect, every commit also needs a majority of the old voters.
    pub(crate) async fn complete_changes(self) {
        let mut metrics = self.local.role_changes();
        loop {
            let is_incomplete = {
                let metrics = metrics.borrow_and_update();
                metrics.state == ServerState::Leader && is_joint(&metrics.membership_config)
            };
            if !is_incomplete {
                match metrics.changed().await {
                    Ok(()) => continue,
                    Err(_) => return,
                }
            }
            // A change that is in progress on this node holds the lock and completes by itself.
            let changing = self.change_lock.lock().await;
            if !is_joint(&self.local.membership()) {
                continue;
            }
            // A change without new voters replaces the joint membership by the new one.
            let no_voters = ChangeMembers::<u64, Member>::AddVoterIds(BTreeSet::new());
            let completed = muted(self.local.raft.change_membership(no_voters, false)).await;
            drop(changing);
            match completed {
                Ok(_) => tracing::info!("completed an interrupted membership change"),
                Err(RaftError::Fatal(_)) => return,
                // The joint membership is not committed yet, or another node leads.
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Like [`transfer`](Self::transfer), but refuses a voter with a bad state. An automatic
    /// handover skips this check, because the leader's own state can be worse.
    async fn transfer_on_request(&self, to: NodeId, deadline: Instant) -> AttemptResult<()> {
        if to != self.local.node_id
            && let Err(fault) = check_next_leader(&self.local, &self.network, to, deadline).await
        {
            return refuse_leadership(&fault);
        }
        self.transfer(to, deadline).await
    }

    pub(crate) async fn transfer(&self, to: NodeId, deadline: Instant) -> AttemptResult<()> {
        if !self.local.membership().voter_ids().any(|voter| voter == to) {
            return AttemptResult::Refused(format!("node {to} is not a voter"));
        }
        if to == self.local.node_id {
            return AttemptResult::Done(());
        }
        // The leader accepts no writes from here on, until the next election.
        let checking = async {
            check_member(&self.local, &self.network, to, deadline).await?;
            let end = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
            let caught_up = wait_until_caught_up(&self.local, to, end).await;
            caught_up.map_err(|lag| UnfitMember::Lagging { id: to, lag })
        };
        if let Err(fault) = checking.await {
            return refuse_leadership(&fault);
        }
        // openraft would ignore the request without an error.
        if !self.local.raft.is_leader() {
            return AttemptResult::NotLeader;
        }
        if let Err(error) = muted(self.local.raft.trigger().transfer_leader(to)).await {
            return AttemptResult::Stopped(cause(&error));
        }
        AttemptResult::Done(())
    }
}

/// Error of [`LeaderOperations::hello`].
#[derive(Debug)]
pub(crate) enum HelloError {
    /// Another node answers at the address.
    OtherNode(NodeId),
    /// No node answered. Contains the error.
    NoAnswer(String),
    /// No later attempt can connect either. Contains the error.
    Unusable(String),
}

/// Pause between attempts to write an entry for a membership change.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

fn refuse_leadership(fault: &UnfitMember) -> AttemptResult<()> {
    AttemptResult::Refused(format!("{fault}, so it cannot lead: choose another voter"))
}

fn is_joint(membership: &StoredMembership) -> bool {
    membership.get_joint_config().len() > 1
}

pub(super) const IN_PROGRESS: &str = "an earlier membership change is still in progress";

fn from_write_error<T>(
    error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
) -> AttemptResult<T> {
    match error {
        RaftError::Fatal(error) => AttemptResult::Stopped(cause(&error)),
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => AttemptResult::NotLeader,
        RaftError::APIError(error @ ClientWriteError::LogEntryDiscarded(_)) => {
            AttemptResult::Failed(error.to_string())
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::InProgress(_)
            | ChangeMembershipError::UncommittedLeaderLog(_)),
        )) => AttemptResult::Failed(error.to_string()),
        RaftError::APIError(error) => AttemptResult::Refused(error.to_string()),
    }
}
