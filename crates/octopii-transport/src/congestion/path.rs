//! Limits the bytes in flight to what the path needs.
//!
//! More bytes in flight than bandwidth × round-trip time only wait in a queue, and delay all other
//! streams.
//!
//! Streams have a large window, because QUIC fixes it before the round trip is known, so senders
//! must limit themselves. Without calls beside a transfer, the limit has some slack.

use std::time::Duration;

use super::round::RoundStats;

/// The limit covers at least this many seconds of the rate, up to [`SHORT_PATH_LIMIT`].
///
/// On short paths, both machines take longer than the network, so the measured values are too low.
/// The size is a compromise between bulk data and the latency of calls beside it
/// (docs/reference/benchmarks.md). The time keeps that queue short on a slow link, where it
/// would hold up the heartbeats of all connections.
const SHORT_PATH_SECONDS: f64 = 0.02;
pub(super) const SHORT_PATH_LIMIT: u64 = 256 << 10;

/// The same time beside small calls. It covers the wake-up of the receiver.
const CALL_QUEUE_SECONDS: f64 = 0.000_2;

/// The slack is one round trip, or this many seconds if they are more, up to [`MAX_SLACK`] bytes.
///
/// It keeps a mobile link busy when its rate jumps. On a short path, the two ends would otherwise
/// take turns instead of working at the same time.
const SLACK: f64 = 0.004;
const MAX_SLACK: f64 = (1 << 20) as f64;

/// Limit as a multiple of the measured content of the path, while its bandwidth is unknown. The
/// window doubles in each round trip, and a measured rate is one round trip old.
const STARTUP_GAIN: f64 = 3.0;

/// The same factor afterwards. The surplus detects additional bandwidth.
const GAIN: f64 = 1.25;

/// The same factor for a window that causes no queue. It is below 1, because the rate is a maximum.
const UNQUEUED_GAIN: f64 = 0.9;

/// The same factor beside other flows. The round trip then includes their queue, so this flow can
/// take at most 1 - 1 / 2.75 = 64 % of a link with a long queue.
const COMPETING_GAIN: f64 = 2.75;

/// A rate that is higher by this factor shows that the path can carry more. It is below [`GAIN`],
/// so that the surplus can cause such growth.
const GROWTH: f64 = 1.15;

/// Round trips without growth after which the bandwidth is known. A single one can be an
/// accident, such as a receiver that was late with its credit.
const STEADY_AFTER: u32 = 3;

/// Round trips for which a measured rate stays valid, at least. Twice as many at most. The rate
/// must outlast the recovery from a loss, and a test for other flows.
const VALID: u32 = 10;

/// Rate and round-trip time of a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct PathEstimator {
    /// In seconds.
    min_rtt: f64,
    /// Bytes per second in a whole round.
    rate: RecentMax,
    /// The same, if every packet were as fast as the luckiest one of its round. It exceeds `rate`
    /// on a link that delivers in batches, which idles unless the window covers its pauses.
    peak_rate: RecentMax,
    /// Delivered bytes of the previous round.
    previous: u64,
    /// Rate since the last growth, and the number of round trips since then.
    steady_rate: f64,
    steady: u32,
    /// Whether the latest round has ended with a queue, so that a faster start would only overflow
    /// it.
    is_full: bool,
    /// The lowest limit until the path has been full once. Rates are a round trip old, so this
    /// grows with each acknowledgement.
    first_limit: Option<u64>,
    initial_window: u64,
}

/// The highest of the latest [`VALID`] values, or of up to twice as many.
#[derive(Debug, Clone, Copy, Default)]
struct RecentMax {
    current: f64,
    previous: f64,
    count: u32,
}

impl PathEstimator {
    pub(super) fn new(initial_window: u64) -> Self {
        Self {
            min_rtt: 0.0,
            rate: RecentMax::default(),
            peak_rate: RecentMax::default(),
            previous: 0,
            steady_rate: 0.0,
            steady: 0,
            is_full: false,
            first_limit: Some(initial_window),
            initial_window,
        }
    }

    /// Records a packet that was acknowledged after `rtt`, while more data was waiting.
    pub(super) fn acknowledged(&mut self, bytes: u64, rtt: Duration) {
        if let Some(limit) = self.first_limit
            && !self.has_queue(rtt)
        {
            self.first_limit = Some(limit + bytes);
        }
    }

    pub(super) fn record(&mut self, round: &RoundStats) {
        let rate = round.rate();
        // The luckiest packet was sent in the previous round, perhaps with a smaller window.
        let in_flight = round.delivered.min(self.previous);
        self.previous = round.delivered;
        if round.is_app_limited && rate <= self.rate.get() {
            return;
        }

        // A round of a few packets can be long just because the sender has paused.
        let is_few = self.first_limit.is_some() && round.delivered <= self.initial_window / 2;
        let has_tested_path = !round.is_app_limited && !is_few;
        if has_tested_path {
            self.is_full = self.has_queue(round.duration);
        }
        self.rate.record(rate);
        let shortest_rtt = round.shortest_rtt.as_secs_f64().max(self.min_rtt);
        let peak_rate = if shortest_rtt > 0.0 { in_flight as f64 / shortest_rtt } else { rate };
        self.peak_rate.record(peak_rate.max(rate));

        if rate > GROWTH * self.steady_rate {
            self.steady_rate = rate;
            self.steady = 0;
        } else {
            self.steady = self.steady.saturating_add(1);
        }
        if self.is_steady() {
            // A rate that has fallen can grow again.
            self.steady_rate = self.rate.get();
        }

        if self.is_full || (self.is_steady() && has_tested_path) {
            self.first_limit = None;
        } else if self.is_steady() {
            // The rate is that of the application, so the path is still untested.
            self.first_limit = self.first_limit.and(Some(self.initial_window));
        }
    }

    pub(super) fn set_min_rtt(&mut self, min_rtt: Duration) {
        self.min_rtt = min_rtt.as_secs_f64();
    }

    /// Records that the path carries no more than its current rate.
    pub(super) fn congested(&mut self) {
        self.steady_rate = self.rate.get();
        self.steady = STEADY_AFTER;
        self.first_limit = None;
    }

    /// Returns the maximum number of bytes in flight.
    pub(super) fn limit(&self) -> u64 {
        let startup = if self.is_steady() || self.is_full { 0 } else { self.content(STARTUP_GAIN) };
        self.limit_covering(SHORT_PATH_SECONDS).max(startup)
    }

    /// Returns the same limit beside small calls. On a near path, it costs up to a tenth of the
    /// rate. Rounds are short there, so the rate grows fast enough without the gain of the start,
    /// which each noisy measurement would bring back.
    pub(super) fn limit_beside_calls(&self) -> u64 {
        let is_near = self.min_rtt < SLACK;
        if is_near { self.limit_covering(CALL_QUEUE_SECONDS) } else { self.limit() }
    }

    /// Returns the same limit for a connection on which nothing urgent waits behind bulk data.
    pub(super) fn limit_with_slack(&self) -> u64 {
        let content = self.peak_rate.get() * self.min_rtt;
        let slack = content.max(self.rate.get() * SLACK).min(MAX_SLACK);
        self.limit().max((content + slack) as u64)
    }

    /// Returns the same limit beside other flows that cause this round-trip time.
    pub(super) fn competing_limit(&self, rtt: Duration) -> u64 {
        self.limit().max((COMPETING_GAIN * self.rate.get() * rtt.as_secs_f64()) as u64)
    }

    /// Returns a number of bytes in flight that nearly fills the path, and causes no queue that
    /// is longer than `noise`.
    pub(super) fn without_queue(&self, noise: Duration) -> u64 {
        (UNQUEUED_GAIN * self.peak_rate.get() * (self.min_rtt + noise.as_secs_f64())) as u64
    }

    /// Returns the rate in bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.rate.get()
    }

    /// Returns whether the bandwidth is known.
    pub(super) fn is_steady(&self) -> bool {
        self.steady >= STEADY_AFTER
    }

    fn has_queue(&self, rtt: Duration) -> bool {
        rtt.as_secs_f64() > GAIN * self.min_rtt + SLACK
    }

    /// Returns the limit that covers the path, and at least these `seconds` of its rate.
    fn limit_covering(&self, seconds: f64) -> u64 {
        let steady = (GAIN * self.peak_rate.get() * self.min_rtt) as u64;
        let carried = ((self.rate.get() * seconds) as u64).min(SHORT_PATH_LIMIT);
        carried.max(self.first_limit.unwrap_or(0)).max(steady)
    }

    fn content(&self, gain: f64) -> u64 {
        (gain * self.rate.get() * self.min_rtt) as u64
    }
}

impl RecentMax {
    fn record(&mut self, value: f64) {
        self.count += 1;
        if self.count == VALID {
            *self = Self { current: 0.0, previous: self.current, count: 0 };
        }
        self.current = self.current.max(value);
    }

    fn get(&self) -> f64 {
        self.current.max(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(100);
    const INITIAL_WINDOW: u64 = 45 << 10;

    fn round(delivered: u64) -> RoundStats {
        RoundStats {
            duration: RTT,
            delivered,
            lost: 0,
            shortest_rtt: RTT,
            noise: Duration::ZERO,
            is_app_limited: false,
        }
    }

    /// Returns the limit after this number of equal rounds.
    fn limit_after(path: &mut PathEstimator, count: u32, round: RoundStats) -> u64 {
        for _ in 0..count {
            path.record(&round);
        }
        path.limit()
    }

    #[test]
    fn limit_follows_the_content_of_the_path() {
        let mut path = PathEstimator::new(INITIAL_WINDOW);
        assert_eq!(path.limit(), INITIAL_WINDOW);
        path.set_min_rtt(RTT);
        assert_eq!(limit_after(&mut path, 1, round(10_000_000)), 30_000_000, "the rate can grow");
        assert_eq!(limit_after(&mut path, 3, round(10_000_000)), 12_500_000);
        let pause = RoundStats { is_app_limited: true, ..round(10_000) };
        assert_eq!(limit_after(&mut path, 100, pause), 12_500_000);
        assert_eq!(limit_after(&mut path, 2 * VALID, round(2_000_000)), 2_500_000, "others came");
        assert_eq!(limit_after(&mut path, 1, round(4_000_000)), 12_000_000, "they have ended");
        path.congested();
        assert_eq!(path.limit(), 5_000_000);
        // On a short path, the limit does not fall with the delays of the machines.
        path.set_min_rtt(Duration::from_micros(50));
        assert_eq!(path.limit(), SHORT_PATH_LIMIT);
    }

    #[test]
    fn small_calls_and_a_pause_leave_the_initial_window() {
        let mut path = PathEstimator::new(INITIAL_WINDOW);
        path.set_min_rtt(RTT);
        for delivered in 2_000..2_010 {
            path.record(&RoundStats { is_app_limited: true, ..round(delivered) });
        }
        assert_eq!(path.limit(), INITIAL_WINDOW);

        let mut path = PathEstimator::new(INITIAL_WINDOW);
        path.set_min_rtt(RTT);
        let after_pause = RoundStats { duration: RTT * 3 / 2, ..round(1_400) };
        assert_eq!(limit_after(&mut path, 1, after_pause), INITIAL_WINDOW);
    }

    #[test]
    fn limit_covers_the_pauses_of_a_link_that_delivers_in_batches() {
        let mut path = PathEstimator::new(INITIAL_WINDOW);
        path.set_min_rtt(RTT);
        let batched = RoundStats { duration: 2 * RTT, ..round(1_000_000) };
        assert_eq!(limit_after(&mut path, 5, batched), 1_250_000);
        let queued = RoundStats { shortest_rtt: 2 * RTT, ..batched };
        assert_eq!(limit_after(&mut path, 2 * VALID, queued), 625_000);
    }

    #[test]
    fn limits_scale_with_the_rate() {
        // Returns both limits in KiB, for a rate in MB/s and a shortest round trip in microseconds.
        let limits = |rate: u64, micros| {
            let mut path = PathEstimator::new(INITIAL_WINDOW);
            path.set_min_rtt(Duration::from_micros(micros));
            limit_after(&mut path, 4, round(rate * 100_000));
            [path.limit(), path.limit_with_slack()].map(|limit| limit >> 10)
        };
        assert_eq!(limits(1, 500), [19, 19]);
        assert_eq!(limits(1, 50_000), [61, 97]);
        assert_eq!(limits(14, 500), [256, 256]);
        assert_eq!(limits(125, 500), [256, 549]);
        assert_eq!(limits(1_000, 50), [256, 1_072]);
        assert_eq!(limits(125, 50_000), [7_629, 7_629]);
    }
}
