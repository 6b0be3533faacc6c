//! Decides how much can be in transfer with one peer at a time.
//!
//! Results arrive only at the end of a transfer, and `--timeout` is for each transfer as if it had
//! the whole link. So the window holds what the link has carried in a few seconds so far.

use std::num::NonZeroU64;
use std::time::Duration;

use octopii_transfer::TransferPlan;
use tokio::time::Instant;

/// Time in which the content of the window should arrive.
const TARGET_DURATION: Duration = Duration::from_secs(5);

/// The first window. On a slow link, it only delays the first results.
const FIRST_BYTES: u64 = 8 << 20;
/// The same with a time limit: what a link of 1 Mbit/s carries in [`TARGET_DURATION`].
const CAUTIOUS_BYTES: u64 = 512 << 10;
const MIN_BYTES: u64 = 32 << 10;
const MAX_BYTES: u64 = 48 << 20;

/// Maximum size of one bundle, so that the receiver syncs one while the next arrives.
const MAX_BUNDLE: u64 = 16 << 20;

pub(super) struct Window {
    target: Duration,
    rate_limit: Option<NonZeroU64>,
    /// Limit for the bytes in transfer. A single transfer can exceed it.
    bytes: u64,
    /// Limit for the number of transfers, after an overload.
    transfers: usize,
    running: usize,
    running_bytes: u64,
    /// The bytes that have arrived, and the time in which anything was in transfer.
    arrived: u64,
    busy: Duration,
    measured: Instant,
    /// When the latest transfer would end at the rate limit. Each transfer has that limit itself.
    next_start: Instant,
}

/// When a further transfer can start.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Now,
    At(Instant),
    AfterAnother,
}

impl Window {
    pub(super) fn new(options: &TransferPlan) -> Self {
        let target = options.timeout().map_or(TARGET_DURATION, |it| TARGET_DURATION.min(it / 4));
        let mut window = Self {
            target,
            rate_limit: options.rate_limit(),
            bytes: 0,
            transfers: usize::MAX,
            running: 0,
            running_bytes: 0,
            arrived: 0,
            busy: Duration::ZERO,
            measured: Instant::now(),
            next_start: Instant::now(),
        };
        let first = if options.timeout().is_some() { CAUTIOUS_BYTES } else { FIRST_BYTES };
        window.resize(first, TARGET_DURATION);
        window
    }

    /// `at_once` is the number of transfers that the peer takes.
    pub(super) fn admit(&self, size: u64, at_once: usize) -> Admission {
        let has_room = self.running_bytes + size <= self.bytes;
        if self.running == 0 {
            Admission::Now
        } else if !has_room || self.running >= at_once.min(self.transfers) {
            Admission::AfterAnother
        } else if Instant::now() < self.next_start {
            Admission::At(self.next_start)
        } else {
            Admission::Now
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.running_bytes >= self.bytes
    }

    pub(super) fn bundle_size(&self) -> u64 {
        self.bytes.min(MAX_BUNDLE)
    }

    pub(super) fn start(&mut self, size: u64) {
        self.measure();
        if let Some(rate) = self.rate_limit {
            // A timer is late by a millisecond, which must not slow small items down.
            let start = if self.running == 0 { Instant::now() } else { self.next_start };
            let earliest = Instant::now() - Duration::from_millis(10);
            let at_limit = Duration::from_secs_f64(size as f64 / rate.get() as f64);
            self.next_start = start.max(earliest) + at_limit;
        }
        self.running += 1;
        self.running_bytes += size;
    }

    pub(super) fn end(&mut self, size: u64) {
        self.measure();
        self.running -= 1;
        self.running_bytes -= size;
        self.arrived += size;
        // The time of a few small items shows the round trip, and not the rate.
        if self.arrived >= self.bytes / 2 || self.busy >= self.target {
            let (arrived, busy) =
                (std::mem::take(&mut self.arrived), std::mem::take(&mut self.busy));
            self.resize(arrived, busy);
        }
    }

    /// Halves the window after an overload.
    pub(super) fn shrink(&mut self, at_once: usize) {
        self.transfers = (self.transfers.min(at_once) / 2).max(1);
        self.bytes = (self.bytes / 2).max(MIN_BYTES);
    }

    fn measure(&mut self) {
        if self.running > 0 {
            self.busy += self.measured.elapsed();
        }
        self.measured = Instant::now();
    }

    /// Adapts the window to a link that carries these `bytes` in this `time`.
    fn resize(&mut self, bytes: u64, time: Duration) {
        let rate = bytes as f64 / time.as_secs_f64();
        let rate = self.rate_limit.map_or(rate, |limit| rate.min(limit.get() as f64));
        self.bytes = ((rate * self.target.as_secs_f64()) as u64).clamp(MIN_BYTES, MAX_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    async fn size_after(options: &TransferPlan, bytes: u64, millis: u64) -> u64 {
        let mut window = Window::new(options);
        window.start(bytes);
        advance(Duration::from_millis(millis)).await;
        window.end(bytes);
        window.bytes
    }

    #[tokio::test(start_paused = true)]
    async fn window_holds_about_five_seconds_on_any_link() {
        let mut options = TransferPlan::push();
        assert_eq!(size_after(&options, 1_000_000, 8_000).await, 625_000);
        assert_eq!(size_after(&options, FIRST_BYTES, 20).await, MAX_BYTES);
        assert_eq!(size_after(&options, 100, 200).await, FIRST_BYTES);
        assert_eq!(size_after(&options, 100, 9_000).await, MIN_BYTES);

        options.set_timeout(Some(Duration::from_secs(4)));
        assert_eq!(size_after(&options, 1_000_000, 8_000).await, 125_000);
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_together_keep_the_rate_limit() {
        let mut options = TransferPlan::push();
        let mut window = Window::new(options.set_rate_limit(NonZeroU64::new(100_000)));
        let begun = Instant::now();
        for _ in 0..11 {
            if let Admission::At(time) = window.admit(10_000, 99) {
                tokio::time::sleep_until(time).await;
            }
            window.start(10_000);
        }
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn one_transfer_always_fits() {
        let mut window = Window::new(&TransferPlan::push());
        (0..9).for_each(|_| window.shrink(16));
        assert_eq!(window.admit(u32::MAX.into(), 16), Admission::Now);
        window.start(1);
        assert_eq!(window.admit(1, 16), Admission::AfterAnother);
    }
}
