//! Detects other flows at the bottleneck of the path, and longer routes.
//!
//! A flow that keeps its own queue short loses against TCP, which fills the queue. When round trips are long,
//! this flow therefore tests the path:
//!
//! 1. It sends a little less than the path carries. If the queue disappears, it was its own.
//! 2. Otherwise, it nearly pauses for a round trip. The round trip without its own packets becomes the base.

use std::time::{Duration, Instant};

/// A round trip shows a queue if it exceeds the base by this factor, and by [`JITTER`].
const QUEUED: f64 = 1.1;

/// Delay that busy machines and radio links add without a queue.
const JITTER: Duration = Duration::from_millis(5);

/// Round trips from one test to the next.
const INTERVAL: u32 = 32;

/// Round-trip time of the path without the queue of this flow, and whether other flows use the path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rivals {
    base: Duration,
    latest: Duration,
    are_present: bool,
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
}

impl Rivals {
    pub(super) fn new(now: Instant) -> Self {
        Self { base: Duration::MAX, latest: Duration::ZERO, are_present: false, next_test: now, test: None }
    }

    /// Records the acknowledgement of a packet that was sent at `sent`. A test needs `may_test`: the bandwidth
    /// is known, and the application has enough data.
    pub(super) fn acknowledged(&mut self, now: Instant, sent: Instant, may_test: bool) {
        self.latest = now.saturating_duration_since(sent);
        self.base = self.base.min(self.latest);
        let has_queue = self.has_queue();
        let begin = |step| Some(Test { step, started: now, first: None, shortest: Duration::MAX });
        let Some(test) = &mut self.test else {
            if may_test && now >= self.next_test && (has_queue || self.are_present) {
                self.test = begin(Step::Drain);
            }
            return;
        };
        if sent < test.started {
            return;
        }
        test.shortest = test.shortest.min(self.latest);
        let is_over = sent >= *test.first.get_or_insert(now);
        match test.step {
            Step::Drain if !has_queue => self.end_test(now, false),
            Step::Drain if is_over => self.test = begin(Step::Pause),
            Step::Drain => {}
            Step::Pause => {
                self.base = test.shortest;
                self.end_test(now, true);
            }
        }
    }

    /// Returns the round-trip time without the queue of this flow. It is zero before the first acknowledgement.
    pub(super) fn base_rtt(&self) -> Duration {
        self.base.min(self.latest)
    }

    /// Returns the step of the running test.
    pub(super) fn step(&self) -> Option<Step> {
        self.test.map(|test| test.step)
    }

    pub(super) fn are_present(&self) -> bool {
        self.are_present
    }

    /// Returns whether a loss at this moment comes from a queue that other flows have filled.
    pub(super) fn explain_loss(&self) -> bool {
        self.are_present && self.has_queue()
    }

    fn has_queue(&self) -> bool {
        self.latest > self.base.mul_f64(QUEUED) + JITTER
    }

    fn end_test(&mut self, now: Instant, are_present: bool) {
        (self.test, self.are_present) = (None, are_present);
        self.next_test = now + INTERVAL * self.latest;
    }
}
