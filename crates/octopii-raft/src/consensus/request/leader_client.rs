//! Sends the requests of the application to the leader.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use octopii_rpc::internal::Cause;
use octopii_rpc::{Code, Status};
use octopii_transport::NodeId;
use octopii_transport::internal::Backoff;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout_at};

use crate::consensus::request::leader_operations::{AttemptResult, LeaderOperations};
use crate::consensus::request::read_index::ReadIndex;
use crate::consensus::request::schedule::LeaderTimers;
use crate::error::{ConsensusError, SHUT_DOWN};
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{
    self, LeaderReply, MembershipChange, ProposeReply, StateLoss, Upgraded,
};
use crate::network::removal::RemovalDetector;
use crate::protocol::member::Member;
use crate::protocol::proposal::{Command, CommandOutcome};
use crate::protocol::types::ServerMetrics;

/// A request that only the leader can answer.
#[derive(Clone)]
pub(crate) enum LeaderRequest {
    Propose(Arc<[Command]>),
    ReadIndex,
    Change(MembershipChange, StateLoss),
    /// Contains the newest types of this node.
    Upgrade(Vec<u8>),
    /// Contains the revisions of the timers.
    RestartTimers(Vec<u64>),
}

/// Answer of the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaderAnswer {
    /// Outcomes of the first commands, at least one if there are any.
    Outcomes(Vec<CommandOutcome>),
    ReadIndex(u64),
    Changed,
    /// The change is not possible yet, for a cause that can end by itself.
    Delayed(Cause, String),
    Upgraded(Upgraded),
    Restarted(Vec<bool>),
}

/// Pauses between attempts. A change of the leader ends a pause.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// Finds the leader and repeats a request until the leader answers or the deadline has passed.
#[derive(Clone)]
pub(crate) struct LeaderClient {
    pub(crate) operations: LeaderOperations,
    pub(crate) read_index: Arc<ReadIndex>,
    pub(crate) timers: Arc<LeaderTimers>,
    pub(crate) network: MemberNetwork,
    pub(crate) removal: Arc<RemovalDetector>,
}

impl LeaderClient {
    pub(crate) fn local(&self) -> &LocalNode {
        &self.operations.local
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.network.config.request_timeout
    }

    pub(crate) async fn ask(
        &self,
        request: &LeaderRequest,
        deadline: Instant,
    ) -> Result<LeaderAnswer, ConsensusError> {
        self.ask_with(&mut || request.clone(), deadline).await
    }

    /// Like [`ask`](Self::ask), with a request that can differ for each attempt.
    pub(crate) async fn ask_with(
        &self,
        next_request: &mut (dyn FnMut() -> LeaderRequest + Send),
        deadline: Instant,
    ) -> Result<LeaderAnswer, ConsensusError> {
        // The request may have waited in a queue, and that time counts too.
        let now = Instant::now();
        let queued_at = deadline.checked_sub(self.request_timeout());
        let start = queued_at.map_or(now, |at| at.min(now));
        let mut leaders = LeaderWatch { metrics: self.local().role_changes() };
        let mut failures = 0_u32;
        let mut asked = None;
        let mut last: Option<String> = None;
        loop {
            if self.removal.is_removed() {
                let removed = ConsensusError::Removed { node: self.network.node_id };
                return Err(if last.is_none() { removed } else { timeout_error(start, last) });
            }
            let Some((leader, member)) = leaders.current() else {
                tokio::select! {
                    elected = leaders.elected() => elected.map_err(ConsensusError::Stopped)?,
                    () = self.removal.wait_until_removed() => {}
                    () = tokio::time::sleep_until(deadline) => return Err(timeout_error(start, last)),
                }
                continue;
            };
            if asked.replace(leader) != Some(leader) {
                // A new leader refuses requests only for a moment.
                failures = 0;
            }
            let request = &next_request();
            let mut attempting = pin!(self.attempt(leader, &member, request, deadline));
            let attempt = tokio::select! {
                biased;
                attempt = &mut attempting => attempt,
                // A replaced leader may never answer, or answer too late. It may still carry out
                // the request. A repetition is safe, because the id of a proposal prevents a second
                // application.
                replaced = leaders.replaced(leader) => match replaced {
                    Ok(()) => {
                        last = Some(format!("node {leader} is no longer the leader"));
                        continue;
                    }
                    // If this node is the leader, the attempt returns the cause of the stop.
                    Err(stopped) if leader == self.network.node_id => {
                        let attempt = timeout_at(deadline, attempting).await;
                        attempt.unwrap_or(AttemptResult::Stopped(stopped))
                    }
                    Err(stopped) => AttemptResult::Stopped(stopped),
                },
                () = tokio::time::sleep_until(deadline) => {
                    let silent = match leader == self.network.node_id {
                        true => "this node is the leader, but it is too slow or has not heard from \
                            a majority of the voters".to_owned(),
                        false => format!("the leader, node {leader}, did not answer"),
                    };
                    return Err(timeout_error(start, Some(silent)));
                }
            };
            match attempt {
                AttemptResult::Done(answer) => return Ok(answer),
                AttemptResult::Delayed(cause, reason) => {
                    return Ok(LeaderAnswer::Delayed(cause, reason));
                }
                AttemptResult::Refused(reason) if matches!(request, LeaderRequest::Change(..)) => {
                    return Err(ConsensusError::Refused(reason));
                }
                // The leader refuses the requests of this node. An earlier attempt may have
                // succeeded.
                AttemptResult::Refused(reason) => {
                    if last.is_none() && Box::pin(self.removal.ask()).await {
                        return Err(ConsensusError::Removed { node: self.network.node_id });
                    }
                    return Err(timeout_error(start, Some(reason)));
                }
                AttemptResult::Stopped(reason) if leader == self.network.node_id => {
                    return Err(ConsensusError::Stopped(reason));
                }
                AttemptResult::Failed(reason) | AttemptResult::Stopped(reason) => {
                    last = Some(format!("node {leader}: {reason}"));
                }
                AttemptResult::NotLeader => {}
            }
            failures = failures.saturating_add(1);
            let until = deadline.min(Instant::now() + BACKOFF.pause(failures));
            if let Ok(Err(stopped)) = timeout_at(until, leaders.replaced(leader)).await {
                return Err(ConsensusError::Stopped(stopped));
            }
            if Instant::now() >= deadline {
                return Err(timeout_error(start, last));
            }
        }
    }

    /// Returns the last entry that this node knows to be committed.
    pub(crate) fn known_commit(&self) -> u64 {
        let applied = self.network.machine.applied().borrow().index.unwrap_or(0);
        // A new version is visible a moment before its entry counts as applied.
        let applied = applied.max(self.network.machine.version().since);
        applied.max(self.network.announced_commit.load(Ordering::Relaxed))
    }

    /// Returns an entry that was committed recently. Asks the leader if this node has not heard
    /// from it. A proposal needs this entry before it is sent, so a failure changes nothing.
    pub(crate) async fn recent_commit(&self, deadline: Instant) -> Result<u64, ConsensusError> {
        let is_recent = |at: Instant| at.elapsed() < self.network.config.election_timeout_max;
        if self.local().raft.is_leader()
            || self.removal.last_leader_request().is_some_and(is_recent)
        {
            return Ok(self.known_commit());
        }
        match Box::pin(self.read_position(deadline)).await {
            // An earlier failure is a refusal of the leader, which names its reason.
            Err(ConsensusError::NoQuorum { waited, .. }) if Instant::now() >= deadline => {
                Err(ConsensusError::NoLeader { waited })
            }
            position => position,
        }
    }

    /// Returns an entry that includes every command that was acknowledged before this call.
    pub(crate) async fn read_position(&self, deadline: Instant) -> Result<u64, ConsensusError> {
        match self.ask(&LeaderRequest::ReadIndex, deadline).await? {
            LeaderAnswer::ReadIndex(index) => Ok(index),
            other => {
                Err(ConsensusError::Stopped(format!("unexpected answer to a read: {other:?}")))
            }
        }
    }

    async fn attempt(
        &self,
        leader: NodeId,
        member: &Member,
        request: &LeaderRequest,
        deadline: Instant,
    ) -> AttemptResult<LeaderAnswer> {
        if matches!(request, LeaderRequest::Propose(commands) if commands.is_empty()) {
            return AttemptResult::Done(LeaderAnswer::Outcomes(Vec::new()));
        }
        if leader == self.network.node_id {
            return match request {
                LeaderRequest::Propose(commands) => self
                    .operations
                    .propose(Arc::clone(commands), deadline)
                    .await
                    .map(LeaderAnswer::Outcomes),
                LeaderRequest::ReadIndex => {
                    self.read_index.find(leader, None).await.map(LeaderAnswer::ReadIndex)
                }
                LeaderRequest::Change(change, loss) => {
                    Box::pin(self.operations.change(change.clone(), *loss, deadline))
                        .await
                        .map(|()| LeaderAnswer::Changed)
                }
                LeaderRequest::Upgrade(types) => {
                    Box::pin(self.operations.upgrade(types)).await.map(LeaderAnswer::Upgraded)
                }
                LeaderRequest::RestartTimers(timers) => {
                    Box::pin(self.timers.restart(leader, None, timers.clone()))
                        .await
                        .map(LeaderAnswer::Restarted)
                }
            };
        }
        let left = deadline.saturating_duration_since(Instant::now());
        let reply = match request {
            LeaderRequest::Propose(commands) => {
                return self.propose_to(leader, member, commands, left).await;
            }
            LeaderRequest::ReadIndex => {
                self.network
                    .call(leader, member, message::READ_INDEX, self.read_index.vote(), left)
                    .await
            }
            LeaderRequest::Change(change, StateLoss::Refused) => {
                self.network.call(leader, member, message::CHANGE, change, left).await
            }
            LeaderRequest::Change(change, StateLoss::Accepted) => {
                self.network.call(leader, member, message::FORCE_CHANGE, change, left).await
            }
            LeaderRequest::RestartTimers(timers) => {
                let request = (self.read_index.vote(), timers);
                self.network.call(leader, member, message::RESTART_TIMERS, request, left).await
            }
            LeaderRequest::Upgrade(types) => {
                let types = serde_bytes::Bytes::new(types);
                self.network.call(leader, member, message::UPGRADE, types, left).await
            }
        };
        match reply {
            Ok(LeaderReply::ReadIndex(index)) => {
                AttemptResult::Done(LeaderAnswer::ReadIndex(index))
            }
            Ok(LeaderReply::Changed) => AttemptResult::Done(LeaderAnswer::Changed),
            Ok(LeaderReply::Upgraded(upgraded)) => {
                AttemptResult::Done(LeaderAnswer::Upgraded(upgraded))
            }
            Ok(LeaderReply::Restarted(restarted)) => {
                AttemptResult::Done(LeaderAnswer::Restarted(restarted))
            }
            Ok(LeaderReply::NotLeader) => AttemptResult::NotLeader,
            Ok(LeaderReply::Refused(reason)) => AttemptResult::Refused(reason),
            Ok(LeaderReply::Failed(reason)) => AttemptResult::Failed(reason),
            Err(Status { code: Code::InvalidArgument, cause: Some(cause), message, .. })
                if matches!(request, LeaderRequest::Change(..)) =>
            {
                AttemptResult::Delayed(cause, message)
            }
            Err(status) => to_attempt(&status),
        }
    }

    async fn propose_to(
        &self,
        leader: NodeId,
        member: &Member,
        commands: &[Command],
        left: Duration,
    ) -> AttemptResult<LeaderAnswer> {
        let body = message::encode_propose(self.network.header(leader, member), commands);
        let reply = match self.network.call_raw(leader, member, message::PROPOSE, body, left).await
        {
            Ok(reply) => reply,
            Err(status) => return to_attempt(&status),
        };
        match ProposeReply::decode(reply) {
            Ok(ProposeReply::Applied(outcomes)) => {
                AttemptResult::Done(LeaderAnswer::Outcomes(outcomes))
            }
            Ok(ProposeReply::NotLeader) => AttemptResult::NotLeader,
            Ok(ProposeReply::Failed(reason)) => AttemptResult::Failed(reason),
            Err(error) => AttemptResult::Failed(error.to_string()),
        }
    }
}

impl<T> AttemptResult<T> {
    pub(super) fn map<U>(self, f: impl FnOnce(T) -> U) -> AttemptResult<U> {
        match self {
            Self::Done(value) => AttemptResult::Done(f(value)),
            Self::NotLeader => AttemptResult::NotLeader,
            Self::Refused(reason) => AttemptResult::Refused(reason),
            Self::Delayed(cause, reason) => AttemptResult::Delayed(cause, reason),
            Self::Failed(reason) => AttemptResult::Failed(reason),
            Self::Stopped(reason) => AttemptResult::Stopped(reason),
        }
    }
}

fn to_attempt<T>(status: &Status) -> AttemptResult<T> {
    match status.code {
        Code::PermissionDenied | Code::InvalidArgument | Code::Unimplemented => {
            AttemptResult::Refused(status.to_string())
        }
        _ => AttemptResult::Failed(status.to_string()),
    }
}

fn timeout_error(start: Instant, last: Option<String>) -> ConsensusError {
    let waited = start.elapsed();
    match last {
        None => ConsensusError::NoLeader { waited },
        Some(last) => ConsensusError::NoQuorum { waited, last },
    }
}

/// Observes the current leader, as seen by this node.
struct LeaderWatch {
    metrics: ServerMetrics,
}

impl LeaderWatch {
    fn current(&self) -> Option<(NodeId, Member)> {
        let metrics = self.metrics.borrow_watched();
        let leader = metrics.current_leader?;
        Some((leader, metrics.membership_config.get_node(&leader)?.clone()))
    }

    /// Waits until there is a leader.
    async fn elected(&mut self) -> Result<(), String> {
        while self.current().is_none() {
            self.next_change().await?;
        }
        Ok(())
    }

    /// Waits until `leader` no longer leads. A leader that removes itself from the membership leads
    /// until the change is committed.
    async fn replaced(&mut self, leader: NodeId) -> Result<(), String> {
        while self.metrics.borrow_watched().current_leader == Some(leader) {
            self.next_change().await?;
        }
        Ok(())
    }

    async fn next_change(&mut self) -> Result<(), String> {
        self.metrics.changed().await.map_err(|_| SHUT_DOWN.to_owned())
    }
}
