//! Retries of interrupted transfers.

use std::time::Duration;

use octopii_transport::Backoff;

use crate::{FailureCode, TransferError};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Counts the attempts of one transfer.
#[derive(Debug)]
pub(crate) struct Retry {
    allowed: u32,
    /// Consecutive failures without new content at the receiver.
    failures: u32,
}

impl Retry {
    pub(crate) fn new(allowed: u32) -> Self {
        Self { allowed, failures: 0 }
    }

    /// Returns the pause before the next attempt, or `None` if there is no further attempt.
    ///
    /// `advanced` is whether the receiver has got new content.
    pub(crate) fn pause(&mut self, error: &TransferError, advanced: bool) -> Option<Duration> {
        if advanced {
            self.failures = 0;
        }
        // If the caller has chosen the id, the retry can collide with the interrupted attempt, which has not
        // ended at the receiver yet.
        let meets_itself = self.failures > 0 && code(error) == Some(FailureCode::DuplicateId);
        if self.failures >= self.allowed || !(is_interruption(error) || meets_itself) {
            return None;
        }
        self.failures += 1;
        Some(BACKOFF.jittered(self.failures))
    }
}

/// Returns whether the cause is the connection or the current state of the receiver, not the content.
fn is_interruption(error: &TransferError) -> bool {
    match error {
        TransferError::Lost(_) | TransferError::Stalled { .. } => true,
        TransferError::Connect(_) => error.is_retryable(),
        _ => {
            matches!(code(error), Some(FailureCode::Busy | FailureCode::Stalled | FailureCode::ShuttingDown))
        }
    }
}

/// Returns whether the receiver has refused an offer because it has reached its limit of transfers.
pub(crate) fn is_busy(error: &TransferError) -> bool {
    matches!(error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::Busy)
}

/// Returns the reason that the receiver gave, if there is one.
fn code(error: &TransferError) -> Option<FailureCode> {
    match error {
        TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. } => {
            Some(refusal.code)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_until_progress_resets_them() {
        let error = TransferError::Stalled { idle: Duration::ZERO };
        let mut retry = Retry::new(8);
        for (n, longest) in [100, 200, 400, 800, 1600, 3200, 5000, 5000].into_iter().enumerate() {
            let pause = retry.pause(&error, false).unwrap();
            let longest = Duration::from_millis(longest);
            assert!((longest / 2..=longest).contains(&pause), "{n}: {pause:?}");
        }
        assert_eq!(retry.pause(&error, false), None);
        assert!(retry.pause(&error, true).unwrap() <= Duration::from_millis(100));
        assert_eq!(retry.pause(&TransferError::Cancelled, true), None);
        assert_eq!(Retry::new(0).pause(&error, true), None);
    }
}
