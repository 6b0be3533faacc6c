//! Detects methods that compute for long before they first wait.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Time that a handler can compute without delaying the calls behind it noticeably.
const BRIEF: Duration = Duration::from_micros(50);
/// Maximum score of one call, in multiples of [`BRIEF`].
const MAX_PER_CALL: u32 = 64;
/// Score at which a method counts as long.
const LONG_SCORE: u32 = 32;
/// Maximum score of a method.
const MAX_SCORE: u32 = 128;

/// Score of a method, based on the computing time of its calls.
///
/// A call that takes longer than [`BRIEF`] adds its time to the score, in multiples of `BRIEF`.
/// Each brief call subtracts one. A method that computes for long is therefore detected at once. If
/// the operating system has only interrupted a brief method, its score soon falls again.
#[derive(Debug, Default)]
pub(crate) struct ComputeScore(AtomicU32);

impl ComputeScore {
    /// Returns whether calls of this method should start in tasks of their own.
    pub(crate) fn is_long(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= LONG_SCORE
    }

    /// Records the time that a call took before it first waited. Concurrent calls can overwrite
    /// each other's changes, which is acceptable for an estimate.
    pub(crate) fn record(&self, time: Duration) {
        let before = self.0.load(Ordering::Relaxed);
        if time > BRIEF {
            let times = u32::try_from(time.as_micros() / BRIEF.as_micros())
                .unwrap_or(MAX_PER_CALL)
                .min(MAX_PER_CALL);
            self.0.store((before + times).min(MAX_SCORE), Ordering::Relaxed);
        } else if before > 0 {
            self.0.store(before - 1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_computations_are_detected_and_interruptions_forgotten() {
        let (brief, interrupted) = (Duration::from_micros(2), Duration::from_millis(10));
        let score = ComputeScore::default();
        score.record(interrupted);
        assert!(score.is_long());
        (0..=MAX_PER_CALL - LONG_SCORE).for_each(|_| score.record(brief));
        assert!(!score.is_long());
        // Each call is slightly too long.
        let score = ComputeScore::default();
        (0..LONG_SCORE).for_each(|_| score.record(Duration::from_micros(60)));
        assert!(score.is_long());
        // The score has a maximum, so a method always recovers.
        (0..1000).for_each(|_| score.record(interrupted));
        (0..MAX_SCORE).for_each(|_| score.record(brief));
        assert!(!score.is_long());
    }
}
