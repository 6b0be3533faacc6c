//! How long the command waits before it logs in again.

use std::time::Duration;

use octopii_transport::internal::Backoff;

/// Time that the command waits longer than the remote side, so that it has ended before another
/// login.
pub(crate) const LOST_DELAY: Duration = Duration::from_secs(5);

/// Ctrl-C also ends ssh. The first pause lets the command notice the signal first.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(250);

pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The pause doubles until a login lasts for the longest one.
#[derive(Default)]
pub(crate) struct LoginBackoff {
    failures: u32,
}

impl LoginBackoff {
    /// Returns the pause after a login that has `lasted` this long.
    pub(crate) fn after(&mut self, lasted: Duration) -> Duration {
        self.failures = if lasted > LONGEST_PAUSE { 1 } else { self.failures.saturating_add(1) };
        Backoff::new(FIRST_PAUSE, LONGEST_PAUSE).pause(self.failures)
    }
}
