//! Congestion control: an algorithm of quinn, corrected by what this endpoint knows about the path.
//!
//! - [`path`] limits the bytes in flight, so that bulk data delays other streams little.
//! - [`loss`] tolerates random loss, which makes the algorithms of quinn slow on long paths.
//! - [`rivals`] detects other flows on the path. Beside them, the limit is higher.
//! - [`probe`] detects the end of an interruption.
//! - [`acks`] keeps two full windows from blocking each other.

pub(crate) mod acks;
pub(crate) mod load;
mod loss;
mod path;
mod probe;
pub(crate) mod profile;
mod rivals;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use quinn::congestion::{
    Controller, ControllerFactory, ControllerMetrics, CubicConfig, NewRenoConfig,
};
use quinn_proto::RttEstimator;

use crate::socket::jumbo::Distance;
use crate::socket::tunnels::Switch;
use crate::{Congestion, Tunnels};
use acks::{AckRoom, Arrivals};
use load::{LinkLoad, LoadMeter};
use loss::LossAllowance;
use path::Path;
use probe::Probe;
use rivals::{Rivals, Step};

/// Initial congestion window, in datagrams of the largest size. Ten are usual (RFC 9002, section
/// 7.2). With more, short transfers over long paths take fewer round trips.
const INITIAL_WINDOW_DATAGRAMS: u64 = 32;

/// Smallest window during a test for rivals. With fewer packets, the peer would delay its
/// acknowledgements.
const MIN_WINDOW_DATAGRAMS: u64 = 16;

/// Least round-trip time of a tunnel. Its datagrams pass other processes, which have to wait for a
/// processor when the tunnel is busy.
const TUNNEL_RTT: Duration = Duration::from_millis(8);

/// The queue stays short while other streams write this often in a period beside a transfer.
/// Heartbeats do, but not a command that polls for progress.
const BUSY_WRITES: u32 = 5;
const BUSY_PERIOD: Duration = Duration::from_secs(1);

/// Returns the controller for the connections of an endpoint.
pub(crate) fn controller(
    algorithm: Congestion,
    mtu: u16,
    arrivals: &Arrivals,
) -> Arc<dyn ControllerFactory + Send + Sync> {
    Arc::new(Factory { algorithm, mtu, switch: None, distance: None, arrivals: arrivals.clone() })
}

/// Returns the controller for one connection on a route with jumbo frames. It measures `distance`.
pub(crate) fn jumbo_controller(
    algorithm: Congestion,
    mtu: u16,
    distance: Arc<Distance>,
    arrivals: &Arrivals,
) -> Arc<dyn ControllerFactory + Send + Sync> {
    let distance = Some(distance);
    Arc::new(Factory { algorithm, mtu, switch: None, distance, arrivals: arrivals.clone() })
}

/// Returns the controller for connections that begin in a tunnel. It follows the `switch` of that
/// tunnel.
pub(crate) fn tunnel_controller(
    algorithm: Congestion,
    mtu: u16,
    switch: Arc<Switch>,
    arrivals: &Arrivals,
) -> Arc<dyn ControllerFactory + Send + Sync> {
    Arc::new(Factory {
        algorithm,
        mtu,
        switch: Some(switch),
        distance: None,
        arrivals: arrivals.clone(),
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
    controller.is_ok_and(|controller| controller.is_busy())
}

/// Counts a write that can wait behind a transfer.
pub(crate) fn wrote_beside_transfer(quic: &quinn::Connection) {
    if let Ok(controller) = quic.congestion_state().into_any().downcast::<PathController>() {
        controller.other_writes.fetch_add(1, Relaxed);
    }
}

/// Returns a controller of quinn that begins its slow start with `window`.
fn build(algorithm: Congestion, window: u64, now: Instant, mtu: u16) -> Box<dyn Controller> {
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

struct Factory {
    algorithm: Congestion,
    /// Size of the largest datagram.
    mtu: u16,
    /// Present if the connection has begun in a tunnel.
    switch: Option<Arc<Switch>>,
    /// Present if the route has jumbo frames.
    distance: Option<Arc<Distance>>,
    arrivals: Arrivals,
}

impl Factory {
    fn is_in_tunnel(&self) -> bool {
        self.switch.as_ref().is_some_and(|switch| !switch.way().is_udp())
    }
}

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        // The initial window must be larger than one MTU probe. Otherwise, nothing else can be sent
        // until the probe is acknowledged, not even the close of the connection.
        let window = INITIAL_WINDOW_DATAGRAMS * u64::from(self.mtu);
        let path = Path::new(now, window);
        Box::new(PathController {
            limit: path.limit(),
            inner: build(self.algorithm, window, now, mtu),
            mtu: mtu.into(),
            path,
            losses: LossAllowance::new(mtu.into()),
            probe: Probe::new(now),
            meter: LoadMeter::default(),
            rivals: Rivals::new(now),
            acks: AckRoom::new(self.arrivals.clone()),
            other_writes: Arc::default(),
            counted_since: now,
            was_busy: false,
            is_in_tunnel: self.is_in_tunnel(),
            factory: self,
        })
    }
}

/// Applies the rules of this module to another controller.
struct PathController {
    inner: Box<dyn Controller>,
    factory: Arc<Factory>,
    mtu: u64,
    /// The [`limit`](Self::limit) after the latest acknowledgements. quinn asks for it several
    /// times for each packet.
    limit: u64,
    path: Path,
    losses: LossAllowance,
    probe: Probe,
    acks: AckRoom,
    meter: LoadMeter,
    rivals: Rivals,
    /// Writes beside a transfer in this period. Shared with the clones, because quinn hands out
    /// nothing else.
    other_writes: Arc<AtomicU32>,
    counted_since: Instant,
    /// Whether the previous period had [`BUSY_WRITES`].
    was_busy: bool,
    /// Whether a tunnel carried the connection at the latest acknowledgements.
    is_in_tunnel: bool,
}

impl PathController {
    fn is_busy(&self) -> bool {
        self.was_busy || self.other_writes.load(Relaxed) >= BUSY_WRITES
    }

    /// Returns the maximum number of bytes in flight, apart from the window of the algorithm.
    fn limit(&self) -> u64 {
        let least = MIN_WINDOW_DATAGRAMS * self.mtu;
        match self.rivals.step() {
            Some(Step::Drain) => self.path.draining_limit().max(least),
            Some(Step::Pause) => least,
            None => match self.rivals.shared_rtt() {
                Some(rtt) => self.path.competing_limit(rtt),
                None if self.is_busy() => self.path.limit(),
                None => self.path.limit_with_slack(),
            },
        }
    }
}

impl Controller for PathController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.probe.sent(now, bytes);
        self.acks.sent();
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.meter.acknowledged(now, sent, bytes, app_limited);
        self.probe.set_rtt(rtt.get());
        if let Some(distance) = &self.factory.distance {
            // `rtt` does not contain this acknowledgement yet.
            distance.record(now.saturating_duration_since(sent));
        }
        let least_rtt = if self.is_in_tunnel { TUNNEL_RTT } else { Duration::ZERO };
        let step = self.rivals.step();
        // In a tunnel, another protocol shares the path with the rivals.
        let may_test = !app_limited && self.path.is_steady() && !self.is_in_tunnel;
        self.rivals.acknowledged(now, sent, may_test);
        if step == Some(Step::Pause) && self.rivals.step().is_none() {
            // A new slow start finds the fair share in seconds. CUBIC would take minutes with a
            // long queue.
            self.inner = build(self.factory.algorithm, self.inner.window(), now, self.mtu as u16);
        }
        self.path.set_min_rtt(self.rivals.base_rtt().max(least_rtt));
        self.path.acknowledged(now, sent, bytes, app_limited || self.rivals.step().is_some());
        self.losses.delivered(bytes, self.inner.window(), self.mtu);
        // A window that is not used must not grow. It would have no effect when congestion reduces
        // it.
        let is_limited = app_limited || self.inner.window() > self.limit;
        self.inner.on_ack(now, sent, bytes, is_limited, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_acked: Option<u64>,
    ) {
        if now >= self.counted_since + BUSY_PERIOD {
            self.counted_since = now;
            self.was_busy = self.other_writes.swap(0, Relaxed) >= BUSY_WRITES;
        }
        self.is_in_tunnel = self.factory.is_in_tunnel();
        self.limit = self.limit();
        self.probe.set_in_flight(in_flight);
        self.inner.on_end_acks(now, in_flight, app_limited, largest_acked);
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
        if self.factory.switch.as_ref().is_some_and(|switch| switch.has_moved_since(sent)) {
            return;
        }
        if is_persistent || !self.losses.covers(lost_bytes) {
            self.path.congested();
            self.limit = self.limit();
            self.inner.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu.into();
        self.path.raise_initial_window(INITIAL_WINDOW_DATAGRAMS * self.mtu);
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let mut window = self.inner.window().min(self.limit);
        if self.is_in_tunnel {
            // A tunnel loses nothing, so only the window keeps its queue short.
            window = window.min(Tunnels::WINDOW as u64);
        }
        let window = self.acks.extend(window, self.probe.in_flight(), self.mtu);
        self.probe.extend(window, self.mtu, || tokio::time::Instant::now().into_std())
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            factory: Arc::clone(&self.factory),
            acks: self.acks.clone(),
            other_writes: Arc::clone(&self.other_writes),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
