//! What the earlier logins to a host mean for the next one.

use std::time::Duration;

use tokio::time::Instant;

/// Time for which a lost host is tried by default. It outlasts a reboot.
pub const REBOOT_TIME: Duration = Duration::from_secs(120);

/// The logins for one path at one host.
#[derive(Debug, Default)]
pub(crate) struct LoginHistory {
    has_worked: bool,
    /// The start of the first login since the latest one that has worked.
    outage_since: Option<Instant>,
    has_failed: bool,
}

impl LoginHistory {
    /// Returns whether the next login follows a lost one.
    pub(super) fn has_worked(&self) -> bool {
        self.has_worked
    }

    pub(super) fn record_success(&mut self) {
        *self = Self { has_worked: true, ..Self::default() };
    }

    /// Returns whether this is the first failure since the latest success.
    pub(super) fn record_failure(&mut self) -> bool {
        !std::mem::replace(&mut self.has_failed, true)
    }

    /// Returns the time at which the `patience` with a lost host ends. A host that has never worked
    /// gets none.
    pub(super) fn end_of_patience(&mut self, patience: Duration) -> Instant {
        let since = *self.outage_since.get_or_insert_with(Instant::now);
        if self.has_worked { since + patience } else { since }
    }
}
