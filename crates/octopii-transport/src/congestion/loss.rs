//! Tells random packet loss from congestion.
//!
//! CUBIC and NewReno treat each lost packet as congestion. With 1 % of random loss and a round trip
//! of 50 ms, they use about 1 % of a fast link. Here, a loss is congestion in two cases:
//!
//! - The round trip shows a queue. Other flows back off then, so this one must too.
//! - The loss is heavy in several round trips in a row. A policer has no queue, but it keeps
//!   dropping the excess. A radio link that fades loses a burst of packets, and then recovers.
//!
//! The BBR of quinn is no alternative, because it sends up to three times the content.

use std::time::Duration;

use super::round::Round;

/// A round trip shows a queue if it exceeds the shortest one by this time or by a quarter, and by
/// more than its noise. CoDel begins to drop packets at 5 ms.
const QUEUE: Duration = Duration::from_millis(4);

/// Share of a round's bytes above which their loss is heavy.
const HEAVY: f64 = 0.1;

/// Number of rounds after which heavy loss is no accident. A single burst can hit two.
const LASTING: u32 = 3;

/// Decides whether a loss is congestion.
#[derive(Debug, Clone, Copy)]
pub(super) struct LossJudge {
    /// Shortest round trip so far.
    min_rtt: Duration,
    has_queue: bool,
    /// Rises with each round of heavy loss, up to twice [`LASTING`], and falls with each other one.
    heavy_rounds: u32,
    is_heavy: bool,
}

impl LossJudge {
    pub(super) fn new() -> Self {
        Self { min_rtt: Duration::MAX, has_queue: false, heavy_rounds: 0, is_heavy: false }
    }

    pub(super) fn record(&mut self, round: &Round) {
        self.min_rtt = self.min_rtt.min(round.shortest_rtt);
        let least_queue = QUEUE.min(self.min_rtt / 4).max(round.noise);
        self.has_queue = round.shortest_rtt - self.min_rtt > least_queue;

        self.is_heavy = round.lost as f64 > HEAVY * (round.delivered + round.lost) as f64;
        self.heavy_rounds = if self.is_heavy {
            (self.heavy_rounds + 1).min(2 * LASTING)
        } else {
            self.heavy_rounds.saturating_sub(1)
        };
    }

    pub(super) fn has_queue(&self) -> bool {
        self.has_queue
    }

    /// Returns whether the latest round had heavy loss.
    pub(super) fn is_heavy(&self) -> bool {
        self.is_heavy
    }

    /// Returns whether heavy loss has lasted.
    pub(super) fn is_policed(&self) -> bool {
        self.heavy_rounds >= LASTING
    }

    /// Returns whether a loss at this moment is congestion.
    pub(super) fn is_congestion(&self) -> bool {
        self.has_queue() || self.is_policed()
    }
}
