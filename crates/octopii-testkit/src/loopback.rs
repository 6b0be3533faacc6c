//! The network of a [`macro@crate::simulated`] test. It carries datagrams in memory, on virtual
//! time, and has no TCP.
//!
//! Such a test has a process of its own, so it can bind any address.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use octopii_transport::{DatagramSocket, Endpoint, EndpointOptions, Executor, Identity};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use crate::world;

/// Largest UDP payload, as on Linux's loopback with the default profile.
const MTU: u16 = 6_500;

/// Maximum number of datagrams on their way to one socket. Further datagrams are lost.
const SOCKET_QUEUE: usize = 16_384;

/// The link on which the datagrams of a socket leave.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    /// Rate in bytes per second. Default 1 Gbit/s.
    pub rate: u64,
    /// Longest wait for the link. A datagram that would wait longer is lost. Default 100 ms.
    pub queue: Duration,
    /// Time from the start of a datagram's departure to its arrival. The clock counts whole
    /// milliseconds. Default 1 ms.
    pub latency: Duration,
    /// Upper limit of a random additional delay, which reorders datagrams. Default none.
    pub jitter: Duration,
    /// Share of lost datagrams, 0.0 to 1.0. Default 0.
    pub loss: f64,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            rate: 125_000_000,
            queue: Duration::from_millis(100),
            latency: Duration::from_millis(1),
            jitter: Duration::ZERO,
            loss: 0.0,
        }
    }
}

/// Binds an endpoint to `options.bind` on this network.
pub fn endpoint(identity: &Identity, mut options: EndpointOptions) -> Endpoint {
    options.socket = Some(bind(options.bind).expect("the address is free"));
    Endpoint::bind(&executor(), identity, options).expect("the options are valid")
}

/// Returns an executor that runs all tasks and all blocking work on the thread of the test.
pub fn executor() -> Executor {
    Executor::simulated(tokio::runtime::Handle::current())
}

/// Binds a socket until it is dropped. Port 0 stands for a port that the network has not chosen
/// before. Fails if the address is in use.
pub fn bind(mut addr: SocketAddr) -> io::Result<Arc<dyn DatagramSocket>> {
    assert!(world::is_entered(), "this network needs a test with the attribute `simulated`");
    let mut network = NETWORK.lock();
    if addr.port() == 0 {
        addr = network.unused_port(addr);
    }
    if network.ports.contains_key(&addr) {
        return Err(io::ErrorKind::AddrInUse.into());
    }

    let port = Port {
        link: Link::default(),
        link_is_free: Instant::now(),
        arrivals: BTreeMap::new(),
        reader: None,
    };
    network.ports.insert(addr, port);
    let timer = Mutex::new(Box::pin(tokio::time::sleep(Duration::ZERO)));
    Ok(Arc::new(LoopbackSocket { addr, timer, report_closed_port: Mutex::new(None) }))
}

/// Changes the link of the socket at `addr`. Datagrams on their way keep their time of arrival.
pub fn set_link(addr: SocketAddr, link: Link) {
    NETWORK.lock().port(addr).link = link;
}

/// Silently drops the datagrams for which `is_dropped(from, to, payload)` holds, as a firewall
/// does. Replaces the previous rule. The rule must not call this module.
pub fn drop_where(is_dropped: impl FnMut(SocketAddr, SocketAddr, &[u8]) -> bool + Send + 'static) {
    NETWORK.lock().firewall = Some(Box::new(is_dropped));
}

/// Removes the rule of [`drop_where`].
pub fn repair() {
    NETWORK.lock().firewall = None;
}

static NETWORK: Mutex<Network> =
    Mutex::new(Network { ports: BTreeMap::new(), last_port: 40_000, sent: 0, firewall: None });

type Firewall = Box<dyn FnMut(SocketAddr, SocketAddr, &[u8]) -> bool + Send>;
type ClosedPortReport = Box<dyn Fn(SocketAddr) + Send + Sync>;

struct Network {
    ports: BTreeMap<SocketAddr, Port>,
    last_port: u16,
    /// Number of datagrams so far. It orders those that arrive at the same time.
    sent: u64,
    firewall: Option<Firewall>,
}

struct Port {
    link: Link,
    /// Time at which the link has sent all waiting datagrams.
    link_is_free: Instant,
    arrivals: BTreeMap<(Instant, u64), Datagram>,
    reader: Option<Waker>,
}

struct Datagram {
    from: SocketAddr,
    payload: Vec<u8>,
}

struct PortIsClosed;

impl Network {
    fn unused_port(&mut self, mut addr: SocketAddr) -> SocketAddr {
        loop {
            self.last_port += 1;
            addr.set_port(self.last_port);
            if !self.ports.contains_key(&addr) {
                return addr;
            }
        }
    }

    fn port(&mut self, addr: SocketAddr) -> &mut Port {
        self.ports.get_mut(&addr).expect("a socket has this address")
    }

    fn send(
        &mut self,
        from: SocketAddr,
        to: SocketAddr,
        payload: &[u8],
    ) -> Result<(), PortIsClosed> {
        let Some(arrival) = self.port(from).depart(payload.len()) else { return Ok(()) };
        if self.firewall.as_mut().is_some_and(|is_dropped| is_dropped(from, to, payload)) {
            return Ok(());
        }

        let port = self.ports.get_mut(&to).ok_or(PortIsClosed)?;
        if port.arrivals.len() < SOCKET_QUEUE {
            self.sent += 1;
            port.arrivals
                .insert((arrival, self.sent), Datagram { from, payload: payload.to_vec() });
        }
        if let Some(reader) = port.reader.take() {
            reader.wake();
        }
        Ok(())
    }
}

impl Port {
    /// Returns the time at which a datagram of `len` bytes arrives, or `None` if it is lost.
    fn depart(&mut self, len: usize) -> Option<Instant> {
        let now = Instant::now();
        let start = self.link_is_free.max(now);
        if start - now > self.link.queue || rand::random_bool(self.link.loss) {
            return None;
        }
        self.link_is_free = start + Duration::from_secs_f64(len as f64 / self.link.rate as f64);
        Some(start + self.link.latency + self.link.jitter.mul_f64(rand::random()))
    }
}

struct LoopbackSocket {
    addr: SocketAddr,
    /// Wakes the reader at the next arrival.
    timer: Mutex<Pin<Box<Sleep>>>,
    report_closed_port: Mutex<Option<ClosedPortReport>>,
}

impl DatagramSocket for LoopbackSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn try_send(&self, payload: &[u8], to: SocketAddr) -> io::Result<()> {
        let sent = NETWORK.lock().send(self.addr, to, payload);
        if let Err(PortIsClosed) = sent
            && let Some(report) = &*self.report_closed_port.lock()
        {
            report(to);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let mut network = NETWORK.lock();
        let port = network.port(self.addr);
        port.reader = Some(cx.waker().clone());
        let Some(next) = port.arrivals.first_entry() else { return Poll::Pending };

        let (arrival, _) = *next.key();
        if arrival > Instant::now() {
            let mut timer = self.timer.lock();
            timer.as_mut().reset(arrival);
            ready!(timer.as_mut().poll(cx));
        }

        // UDP cuts off what does not fit.
        let Datagram { from, payload } = next.remove();
        let len = payload.len().min(buf.len());
        buf[..len].copy_from_slice(&payload[..len]);
        Poll::Ready(Ok((len, from)))
    }

    fn report_closed_ports(&self, report: ClosedPortReport) {
        *self.report_closed_port.lock() = Some(report);
    }

    fn jumbo_payload(&self) -> Option<u16> {
        Some(MTU)
    }
}

impl Drop for LoopbackSocket {
    fn drop(&mut self) {
        // The port is dropped after the unlock, because its waker can own other sockets.
        let port = NETWORK.lock().ports.remove(&self.addr);
        drop(port);
    }
}

impl std::fmt::Debug for LoopbackSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoopbackSocket").field("addr", &self.addr).finish_non_exhaustive()
    }
}
