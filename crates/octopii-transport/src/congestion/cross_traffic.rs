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

use std::time::Duration;

use super::round::Round;

/// A round trip shows a queue if it exceeds the base by this factor, and by [`JITTER`].
const QUEUED: f64 = 1.05;

/// Delay that busy machines add without a queue. A radio link can add more.
const JITTER: Duration = Duration::from_millis(5);

/// A rate below this share of the recent maximum has fallen.
const FALLEN: f64 = 0.9;

/// The limit of this flow does not explain a round trip above this multiple of the base. The route
/// may have changed while the connection was idle.
const FAR: u32 = 3;

/// Share of the path's content that is in flight during the first step.
const DRAINING_GAIN: f64 = 0.9;

/// The rate holds if it keeps this share. A slow link has a queue even with the smallest window.
const HOLDS: f64 = 0.8;

/// With a smaller share of the link, this flow must catch up.
const FAIR_SHARE: f64 = 0.4;

/// Round trips from one test to the next.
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
    /// Shortest round trip during that pause.
    paused: Duration,
    /// Number of tests until the other flows count as gone.
    present_for: u8,
    step: Option<Step>,
    /// Round trips until the step ends, or until the next test can begin.
    rounds_left: u32,
}

/// A step of a test. It contains the last round before the test.
#[derive(Debug, Clone, Copy)]
enum Step {
    Drain(Round),
    Pause(Round),
}

impl CrossTraffic {
    pub(super) fn new() -> Self {
        Self {
            base: Duration::MAX,
            paused: Duration::ZERO,
            present_for: 0,
            step: None,
            rounds_left: 0,
        }
    }

    /// Records a round, and returns whether a test has just found that this flow has less than its
    /// share. A test needs the recent `max_rate` of the path, in bytes per second.
    pub(super) fn record(&mut self, round: &Round, max_rate: Option<f64>) -> bool {
        self.base = self.base.min(round.shortest_rtt);
        self.rounds_left = self.rounds_left.saturating_sub(1);
        if self.rounds_left > 0 {
            return false;
        }

        let has_queue =
            round.shortest_rtt > self.base.mul_f64(QUEUED) + JITTER.max(round.noise / 2);
        match self.step {
            None => {
                let Some(max_rate) = max_rate else { return false };
                let is_far = round.shortest_rtt > FAR * self.base;
                let is_losing = has_queue && (is_far || round.rate() < FALLEN * max_rate);
                if !round.is_app_limited && (is_losing || self.present_for > 0) {
                    self.step = Some(Step::Drain(*round));
                    // The first round acknowledges the packets from before.
                    self.rounds_left = 2;
                }
            }
            Some(Step::Drain(before)) => {
                let expected = before.rate() * round.shortest_rtt.as_secs_f64();
                if has_queue && (round.delivered as f64) < HOLDS * expected {
                    self.step = Some(Step::Pause(before));
                } else {
                    self.end_test(self.present_for.saturating_sub(1));
                }
            }
            Some(Step::Pause(before)) => {
                self.base = round.shortest_rtt;
                self.paused = round.shortest_rtt;
                self.end_test(TESTS_TO_LEAVE);
                // The round trip has shrunk by the share of this flow.
                return self.paused > before.shortest_rtt.mul_f64(1.0 - FAIR_SHARE);
            }
        }
        false
    }

    /// Returns the round-trip time without the queue of this flow. Call it after the first round.
    pub(super) fn base_rtt(&self) -> Duration {
        self.base
    }

    /// Returns the maximum number of bytes in flight while a test runs.
    pub(super) fn test_limit(&self) -> Option<u64> {
        match self.step? {
            Step::Drain(before) => {
                Some((DRAINING_GAIN * before.rate() * self.base.as_secs_f64()) as u64)
            }
            Step::Pause(_) => Some(0),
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
