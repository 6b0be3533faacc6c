//! Lets a node that was started from a copy take part again. There are two ways:
//!
//! - A majority without this node confirms the leader. The node then follows that leader, and is an
//!   ordinary member once it has all committed entries.
//! - All voters answer. The node then moves to a term above all of theirs, and votes for the most
//!   complete log.
//!
//! If all voters are copies, the cluster may have handed out later revisions and terms. Both then
//! continue with the current time, as after a restore.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use octopii_rpc::Status;
use octopii_transport::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteRequest;
use tokio::time::{Instant, sleep};

use crate::core::muted;
use crate::log::location::mark_original;
use crate::network::copy_guard::{CopyKnowledge, VoterSurvey};
use crate::network::local_node::LocalNode;
use crate::network::member_client::MemberNetwork;
use crate::network::message::{self, LeaderReply, LogSummary};
use crate::protocol::member::Member;
use crate::protocol::proposal::{Command, EntryContent};
use crate::protocol::types::{LeaderId, LogId, Vote};
use crate::protocol::wire::WireVote;

const PAUSE: Duration = Duration::from_millis(100);

/// Time in which a leader calls, if the copies are from before it has joined. A leader tries an
/// absent member at least once per second.
const LEADER_CALLS_WITHIN: Duration = Duration::from_secs(3);

/// The candidate of a vote that only raises the term.
const NOBODY: NodeId = NodeId::MAX;

/// Runs until this node is an ordinary member, or consensus stops.
pub(crate) async fn run(local: LocalNode, network: MemberNetwork) {
    if !network.copy.is_copy() {
        return;
    }
    tracing::warn!(
        "the data directory is a copy, or has moved to another disk, so this node may have \
         forgotten votes and writes: it takes part once all voters answer, or a leader that has a \
         majority without this node has caught it up. If you still have the original directory, \
         start the node from that one"
    );

    let mut catch_up = CatchUp { local, network, goal: None, started: Instant::now() };
    while !catch_up.step().await {
        if catch_up.local.raft.metrics().borrow_watched().running_state.is_err() {
            return;
        }
        sleep(PAUSE).await;
    }
    match mark_original(catch_up.network.log.wal()).await {
        Ok(()) => {
            catch_up.network.copy.end();
            tracing::info!("this node has caught up, and takes part in the cluster again");
        }
        Err(error) => tracing::error!("cannot record that this node has caught up: {error}"),
    }
}

/// Returns what this node tells a copy about its log.
pub(crate) fn summary(local: &LocalNode, network: &MemberNetwork) -> LogSummary {
    // A node that calls itself an original must have been one when it read its log.
    let is_copy = network.copy.is_copy();
    let metrics = local.raft.server_metrics().borrow_watched().clone();
    let membership = &metrics.membership_config;
    let voter = |id| Some((id, membership.get_node(&id)?.clone()));
    LogSummary {
        is_copy,
        is_leader: metrics.state.is_leader(),
        vote: metrics.vote.into(),
        last: local.raft.data_metrics().borrow_watched().last_log.map(Into::into),
        voters: membership.voter_ids().filter_map(voter).collect(),
    }
}

struct CatchUp {
    local: LocalNode,
    network: MemberNetwork,
    /// The commit position of a leader that knows where the log of this node ends.
    goal: Option<u64>,
    started: Instant,
}

impl CatchUp {
    /// Returns whether this node has caught up.
    async fn step(&mut self) -> bool {
        let Some(known) = self.network.copy.knowledge() else { return true };
        if self.local.is_leader() {
            return self.commit_first_entry(&known).await;
        }
        if self.goal.is_some() && self.network.machine.applied().borrow().index >= self.goal {
            return true;
        }

        if self.ask_leader(&known).await.is_none()
            && let Some(summaries) = self.ask_all_voters(&known).await
        {
            self.adopt(&known, &summaries).await;
        }
        false
    }

    /// As the leader, commits an entry before any request. Returns whether that has succeeded.
    async fn commit_first_entry(&self, known: &CopyKnowledge) -> bool {
        let entry = if known.all_voters.is_some_and(|all| all.are_all_copies) {
            EntryContent::SkipRevisions(Some(since_1970().as_micros() as u64))
        } else {
            EntryContent::Batch([Command::no_op()].into())
        };
        muted(self.local.raft.client_write(entry)).await.is_ok()
    }

    /// Lets the leader that has called prove that it is the latest. Returns `None` if it cannot.
    async fn ask_leader(&mut self, known: &CopyKnowledge) -> Option<()> {
        let (vote, leader) = known.caller.as_ref().filter(|(vote, _)| vote.committed)?;
        let id = vote.leader_id.node_id;
        let limit = self.network.check_time();
        // The vote of this node counts as a confirmation, so an outdated one must not.
        let own = self.network.trusted_vote();
        let reply = self.network.call(id, leader, message::READ_INDEX, own, limit).await;
        let Ok(LeaderReply::ReadIndex(committed)) = reply else { return None };
        // The node may have been elected again since it called.
        let latest: Option<WireVote> =
            self.network.call(id, leader, message::CURRENT_VOTE, (), limit).await.ok()?;

        let latest = Vote::from(latest?).leader_id;
        self.network.copy.learn(|it| it.latest_leader = it.latest_leader.max(Some(latest)));
        if known.is_following {
            self.goal.get_or_insert(committed);
        }
        Some(())
    }

    /// Returns the summaries of the voters of the most complete log, and of this node. Returns
    /// `None` if one of them does not answer, or this node is no voter.
    async fn ask_all_voters(&self, known: &CopyKnowledge) -> Option<Vec<LogSummary>> {
        let own = summary(&self.local, &self.network);
        // A learner of this copy can be a voter by now.
        let membership = self.local.membership();
        let mut unasked: BTreeMap<_, _> =
            membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
        unasked.extend(known.caller.clone().map(|(vote, member)| (vote.leader_id.node_id, member)));
        unasked.remove(&self.local.node_id);
        let mut answers = BTreeMap::from([(self.local.node_id, Some(own))]);
        loop {
            let asking =
                unasked.iter().map(async |(id, member)| (*id, self.ask(*id, member).await));
            answers.extend(join_all(asking).await);

            // The voters can have changed since the copy was made.
            let best = answers.values().flatten().max_by_key(|it| it.last.map(LogId::from))?;
            unasked = best.voters.clone();
            unasked.retain(|id, _| !answers.contains_key(id));
            if unasked.is_empty() {
                best.voters.get(&self.local.node_id)?;
                return best.voters.keys().map(|id| answers[id].clone()).collect();
            }
        }
    }

    async fn ask(&self, id: NodeId, member: &Member) -> Option<LogSummary> {
        let limit = self.network.check_time();
        let answer: Result<_, Status> =
            self.network.call(id, member, message::LOG_SUMMARY, (), limit).await;
        answer.inspect_err(|status| tracing::debug!("node {id} does not answer: {status}")).ok()
    }

    /// Follows the leader among the `voters`, or else prepares an election.
    async fn adopt(&self, known: &CopyKnowledge, voters: &[LogSummary]) {
        let leader_of = |voter: &LogSummary| Vote::from(voter.vote).leader_id;
        let Some(mut latest) = voters.iter().map(leader_of).max() else { return };
        let has_leader = voters.iter().any(|it| it.is_leader && leader_of(it) == latest);
        let survey = VoterSurvey {
            best_log: voters.iter().filter_map(|it| it.last.map(LogId::from)).max(),
            are_all_copies: voters.iter().all(|it| it.is_copy),
        };

        if survey.are_all_copies && self.started.elapsed() < LEADER_CALLS_WITHIN {
            return;
        }

        // The term has to rise only once, and not at all while a leader works.
        let has_new_term = known.all_voters.is_some();
        if !has_leader && !has_new_term {
            let earliest = if survey.are_all_copies { since_1970().as_millis() as u64 } else { 0 };
            latest = LeaderId { term: (latest.term + 1).max(earliest), node_id: NOBODY };
            if !self.raise_term(latest, survey.best_log).await {
                return;
            }
        }
        self.network.copy.learn(|it| {
            it.latest_leader = it.latest_leader.or(Some(latest));
            if !has_leader {
                it.all_voters = Some(survey);
            }
        });
    }

    /// Stores a vote that lies above all others. Returns whether that has succeeded.
    async fn raise_term(&self, leader_id: LeaderId, last_log_id: Option<LogId>) -> bool {
        let current = self.local.raft.server_metrics().borrow_watched().vote;
        let request = VoteRequest {
            vote: Vote { leader_id, committed: false },
            last_log_id,
            // This ends the lease of the leader from before the start.
            leadership_transfer_from: Some(current),
        };
        muted(self.local.raft.vote(request)).await.is_ok_and(|reply| reply.vote_granted)
    }
}

fn since_1970() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
