//! The times at which the timers of the state machine expire. Only the leader has them, in memory.
//!
//! Each term has its own schedule, which counts a delay from the time at which it first sees the
//! timer. The leader can therefore restart a timer without a log entry: every later leader starts
//! it later still.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::NodeId;
use openraft::storage::RaftLogReader;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::apply::space::commands;
use crate::apply::state::SharedMachine;
use crate::consensus::request::leader_operations::AttemptResult;
use crate::consensus::request::read_index::ReadIndex;
use crate::error::ConsensusError;
use crate::log::store::LogStore;
use crate::protocol::wire::WireVote;
use crate::store::state::{StateView, Timer};

/// Maximum number of commands that expire together.
const BATCH: usize = 256;

/// Time for which a renewal waits until the committed entries are applied.
const PATIENCE: Duration = Duration::from_millis(10);

/// The schedule of the latest term in which this node was the leader.
pub(crate) struct LeaderTimers {
    read_index: Arc<ReadIndex>,
    machine: Arc<SharedMachine>,
    log: LogStore,
    latest: Mutex<TimerSchedule>,
}

impl LeaderTimers {
    pub(crate) fn new(
        read_index: Arc<ReadIndex>,
        machine: Arc<SharedMachine>,
        log: LogStore,
    ) -> Self {
        Self { read_index, machine, log, latest: Mutex::default() }
    }

    /// Returns a new schedule. The commands of the previous one must be applied, or belong to an
    /// earlier term.
    pub(crate) fn begin(&self) -> TimerSchedule {
        let schedule = TimerSchedule::default();
        *self.latest.lock() = schedule.clone();
        schedule
    }

    /// Starts the delays of these timers again, for node `from` with this `vote`. Returns false for
    /// each timer that is cancelled or has expired, or that a committed entry is about to end.
    pub(crate) async fn restart(
        &self,
        from: NodeId,
        vote: Option<WireVote>,
        revisions: Vec<u64>,
    ) -> AttemptResult<Vec<bool>> {
        // A schedule that begins after this line counts from a later time.
        let schedule = self.latest.lock().clone();
        let index = match self.read_index.find(from, vote).await {
            AttemptResult::Done(index) => index,
            failed => return failed.map(|_| Vec::new()),
        };
        // Waiting is usually cheaper than a look at the entries.
        drop(
            timeout(
                PATIENCE,
                self.machine.applied().wait_for(|applied| applied.index >= Some(index)),
            )
            .await,
        );
        let restarting = async {
            self.machine.check_trusted()?;
            let spared = self.spared(revisions.iter().copied().collect(), index).await?;
            let restart_all = move |state: &StateView| {
                let restart = |timer| {
                    Ok(spared.contains(&timer)
                        && state.has_timer(timer)?
                        && schedule.restart(timer))
                };
                revisions.into_iter().map(restart).collect()
            };
            self.machine.read_for_renewal(restart_all).await
        };
        restarting
            .await
            .map_or_else(|error| AttemptResult::Failed(error.to_string()), AttemptResult::Done)
    }

    /// Returns the timers that no unapplied entry up to `index` can end. A follower may have
    /// applied such a revocation, or an expiry of an earlier term, and may have shown its effect to
    /// clients.
    async fn spared(
        &self,
        mut timers: BTreeSet<u64>,
        index: u64,
    ) -> Result<BTreeSet<u64>, ConsensusError> {
        let mut next = self.machine.applied().borrow().index.map_or(0, |applied| applied + 1);
        while next <= index && !timers.is_empty() {
            let entries = self.log.clone().limited_get_log_entries(next, index + 1).await;
            let entries = entries.map_err(|error| ConsensusError::Unreadable(error.to_string()))?;
            let (Some(last), Some(machine)) = (entries.last(), self.machine.disk_machine.clone())
            else {
                return Ok(BTreeSet::new());
            };
            next = last.log_id.index + 1;
            let checking = self.machine.read_for_renewal(move |state| {
                // For a timer that is newer than `state`, the commands would name its predecessor.
                timers.retain(|timer| *timer <= state.revision());
                for command in entries.iter().flat_map(commands) {
                    machine.drop_ended_timers(state, &command.payload, &mut timers)?;
                }
                Ok(timers)
            });
            timers = checking.await?;
        }
        Ok(timers)
    }
}

/// The timers that the leader has seen in one term. Some of them have been cancelled since. Clones
/// share them.
#[derive(Clone, Default)]
pub(crate) struct TimerSchedule(Arc<Mutex<RunningTimers>>);

#[derive(Default)]
struct RunningTimers {
    /// Timers by their revision, with their end.
    timers: BTreeMap<u64, (Instant, Timer)>,
    ends: BTreeSet<(Instant, u64)>,
    /// First revision that was not searched for timers.
    unseen: u64,
    /// Number of timers after the cancelled ones were last removed.
    live: usize,
}

/// Result of [`TimerSchedule::advance`].
pub(crate) struct ExpiredTimers {
    /// Commands of the expired timers. These timers cannot be restarted any more.
    pub(crate) expired: Vec<Bytes>,
    pub(crate) next_end: Option<Instant>,
    pub(crate) unseen: u64,
}

impl TimerSchedule {
    /// Adds the new timers, and removes the expired ones.
    pub(crate) fn advance(&self, state: &StateView) -> io::Result<ExpiredTimers> {
        let RunningTimers { timers, ends, unseen, live } = &mut *self.0.lock();
        let now = Instant::now();
        for timer in state.timers(*unseen) {
            let timer = timer?;
            let end = now + timer.delay;
            ends.insert((end, timer.revision));
            timers.insert(timer.revision, (end, timer));
        }
        *unseen = state.revision() + 1;
        if timers.len() > 2 * *live + BATCH {
            // An unreadable timer stays, and reports its error when it expires.
            timers.retain(|revision, _| state.has_timer(*revision).unwrap_or(true));
            ends.retain(|(_, revision)| timers.contains_key(revision));
            *live = timers.len();
        }
        let mut expired = Vec::new();
        while expired.len() < BATCH
            && let Some(&(_, revision)) = ends.first().filter(|(end, _)| *end <= now)
        {
            ends.pop_first();
            let command = timers.remove(&revision).map(|(_, timer)| timer.command);
            if state.has_timer(revision)? {
                expired.extend(command);
            }
        }
        Ok(ExpiredTimers { expired, next_end: ends.first().map(|(end, _)| *end), unseen: *unseen })
    }

    /// Frees the memory of the timers. They count as expired. Blocks.
    pub(crate) fn clear(&self) {
        let mut running = self.0.lock();
        running.timers = BTreeMap::new();
        running.ends = BTreeSet::new();
    }

    /// Returns whether the timer now lasts for its whole delay.
    fn restart(&self, revision: u64) -> bool {
        let RunningTimers { timers, ends, unseen, .. } = &mut *self.0.lock();
        let Some((end, timer)) = timers.get_mut(&revision) else {
            // A new timer has not started yet.
            return revision >= *unseen;
        };
        ends.remove(&(*end, revision));
        *end = Instant::now() + timer.delay;
        ends.insert((*end, revision));
        true
    }
}
