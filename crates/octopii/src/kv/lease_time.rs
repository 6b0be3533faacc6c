//! Times that a suspend of the machine brings closer. tokio's clock stands still during one, while
//! the leader's continues.

use std::ops::Add;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep_until};

#[cfg(target_os = "linux")]
const WITH_SUSPENDS: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const WITH_SUSPENDS: ClockId = ClockId::Monotonic;

/// Longest time for which a wait does not notice a suspend.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseTime {
    /// The time on tokio's clock, if the machine stays awake.
    if_awake: Instant,
    /// Readings of the system's clocks without and with suspends.
    awake_clock: std::time::Instant,
    whole_clock: Duration,
}

#[expect(clippy::disallowed_methods, reason = "only the difference of two real clocks counts")]
impl LeaseTime {
    /// `now` is the time on tokio's clock.
    pub(super) fn starting(now: Instant) -> Self {
        // In this order here, and the opposite one later, a delay never looks like a suspend.
        let awake_clock = std::time::Instant::now();
        Self { if_awake: now, awake_clock, whole_clock: whole_clock() }
    }

    /// Returns this time on tokio's clock, after the suspends so far.
    pub(super) fn instant(self) -> Instant {
        let passed = whole_clock().saturating_sub(self.whole_clock);
        self.if_awake - passed.saturating_sub(self.awake_clock.elapsed())
    }

    /// Waits until this time. Cancel-safe.
    pub(super) async fn reached(self) {
        while self.instant() > Instant::now() {
            sleep_until(self.instant().min(Instant::now() + CHECK_PERIOD)).await;
        }
    }
}

impl Add<Duration> for LeaseTime {
    type Output = Self;

    fn add(self, later: Duration) -> Self {
        Self { if_awake: self.if_awake + later, ..self }
    }
}

fn whole_clock() -> Duration {
    clock_gettime(WITH_SUSPENDS).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspend_counts_as_time_that_has_passed() {
        let now = Instant::now();
        let mut end = LeaseTime::starting(now) + Duration::from_secs(600);
        assert_eq!(end.instant(), now + Duration::from_secs(600));

        // To the clock without suspends, no time has passed.
        end.awake_clock += Duration::from_secs(600);
        end.whole_clock -= Duration::from_secs(1);
        assert!(end.instant() <= now + Duration::from_secs(599));
    }
}
