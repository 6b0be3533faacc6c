//! Limits requests to a peer that has no capacity for more.
//!
//! A full peer refuses new requests. They wait in the sender's `RequestQueue`, so the peer's memory
//! stays bounded.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::Executor;

/// Requests of one stream kind on one connection.
///
/// A request is sent at once unless others wait. If the peer has no capacity, it refuses the
/// request, and the sender waits here.
///
/// Each completed request wakes one waiting sender. The peer can also regain capacity when a
/// request of another node ends. Waiting senders therefore also retry after a random pause.
/// Together they retry about 100 times per second, and each of them at least every 10 seconds.
#[derive(Debug, Default)]
pub struct RequestQueue {
    in_flight: AtomicUsize,
    waiting: AtomicUsize,
    ended: Notify,
}

/// Maximum number of waiting requests per queue.
const MAX_WAITING: usize = 1 << 16;
/// Mean pause before a retry, multiplied by the number of waiting requests. [`MIN_PAUSE`] and
/// [`MAX_PAUSE`] limit the result.
const PAUSE_PER_REQUEST: Duration = Duration::from_millis(10);
const MIN_PAUSE: Duration = Duration::from_millis(25);
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A request in flight. Dropping it wakes one waiting sender.
#[derive(Debug)]
pub struct InFlight<'a> {
    queue: &'a RequestQueue,
    refused: bool,
}

impl RequestQueue {
    /// Returns whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) == 0
    }

    /// Returns the number of requests in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// Counts a request as in flight until the returned guard is dropped.
    pub fn start(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight { queue: self, refused: false }
    }

    /// Waits before another attempt to send a refused request. Returns false at once if too many
    /// requests wait. Cancel-safe.
    pub async fn wait(&self, executor: &Executor) -> bool {
        let before = self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = WaitingGuard(self);
        if before >= MAX_WAITING {
            return false;
        }
        let mean = PAUSE_PER_REQUEST.saturating_mul(before as u32 + 1).clamp(MIN_PAUSE, MAX_PAUSE);
        // The distribution starts at zero, so that the first of many senders retries soon.
        let pause = mean.mul_f64(rand::random_range(0.0..2.0));
        // Retry in both cases: after the pause, and after the end of another request.
        let _ = executor.timeout(pause, self.ended.notified()).await;
        true
    }
}

struct WaitingGuard<'a>(&'a RequestQueue);

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl InFlight<'_> {
    /// Ends a request that the peer has refused. Wakes no other sender, because the peer still has
    /// no capacity.
    pub fn refused(mut self) {
        self.refused = true;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.queue.in_flight.fetch_sub(1, Ordering::Relaxed);
        if !self.refused && !self.queue.is_empty() {
            self.queue.ended.notify_one();
        }
    }
}
