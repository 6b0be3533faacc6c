//! The congestion window for one path: an algorithm of quinn, and the rules that correct it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig, NewRenoConfig};
use quinn_proto::RttEstimator;

use super::cross_traffic::CrossTraffic;
use super::demand::LatencyDemand;
use super::loss::LossClassifier;
use super::path::PathEstimator;
use super::round::{RoundCounter, RoundStats};
use crate::Congestion;

/// Lowest limit, in datagrams. The limit of the path has this surplus too: on a slow link, the
/// shortest round trip is that of a small packet, and leaves no room for a full one.
const MIN_DATAGRAMS: u64 = 4;

/// Lowest limit on a fast link, in datagrams. With fewer, a full window would wait for a delayed
/// acknowledgement (`ACK_THRESHOLD`).
const ACKED_DATAGRAMS: u64 = 13;

/// Least round-trip time of a tunnel. Its datagrams pass other processes, which have to wait for a
/// processor when the tunnel is busy.
const TUNNEL_RTT: Duration = Duration::from_millis(8);

/// An acknowledged packet.
#[derive(Clone, Copy)]
pub(super) struct AckedPacket<'a> {
    pub(super) now: Instant,
    pub(super) sent: Instant,
    pub(super) bytes: u64,
    pub(super) is_app_limited: bool,
    pub(super) rtt: &'a RttEstimator,
}

/// The window for UDP or for a tunnel, with all that is known about that path.
pub(super) struct PathWindow {
    algorithm: Congestion,
    pub(super) inner: Box<dyn Controller>,
    created: Instant,
    mtu: u16,
    pub(super) is_in_tunnel: bool,
    /// The limit of the path after the latest acknowledgements. quinn asks for the window several
    /// times for each packet.
    limit: u64,
    /// The window that causes no queue. Without other flows or a policer, losses reduce the window
    /// only so far, because the algorithm would take seconds to recover on a long path.
    floor: u64,
    /// Whether the floor is off until the algorithm has reached it again. It protects against
    /// random loss, and neither ECN nor persistent congestion is random.
    is_floor_suspended: bool,
    /// Whether the latest round has used little of the window, as heartbeats do. Its losses then
    /// say nothing about the right size.
    is_quiet: bool,
    rounds: RoundCounter,
    path: PathEstimator,
    losses: LossClassifier,
    cross_traffic: CrossTraffic,
}

impl PathWindow {
    /// Returns a window that begins its slow start with `initial` bytes.
    pub(super) fn new(algorithm: Congestion, initial: u64, now: Instant, mtu: u16) -> Self {
        Self {
            algorithm,
            inner: new_algorithm(algorithm, initial, now, mtu),
            created: now,
            mtu,
            is_in_tunnel: false,
            limit: initial,
            floor: 0,
            is_floor_suspended: false,
            is_quiet: true,
            rounds: RoundCounter::new(now),
            path: PathEstimator::new(initial),
            losses: LossClassifier::new(),
            cross_traffic: CrossTraffic::new(),
        }
    }

    /// Returns the maximum number of bytes in flight.
    pub(super) fn get(&self) -> u64 {
        self.inner.window().max(self.floor).min(self.limit)
    }

    pub(super) fn acknowledged(&mut self, ack: AckedPacket<'_>) {
        let AckedPacket { now, sent, bytes, is_app_limited, rtt } = ack;
        if !is_app_limited {
            self.path.acknowledged(bytes, now.saturating_duration_since(sent));
        }
        if let Some(round) = self.rounds.acknowledged(now, sent, bytes, is_app_limited) {
            self.end_round(round);
        }

        // A window that is not used must not grow. It would have no effect when congestion reduces
        // it.
        let is_unused = is_app_limited || self.inner.window() > self.limit;
        self.inner.on_ack(now, sent, bytes, is_unused || self.losses.is_heavy(), rtt);
    }

    /// Records lost packets, the last of which was sent at `sent`. Without lost bytes, it is the
    /// signal of a router (ECN).
    pub(super) fn lost(&mut self, now: Instant, sent: Instant, is_persistent: bool, bytes: u64) {
        self.rounds.lost(bytes);
        let is_congestion = !self.is_quiet && self.losses.is_congestion();
        let is_certain = is_persistent || bytes == 0;
        if !(is_congestion || is_certain) {
            return;
        }

        if !self.is_quiet {
            self.path.congested();
            if self.inner.window() > self.limit && self.cross_traffic.test_limit().is_none() {
                // Reduce the bytes that were in flight, not the larger, unused window.
                self.restart_algorithm(self.limit);
            }
        }
        if is_certain {
            self.suspend_floor();
        }
        self.inner.on_congestion_event(now, sent, is_persistent, bytes);
    }

    /// Returns the recent rate of the path, in bytes per second.
    pub(super) fn rate(&self) -> f64 {
        self.path.rate()
    }

    /// Returns whether the latest round trips show a queue.
    pub(super) fn has_queue(&self) -> bool {
        self.losses.has_queue()
    }

    /// Computes the limit of the path. `least` is a lower bound.
    pub(super) fn update_limit(&mut self, demand: LatencyDemand, least: u64) {
        let limit = match (self.cross_traffic.test_limit(), self.cross_traffic.shared_rtt()) {
            (Some(limit), _) => limit.max(self.min_limit() / 2),
            (None, Some(rtt)) => self.path.competing_limit(rtt) + self.min_limit(),
            (None, None) => self.limit_alone(demand),
        };
        self.limit = limit.max(least);
    }

    /// Returns the limit without other flows on the path.
    fn limit_alone(&self, demand: LatencyDemand) -> u64 {
        let usual = self.path.limit() + self.min_limit();
        match demand {
            LatencyDemand::None => self.path.limit_with_slack() + self.min_limit(),
            LatencyDemand::Moderate => usual,
            LatencyDemand::SmallCalls => {
                let short = self.path.limit_beside_calls() + self.min_limit();
                short.max(ACKED_DATAGRAMS * u64::from(self.mtu)).min(usual)
            }
        }
    }

    pub(super) fn set_mtu(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.inner.on_mtu_update(mtu);
    }

    fn end_round(&mut self, mut round: RoundStats) {
        self.is_quiet = round.is_app_limited && round.delivered + round.lost < self.get() / 2;
        if self.is_quiet {
            round.lost = 0;
        }

        let was_testing = self.cross_traffic.test_limit().is_some();
        // In a tunnel, another protocol shares the path with the other flows.
        let may_test = self.path.is_steady() && !self.is_in_tunnel;
        let has_met_others = self.cross_traffic.record(&round, may_test.then(|| self.path.rate()));
        if has_met_others {
            // A new slow start finds the fair share in seconds. CUBIC would take minutes with a
            // long queue.
            self.restart_algorithm(self.inner.window());
        }

        round.is_app_limited |= was_testing;
        let least_rtt = if self.is_in_tunnel { TUNNEL_RTT } else { Duration::ZERO };
        self.path.set_min_rtt(self.cross_traffic.base_rtt().max(least_rtt));
        self.path.record(&round);

        self.losses.record(&round);
        if self.losses.is_heavy() {
            self.path.congested();
        }
        let is_contended = self.losses.is_policed() || self.cross_traffic.shared_rtt().is_some();
        // On a link that fades, a loss in a noisy round is no reason to leave its pauses uncovered.
        // Elsewhere, that larger window would ignore the single drops of CoDel.
        let noise = if self.losses.has_bursts() { round.noise } else { Duration::ZERO };
        let floor = self.path.without_queue(noise);
        if self.inner.window() >= floor.min(self.limit) {
            self.is_floor_suspended = false;
        }
        self.floor = if is_contended || self.is_floor_suspended { 0 } else { floor };
    }

    fn suspend_floor(&mut self) {
        if self.inner.window() < self.get() {
            // Reduce the bytes that were in flight, not the smaller window that the floor has hidden.
            self.restart_algorithm(self.get());
        }
        self.floor = 0;
        self.is_floor_suspended = true;
    }

    /// Replaces the algorithm with one that begins its slow start with `window`.
    fn restart_algorithm(&mut self, window: u64) {
        // NewReno ignores all packets that were sent before the time that it gets here.
        self.inner = new_algorithm(self.algorithm, window, self.created, self.mtu);
    }

    fn min_limit(&self) -> u64 {
        // quinn sends a datagram only if it ends below the window.
        MIN_DATAGRAMS * u64::from(self.mtu) + 1
    }
}

impl Clone for PathWindow {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone_box(), ..*self }
    }
}

/// Returns a controller of quinn that begins its slow start with `window`.
fn new_algorithm(
    algorithm: Congestion,
    window: u64,
    now: Instant,
    mtu: u16,
) -> Box<dyn Controller> {
    match algorithm {
        Congestion::Cubic => {
            Arc::new(std::mem::take(CubicConfig::default().initial_window(window))).build(now, mtu)
        }
        Congestion::NewReno => {
            Arc::new(std::mem::take(NewRenoConfig::default().initial_window(window)))
                .build(now, mtu)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALGORITHMS: [Congestion; 2] = [Congestion::Cubic, Congestion::NewReno];
    const MTU: u16 = 1_000;
    const RTT: Duration = Duration::from_millis(100);

    /// Bytes that fill the path without a queue.
    const CONTENT: u64 = 100_000;

    /// Ends a round in which the path was full.
    fn end_round(window: &mut PathWindow, rtt: Duration) {
        window.end_round(RoundStats {
            duration: rtt,
            delivered: CONTENT,
            lost: 0,
            shortest_rtt: rtt,
            noise: Duration::ZERO,
            is_app_limited: false,
        });
        window.update_limit(LatencyDemand::None, 0);
    }

    /// Returns a window that knows its path, and whose algorithm allows `allowed` bytes.
    fn steady_window(algorithm: Congestion, allowed: u64) -> PathWindow {
        let now = tokio::time::Instant::now().into_std();
        let mut window = PathWindow::new(algorithm, CONTENT, now, MTU);
        window.restart_algorithm(allowed);
        for _ in 0..5 {
            end_round(&mut window, RTT);
        }
        window
    }

    /// Reports a packet of the latest round.
    fn lose(window: &mut PathWindow, is_persistent: bool, bytes: u64) {
        let sent = window.created + 10 * RTT;
        window.lost(sent + RTT, sent, is_persistent, bytes);
    }

    #[test]
    fn loss_reduces_a_window_that_the_path_has_limited() {
        for algorithm in ALGORITHMS {
            let mut window = steady_window(algorithm, 10 * CONTENT);
            end_round(&mut window, RTT * 11 / 10);
            let before = window.get();

            lose(&mut window, false, MTU.into());
            assert!(window.get() <= before * 7 / 10, "{algorithm:?}: {}", window.get());
        }
    }

    #[test]
    fn ecn_reduces_the_window_below_the_floor() {
        for algorithm in ALGORITHMS {
            let mut window = steady_window(algorithm, CONTENT / 10);
            let floor = window.get();
            assert_eq!(floor, CONTENT * 9 / 10);

            lose(&mut window, false, 0);
            end_round(&mut window, RTT);
            let expected = floor / 2..=floor * 7 / 10;
            assert!(expected.contains(&window.get()), "{algorithm:?}: {}", window.get());
        }
    }

    #[test]
    fn persistent_congestion_suspends_the_floor_until_the_window_has_recovered() {
        for algorithm in ALGORITHMS {
            let mut window = steady_window(algorithm, CONTENT);
            lose(&mut window, true, CONTENT);
            end_round(&mut window, RTT);
            assert_eq!(window.get(), 2 * u64::from(MTU), "{algorithm:?}");

            window.restart_algorithm(CONTENT);
            end_round(&mut window, RTT * 11 / 10);
            lose(&mut window, false, MTU.into());
            assert_eq!(window.get(), CONTENT * 9 / 10, "{algorithm:?}");
        }
    }
}
