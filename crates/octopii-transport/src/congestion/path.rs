//! Limits the bytes in flight to what the path needs.
//!
//! More bytes in flight than bandwidth × round-trip time only wait in a queue, and delay all other
//! streams.
//!
//! Streams have a large window, because QUIC fixes it before the round trip is known, so senders
//! must limit themselves. Without calls beside a transfer, the limit also covers 4 ms of delay, so
//! that both ends can work at the same time.

use std::time::{Duration, Instant};

/// On a fast path, the limit is never lower.
///
/// On short paths, both machines take longer than the network, so the measured values are too low.
/// The value is a compromise between bulk data and the latency of calls beside it
/// (docs/reference/benchmark-method.md).
const MIN_LIMIT: u64 = 256 << 10;

/// Once a path is known to be slow, the lowest limit is what it carries in this many seconds, or the
/// initial window. A longer queue would hold up the heartbeats of all connections on that link.
const MIN_LIMIT_SECONDS: f64 = 0.1;

/// Beyond the content of the path, the limit covers a delay of this many seconds, up to
/// [`MAX_SLACK`] bytes.
///
/// The shortest round trip contains neither jitter nor a peer that waits for a core. Without this
/// surplus, the two ends of a short path would take turns instead of working at the same time.
const SLACK: f64 = 0.004;
const MAX_SLACK: f64 = (1 << 20) as f64;

/// Limit as a multiple of the measured content of the path, while its bandwidth is unknown. The
/// window doubles in each round trip, and a measured rate is one round trip old.
const STARTUP_GAIN: f64 = 3.0;

/// The same factor afterwards. The surplus detects additional bandwidth.
const GAIN: f64 = 1.25;

/// The same factor for emptying the queue.
const DRAINING_GAIN: f64 = 0.9;

/// The same factor beside other flows. The round trip then includes their queue, so this flow can
/// take at most 1 - 1 / 2.75 = 64 % of a link with a long queue.
const COMPETING_GAIN: f64 = 2.75;

/// A rate that is higher by this factor shows that the path can carry more.
const GROWTH: f64 = 1.15;

/// Round trips without growth after which the bandwidth is known.
const STEADY_AFTER: u32 = 3;

/// Round trips for which a measured rate stays valid, at least. Twice as many at most.
const VALID: u32 = 10;

/// Rate and round-trip time of a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Path {
    /// In seconds.
    min_rtt: f64,
    /// Highest rates of the current and of the previous [`VALID`] round trips, in bytes per second.
    rates: [f64; 2],
    round_trips: u32,
    /// Rate since the last growth, and the number of round trips since then.
    steady_rate: f64,
    steady: u32,
    has_been_steady: bool,
    initial_window: u64,
    /// Start of the current round trip, and the bytes delivered since then.
    started: Instant,
    delivered: u64,
    is_app_limited: bool,
}

impl Path {
    pub(super) fn new(now: Instant, initial_window: u64) -> Self {
        Self {
            min_rtt: 0.0,
            rates: [0.0; 2],
            round_trips: 0,
            steady_rate: 0.0,
            steady: 0,
            has_been_steady: false,
            initial_window,
            started: now,
            delivered: 0,
            is_app_limited: false,
        }
    }

    /// Records the acknowledgement of a packet that was sent at `sent`.
    pub(super) fn acknowledged(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
    ) {
        self.delivered += bytes;
        self.is_app_limited |= is_app_limited;
        if sent < self.started || now <= self.started {
            return;
        }
        let rate = self.delivered as f64 / (now - self.started).as_secs_f64();
        // With too little data to send, a low rate says nothing about the path.
        if !self.is_app_limited || rate > self.rate() {
            self.record(rate);
        }
        self.started = now;
        self.delivered = 0;
        self.is_app_limited = false;
    }

    pub(super) fn set_min_rtt(&mut self, min_rtt: Duration) {
        self.min_rtt = min_rtt.as_secs_f64();
    }

    /// Raises the initial window after the datagrams have grown, as they do in a tunnel.
    pub(super) fn raise_initial_window(&mut self, window: u64) {
        self.initial_window = self.initial_window.max(window);
    }

    /// Records that a queue on the path is full.
    pub(super) fn congested(&mut self) {
        self.steady_rate = self.rate();
        self.steady = STEADY_AFTER;
    }

    /// Returns the maximum number of bytes in flight.
    pub(super) fn limit(&self) -> u64 {
        self.min_limit().max(self.content(if self.is_steady() { GAIN } else { STARTUP_GAIN }))
    }

    /// Returns the same limit for a connection on which nothing urgent waits behind bulk data.
    pub(super) fn limit_with_slack(&self) -> u64 {
        self.limit().max(self.content(1.0) + (self.rate() * SLACK).min(MAX_SLACK) as u64)
    }

    /// Returns the same limit beside other flows that cause this round-trip time.
    pub(super) fn competing_limit(&self, rtt: Duration) -> u64 {
        self.min_limit().max((COMPETING_GAIN * self.rate() * rtt.as_secs_f64()) as u64)
    }

    /// Returns a number of bytes in flight that causes no queue.
    pub(super) fn draining_limit(&self) -> u64 {
        self.content(DRAINING_GAIN)
    }

    /// Returns whether the bandwidth is known.
    pub(super) fn is_steady(&self) -> bool {
        self.steady >= STEADY_AFTER
    }

    fn min_limit(&self) -> u64 {
        if !self.has_been_steady {
            return MIN_LIMIT;
        }
        let carried = (self.rate() * MIN_LIMIT_SECONDS) as u64;
        carried.max(self.initial_window).min(MIN_LIMIT)
    }

    fn content(&self, gain: f64) -> u64 {
        (gain * self.rate() * self.min_rtt) as u64
    }

    fn rate(&self) -> f64 {
        self.rates[0].max(self.rates[1])
    }

    /// Records the rate of one round trip.
    fn record(&mut self, rate: f64) {
        self.round_trips += 1;
        if self.round_trips.is_multiple_of(VALID) {
            self.rates = [0.0, self.rates[0]];
        }
        self.rates[0] = self.rates[0].max(rate);
        if rate > GROWTH * self.steady_rate {
            self.steady_rate = rate;
            self.steady = 0;
        } else {
            self.steady = self.steady.saturating_add(1);
            if self.steady >= STEADY_AFTER {
                self.has_been_steady = true;
                // A rate that has fallen can grow again.
                self.steady_rate = self.rate();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(100);
    const INITIAL_WINDOW: u64 = 45 << 10;

    /// Returns the limit after `round_trips` with this number of bytes each.
    fn limit_after(path: &mut Path, round_trips: u32, bytes: u64, is_app_limited: bool) -> u64 {
        for _ in 0..round_trips {
            let sent = path.started;
            path.acknowledged(sent + RTT, sent, bytes, is_app_limited);
        }
        path.limit()
    }

    #[test]
    fn limit_follows_the_content_of_the_path() {
        let mut path = Path::new(tokio::time::Instant::now().into_std(), INITIAL_WINDOW);
        assert_eq!(path.limit(), MIN_LIMIT);
        path.set_min_rtt(RTT);
        assert_eq!(
            limit_after(&mut path, 1, 10_000_000, false),
            30_000_000,
            "the rate can still grow"
        );
        assert_eq!(limit_after(&mut path, 3, 10_000_000, false), 12_500_000);
        // Pauses of the application do not change it.
        assert_eq!(limit_after(&mut path, 100, 10_000, true), 12_500_000);
        assert_eq!(
            limit_after(&mut path, 2 * VALID, 2_000_000, false),
            2_500_000,
            "others use the path too"
        );
        assert_eq!(limit_after(&mut path, 1, 4_000_000, false), 12_000_000, "they have ended");
        path.congested();
        assert_eq!(path.limit(), 5_000_000);
        // On a short path, the limit does not fall with the delays of the machines.
        path.set_min_rtt(Duration::from_micros(50));
        assert_eq!(path.limit(), MIN_LIMIT);
    }

    #[test]
    fn slow_path_keeps_room_for_large_datagrams() {
        let mut path = Path::new(tokio::time::Instant::now().into_std(), INITIAL_WINDOW);
        assert_eq!(limit_after(&mut path, 1, 10_000, false), MIN_LIMIT, "the rate is not known");
        assert_eq!(limit_after(&mut path, 3, 10_000, false), INITIAL_WINDOW);
        path.raise_initial_window(512 << 10);
        assert_eq!(path.limit(), MIN_LIMIT);
    }

    #[test]
    fn only_fast_and_short_paths_get_slack() {
        // Returns both limits in KiB, for a rate in MB/s and a shortest round trip in microseconds.
        let limits = |rate: u64, micros| {
            let mut path = Path::new(tokio::time::Instant::now().into_std(), INITIAL_WINDOW);
            path.set_min_rtt(Duration::from_micros(micros));
            limit_after(&mut path, 4, rate * 100_000, false);
            [path.limit(), path.limit_with_slack()].map(|limit| limit >> 10)
        };
        assert_eq!(limits(0, 500), [45, 45]);
        assert_eq!(limits(1, 500), [97, 97]);
        assert_eq!(limits(12, 500), [256, 256]);
        assert_eq!(limits(125, 500), [256, 549]);
        assert_eq!(limits(1_000, 50), [256, 1_072]);
        assert_eq!(limits(125, 50_000), [7_629, 7_629]);
    }
}
