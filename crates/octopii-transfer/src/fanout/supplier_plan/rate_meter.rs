//! Measures the recent rate of a receiver.

use std::collections::VecDeque;
use std::time::Duration;

/// A useful rate covers at least this time, and at least [`WINDOW_BLOCKS`]. Receivers report whole
/// blocks, and one block can take many seconds.
pub(super) const WINDOW: Duration = Duration::from_secs(2);
pub(super) const WINDOW_BLOCKS: u64 = 4;

/// A rate covers up to this many windows, because congestion makes single ones differ widely.
const KEPT_WINDOWS: u32 = 4;

/// Minimum time of a measurement. Reports can be a fifth of a second old.
const MIN_TIME: Duration = Duration::from_millis(900);

/// The verified bytes of a receiver at one time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RateSample {
    pub(super) at: Duration,
    pub(super) verified: u64,
}

/// The recent samples, oldest first.
#[derive(Debug, Default)]
pub(super) struct RateMeter {
    samples: VecDeque<RateSample>,
    block_size: u64,
}

impl RateMeter {
    pub(super) fn new(start: RateSample, block_size: u64) -> Self {
        Self { samples: VecDeque::from([start]), block_size }
    }

    pub(super) fn record(&mut self, new: RateSample) {
        if self.samples.back().is_some_and(|last| new.verified >= last.verified + self.block_size) {
            self.samples.push_back(new);
        }
        while let Some(second) = self.samples.get(1)
            && second.at + WINDOW * KEPT_WINDOWS <= new.at
            && second.verified + u64::from(KEPT_WINDOWS) * WINDOW_BLOCKS * self.block_size
                <= new.verified
        {
            self.samples.pop_front();
        }
    }

    /// Returns bytes per second, or `None` if the measurement has only just begun. On average, half
    /// a block has arrived but is not verified, so the rate is never zero.
    pub(super) fn rate(&self, now: Duration) -> Option<f64> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let time = now.saturating_sub(first.at);
        let pause = now.saturating_sub(last.at);
        let bytes = last.verified - first.verified + self.block_size / 2;
        let mut rate = bytes as f64 / time.as_secs_f64();
        // A receiver that has stopped must not keep its earlier rate for long.
        if pause > WINDOW && pause.as_secs_f64() * rate > (WINDOW_BLOCKS * self.block_size) as f64 {
            rate = self.block_size as f64 / pause.as_secs_f64();
        }
        (time >= MIN_TIME).then_some(rate)
    }
}
