//! Answers the queries of this node in batches, which share one request for a read position.
//!
//! A query that arrives during a request waits for the next one. The response is valid only for
//! queries that began before the request.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::apply::headroom::behind;
use crate::apply::state::{SharedMachine, StateGuard, answer_queries};
use crate::consensus::request::leader_client::LeaderClient;
use crate::error::{ConsensusError, SHUT_DOWN};

/// Maximum number of batches that wait for the state machine. Each can occupy a blocking thread.
const MAX_BATCHES: usize = 4;

/// A query that waits for its answer.
pub(crate) struct PendingQuery {
    /// `None` only waits until the state of this node is current.
    pub(crate) query: Option<Bytes>,
    /// Limits the length of the queue.
    pub(crate) _permit: OwnedSemaphorePermit,
    pub(crate) deadline: Instant,
    pub(crate) reply: oneshot::Sender<Result<Bytes, ConsensusError>>,
}

/// Answers the queries in `queue` until it is closed.
pub(crate) async fn answer_all(
    leader: LeaderClient,
    machine: Arc<SharedMachine>,
    mut queue: mpsc::UnboundedReceiver<PendingQuery>,
) {
    let mut batch = Vec::new();
    let mut answering = JoinSet::new();
    let counters = &leader.network.counters;
    let timeout = leader.request_timeout();
    while !batch.is_empty() || queue.recv_many(&mut batch, usize::MAX).await > 0 {
        let deadline = batch[0].deadline;
        match wait_until_current(&leader, &machine, deadline).await {
            Ok(()) => {
                let shared = Arc::clone(&machine);
                let batch = std::mem::take(&mut batch);
                let counters = Arc::clone(counters);
                let deadlines = Vec::from_iter(batch.iter().map(|query| query.deadline));
                answering.spawn_on(
                    async move {
                        let has_failed = shared.run_queries(|state| answer(state, batch)).await;
                        counters.queries.record(deadlines.into_iter(), timeout, has_failed);
                    },
                    machine.executor.handle(),
                );
            }
            Err(error) => {
                // After a timeout, later queries keep the rest of their time.
                let now = Instant::now();
                let failed: Vec<_> =
                    batch.extract_if(.., |query| now < deadline || query.deadline <= now).collect();
                counters.queries.record(failed.iter().map(|query| query.deadline), timeout, true);
                fail(failed.into_iter(), &error);
            }
        }
        if answering.len() >= MAX_BATCHES {
            answering.join_next().await;
        }
    }
}

/// Waits until this node has applied every command that was acknowledged before this call.
async fn wait_until_current(
    leader: &LeaderClient,
    machine: &SharedMachine,
    deadline: Instant,
) -> Result<(), ConsensusError> {
    let index = leader.read_position(deadline).await?;
    let mut applied = machine.applied();
    let waited = leader.request_timeout();
    let lags = |_| ConsensusError::NoQuorum {
        waited,
        last: format!("this node is behind: it has not yet applied Raft log entry {index}"),
    };
    let is_stalled = async {
        if machine.headroom.own() >= 0 {
            return false;
        }
        sleep(leader.network.patience()).await;
        leader.local().last_log_index() < Some(index)
    };
    tokio::select! {
        biased;
        reached = timeout_at(deadline, applied.wait_for(|applied| applied.index >= Some(index))) => reached.map(drop).map_err(lags),
        true = is_stalled => Err(ConsensusError::Unreadable(behind(leader.network.node_id))),
        () = leader.removal.wait_until_removed() => Err(ConsensusError::Removed { node: leader.network.node_id }),
        () = leader.local().wait_while(|| true) => Err(ConsensusError::stopped(SHUT_DOWN)),
    }
}

/// Returns whether the whole batch has failed.
fn answer(state: StateGuard<'_>, batch: Vec<PendingQuery>) -> bool {
    let queries = batch.iter().filter_map(|query| query.query.as_deref());
    let mut answers = match answer_queries(state, queries) {
        Ok(found) => found.answers.into_iter(),
        Err(error) => {
            fail(batch.into_iter(), &ConsensusError::stopped(error));
            return true;
        }
    };
    for PendingQuery { query, reply, .. } in batch {
        // An error means that the query was cancelled.
        let _ = reply.send(query.and_then(|_| answers.next()).unwrap_or(Ok(Bytes::new())));
    }
    false
}

fn fail(queries: impl Iterator<Item = PendingQuery>, error: &ConsensusError) {
    // An error means that the query was cancelled.
    queries.for_each(|query| drop(query.reply.send(Err(error.clone()))));
}
