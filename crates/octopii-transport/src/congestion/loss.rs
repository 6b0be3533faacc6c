//! Tolerates random packet loss.
//!
//! CUBIC and NewReno treat each lost packet as congestion. With 1 % of random loss and a round trip
//! of 50 ms, they use about 1 % of a fast link. A full queue loses more packets at once than
//! [`LossAllowance`] covers.
//!
//! The BBR of quinn is no alternative, because it sends up to three times the content.

/// Tolerated share of the delivered bytes, as in BBR version 2.
const SHARE: f64 = 0.02;

/// Number of lost packets that are tolerated at once, at least.
const BURST: u64 = 16;

/// Lost bytes that do not count as congestion.
#[derive(Debug, Clone, Copy)]
pub(super) struct LossAllowance {
    left: f64,
}

impl LossAllowance {
    pub(super) fn new(mtu: u64) -> Self {
        Self { left: (BURST * mtu) as f64 }
    }

    /// Adds a share of the delivered bytes, up to the same share of `window`.
    pub(super) fn delivered(&mut self, bytes: u64, window: u64, mtu: u64) {
        let limit = (SHARE * window as f64).max((BURST * mtu) as f64);
        self.left = (self.left + SHARE * bytes as f64).min(limit);
    }

    /// Returns whether the allowance covers a loss, and subtracts it.
    pub(super) fn covers(&mut self, lost: u64) -> bool {
        // A congestion event without lost bytes is a signal of a router (ECN), and always counts.
        let is_covered = lost > 0 && lost as f64 <= self.left;
        self.left = if is_covered { self.left - lost as f64 } else { 0.0 };
        is_covered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1_000;
    const WINDOW: u64 = 1_000 * MTU;

    /// Returns the number of congestion events with one lost packet in `one_in`.
    fn events(one_in: u64) -> usize {
        let mut allowance = LossAllowance::new(MTU);
        let mut is_event = |n: u64| {
            let is_lost = n.is_multiple_of(one_in);
            if !is_lost {
                allowance.delivered(MTU, WINDOW, MTU);
            }
            is_lost && !allowance.covers(MTU)
        };
        (1..100_000).filter(|n| is_event(*n)).count()
    }

    #[test]
    fn regular_loss_of_one_percent_is_no_congestion() {
        assert_eq!((events(1_000), events(100)), (0, 0));
        assert!(events(20) > 1_000, "5 % of loss is congestion");
    }

    #[test]
    fn many_losses_at_once_are_congestion() {
        let mut allowance = LossAllowance::new(MTU);
        // Loss-free time does not accumulate without limit.
        (0..100_000).for_each(|_| allowance.delivered(MTU, WINDOW, MTU));
        assert!(allowance.covers(20 * MTU));
        assert!(!allowance.covers(MTU));
        assert!(!LossAllowance::new(MTU).covers(0), "a signal of a router always counts");
    }
}
