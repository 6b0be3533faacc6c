//! Proposes the commands of expired timers, such as the end of a lease.
//!
//! Only the leader reads a clock. A timer never expires early, and a new leader starts all delays
//! again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::internal::WorkClass;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{sleep, timeout_at};

use crate::consensus::request::leader_client::LeaderClient;
use crate::consensus::request::leader_operations::AttemptResult;
use crate::consensus::request::schedule::{ExpiredTimers, TimerSchedule};
use crate::error::ConsensusError;
use crate::protocol::proposal::{Command, EntryContent, Proposer};
use crate::protocol::types::LeaderId;

/// Minimum time between two searches for new timers.
const PAUSE: Duration = Duration::from_millis(20);

/// Runs until consensus stops.
pub(crate) async fn run(leader: LeaderClient, proposer: Arc<Proposer>) {
    let mut metrics = leader.local().role_changes();
    while let Ok(elected) = metrics.wait_until(|metrics| metrics.state.is_leader()).await {
        let term = elected.vote.leader_id;
        let schedule = leader.timers.begin();
        tokio::select! {
            biased;
            _ = metrics.wait_until(|metrics| !metrics.state.is_leader() || metrics.vote.leader_id != term) => {}
            Err(error) = lead(&leader, term, &schedule, &proposer) => tracing::debug!("the leader \
                has paused its timers, such as lease expiry, and will retry: {error}"),
        }
        // A search for timers can still hold the lock of the schedule.
        leader.network.machine.executor.blocking(move || schedule.clear()).await;
        sleep(leader.network.config.election_timeout_max).await;
    }
}

async fn lead(
    leader: &LeaderClient,
    term: LeaderId,
    schedule: &TimerSchedule,
    proposer: &Arc<Proposer>,
) -> Result<Infallible, ConsensusError> {
    let machine = &leader.network.machine;
    let mut applied = machine.applied();
    loop {
        let schedule = schedule.clone();
        let ExpiredTimers { expired, next_end, unseen } =
            machine.read(WorkClass::Cluster, move |state| schedule.advance(state)).await?;
        if !expired.is_empty() {
            let open: Vec<_> = expired.iter().map(|_| proposer.open()).collect();
            let commands =
                open.iter().zip(expired).map(|(open, payload)| Command::new(open.id(), payload));
            let commands = EntryContent::Batch(commands.collect());
            // No later leader may write these commands, because it may have restarted their timers.
            // For the same reason, this term must not begin another schedule before they are
            // applied.
            while !matches!(
                leader.operations.write_in_term(term, commands.clone()).await,
                AttemptResult::Done(())
            ) {
                sleep(PAUSE).await;
            }
            continue;
        }
        sleep(PAUSE).await;
        let has_new = applied.wait_for(|applied| applied.latest_timer >= unseen);
        // The wait cannot fail, because the machine owns the sender.
        match next_end {
            Some(end) => drop(timeout_at(end, has_new).await),
            None => drop(has_new.await),
        }
    }
}
