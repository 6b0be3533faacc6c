//! A datagram socket on the simulated network.

use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, ready};

use octopii_transport::DatagramSocket;
use turmoil::net::UdpSocket;

use super::uplink::{Departures, Uplink};
use crate::{Power, Rng, Trace};

/// Loss and duplication of datagrams. The [`Scenario`](super::Scenario) adds delays and partitions.
#[derive(Debug, Clone, Copy)]
pub struct PacketFaults {
    /// Share of datagrams that the network loses, 0.0 to 1.0. Default 0.
    pub loss: f64,
    /// Share of datagrams that arrive twice, 0.0 to 1.0. Default 0.
    pub duplication: f64,
    /// Link on which the datagrams of a socket leave. Default none: they leave at once.
    pub uplink: Option<Uplink>,
    /// Share of datagrams to a closed port that cause no report, 0.0 to 1.0. Default 0.
    pub lost_reports: f64,
    /// Share of datagrams to an open port that cause a report of a closed one, 0.0 to 1.0.
    /// Default 0.
    pub false_reports: f64,
}

impl Default for PacketFaults {
    fn default() -> Self {
        Self { loss: 0.0, duplication: 0.0, uplink: None, lost_reports: 0.0, false_reports: 0.0 }
    }
}

/// The places where datagrams meet a closed port.
#[derive(Debug, Default)]
pub(crate) struct ClosedPorts {
    /// Machines that run, but without their software.
    pub(crate) killed: BTreeSet<IpAddr>,
    /// Pairs of a sender and a receiver. The firewall of the receiver rejects the sender.
    pub(crate) rejected: BTreeSet<(IpAddr, IpAddr)>,
}

type Report = Box<dyn Fn(SocketAddr) + Send + Sync>;

/// A UDP socket of a simulated machine.
///
/// It sends nothing after the machine's power was cut. Peers thus receive no close message from the
/// tasks that are dropped afterwards.
pub(crate) struct SimSocket {
    open: Mutex<Option<Open>>,
    addr: SocketAddr,
    power: Power,
    host: String,
    trace: Trace,
    packet_faults: PacketFaults,
    rng: Mutex<Rng>,
    departures: Option<Departures>,
    closed_ports: Arc<Mutex<ClosedPorts>>,
    report: OnceLock<Report>,
}

struct Open {
    socket: Arc<UdpSocket>,
    /// Future that waits for the next datagram. It is kept between polls, because dropping it drops
    /// the registered waker.
    readable: Option<Readable>,
}

/// All sockets of one boot. They are closed at its end even if something still holds one, so that
/// the next boot can bind the same ports.
#[derive(Debug, Clone, Default)]
pub(crate) struct BootSockets {
    sockets: Arc<Mutex<Vec<Weak<SimSocket>>>>,
}

impl BootSockets {
    pub(crate) fn add(&self, socket: &Arc<SimSocket>) {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(socket));
    }

    pub(crate) fn close(&self) {
        let sockets =
            std::mem::take(&mut *self.sockets.lock().unwrap_or_else(PoisonError::into_inner));
        sockets.iter().filter_map(Weak::upgrade).for_each(|socket| socket.close());
    }
}

type Readable = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

impl SimSocket {
    /// Binds `port` on the simulated machine that is running now. `ip` must be the address of that
    /// machine.
    ///
    /// # Panics
    ///
    /// Panics outside a simulated machine.
    pub(crate) async fn bind(
        ip: IpAddr,
        port: u16,
        power: Power,
        host: &str,
        trace: Trace,
        (packet_faults, closed_ports): (PacketFaults, Arc<Mutex<ClosedPorts>>),
        rng: Rng,
    ) -> io::Result<Self> {
        let socket = UdpSocket::bind((IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)).await?;
        let addr = SocketAddr::new(ip, socket.local_addr()?.port());
        let socket = Arc::new(socket);
        let departures =
            packet_faults.uplink.map(|uplink| Departures::start(uplink, &socket, &power));
        let open = Mutex::new(Some(Open { socket, readable: None }));
        let (host, rng) = (host.to_owned(), Mutex::new(rng));
        Ok(Self {
            open,
            addr,
            power,
            host,
            trace,
            packet_faults,
            rng,
            departures,
            closed_ports,
            report: OnceLock::new(),
        })
    }

    /// Frees the port, even if the socket is still in use. The socket receives nothing afterwards.
    pub(crate) fn close(&self) {
        self.open().take();
    }

    fn open(&self) -> MutexGuard<'_, Option<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a datagram. Returns `false` if the queue of the link is full.
    fn depart(&self, payload: &[u8], to: SocketAddr) -> bool {
        if let Some(departures) = &self.departures {
            return departures.push(payload, to);
        }
        if let Some(open) = self.open().as_ref() {
            // An error means that no machine has this address. UDP does not report this to the
            // sender either.
            let _ = open.socket.try_send_to(payload, to);
        }
        true
    }

    /// Reports a closed port at `to`, rightly or wrongly. Returns whether a firewall rejects the
    /// datagram.
    fn check_port(&self, to: SocketAddr) -> bool {
        let closed = self.closed_ports.lock().unwrap_or_else(PoisonError::into_inner);
        let is_rejected = closed.rejected.contains(&(self.addr.ip(), to.ip()));
        let share = match is_rejected || closed.killed.contains(&to.ip()) {
            true => 1.0 - self.packet_faults.lost_reports,
            false => self.packet_faults.false_reports,
        };
        if let Some(report) = self.report.get()
            && share > 0.0
            && self.rng().chance(share)
        {
            report(to);
        }
        is_rejected
    }

    fn record(&self, fate: &str, payload: &[u8], to: SocketAddr) {
        self.trace.record(&self.host, format_args!("{fate} {} B to {to}", payload.len()), payload);
    }

    fn rng(&self) -> MutexGuard<'_, Rng> {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DatagramSocket for SimSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn try_send(&self, payload: &[u8], to: SocketAddr) -> io::Result<()> {
        if !self.power.is_on() {
            return Ok(());
        }
        if self.check_port(to) {
            self.record("rejected", payload, to);
            return Ok(());
        }
        let copies = {
            let mut rng = self.rng();
            let (lost, doubled) =
                (rng.chance(self.packet_faults.loss), rng.chance(self.packet_faults.duplication));
            if lost { 0 } else { 1 + usize::from(doubled) }
        };
        let mut sent = 0;
        for _ in 0..copies {
            if self.depart(payload, to) {
                sent += 1;
            }
        }
        self.record(["lost", "sent", "sent twice"][sent], payload, to);
        Ok(())
    }

    fn report_closed_ports(&self, report: Report) {
        assert!(self.report.set(report).is_ok(), "a socket serves one endpoint");
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let mut open = self.open();
        let Some(Open { socket, readable }) = open.as_mut() else {
            return Poll::Pending;
        };
        loop {
            if let Some(wait) = readable.as_mut() {
                // The future holds the lock of the socket's queue. Poll it to completion before
                // reading from the queue.
                let result = ready!(wait.as_mut().poll(cx));
                *readable = None;
                result?;
            }
            match socket.try_recv_from(buf) {
                Ok(received) => return Poll::Ready(Ok(received)),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    let socket = Arc::clone(socket);
                    *readable = Some(Box::pin(async move { socket.readable().await }));
                }
                Err(e) => return Poll::Ready(Err(e)),
            }
        }
    }
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimSocket").field("addr", &self.addr).finish_non_exhaustive()
    }
}
