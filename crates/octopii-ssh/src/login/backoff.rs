//! How long the command waits before it logs in again.

use std::time::Duration;

/// Time that the command waits longer than the remote side, so that it has ended before another
/// login.
pub(crate) const LOST_DELAY: Duration = Duration::from_secs(5);

/// Ctrl-C also ends ssh. The first pause lets the command notice the signal first.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// The pause doubles until a login lasts for the longest one.
pub(crate) struct LoginBackoff {
    next: Duration,
}

impl Default for LoginBackoff {
    fn default() -> Self {
        Self { next: FIRST_PAUSE }
    }
}

impl LoginBackoff {
    /// Returns the pause after a login that has `lasted` this long.
    pub(crate) fn after(&mut self, lasted: Duration) -> Duration {
        let pause = if lasted > LONGEST_PAUSE { FIRST_PAUSE } else { self.next };
        self.next = (2 * pause).min(LONGEST_PAUSE);
        pause
    }
}
