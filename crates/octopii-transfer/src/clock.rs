//! The wall clock, for comparisons with the times of files.

use std::time::{Duration, SystemTime};

use octopii_vfs::Timestamp;

/// Longest lag of the clock with which the kernel stamps files.
pub(crate) const TICK: Duration = Duration::from_millis(10);

pub(crate) fn now() -> Timestamp {
    ago(Duration::ZERO)
}

/// Returns the earliest time that the kernel can give a file which is changed from now on.
pub(crate) fn earliest_stamp() -> Timestamp {
    ago(TICK)
}

fn ago(span: Duration) -> Timestamp {
    let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Timestamp::from_nanos(since_1970.saturating_sub(span).as_nanos() as i128)
}

/// Returns the time between two timestamps, in either order.
pub(crate) fn distance(a: Timestamp, b: Timestamp) -> Duration {
    let earlier = a.min(b);
    let later = a.max(b);
    let seconds = later.seconds.abs_diff(earlier.seconds);
    Duration::new(seconds, later.nanoseconds) - Duration::new(0, earlier.nanoseconds)
}
