//! Collects the proposals of this node into batches.
//!
//! Commands that arrive during a batch form the next one. A batch is one request to the leader and
//! one log entry.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::consensus::request::leader_client::{LeaderAnswer, LeaderClient, LeaderRequest};
use crate::error::ConsensusError;
use crate::protocol::proposal::{Command, CommandOutcome, OpenProposal};
use crate::protocol::version;

/// Size at which a batch is full, in bytes.
const FULL: usize = 256 << 10;

/// Maximum wait for the previous batch. On a long path, several batches are therefore in flight.
const MAX_WAIT: Duration = Duration::from_millis(5);

/// Maximum number of batches in flight. The other streams of a connection are for votes and
/// entries.
const MAX_BATCHES: usize = 128;

const TOO_LATE: &str = "the command arrived so late that the members no longer know whether they \
                        applied an earlier attempt: read the state to find out";
const NO_OUTCOME: &str = "the command is in the Raft log, but this node has not received its \
    result: read the state to see its effect";

/// A command that waits for its reply.
pub(crate) struct PendingProposal {
    pub(crate) command: Command,
    /// Present if this node has numbered the command.
    pub(crate) open: Option<OpenProposal>,
    /// Limits the length of the queue.
    pub(crate) _permit: OwnedSemaphorePermit,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<Bytes, ConsensusError>>,
}

/// Proposes the commands in `queue` until it is closed.
pub(crate) async fn propose_all(
    leader: LeaderClient,
    mut queue: mpsc::UnboundedReceiver<PendingProposal>,
) {
    let mut in_flight = FuturesUnordered::new();
    let mut wait_until = Instant::now();
    let mut previous_len = 0;
    loop {
        let first = tokio::select! {
            biased;
            Some(()) = in_flight.next() => continue,
            first = queue.recv(), if in_flight.len() < MAX_BATCHES => first,
        };
        let Some(first) = first else { return };
        if Instant::now() < wait_until {
            // Returns at once if no batch is in flight.
            let _ = timeout_at(wait_until, in_flight.next()).await;
        }
        if previous_len > 1 {
            // The clients of the previous batch return together. Without this, the first one would
            // get an entry of its own.
            tokio::task::yield_now().await;
        }
        let mut bytes = first.command.encoded_len();
        let mut batch = vec![first];
        while bytes < FULL
            && let Ok(next) = queue.try_recv()
        {
            bytes += next.command.encoded_len();
            batch.push(next);
        }
        wait_until = Instant::now() + if bytes < FULL { MAX_WAIT } else { Duration::ZERO };
        previous_len = batch.len();
        in_flight.push(propose(&leader, batch));
    }
}

async fn propose(leader: &LeaderClient, mut batch: Vec<PendingProposal>) {
    let mut is_committed = false;
    let timeout = leader.request_timeout();
    while let Some(deadline) = batch.iter().map(|proposal| proposal.deadline).min() {
        let answer = send(leader, &mut batch, deadline).await;
        let unknown = |last: String| {
            let waited = timeout.saturating_sub(deadline.saturating_duration_since(Instant::now()));
            ConsensusError::NoQuorum { waited, last }
        };
        let to_reply = |outcome| match outcome {
            CommandOutcome::Reply(reply) => Ok(reply),
            CommandOutcome::Rejected(rejected) => Err(rejected.into()),
            CommandOutcome::AlreadyApplied => Err(ConsensusError::ReplyLost),
            CommandOutcome::TooLate => Err(unknown(TOO_LATE.to_owned())),
        };
        let has_failed = answer.is_err();
        let replies: Vec<_> = match answer {
            Ok(LeaderAnswer::Outcomes(outcomes)) => outcomes.into_iter().map(to_reply).collect(),
            Ok(other) => {
                vec![
                    Err(ConsensusError::Stopped(format!(
                        "unexpected answer to a proposal: {other:?}"
                    )));
                    batch.len()
                ]
            }
            // The members may also have rejected these commands.
            Err(_) if is_committed => vec![Err(unknown(NO_OUTCOME.to_owned())); batch.len()],
            Err(error) => vec![Err(error); batch.len()],
        };
        let deadlines = batch.iter().take(replies.len()).map(|proposal| proposal.deadline);
        leader.network.counters.proposals.record(deadlines, timeout, has_failed);
        for (proposal, reply) in batch.drain(..replies.len().min(batch.len())).zip(replies) {
            // An error means that the proposer no longer waits.
            let _ = proposal.reply.send(reply);
        }
        // The replies of the remaining commands did not fit into the answer.
        is_committed = true;
    }
}

async fn send(
    leader: &LeaderClient,
    batch: &mut Vec<PendingProposal>,
    deadline: Instant,
) -> Result<LeaderAnswer, ConsensusError> {
    if leader.network.machine.version().number >= version::FOURTH {
        // A client that has asked for a position below version 4 names no entry. While this node
        // waits for a leader, it can send another copy.
        let known = leader.known_commit();
        for proposal in batch.iter_mut().filter(|proposal| proposal.open.is_none()) {
            proposal.command.id.seen.get_or_insert(known);
        }
        // A client from before a restore can name a future entry.
        let commit = leader.recent_commit(deadline).await?;
        for PendingProposal { command: Command { id, .. }, .. } in &mut *batch {
            id.seen = Some(id.seen.map_or(commit, |seen| seen.min(commit)));
        }
    }

    // The command of a job that has ended with its leader must not follow those of the next job.
    let mut awaited_commands = || {
        batch.retain(|proposal| !proposal.reply.is_closed());
        LeaderRequest::Propose(batch.iter().map(|proposal| proposal.command.clone()).collect())
    };
    leader.ask_with(&mut awaited_commands, deadline).await
}
