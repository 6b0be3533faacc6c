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

use super::round::RoundStats;

/// A round trip shows a queue if it exceeds the shortest one by this time, and by more than its
/// noise. That is more than the delay of an acknowledgement, and CoDel drops packets from 5 ms on.
const QUEUE: Duration = Duration::from_millis(4);

/// The shortest round trip stays valid for this time, or twice as long, because routes change. The
/// queue of a TCP flow shrinks more often than that.
const MIN_RTT_PERIOD: Duration = Duration::from_secs(30);

/// Share of a round's bytes above which their loss is heavy. It leaves a margin above the 5 % that a
/// bad link loses at random, and bounds what a policer has to drop for long.
const HEAVY: f64 = 0.1;

/// Number of rounds after which heavy loss is no accident. A single burst can hit two.
const LASTING: u32 = 3;

/// Number of rounds for which a burst of loss is remembered. It spans the time between two fades of
/// bad Wi-Fi, so that the window stays large enough for the pauses of that link.
const BURST_MEMORY: u32 = 32;

/// Decides whether a loss is congestion.
#[derive(Debug, Clone, Copy)]
pub(super) struct LossClassifier {
    /// Shortest round trips of the current and of the previous [`MIN_RTT_PERIOD`].
    min_rtt: Duration,
    previous_min_rtt: Duration,
    period: Duration,
    has_queue: bool,
    /// Rises with each round of heavy loss, up to twice [`LASTING`], and falls with each other one.
    heavy_rounds: u32,
    rounds_since_heavy: u32,
}

impl LossClassifier {
    pub(super) fn new() -> Self {
        Self {
            min_rtt: Duration::MAX,
            previous_min_rtt: Duration::MAX,
            period: Duration::ZERO,
            has_queue: false,
            heavy_rounds: 0,
            rounds_since_heavy: u32::MAX,
        }
    }

    pub(super) fn record(&mut self, round: &RoundStats) {
        if self.period >= MIN_RTT_PERIOD {
            self.previous_min_rtt = std::mem::replace(&mut self.min_rtt, Duration::MAX);
            self.period = Duration::ZERO;
        }
        self.period += round.duration;
        self.min_rtt = self.min_rtt.min(round.shortest_rtt);
        let queue = round.shortest_rtt - self.min_rtt.min(self.previous_min_rtt);
        self.has_queue = queue > QUEUE.max(round.noise);

        let is_heavy = round.lost as f64 > HEAVY * (round.delivered + round.lost) as f64;
        if is_heavy {
            self.heavy_rounds = (self.heavy_rounds + 1).min(2 * LASTING);
            self.rounds_since_heavy = 0;
        } else {
            self.heavy_rounds = self.heavy_rounds.saturating_sub(1);
            self.rounds_since_heavy = self.rounds_since_heavy.saturating_add(1);
        }
    }

    pub(super) fn has_queue(&self) -> bool {
        self.has_queue
    }

    /// Returns whether the latest round had heavy loss.
    pub(super) fn is_heavy(&self) -> bool {
        self.rounds_since_heavy == 0
    }

    /// Returns whether a recent round had heavy loss.
    pub(super) fn has_bursts(&self) -> bool {
        self.rounds_since_heavy < BURST_MEMORY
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Records rounds of this length with this percentage of loss, and returns the verdict.
    fn after(classifier: &mut LossClassifier, rounds: u32, millis: u64, lost: u64) -> bool {
        let rtt = Duration::from_millis(millis);
        let round = RoundStats {
            duration: rtt,
            delivered: 100 - lost,
            lost,
            shortest_rtt: rtt,
            noise: Duration::ZERO,
            is_app_limited: false,
        };
        (0..rounds).for_each(|_| classifier.record(&round));
        classifier.is_congestion()
    }

    #[test]
    fn loss_is_congestion_with_a_queue_or_if_it_stays_heavy() {
        let mut classifier = LossClassifier::new();
        assert!(!after(&mut classifier, 100, 30, 9));
        assert!(!after(&mut classifier, 2, 30, 90), "a single burst");
        assert!(after(&mut classifier, 1, 30, 11));
        assert!(!after(&mut classifier, 1, 33, 0));
        assert!(after(&mut classifier, 1, 36, 1));
    }

    #[test]
    fn longer_route_is_no_queue_for_ever() {
        let mut classifier = LossClassifier::new();
        after(&mut classifier, 100, 30, 0);
        assert!(after(&mut classifier, 200, 100, 1));
        assert!(!after(&mut classifier, 400, 100, 1));
    }
}
