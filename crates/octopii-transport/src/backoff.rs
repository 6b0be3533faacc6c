//! Pauses between the attempts of an operation.

use std::time::Duration;

/// Exponential backoff: a pause that doubles with each consecutive failure, up to a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backoff {
    first: Duration,
    longest: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `first` and never exceeds `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest }
    }

    /// Returns the pause after this number of consecutive failures. The first failure has the
    /// number 1.
    pub fn pause(self, failures: u32) -> Duration {
        self.first.saturating_mul(1 << failures.saturating_sub(1).min(20)).min(self.longest)
    }

    /// Like [`pause`](Self::pause), but shorter by a random part of up to half. Peers that failed
    /// together then do not retry together.
    pub fn jittered(self, failures: u32) -> Duration {
        self.pause(failures).mul_f64(rand::random_range(0.5..1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_removes_up_to_half_of_any_pause() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
        for failures in [0, 1, 2, 33, u32::MAX] {
            let pause = backoff.pause(failures);
            let jittered: Vec<_> = (0..100).map(|_| backoff.jittered(failures)).collect();
            assert!(jittered.iter().all(|one| (pause / 2..=pause).contains(one)), "{jittered:?}");
            assert!(jittered.iter().any(|one| *one != jittered[0]));
        }
    }
}
