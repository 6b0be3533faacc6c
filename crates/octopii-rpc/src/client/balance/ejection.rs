//! Keeps calls away from a server that answers its probes, but lets a method hang.
//!
//! Each trial of such a server costs a caller its whole deadline. So the pause before the next trial
//! is a multiple of the time that the last caller has lost, and doubles with each failed trial.

use std::time::Duration;

use tokio::time::Instant;

const FIRST_FACTOR: u32 = 4;
const MAX_FACTOR: u32 = 64;
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The time for which a server gets calls of one method only if no other server can take them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ejection {
    /// End of the latest call that has waited in vain.
    since: Instant,
    waited: Duration,
    factor: u32,
}

impl Ejection {
    /// Ejects a server for a call that has waited in vain from `begun` until `now`.
    pub(super) fn new(begun: Instant, now: Instant) -> Self {
        Self { since: now, waited: now - begun, factor: FIRST_FACTOR }
    }

    /// Records another such call. Calls that hang at the same time are one failure.
    pub(super) fn extend(&mut self, begun: Instant, now: Instant) {
        if begun >= self.since {
            self.factor = MAX_FACTOR.min(2 * self.factor);
        }
        self.waited = self.waited.max(now - begun);
        self.since = now;
    }

    /// Returns whether the server is still ejected. `latest_call` is the latest start or end of a
    /// call, so that a trial has the server to itself.
    pub(super) fn lasts(&self, latest_call: Instant, now: Instant) -> bool {
        now - latest_call < MAX_PAUSE.min(self.waited.saturating_mul(self.factor))
    }
}
