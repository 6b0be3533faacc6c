//! Detects other flows at the bottleneck of the path, and longer routes.
//!
//! A flow that keeps its own queue short loses against TCP, which fills the queue. When round trips
//! are long, this flow therefore tests the path:
//!
//! 1. It sends a little less than the path carries. If the queue disappears, it was its own.
//! 2. Otherwise, it nearly pauses for two round trips, and measures the round trip without its own
//!    packets.
//!
//! Beside TCP, a transfer competes. With a short queue, it would get a sixth of the link.

use std::time::{Duration, Instant};

/// A round trip shows a queue if it exceeds the base by this factor, and by [`JITTER`].
const QUEUED: f64 = 1.05;

/// Delay that busy machines and radio links add without a queue.
const JITTER: Duration = Duration::from_millis(5);

/// Round trips from one test to the next.
const INTERVAL: u32 = 32;

/// Tests in a row that must find no queue before the rivals count as gone. Their queue shrinks
/// after each loss.
const TESTS_TO_LEAVE: u8 = 3;

/// Round-trip time of the path without the queue of this flow, and whether other flows use the
/// path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rivals {
    /// Shortest round trip since the start of the latest pause.
    base: Duration,
    /// Shortest round trip during that pause.
    paused: Duration,
    latest: Duration,
    /// Number of tests until the rivals count as gone.
    present_for: u8,
    next_test: Instant,
    test: Option<Test>,
}

/// The window during a step of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Drain,
    Pause,
}

#[derive(Debug, Clone, Copy)]
struct Test {
    step: Step,
    started: Instant,
    /// The first acknowledgement of a packet of this step. The step ends a round trip later.
    first: Option<Instant>,
    shortest: Duration,
    /// Number of round trips that show a queue, minus the number of the others. Single ones are
    /// short by chance.
    queued: i64,
}

impl Rivals {
    pub(super) fn new(now: Instant) -> Self {
        let base = Duration::MAX;
        let paused = Duration::ZERO;
        let latest = Duration::ZERO;
        Self { base, paused, latest, present_for: 0, next_test: now, test: None }
    }

    /// Records the acknowledgement of a packet that was sent at `sent`. A test needs `may_test`:
    /// the bandwidth is known, and the application has enough data.
    pub(super) fn acknowledged(&mut self, now: Instant, sent: Instant, may_test: bool) {
        self.latest = now.saturating_duration_since(sent);
        self.base = self.base.min(self.latest);
        let has_queue = self.has_queue();
        let begin = |step| {
            Some(Test { step, started: now, first: None, shortest: Duration::MAX, queued: 0 })
        };
        let Some(test) = &mut self.test else {
            if may_test && now >= self.next_test && (has_queue || self.present_for > 0) {
                self.test = begin(Step::Drain);
            }
            return;
        };
        if sent < test.started {
            return;
        }
        test.shortest = test.shortest.min(self.latest);
        test.queued += if has_queue { 1 } else { -1 };
        match test.step {
            _ if sent < *test.first.get_or_insert(now) => {}
            Step::Drain if test.queued <= 0 => {
                self.end_test(now, self.present_for.saturating_sub(1));
            }
            Step::Drain => self.test = begin(Step::Pause),
            Step::Pause => {
                self.base = test.shortest;
                self.paused = test.shortest;
                self.end_test(now, TESTS_TO_LEAVE);
            }
        }
    }

    /// Returns the round-trip time without the queue of this flow. It is zero before the first
    /// acknowledgement.
    pub(super) fn base_rtt(&self) -> Duration {
        self.base.min(self.latest)
    }

    /// Returns the step of the running test.
    pub(super) fn step(&self) -> Option<Step> {
        self.test.map(|test| test.step)
    }

    /// Returns the round-trip time with the queue of other flows, if there are any.
    pub(super) fn shared_rtt(&self) -> Option<Duration> {
        (self.present_for > 0).then_some(self.paused)
    }

    fn has_queue(&self) -> bool {
        // This runs for each packet, and the first comparison is much cheaper.
        self.latest > JITTER && self.latest > self.base.mul_f64(QUEUED) + JITTER
    }

    fn end_test(&mut self, now: Instant, present_for: u8) {
        self.test = None;
        self.present_for = present_for;
        self.next_test = now + INTERVAL * self.latest;
    }
}
