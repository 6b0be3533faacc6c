//! Counts the writes that wait in the queue of bulk data, and so decides how short it must be.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Writes count if there are this many in a period. Heartbeats do, at intervals of 150 ms, but not
/// the reports of a fetch, at 200 ms.
const BUSY_WRITES: u32 = 6;
const BUSY_PERIOD: Duration = Duration::from_secs(1);

/// What runs beside the bulk data of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LatencyDemand {
    #[default]
    None,
    /// Heartbeats, messages or streams. They can wait for milliseconds.
    Moderate,
    /// Small calls of the application, for which the queue would be most of their time.
    SmallCalls,
}

/// The writes beside bulk data in the current period.
#[derive(Debug, Default)]
pub(crate) struct WriteCounts {
    all: AtomicU32,
    small_calls: AtomicU32,
}

impl WriteCounts {
    pub(crate) fn count(&self, is_small_call: bool) {
        self.all.fetch_add(1, Relaxed);
        if is_small_call {
            self.small_calls.fetch_add(1, Relaxed);
        }
    }

    /// Returns a number that changes with each write of small calls.
    pub(super) fn small_calls(&self) -> u32 {
        self.small_calls.load(Relaxed)
    }

    fn demand(&self) -> LatencyDemand {
        if self.small_calls() >= BUSY_WRITES {
            LatencyDemand::SmallCalls
        } else if self.all.load(Relaxed) >= BUSY_WRITES {
            LatencyDemand::Moderate
        } else {
            LatencyDemand::None
        }
    }
}

/// Keeps a demand until the end of the next period.
#[derive(Debug, Clone, Copy)]
pub(super) struct DemandMeter {
    counted_since: Instant,
    previous: LatencyDemand,
    pub(super) current: LatencyDemand,
}

impl DemandMeter {
    pub(super) fn new(now: Instant) -> Self {
        Self { counted_since: now, previous: LatencyDemand::None, current: LatencyDemand::None }
    }

    pub(super) fn update(&mut self, now: Instant, writes: &WriteCounts) {
        if now >= self.counted_since + BUSY_PERIOD {
            self.counted_since = now;
            self.previous = writes.demand();
            writes.all.store(0, Relaxed);
            writes.small_calls.store(0, Relaxed);
        }
        self.current = self.previous.max(writes.demand());
    }
}
