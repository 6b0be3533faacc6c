//! Retries and the time limit of a transfer. Files, directories and fetches follow the same rules.

use std::time::Duration;

use octopii_transport::internal::Backoff;
use tokio::time::{Instant, timeout};

use crate::shared::SharedServiceState;
use crate::{FailureCode, TransferError, TransferPlan};

/// Counts the attempts of one transfer. Not a part of the API.
#[derive(Debug)]
pub struct Retry {
    allowed: u32,
    /// Consecutive failures without new content at the receiver.
    failures: u32,
    was_reached: bool,
}

impl Retry {
    /// Pauses between retries without progress.
    pub const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

    /// Allows this number of consecutive retries.
    pub fn new(allowed: u32) -> Self {
        Self { allowed, failures: 0, was_reached: false }
    }

    /// Like [`new`](Self::new). A peer with a carrier has been reached before the transfer.
    pub(crate) fn for_peer(shared: &SharedServiceState, allowed: u32) -> Self {
        Self { was_reached: shared.has_carriers(), ..Self::new(allowed) }
    }

    /// Records whether a failed attempt has reached the peer, and whether the receiver has got new
    /// content.
    pub fn record(&mut self, was_reached: bool, has_advanced: bool) {
        self.was_reached |= was_reached;
        if has_advanced {
            self.failures = 0;
        }
    }

    /// Returns the pause before the next attempt, or `None` if there is no further attempt. A peer
    /// that was never reached gets none, so that a wrong address is reported at once.
    pub fn pause(&mut self, is_interruption: bool) -> Option<Duration> {
        (is_interruption && self.was_reached && self.failures < self.allowed).then(|| {
            self.failures += 1;
            Self::BACKOFF.jittered(self.failures)
        })
    }

    /// Like [`pause`](Self::pause), for the error of a sender.
    pub(crate) fn pause_after(&mut self, error: &TransferError) -> Option<Duration> {
        // If the caller has chosen the id, the retry can collide with the interrupted attempt,
        // which has not ended at the receiver yet.
        let meets_itself = self.failures > 0 && code(error) == Some(FailureCode::DuplicateId);
        self.pause(is_interruption(error) || meets_itself)
    }
}

/// Waits for all attempts of a transfer that began at `started`. The error is the time limit, if
/// that has passed.
pub(crate) async fn within<F: Future>(
    plan: &TransferPlan,
    started: Instant,
    attempts: F,
) -> Result<F::Output, Duration> {
    let Some(limit) = plan.timeout else { return Ok(attempts.await) };
    timeout(limit.saturating_sub(started.elapsed()), attempts).await.map_err(|_| limit)
}

/// Returns whether the cause is the connection or the current state of the receiver, not the
/// content.
fn is_interruption(error: &TransferError) -> bool {
    match error {
        TransferError::Lost(_) | TransferError::Stalled { .. } => true,
        TransferError::Connect(_) => error.is_retryable(),
        _ => {
            matches!(
                code(error),
                Some(FailureCode::Busy | FailureCode::Stalled | FailureCode::ShuttingDown)
            )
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
        assert_eq!(retry.pause_after(&error), None, "the peer was never reached");
        retry.record(true, false);
        for (n, longest) in [100, 200, 400, 800, 1600, 3200, 5000, 5000].into_iter().enumerate() {
            let pause = retry.pause_after(&error).unwrap();
            let longest = Duration::from_millis(longest);
            assert!((longest / 2..=longest).contains(&pause), "{n}: {pause:?}");
        }
        assert_eq!(retry.pause_after(&error), None);
        retry.record(false, true);
        assert!(retry.pause_after(&error).unwrap() <= Duration::from_millis(100));
        assert_eq!(retry.pause_after(&TransferError::Cancelled), None);
        let mut never = Retry::new(0);
        never.record(true, true);
        assert_eq!(never.pause_after(&error), None);
    }
}
