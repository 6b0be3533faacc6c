//! Measures how long a connection waits for its link.

use std::time::{Duration, Instant};

/// When either sum exceeds its limit, both are halved. Older traffic thus counts less.
const MAX_DELIVERED: u64 = 32 << 20;
const MAX_WAITED: Duration = Duration::from_secs(2);

/// Recent traffic of a connection, returned by [`Connection::link_load`](crate::Connection::link_load).
///
/// If the link limits the sender, `delivered / waited` is the rate of the link. If the sender has little to send,
/// or the peer reads slowly, `waited` stays near zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkLoad {
    /// Bytes that the peer has acknowledged.
    pub delivered: u64,
    /// Time during which further bytes were ready, and the link could not take them.
    pub waited: Duration,
}

/// Computes the [`LinkLoad`] from acknowledgements.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LoadMeter {
    pub(super) load: LinkLoad,
    last_ack: Option<Instant>,
}

impl LoadMeter {
    /// Records the acknowledgement of a packet that was sent at `sent`.
    pub(super) fn acknowledged(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool) {
        let since = self.last_ack.replace(now).map_or(sent, |last| last.max(sent));
        let load = &mut self.load;
        load.delivered += bytes;
        if !is_app_limited {
            load.waited += now.saturating_duration_since(since);
        }
        if load.delivered > MAX_DELIVERED || load.waited > MAX_WAITED {
            (load.delivered, load.waited) = (load.delivered / 2, load.waited / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn only_the_time_with_waiting_bytes_counts() {
        let (mut meter, mut now) = (LoadMeter::default(), tokio::time::Instant::now().into_std());
        // Returns the nanoseconds per byte after 20,000 packets of 10,000 bytes, each in flight for 5 ms.
        let mut run = |gap: Duration, is_app_limited| {
            for _ in 0..20_000 {
                now += gap;
                meter.acknowledged(now, now - 5 * MS, 10_000, is_app_limited);
            }
            (meter.load.waited.as_nanos() as f64 / meter.load.delivered as f64).round()
        };
        assert_eq!(run(MS, false), 100.0);
        assert_eq!(run(MS, true), 0.0, "the sender or the reader is slow, not the link");
        assert_eq!(run(100 * MS, false), 500.0, "pauses without a packet in flight do not count");
    }
}
