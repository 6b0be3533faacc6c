//! Measures how long a connection waits for its link.

use std::time::{Duration, Instant};

/// When either sum exceeds its limit, both are halved. Older traffic thus counts less.
const MAX_DELIVERED: u64 = 32 << 20;
const MAX_WAITED: Duration = Duration::from_secs(2);

/// Bytes of a [`RateSample`]. A shaper lets a shorter burst pass at any rate.
const SAMPLE_BYTES: u64 = 1 << 20;

/// Recent traffic of a connection, returned by
/// [`Connection::link_load`](crate::Connection::link_load).
///
/// If the link limits the sender, `delivered / waited` is the rate of the link. If the sender has
/// little to send, or the peer reads slowly, `waited` stays near zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkLoad {
    /// Bytes that the peer has acknowledged.
    pub delivered: u64,
    /// Time during which further bytes were ready, and the link could not take them.
    pub waited: Duration,
}

impl LinkLoad {
    pub(crate) fn add(&mut self, delivered: u64, waited: Duration) {
        self.delivered += delivered;
        self.waited += waited;
        if self.delivered > MAX_DELIVERED || self.waited > MAX_WAITED {
            self.delivered /= 2;
            self.waited /= 2;
        }
    }
}

/// Computes the [`LinkLoad`] from acknowledgements.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LoadMeter {
    pub(super) load: LinkLoad,
    last_ack: Option<Instant>,
    sample: Option<RateSample>,
    /// Bytes per second in the latest complete sample.
    pub(super) proven_rate: f64,
}

/// Bytes that were both sent and acknowledged since a moment. However late their acknowledgements
/// were, the link has at least their rate.
#[derive(Debug, Clone, Copy)]
struct RateSample {
    begun: Instant,
    bytes: u64,
}

impl LoadMeter {
    /// Records the acknowledgement of a packet that was sent at `sent`. Returns the time that it
    /// adds to [`LinkLoad::waited`].
    pub(super) fn acknowledged(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
    ) -> Duration {
        let since = self.last_ack.replace(now).map_or(sent, |last| last.max(sent));
        let waited =
            if is_app_limited { Duration::ZERO } else { now.saturating_duration_since(since) };
        self.load.add(bytes, waited);

        let sample = self.sample.get_or_insert(RateSample { begun: sent, bytes: 0 });
        if sent >= sample.begun {
            sample.bytes += bytes;
        }
        if sample.bytes >= SAMPLE_BYTES {
            self.proven_rate = sample.bytes as f64 / (now - sample.begun).as_secs_f64();
            *sample = RateSample { begun: now, bytes: 0 };
        }
        waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn late_acknowledgements_prove_no_faster_link() {
        let mut meter = LoadMeter::default();
        let start = tokio::time::Instant::now().into_std();
        // The link carries 100 MB/s, and the acknowledgements of 15 ms arrive together.
        for packet in 0..1000 {
            let acknowledged = start + (packet / 15 + 1) * 15 * MS;
            meter.acknowledged(acknowledged, start + packet * MS, 100_000, false);
            assert!(meter.proven_rate <= 100e6, "{}", meter.proven_rate);
        }
        assert!(meter.proven_rate > 50e6, "{}", meter.proven_rate);
    }

    #[test]
    fn only_the_time_with_waiting_bytes_counts() {
        let (mut meter, mut now) = (LoadMeter::default(), tokio::time::Instant::now().into_std());
        // Returns the nanoseconds per byte after 20,000 packets of 10,000 bytes, each in flight for
        // 5 ms.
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
