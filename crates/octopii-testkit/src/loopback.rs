//! The network of a [`macro@crate::simulated`] test. It carries datagrams in memory, on virtual
//! time, and has no TCP.
//!
//! Such a test has a process of its own, so it can bind any address.

mod link;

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

use self::link::LinkState;
pub use self::link::{Link, LossBursts, Policer};
use crate::{rival, world};

/// Largest UDP payload, as on Linux's loopback with the default profile.
const MTU: u16 = 6_500;

/// Maximum number of datagrams on their way to one socket. Further datagrams are lost.
const SOCKET_QUEUE: usize = 16_384;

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

    let port =
        Port { link: LinkState::new(), downlink: None, arrivals: BTreeMap::new(), reader: None };
    network.ports.insert(addr, port);
    let timer = Mutex::new(Box::pin(tokio::time::sleep(Duration::ZERO)));
    Ok(Arc::new(LoopbackSocket { addr, timer, report_closed_port: Mutex::new(None) }))
}

/// Changes the link of the socket at `addr`. Datagrams on their way keep their time of arrival.
pub fn set_link(addr: SocketAddr, link: Link) {
    NETWORK.lock().port(addr).link.link = link;
}

/// Lets the datagrams to the socket at `addr` pass this link too. A datagram enters the links of
/// both sockets at once, and arrives when both have carried it.
pub fn set_downlink(addr: SocketAddr, link: Link) {
    NETWORK.lock().port(addr).downlink.get_or_insert_with(LinkState::new).link = link;
}

/// Runs a TCP flow with CUBIC on the link of the socket at `addr`, until the future is dropped.
/// `on_sent` gets the length of each packet that the link carries.
pub async fn compete(addr: SocketAddr, round_trip: Duration, on_sent: impl Fn(u64)) {
    let depart = |len| NETWORK.lock().port(addr).link.depart(len).inspect(|_| on_sent(len));
    rival::compete(round_trip, depart).await;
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
    link: LinkState,
    downlink: Option<LinkState>,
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
        let len = payload.len() as u64;
        let Some(mut arrival) = self.port(from).link.send(len) else { return Ok(()) };
        if self.firewall.as_mut().is_some_and(|is_dropped| is_dropped(from, to, payload)) {
            return Ok(());
        }

        let port = self.ports.get_mut(&to).ok_or(PortIsClosed)?;
        if let Some(downlink) = &mut port.downlink {
            let Some(carried) = downlink.send(len) else { return Ok(()) };
            arrival = arrival.max(carried);
        }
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
