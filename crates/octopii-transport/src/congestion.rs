//! Congestion control: an algorithm of quinn, corrected by what this endpoint knows about the path.
//!
//! - [`window`] combines the next three rules with the algorithm, once in each [`round`] trip.
//! - [`path`] limits the bytes in flight, so that bulk data delays other streams little.
//! - [`loss`] tolerates random loss, which makes the algorithms of quinn slow on long paths.
//! - [`cross_traffic`] detects other flows on the path. Beside them, the limit is higher.
//! - [`probe`] detects the end of an interruption.
//! - [`demand`] tells whether calls wait behind bulk data. Beside them, the limit is lower.
//! - [`link_shares`] divides what the link carries between calls and transfers.
//! - [`acks`] keeps two full windows from blocking each other.

pub(crate) mod acks;
mod cross_traffic;
pub(crate) mod demand;
pub(crate) mod link_shares;
pub(crate) mod load;
mod loss;
mod path;
mod probe;
pub(crate) mod profile;
mod round;
mod window;

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics};
use quinn_proto::RttEstimator;

use crate::Congestion;
use crate::socket::jumbo::PeerDistance;
use crate::socket::tunnels::{DatagramPath, PathSwitch, SelectedPath, SentTotals};
use acks::{AckWindowBypass, ArrivalCounter};
use demand::{DemandMeter, LatencyDemand, WriteCounts};
use link_shares::LinkShares;
use load::{LinkLoad, LoadMeter};
use path::SHORT_PATH_LIMIT;
use probe::ProbeAllowance;
use window::{AckedPacket, PathWindow};

/// Initial congestion window, in datagrams of the largest size. Ten are usual (RFC 9002, section
/// 7.2). With more, short transfers over long paths take fewer round trips.
const INITIAL_WINDOW_DATAGRAMS: u64 = 32;

/// The same where a long first burst does harm:
///
/// - In a tunnel that may still move to UDP. TCP takes no more in its first round trip, and the
///   rest would be sent again after the move.
/// - Beside urgent heartbeats. At 1 Mbit/s, 32 datagrams delay those of all connections by 0.4 s.
///
/// With fewer than 12, a full window would wait for a delayed acknowledgement (`ACK_THRESHOLD`).
const SMALL_WINDOW_DATAGRAMS: u64 = 12;

/// Least initial window on a route with jumbo frames, in bytes. It holds three of them.
const JUMBO_WINDOW: u64 = 27_000;

/// What the streams of a connection share with its controller.
#[derive(Debug, Default)]
pub(crate) struct StreamSignals {
    pub(crate) shares: LinkShares,
    pub(crate) writes: WriteCounts,
}

/// What an endpoint tells the controllers of all its connections.
#[derive(Debug, Clone, Default)]
pub(crate) struct EndpointSignals {
    pub(crate) arrivals: ArrivalCounter,
    pub(crate) has_urgent_heartbeats: Arc<AtomicBool>,
}

/// Returns the controller for the connections of an endpoint.
pub(crate) fn controller(
    algorithm: Congestion,
    mtu: u16,
    signals: &EndpointSignals,
) -> Arc<dyn ControllerFactory + Send + Sync> {
    Arc::new(PathControllerFactory {
        algorithm,
        mtu,
        switch: None,
        distance: None,
        signals: signals.clone(),
    })
}

/// Returns the controller for one connection on a route with jumbo frames. It measures `distance`.
pub(crate) fn jumbo_controller(
    algorithm: Congestion,
    mtu: u16,
    distance: Arc<PeerDistance>,
    signals: &EndpointSignals,
) -> Arc<dyn ControllerFactory + Send + Sync> {
    let distance = Some(distance);
    Arc::new(PathControllerFactory {
        algorithm,
        mtu,
        switch: None,
        distance,
        signals: signals.clone(),
    })
}

/// Returns the controller for connections to the peer of a tunnel. It follows the `switch` of that
/// tunnel.
pub(crate) fn tunnel_controller(
    algorithm: Congestion,
    mtu: u16,
    switch: Arc<PathSwitch>,
    signals: &EndpointSignals,
) -> Arc<dyn ControllerFactory + Send + Sync> {
    Arc::new(PathControllerFactory {
        algorithm,
        mtu,
        switch: Some(switch),
        distance: None,
        signals: signals.clone(),
    })
}

/// Returns the recent traffic of a connection.
pub(crate) fn link_load(quic: &quinn::Connection) -> LinkLoad {
    let controller = quic.congestion_state().into_any().downcast::<PathController>();
    controller.map(|controller| controller.meter.load).unwrap_or_default()
}

/// Returns a rate that the link has just carried, in bytes per second.
pub(crate) fn proven_rate(quic: &quinn::Connection) -> f64 {
    let controller = quic.congestion_state().into_any().downcast::<PathController>();
    controller.map_or(0.0, |controller| controller.meter.proven_rate)
}

/// Returns whether calls or heartbeats run beside a transfer, so that its queue must stay short.
pub(crate) fn is_busy(quic: &quinn::Connection) -> bool {
    let controller = quic.congestion_state().into_any().downcast::<PathController>();
    controller.is_ok_and(|controller| controller.demand.current != LatencyDemand::None)
}

/// Connects the controller of a connection to its streams. quinn builds a new controller when the
/// peer moves to another address, so this must be repeated from time to time.
pub(crate) fn attach(quic: &quinn::Connection, streams: &Arc<StreamSignals>) {
    let Ok(controller) = quic.congestion_state().into_any().downcast::<PathController>() else {
        return;
    };
    if controller.streams.set(Arc::clone(streams)).is_ok() {
        streams.shares.restart(controller.window.get());
    }
}

struct PathControllerFactory {
    algorithm: Congestion,
    /// Size of the largest datagram.
    mtu: u16,
    /// Present if the peer has a tunnel.
    switch: Option<Arc<PathSwitch>>,
    /// Present if the route has jumbo frames.
    distance: Option<Arc<PeerDistance>>,
    signals: EndpointSignals,
}

impl PathControllerFactory {
    /// The result must be larger than an MTU probe plus a datagram. Otherwise, nothing else can be
    /// sent until the probe is acknowledged, not even the close of the connection.
    fn initial_window(&self, position: Option<SelectedPath>) -> u64 {
        let is_small = match position.map(|position| position.path) {
            Some(DatagramPath::Undecided) => true,
            // TCP's own slow start limits the burst.
            Some(DatagramPath::Tunnel) => false,
            _ => self.signals.has_urgent_heartbeats.load(Relaxed),
        };
        let datagrams = if is_small { SMALL_WINDOW_DATAGRAMS } else { INITIAL_WINDOW_DATAGRAMS };
        let least = if self.distance.is_some() { JUMBO_WINDOW } else { 0 };
        least.max(datagrams * u64::from(self.mtu))
    }
}

impl ControllerFactory for PathControllerFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let position = self.switch.as_ref().map(|switch| switch.position());
        let initial = self.initial_window(position);
        if let Some(switch) = &self.switch {
            switch.record_mtu(mtu);
        }

        let mut window = PathWindow::new(self.algorithm, initial, now, mtu);
        window.is_in_tunnel = position.is_some_and(|position| !position.path.is_udp());
        Box::new(PathController {
            window,
            udp_window: None,
            position,
            unreported: SentTotals::default(),
            mtu,
            probe: ProbeAllowance::new(now),
            meter: LoadMeter::default(),
            acks: AckWindowBypass::new(self.signals.arrivals.clone()),
            streams: Arc::default(),
            demand: DemandMeter::new(now),
            factory: self,
        })
    }
}

/// Applies the rules of this module to one connection.
#[derive(Clone)]
struct PathController {
    factory: Arc<PathControllerFactory>,
    mtu: u16,
    window: PathWindow,
    /// The window for UDP, while the connection has left UDP for its tunnel.
    udp_window: Option<PathWindow>,
    /// The position of the tunnel's switch at the latest acknowledgements.
    position: Option<SelectedPath>,
    /// What the switch does not know yet.
    unreported: SentTotals,
    probe: ProbeAllowance,
    acks: AckWindowBypass,
    meter: LoadMeter,
    /// Shared with the clones, because quinn hands out nothing else.
    streams: Arc<OnceLock<Arc<StreamSignals>>>,
    demand: DemandMeter,
}

impl PathController {
    fn small_calls(&self) -> u32 {
        self.streams.get().map_or(0, |streams| streams.writes.small_calls())
    }

    /// Returns whether a packet from this time has taken another path than the current one.
    fn has_moved_since(&self, sent: Instant) -> bool {
        self.position.is_some_and(|position| position.has_moved_since(sent))
    }

    /// Reports the traffic to the switch of the tunnel, and takes the window for its path.
    fn follow_switch(&mut self, now: Instant) {
        let unreported = std::mem::take(&mut self.unreported);
        let Some(switch) = &self.factory.switch else { return };
        let position = switch.report(unreported);
        self.position = Some(position);

        let is_in_tunnel = !position.path.is_udp();
        if is_in_tunnel == self.window.is_in_tunnel {
            return;
        }

        // The losses and the rate of one path say nothing about the other.
        let initial = self.window.get();
        let fresh = |initial| PathWindow::new(self.factory.algorithm, initial, now, self.mtu);
        if is_in_tunnel {
            self.udp_window = Some(std::mem::replace(&mut self.window, fresh(initial)));
        } else {
            let usual = self.factory.initial_window(self.position);
            self.window = self.udp_window.take().unwrap_or_else(|| fresh(initial.max(usual)));
            self.window.set_mtu(self.mtu);
        }
        self.window.is_in_tunnel = is_in_tunnel;
    }

    fn update_limit(&mut self) {
        // The protocol below a tunnel needs a supply of data to compete, and to repair its losses.
        // Before the path is final, all of that supply would be sent again over UDP.
        let stays_in_tunnel =
            self.position.is_some_and(|position| position.path == DatagramPath::Tunnel);
        let least = if stays_in_tunnel { SHORT_PATH_LIMIT } else { 0 };
        self.window.update_limit(self.demand.current, least);
    }
}

impl Controller for PathController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.probe.sent(now, bytes);
        self.acks.sent(self.small_calls());
        self.window.inner.on_sent(now, bytes, last_packet_number);
        if let Some(streams) = self.streams.get() {
            streams.shares.sent(bytes);
        }
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        is_app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.unreported.waited += self.meter.acknowledged(now, sent, bytes, is_app_limited);
        self.unreported.delivered += bytes;
        self.unreported.rtt = rtt.get();
        self.probe.set_rtt(rtt.get());
        if let Some(distance) = &self.factory.distance {
            // `rtt` does not contain this acknowledgement yet.
            distance.record(now.saturating_duration_since(sent));
        }
        if !self.has_moved_since(sent) {
            self.window.acknowledged(AckedPacket { now, sent, bytes, is_app_limited, rtt });
        }
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_acked: Option<u64>,
    ) {
        if let Some(streams) = self.streams.get() {
            self.demand.update(now, &streams.writes);
        }
        self.follow_switch(now);
        self.update_limit();
        self.probe.set_in_flight(in_flight);
        self.window.inner.on_end_acks(now, in_flight, app_limited, largest_acked);
        if let Some(streams) = self.streams.get() {
            let rate = self.window.rate();
            streams.shares.acknowledged(self.window.get(), rate, in_flight, app_limited);
        }
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent: bool,
        lost_bytes: u64,
    ) {
        self.probe.lost(lost_bytes);
        // Packets on the new path overtake those on the earlier one. That is no congestion.
        if self.has_moved_since(sent) {
            return;
        }
        if !self.window.has_queue() {
            self.unreported.dropped += lost_bytes;
        }
        self.window.lost(now, sent, is_persistent, lost_bytes);
        self.update_limit();
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.window.set_mtu(new_mtu);
        if let Some(switch) = &self.factory.switch {
            switch.record_mtu(new_mtu);
        }
    }

    fn window(&self) -> u64 {
        let mut window = self.window.get();
        if self.window.is_in_tunnel
            && let Some(switch) = &self.factory.switch
        {
            // A tunnel loses nothing, so only the window keeps its queue short.
            window = window.min(switch.tunnel_window());
        }
        // Such a probe can be larger than the window of a slow link.
        window += self.factory.switch.as_ref().map_or(0, |switch| switch.dropped_probe());

        let mtu = self.mtu.into();
        let window = self.acks.extend(window, self.probe.in_flight(), mtu, self.small_calls());
        self.probe.extend(window, mtu, || tokio::time::Instant::now().into_std())
    }

    fn metrics(&self) -> ControllerMetrics {
        self.window.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.window.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_window_holds_a_jumbo_probe_and_a_datagram() {
        let signals = EndpointSignals::default();
        signals.has_urgent_heartbeats.store(true, Relaxed);
        let factory = jumbo_controller(Congestion::Cubic, 1_452, Arc::default(), &signals);
        let window = factory.build(tokio::time::Instant::now().into_std(), 1_200).window();
        assert!(window > 2 * 8_952, "{window}");
        assert!(window < INITIAL_WINDOW_DATAGRAMS * 1_452, "{window}");
    }
}
