//! Detects soon that an interrupted path works again.
//!
//! During an interruption, the congestion window fills with unacknowledged packets. QUIC then sends
//! only probes, and doubles the pause before each one (RFC 9002, section 6.2). After an
//! interruption of 8 s, the first probe and all waiting data can be delayed by another 8 s.
//!
//! [`ProbeAllowance`] permits one packet beyond the full window after each [`PROBE_INTERVAL`]. A
//! connection with data to send therefore detects the working path soon.

use std::time::{Duration, Instant};

/// Minimum time between packets beyond the full window. Two round trips, if they take longer.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Decides when a packet passes a full window.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbeAllowance {
    /// Upper bound of the bytes in flight. Only acknowledgements and losses reduce it.
    in_flight: u64,
    last_sent: Instant,
    interval: Duration,
}

impl ProbeAllowance {
    pub(super) fn new(now: Instant) -> Self {
        Self { in_flight: 0, last_sent: now, interval: PROBE_INTERVAL }
    }

    pub(super) fn sent(&mut self, now: Instant, bytes: u64) {
        self.in_flight = self.in_flight.saturating_add(bytes);
        self.last_sent = now;
    }

    pub(super) fn lost(&mut self, bytes: u64) {
        self.in_flight = self.in_flight.saturating_sub(bytes);
    }

    pub(super) fn set_rtt(&mut self, rtt: Duration) {
        self.interval = PROBE_INTERVAL.max(2 * rtt);
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.in_flight
    }

    pub(super) fn set_in_flight(&mut self, bytes: u64) {
        self.in_flight = bytes;
    }

    /// Returns the window with room for a probe, if one is due. Calls `now` only if the result
    /// depends on it.
    pub(super) fn extend(&self, window: u64, mtu: u64, now: impl FnOnce() -> Instant) -> u64 {
        // quinn sends a datagram only if it ends below the window. This leaves room for one
        // datagram, but not for two.
        let probe = self.in_flight + 2 * mtu;
        if probe > window && now().saturating_duration_since(self.last_sent) >= self.interval {
            probe
        } else {
            window
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1_400;

    #[test]
    fn one_packet_passes_a_full_window_after_each_interval() {
        let mut now = tokio::time::Instant::now().into_std();
        let mut probe = ProbeAllowance::new(now);
        // The condition of quinn for sending another datagram.
        let may_send = |probe: &ProbeAllowance, in_flight: u64, now| {
            in_flight + MTU < probe.extend(10 * MTU, MTU, || now)
        };
        let mut in_flight = 0;
        while may_send(&probe, in_flight, now) {
            probe.sent(now, MTU);
            in_flight += MTU;
        }
        assert_eq!(in_flight, 9 * MTU, "the window is full");
        for _ in 0..20 {
            now += PROBE_INTERVAL - Duration::from_millis(1);
            assert!(!may_send(&probe, in_flight, now));
            now += Duration::from_millis(1);
            assert!(may_send(&probe, in_flight, now));
            // A second packet must wait for the next interval.
            assert!(!may_send(&probe, in_flight + MTU, now));
            probe.sent(now, MTU);
            in_flight += MTU;
        }
        probe.set_in_flight(0);
        let window = probe.extend(10 * MTU, MTU, || now);
        assert_eq!(window, 10 * MTU, "after an acknowledgement, the window is as before");
    }
}
