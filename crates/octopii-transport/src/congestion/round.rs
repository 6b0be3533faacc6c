//! Sums up the acknowledgements and losses of each round trip.

use std::time::{Duration, Instant};

/// A radio link adds up to this multiple of its mean jitter to a round. The probe timeout of QUIC
/// allows for the same multiple (RFC 9002, section 6.2.1).
const NOISE_FACTOR: u32 = 4;

/// Upper limit of the noise. Without it, a queue that keeps growing and shrinking would pass for
/// noise, and its losses for random ones.
const MAX_NOISE: Duration = Duration::from_millis(20);

/// What has happened in one round trip.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundStats {
    pub(super) duration: Duration,
    /// Acknowledged bytes.
    pub(super) delivered: u64,
    pub(super) lost: u64,
    /// Round-trip time of the luckiest packet. Only a queue that has lasted for the whole round
    /// raises it by more than `noise`.
    pub(super) shortest_rtt: Duration,
    pub(super) noise: Duration,
    /// Whether the application had too little data at times, so that a low rate says nothing about
    /// the path.
    pub(super) is_app_limited: bool,
}

impl RoundStats {
    /// Returns the delivered bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.delivered as f64 / self.duration.as_secs_f64()
    }
}

/// Counts the current round. It ends when a packet that was sent during it is acknowledged.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoundCounter {
    started: Instant,
    round: RoundStats,
    /// The shortest round trip of the previous round, and the mean change of that time.
    previous_rtt: Option<Duration>,
    jitter: Duration,
}

const EMPTY: RoundStats = RoundStats {
    duration: Duration::ZERO,
    delivered: 0,
    lost: 0,
    shortest_rtt: Duration::MAX,
    noise: Duration::ZERO,
    is_app_limited: false,
};

impl RoundCounter {
    pub(super) fn new(now: Instant) -> Self {
        Self { started: now, round: EMPTY, previous_rtt: None, jitter: Duration::ZERO }
    }

    /// Records the acknowledgement of a packet that was sent at `sent`. Returns the round if that
    /// ends it.
    pub(super) fn acknowledged(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
    ) -> Option<RoundStats> {
        let rtt = now.saturating_duration_since(sent);
        self.round.delivered += bytes;
        self.round.shortest_rtt = self.round.shortest_rtt.min(rtt);
        self.round.is_app_limited |= is_app_limited;
        if sent < self.started || now <= self.started {
            return None;
        }

        let mut round = std::mem::replace(&mut self.round, EMPTY);
        let was_idle = sent - self.started > rtt;
        round.is_app_limited |= was_idle;
        round.duration = now - self.started;
        self.started = now;

        if let Some(previous) = self.previous_rtt.replace(round.shortest_rtt) {
            // A larger change is a queue that has grown or shrunk.
            let change = previous.abs_diff(round.shortest_rtt).min(MAX_NOISE / 2);
            self.jitter = (7 * self.jitter + change) / 8;
        }
        round.noise = MAX_NOISE.min(NOISE_FACTOR * self.jitter);
        Some(round)
    }

    pub(super) fn lost(&mut self, bytes: u64) {
        self.round.lost += bytes;
    }
}
