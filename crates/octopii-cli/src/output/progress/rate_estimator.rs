//! The recent rate of a counter. The unchanged files of a directory pass in a moment, and must soon
//! be forgotten.

use std::time::{Duration, Instant};

/// The rate covers between one and two such periods, or more if the counter advances less often.
const PERIOD: Duration = Duration::from_secs(2);

pub(super) struct RateEstimator {
    older: CounterSample,
    newer: CounterSample,
}

#[derive(Clone, Copy)]
struct CounterSample {
    at: Instant,
    count: u64,
}

impl RateEstimator {
    pub(super) fn starting_at(count: u64) -> Self {
        let now = CounterSample { at: Instant::now(), count };
        Self { older: now, newer: now }
    }

    /// Returns the increase per second, given the current `count`.
    pub(super) fn rate(&mut self, count: u64) -> f64 {
        // A new attempt counts from the beginning.
        if count < self.newer.count {
            *self = Self::starting_at(count);
        }
        if count > self.newer.count && self.newer.at.elapsed() >= PERIOD {
            self.older = self.newer;
            self.newer = CounterSample { at: Instant::now(), count };
        }
        (count - self.older.count) as f64 / self.older.at.elapsed().as_secs_f64().max(0.001)
    }
}
