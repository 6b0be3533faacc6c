//! Detects other flows at the bottleneck of the path, and longer routes.
//!
//! A flow that keeps its own queue short loses against TCP, which fills the queue. When round trips
//! are long and its rate falls, this flow therefore tests the path:
//!
//! 1. It sends a little less than the path carries. If the queue disappears, or the rate holds, the
//!    queue was its own.
//! 2. Otherwise, it nearly pauses for one round trip, and measures it without its own packets.
//!
//! Beside TCP, a transfer competes. With a short queue, it would get a sixth of the link.
//!
//! A queue in the other direction looks the same. If both ends send bulk data, they can therefore
//! compete with each other, and lose their short queues.
//!
//! A flow that discovers other flows repeats its slow start, to regain what it has yielded. From
//! then on, only losses decide its share. It cannot aim for a certain share, because it does not
//! know how many flows there are.

use std::time::Duration;

use super::round::RoundStats;

/// A round trip shows a queue if it exceeds the base by this factor, and by [`JITTER`]. The
/// factor covers long paths, whose delay varies more.
const QUEUED: f64 = 1.05;

/// Delay that busy machines add without a queue. A radio link can add more.
const JITTER: Duration = Duration::from_millis(5);

/// A rate below this share of the recent maximum has fallen. A test costs throughput, so a rate
/// that only varies with the end of a round must not start one.
const FALLEN: f64 = 0.9;

/// The limit of this flow does not explain a round trip above this multiple of the base. The route
/// may have changed while the connection was idle.
const FAR: u32 = 3;

/// Share of the path's content that is in flight during the first step. Just below 1, it
/// drains the queue of this flow, and keeps the link nearly full.
const DRAINING_GAIN: f64 = 0.9;

/// The rate holds if it keeps this share. A slow link has a queue even with the smallest window.
const HOLDS: f64 = 0.8;

/// If the base falls below this share, it has included the queue of other flows. CUBIC shrinks its
/// queue to 0.7 after a loss.
const SHRUNK: f64 = 0.85;

/// Round trips from one test to the next. A test slows this flow for three of them, so it costs
/// less than a tenth of the throughput.
const INTERVAL: u32 = 32;

/// Tests in a row that must find no queue before the other flows count as gone. Their queue shrinks
/// after each loss.
const TESTS_TO_LEAVE: u8 = 3;

/// Round-trip time of the path without the queue of this flow, and whether other flows use the
/// path.
#[derive(Debug, Clone, Copy)]
pub(super) struct CrossTraffic {
    /// Shortest round trip since the start of the latest pause.
    base: Duration,
    /// The base after the first round or the latest pause, or when it last shrank.
    known_base: Duration,
    /// Shortest round trip during the latest pause.
    paused: Duration,
    /// Number of tests until the other flows count as gone.
    present_for: u8,
    step: Option<CrossTrafficStep>,
    /// Round trips until the step ends, or until the next test can begin.
    rounds_left: u32,
}

/// A step of a test.
#[derive(Debug, Clone, Copy)]
enum CrossTrafficStep {
    /// Contains the last round before the test.
    Drain(RoundStats),
    Pause,
}

impl CrossTraffic {
    pub(super) fn new() -> Self {
        Self {
            base: Duration::MAX,
            known_base: Duration::MAX,
            paused: Duration::ZERO,
            present_for: 0,
            step: None,
            rounds_left: 0,
        }
    }

    /// Records a round, and returns whether it reveals other flows while none were known. A test
    /// needs the recent `max_rate` of the path, in bytes per second.
    pub(super) fn record(&mut self, round: &RoundStats, max_rate: Option<f64>) -> bool {
        let is_first = self.base == Duration::MAX;
        self.base = self.base.min(round.shortest_rtt);

        // A flow that starts behind a full queue loses packets at once, which ends its slow start.
        let base_with_noise = self.base + JITTER.max(round.noise);
        let has_shrunk = !is_first && base_with_noise < self.known_base.mul_f64(SHRUNK);
        if is_first || has_shrunk {
            self.known_base = self.base;
        }

        let was_alone = self.present_for == 0;
        self.continue_test(round, max_rate);
        was_alone && (has_shrunk || self.present_for > 0)
    }

    fn continue_test(&mut self, round: &RoundStats, max_rate: Option<f64>) {
        self.rounds_left = self.rounds_left.saturating_sub(1);
        if self.rounds_left > 0 {
            return;
        }

        let has_queue =
            round.shortest_rtt > self.base.mul_f64(QUEUED) + JITTER.max(round.noise / 2);
        match self.step {
            None => {
                let Some(max_rate) = max_rate else { return };
                let is_far = round.shortest_rtt > FAR * self.base;
                let is_losing = has_queue && (is_far || round.rate() < FALLEN * max_rate);
                if !round.is_app_limited && (is_losing || self.present_for > 0) {
                    self.step = Some(CrossTrafficStep::Drain(*round));
                    // The first round acknowledges the packets from before.
                    self.rounds_left = 2;
                }
            }
            Some(CrossTrafficStep::Drain(before)) => {
                let expected = before.rate() * round.shortest_rtt.as_secs_f64();
                if has_queue && (round.delivered as f64) < HOLDS * expected {
                    self.step = Some(CrossTrafficStep::Pause);
                } else {
                    self.end_test(self.present_for.saturating_sub(1));
                }
            }
            Some(CrossTrafficStep::Pause) => {
                self.base = round.shortest_rtt;
                self.known_base = round.shortest_rtt;
                self.paused = round.shortest_rtt;
                self.end_test(TESTS_TO_LEAVE);
            }
        }
    }

    /// Returns the round-trip time without the queue of this flow. Call it after the first round.
    pub(super) fn base_rtt(&self) -> Duration {
        self.base
    }

    /// Returns the maximum number of bytes in flight while a test runs.
    pub(super) fn test_limit(&self) -> Option<u64> {
        match self.step? {
            CrossTrafficStep::Drain(before) => {
                Some((DRAINING_GAIN * before.rate() * self.base.as_secs_f64()) as u64)
            }
            CrossTrafficStep::Pause => Some(0),
        }
    }

    /// Returns the round-trip time with the queue of other flows, if there are any.
    pub(super) fn shared_rtt(&self) -> Option<Duration> {
        (self.present_for > 0).then_some(self.paused)
    }

    fn end_test(&mut self, present_for: u8) {
        self.step = None;
        self.present_for = present_for;
        self.rounds_left = INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(millis: u64, delivered: u64) -> RoundStats {
        let rtt = Duration::from_millis(millis);
        RoundStats {
            duration: rtt,
            delivered,
            lost: 0,
            shortest_rtt: rtt,
            noise: Duration::ZERO,
            is_app_limited: false,
        }
    }

    #[test]
    fn queue_that_shrinks_after_the_start_was_that_of_other_flows() {
        let mut traffic = CrossTraffic::new();
        let is_revealed =
            [300, 320, 280, 220, 210].map(|ms| traffic.record(&round(ms, 1_000), None));
        assert_eq!(is_revealed, [false, false, false, true, false]);
    }

    #[test]
    fn other_flows_are_revealed_only_once() {
        let mut traffic = CrossTraffic::new();
        traffic.record(&round(75, 1_000), None);

        // This flow has a sixth of the queue.
        let mut next_round = || {
            let delivered = traffic.test_limit().unwrap_or(100_000);
            let rtt = if delivered == 0 { 300 } else { 360 };
            traffic.record(&round(rtt, delivered), Some(1e9))
        };
        assert_eq!((0..100).filter(|_| next_round()).count(), 1);
        assert_eq!(traffic.shared_rtt(), Some(Duration::from_millis(300)));
    }
}
