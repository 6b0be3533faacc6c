//! Proposes the commands of expired timers, such as the end of a lease.
//!
//! Only the leader reads a clock. It counts a delay from the time at which it first sees the timer. A timer
//! therefore never expires early, and a new leader starts all delays again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout_at};

use crate::consensus::request::leader_client::{LeaderClient, LeaderRequest};
use crate::error::ConsensusError;
use crate::protocol::proposal::{Command, Proposer};
use crate::store::state::StateView;

/// Minimum time between two searches for new timers.
const PAUSE: Duration = Duration::from_millis(20);

/// Maximum number of commands in one entry.
const BATCH: usize = 256;

/// Runs until consensus stops.
pub(crate) async fn run(leader: LeaderClient, proposer: Arc<Proposer>) {
    let raft = &leader.operations.local.raft;
    let mut metrics = raft.server_metrics();
    while metrics.wait_until(|metrics| metrics.state.is_leader()).await.is_ok() {
        tokio::select! {
            biased;
            _ = metrics.wait_until(|metrics| !metrics.state.is_leader()) => {}
            Err(error) = lead(&leader, &proposer) => tracing::debug!("timers are interrupted: {error}"),
        }
        sleep(leader.network.config.election_timeout_max).await;
    }
}

async fn lead(leader: &LeaderClient, proposer: &Arc<Proposer>) -> Result<Infallible, ConsensusError> {
    let (machine, mut schedule) = (&leader.network.machine, Schedule::default());
    let mut applied = machine.applied();
    loop {
        let expired;
        (expired, schedule) = machine.read(move |state| Ok((schedule.advance(state)?, schedule))).await?;
        if !expired.is_empty() {
            let open: Vec<_> = expired.iter().map(|_| proposer.open()).collect();
            let commands = open.iter().zip(expired).map(|(open, payload)| Command::new(open.id(), payload));
            let request = LeaderRequest::Propose(commands.collect());
            leader.ask(&request, Instant::now() + leader.network.config.request_timeout).await?;
            continue;
        }
        sleep(PAUSE).await;
        let has_new = applied.wait_for(|applied| applied.latest_timer >= schedule.unseen);
        // The wait cannot fail, because the machine owns the sender.
        match schedule.timers.first_key_value() {
            Some(((next, _), _)) => drop(timeout_at(*next, has_new).await),
            None => drop(has_new.await),
        }
    }
}

/// The timers that this leader has seen. Some of them have been cancelled since.
#[derive(Default)]
struct Schedule {
    /// Commands by their time and the revision of their timer.
    timers: BTreeMap<(Instant, u64), Bytes>,
    /// First revision that was not searched for timers.
    unseen: u64,
    /// Number of timers after the cancelled ones were last removed.
    live: usize,
}

impl Schedule {
    /// Adds the new timers. Removes the expired ones and returns their commands.
    fn advance(&mut self, state: &StateView) -> io::Result<Vec<Bytes>> {
        let now = Instant::now();
        for timer in state.timers(self.unseen) {
            let timer = timer?;
            self.timers.insert((now + timer.delay, timer.revision), timer.command);
        }
        self.unseen = state.revision() + 1;
        if self.timers.len() > 2 * self.live + BATCH {
            // An unreadable timer stays, and reports its error when it expires.
            self.timers.retain(|(_, revision), _| state.has_timer(*revision).unwrap_or(true));
            self.live = self.timers.len();
        }
        let mut expired = Vec::new();
        while expired.len() < BATCH
            && let Some(first) = self.timers.first_entry().filter(|first| first.key().0 <= now)
        {
            let ((_, revision), command) = first.remove_entry();
            expired.extend(state.has_timer(revision)?.then_some(command));
        }
        Ok(expired)
    }
}
