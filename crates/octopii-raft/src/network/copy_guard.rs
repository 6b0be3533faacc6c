//! What a node may do while it runs from a copy of its log.
//!
//! The copy lacks the votes and the entries that the node has acknowledged since it was made. So
//! the node follows only a leader that is known to be the latest, and votes only for a log that is
//! known to be the most complete. `consensus/background/catch_up.rs` finds both.

use octopii_rpc::{Code, Status};
use tokio::sync::watch;

use crate::protocol::member::Member;
use crate::protocol::types::{LeaderId, LogId, Vote};

/// Reason why a leader that was started from a copy does not serve yet.
pub(crate) const STILL_COPY: &str =
    "the leader was started from a copy of its data, and has not committed its first entry yet";

/// Holds `None` unless the node runs from a copy.
pub(crate) struct CopyGuard(watch::Sender<Option<CopyKnowledge>>);

/// What a copy has learned from the other members.
#[derive(Debug, Clone, Default)]
pub(crate) struct CopyKnowledge {
    /// The latest leader or candidate that has called. The membership of the copy may lack it.
    pub(crate) caller: Option<(Vote, Member)>,
    /// The node has forgotten no vote above this one.
    pub(crate) latest_leader: Option<LeaderId>,
    /// Whether the node has accepted entries, so that the leader knows where its log ends.
    pub(crate) is_following: bool,
    /// Present once all voters have answered.
    pub(crate) all_voters: Option<VoterSurvey>,
}

/// The result of a request to all voters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VoterSurvey {
    /// The end of the most complete log.
    pub(crate) best_log: Option<LogId>,
    pub(crate) are_all_copies: bool,
}

impl CopyGuard {
    pub(crate) fn new(is_copy: bool) -> Self {
        Self(watch::Sender::new(is_copy.then(CopyKnowledge::default)))
    }

    pub(crate) fn is_copy(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Returns `None` unless the node runs from a copy.
    pub(crate) fn knowledge(&self) -> Option<CopyKnowledge> {
        self.0.borrow().clone()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Option<CopyKnowledge>> {
        self.0.subscribe()
    }

    /// Does nothing unless the node runs from a copy.
    pub(crate) fn learn(&self, change: impl FnOnce(&mut CopyKnowledge)) {
        if self.is_copy() {
            self.0.send_if_modified(|knowledge| knowledge.as_mut().map(change).is_some());
        }
    }

    /// Lifts all restrictions.
    pub(crate) fn end(&self) {
        self.0.send_replace(None);
    }

    /// Returns whether this node cannot have forgotten a later vote.
    pub(crate) fn is_current(&self, vote: &Vote) -> bool {
        let is_current =
            |it: &CopyKnowledge| it.latest_leader.is_some_and(|latest| vote.leader_id >= latest);
        self.0.borrow().as_ref().is_none_or(is_current)
    }

    /// Refuses a leader with this `vote`, unless it is current. If the `own` vote is current, the
    /// core can judge the leader.
    pub(crate) fn check_leader(&self, vote: &Vote, own: Option<Vote>) -> Result<(), Status> {
        if self.is_current(vote) || own.is_some_and(|own| self.is_current(&own)) {
            return Ok(());
        }
        Err(Status::new(
            Code::Unavailable,
            "this node was started from a copy of its data, and waits until the other voters have \
             confirmed the leader",
        ))
    }

    /// Returns whether this node may vote for a log that ends with `last`, also for its own.
    pub(crate) fn may_elect(&self, last: Option<LogId>) -> bool {
        let is_best = |it: &CopyKnowledge| it.all_voters.is_some_and(|all| last >= all.best_log);
        self.0.borrow().as_ref().is_none_or(is_best)
    }

    /// Returns whether the term of this node is above all terms that it may have used.
    pub(crate) fn may_campaign(&self) -> bool {
        self.0.borrow().as_ref().is_none_or(|it| it.all_voters.is_some())
    }
}
