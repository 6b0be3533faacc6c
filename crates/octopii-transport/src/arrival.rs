//! Time limits that measure silence, not slowness.

use std::time::Duration;

/// Default of the settings that limit the arrival of a request or a message.
pub const ARRIVAL_PERIOD: Duration = Duration::from_secs(10);

/// In each period, at least one of this many parts of the content must arrive, and
/// [`MIN_PROGRESS`] bytes. A peer that only trickles therefore soon loses most of its memory.
const PARTS: usize = 100;
const MIN_PROGRESS: usize = 1 << 10;

/// Number of periods in which only other content of the same peer need arrive. They make an hour.
pub(crate) const MAX_PERIODS_IN_QUEUE: u32 = 360;

/// In those periods, one of this many parts of all that content must arrive. That is 13 kB/s for
/// 128 MiB, so a peer cannot hold much memory with little data.
const SHARED_PARTS: usize = 1_000;

/// Bytes per second that a working link leaves to one task: a quarter of 64 kbit/s.
const SLOWEST_RATE: u64 = 2_000;

/// Returns whether content of `len` bytes gets another [`ARRIVAL_PERIOD`], after one in which
/// `arrived` bytes of it have come.
pub fn keeps_arriving(len: usize, arrived: usize) -> bool {
    arrived >= MIN_PROGRESS.max(len / PARTS)
}

/// The same for content that waits behind other content of its peer. All of it has `all_len` bytes,
/// of which `arrived` have come in the period.
pub(crate) fn keep_arriving_together(len: usize, all_len: usize, arrived: usize) -> bool {
    keeps_arriving(len, arrived) && arrived >= all_len / SHARED_PARTS
}

/// Returns the time that a limit must add for `len` bytes, if it cannot see their progress.
pub fn time_on_slow_link(len: usize) -> Duration {
    Duration::from_secs(len as u64 / SLOWEST_RATE)
}

/// Returns the setting for a total limit of `time`. Only the default is a period that repeats, so
/// a total limit of the same length differs by a nanosecond.
pub fn total_limit(time: Duration) -> Duration {
    if time == ARRIVAL_PERIOD { time + Duration::from_nanos(1) } else { time }
}
