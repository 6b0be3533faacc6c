//! The requests of a client for the state of a member, and for changes of the membership.

use std::time::Duration;

use bytes::Bytes;
use octopii_macros::compile_once;
use octopii_raft::internal::Survey;
use octopii_rpc::internal::Cause;
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transport::{Address, NodeId};
use tokio::time::Instant;

use super::Client;
use super::failover::RetryRule;
use crate::service::{
    FORCE_REMOVAL, MEMBER, MembershipChange, NodeStatus, STATUS, SURVEY, decode_response,
};

/// Longest search for a member with a quorum, before a request that goes to one node only.
const QUORUM_SEARCH: Duration = Duration::from_secs(10);

/// Interval at which the client polls members that are catching up.
const PAUSE: Duration = Duration::from_secs(1);

/// Message of a change that has timed out, after a search for a quorum had failed.
const NO_QUORUM: &str = "no node has reached a quorum, which a change of the members needs: start \
    a majority of the voters, and see `octopii cluster status`. The change may still take effect";

/// What a change does if no remaining voter has applied the log of the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfUnconfirmed {
    Retry,
    Fail,
}

impl Client {
    /// Returns the state of one member and its view of the cluster.
    pub async fn status_of(&self, node: impl Into<Address>) -> Result<NodeStatus, Status> {
        self.ask_for(&node.into(), STATUS).await
    }

    /// Changes the membership. Requires the role `operator` or `member`.
    ///
    /// Within the timeout of this client, a change waits until its node answers, and until new
    /// voters have caught up. It logs a warning with the cause of such a wait.
    #[compile_once]
    pub async fn change_membership(&self, change: &MembershipChange) -> Result<(), Status> {
        self.change_members(change, IfUnconfirmed::Retry).await
    }

    /// Like [`change_membership`](Self::change_membership), but returns the first refusal that
    /// [`force_removal`](Self::force_removal) would override.
    #[doc(hidden)]
    #[compile_once]
    pub async fn change_before_force(&self, change: &MembershipChange) -> Result<(), Status> {
        self.change_members(change, IfUnconfirmed::Fail).await
    }

    async fn change_members(
        &self,
        change: &MembershipChange,
        rule: IfUnconfirmed,
    ) -> Result<(), Status> {
        let learner = match change {
            MembershipChange::Promote { id } | MembershipChange::Replace { new: id, .. } => {
                Some(*id)
            }
            _ => None,
        };
        let end = self.executor().deadline(self.timeout);
        self.ask_until_caught_up(end, MEMBER, Bincode::encode(change)?.into(), learner, rule).await
    }

    /// Removes the member `id`, and gives its vote to a `successor`, even if only diverged voters
    /// remain.
    #[doc(hidden)]
    #[compile_once]
    pub async fn force_removal(&self, id: NodeId, successor: Option<NodeId>) -> Result<(), Status> {
        let body = Bincode::encode(&(id, successor))?.into();
        let end = self.executor().deadline(self.timeout);
        let rule = IfUnconfirmed::Retry;
        self.ask_until_caught_up(end, FORCE_REMOVAL, body, successor, rule).await
    }

    /// Repeats a change while it is refused only because the `learner` or another member is
    /// starting or catching up. The leader waits for a few seconds at most.
    async fn ask_until_caught_up(
        &self,
        end: Instant,
        method: &str,
        body: Bytes,
        learner: Option<NodeId>,
        rule: IfUnconfirmed,
    ) -> Result<(), Status> {
        let mut reported = None;
        loop {
            let begun = self.executor().now();
            let Err(refusal) = self.ask_for_change(end, method, body.clone()).await else {
                return Ok(());
            };
            let attempt_time = match refusal.cause {
                // The client cannot poll for this, so it must retry. Allow as much time as the
                // refused attempt took.
                Some(Cause::Unconfirmed) if rule == IfUnconfirmed::Retry => {
                    PAUSE + (self.executor().now() - begun)
                }
                Some(Cause::NodeSilent) => PAUSE + (self.executor().now() - begun),
                Some(Cause::LearnerBehind) => PAUSE,
                // A removal adds no voter, and the remaining voters have had time to copy.
                Some(Cause::MissingCopies) if learner.is_some() => PAUSE,
                _ => return Err(refusal),
            };
            if std::mem::replace(&mut reported, refusal.cause) != refusal.cause {
                tracing::warn!(
                    "waiting until the timeout, because the leader still refuses the change ({})",
                    refusal.message
                );
            }

            // Unlike a change that times out, this wait leaves no doubt about the outcome.
            if !self.wait_for_attempt(learner, attempt_time, end).await {
                return Err(refusal);
            }
        }
    }

    /// Pauses, and waits until the `learner` has stored the log. Returns whether at least
    /// `attempt_time` then remains before `end`.
    async fn wait_for_attempt(
        &self,
        learner: Option<NodeId>,
        attempt_time: Duration,
        end: Instant,
    ) -> bool {
        let left = || end.saturating_duration_since(self.executor().now());
        loop {
            self.executor().sleep(PAUSE.min(left())).await;
            if left().is_zero() || self.is_closed() {
                return false;
            }
            let is_ready = match learner {
                Some(id) => self.has_stored_log(id, end).await,
                None => true,
            };
            if is_ready && left() > attempt_time {
                return true;
            }
        }
    }

    async fn has_stored_log(&self, id: NodeId, end: Instant) -> bool {
        self.survey_until(end).await.is_ok_and(|Survey { standing, .. }| {
            standing.running.contains(&id) && !standing.behind.contains(&id)
        })
    }

    async fn survey_until(&self, end: Instant) -> Result<Survey, Status> {
        let body = self.ask_until(end, SURVEY, Bytes::new(), RetryRule::ReadOnly).await?;
        decode_response(&body)
    }

    async fn ask_for_change(&self, end: Instant, method: &str, body: Bytes) -> Result<(), Status> {
        // The change is sent even without a quorum, because an election can be under way.
        let has_quorum = self.prefer_quorum().await;
        let mut answer = self.ask_until(end, method, body, RetryRule::OnlyIfNotExecuted).await;
        if let Err(status) = &mut answer
            && status.code == Code::DeadlineExceeded
            && !has_quorum
            && status.cause != Some(Cause::NoQuorum)
        {
            status.message = format!("{NO_QUORUM} ({})", status.message);
        }
        decode_response(&answer?)
    }

    /// Looks for a member that reaches a quorum, also behind a balancer. The next request goes
    /// there. Returns whether there is one.
    #[doc(hidden)]
    #[compile_once]
    pub async fn prefer_quorum(&self) -> bool {
        let search = (self.timeout / 3).min(QUORUM_SEARCH);
        self.find_quorum(self.executor().deadline(search)).await.is_ok()
    }
}
