//! Finds out whether the sender's uplink is full.
//!
//! A chain is equally slow behind a slow sender and behind a slow first receiver. But the queue of
//! a full uplink delays the packets to all receivers, also to those that the sender does not
//! supply. The sender therefore times a status query to these.
//!
//! A link without a shared queue seems to have room. That costs one failed trial of the plan,
//! which the next files remember.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_transport::PeerStats;
use tokio::time::{Instant, sleep};

use crate::TransferId;
use crate::fanout::context::DistributionContext;
use crate::sender::session::status_query::status;
use crate::shared::SharedServiceState;

/// Pause between two samples.
const PERIOD: Duration = Duration::from_millis(400);

/// Number of consecutive samples that must show room. A full queue drains now and then.
const SAMPLES: u32 = 3;

/// Maximum number of receivers that a sample asks. Each can have a queue of its own.
const ASKED: usize = 4;

/// Maximum wait for their answers.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// A shorter delay does not show a queue.
const NOISE: Duration = Duration::from_millis(2);

/// Keeps the plan informed of the uplink, until the future is dropped.
pub(super) async fn watch(
    shared: &SharedServiceState,
    context: &DistributionContext,
    rate_limit: Option<NonZeroU64>,
) -> Infallible {
    let mut samples_with_room = 0;
    loop {
        sleep(PERIOD).await;
        let mut addresses = context.peers.iter().map(|peer| &peer.addr);
        if !context.plan().has_failed_no_guess() {
            addresses.clone().for_each(|addr| shared.behind_full_uplink.insert(addr, ()));
        }

        let is_known_as_full = addresses.all(|addr| shared.behind_full_uplink.get(addr).is_some());
        if !is_known_as_full && has_room(shared, context, rate_limit).await {
            samples_with_room = SAMPLES.min(samples_with_room + 1);
        } else {
            samples_with_room = 0;
        }
        context.plan().set_spare_uplink(samples_with_room == SAMPLES);
    }
}

/// Returns whether a relayed receiver is reached without the delay that the content has.
async fn has_room(
    shared: &SharedServiceState,
    context: &DistributionContext,
    rate_limit: Option<NonZeroU64>,
) -> bool {
    let witnesses = context.plan().uplink_witnesses(context.now());
    if witnesses.is_empty() {
        return false;
    }

    let connections = shared.endpoint.connections();
    let stats_of =
        |i: usize| connections.iter().find(|it| Some(it.remote) == context.peers[i].addr.ip());
    let heads: Vec<_> = context.plan().heads().filter_map(stats_of).collect();
    // A rate limit is a full uplink without a queue.
    let rate: u64 = heads.iter().map(|stats| stats.send_rate).sum();
    if rate_limit.is_some_and(|limit| rate >= limit.get() / 2) {
        return false;
    }

    let queue_of = |stats: &&PeerStats| stats.rtt.saturating_sub(stats.min_rtt);
    let Some(queue) = heads.iter().map(queue_of).min() else { return false };
    let longest_delay = NOISE.max(queue / 2);

    let mut answers = FuturesUnordered::new();
    for stats in witnesses.into_iter().filter_map(stats_of).take(ASKED) {
        answers.push(answers_within(shared, stats.remote, stats.min_rtt + longest_delay));
    }
    while let Some(is_in_time) = answers.next().await {
        if is_in_time {
            return true;
        }
    }
    false
}

async fn answers_within(shared: &SharedServiceState, addr: SocketAddr, limit: Duration) -> bool {
    let asked = Instant::now();
    match status(shared, (addr, None), TransferId::random(), ANSWER_WAIT).await {
        Ok(_) => asked.elapsed() <= limit,
        Err(error) => {
            tracing::debug!(peer = %addr, "cannot measure the round trip: {error}");
            false
        }
    }
}
