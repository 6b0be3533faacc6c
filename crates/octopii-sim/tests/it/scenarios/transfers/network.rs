//! Two sockets in one runtime. Its paused clock jumps to the next timer, so a timeout of minutes
//! costs nothing. The network of a `Scenario` would take a step for each millisecond.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use octopii_testkit::Power;
use octopii_transport::{DatagramSocket, Executor};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep_until};

const LATENCY: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Network {
    /// Number of datagrams until the outage, and its duration.
    outage: Option<(u64, Duration)>,
    down_until: Option<Instant>,
}

impl Network {
    pub(super) fn new(outage: Option<(u64, Duration)>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { outage, down_until: None }))
    }

    fn carries_next(&mut self) -> bool {
        match self.outage.take() {
            Some((0, duration)) => self.down_until = Some(Instant::now() + duration),
            outage => self.outage = outage.map(|(left, duration)| (left - 1, duration)),
        }
        self.down_until.is_none_or(|end| end <= Instant::now())
    }
}

#[derive(Debug)]
pub(super) struct Socket {
    addr: SocketAddr,
    peer: SocketAddr,
    power: Power,
    network: Arc<Mutex<Network>>,
    departures: UnboundedSender<(Instant, Vec<u8>)>,
    arrivals: Mutex<UnboundedReceiver<Vec<u8>>>,
}

/// Returns the sockets of two machines. A machine without power sends nothing.
pub(super) fn connect(
    executor: &Executor,
    network: &Arc<Mutex<Network>>,
    power: [Power; 2],
) -> [Socket; 2] {
    let one_way = || {
        let ((departures, mut in_flight), (arriving, arrivals)) =
            (unbounded_channel(), unbounded_channel());
        executor.spawn(async move {
            while let Some((due, datagram)) = in_flight.recv().await {
                sleep_until(due).await;
                if arriving.send(datagram).is_err() {
                    break;
                }
            }
        });
        (departures, Mutex::new(arrivals))
    };
    let (there, back) = (one_way(), one_way());
    let socket = |host: u8, power, departures, arrivals| {
        let [addr, peer] = [host, 3 - host].map(|host| SocketAddr::from(([10, 0, 0, host], 4700)));
        Socket { addr, peer, power, network: Arc::clone(network), departures, arrivals }
    };
    let [first, second] = power;
    [socket(1, first, there.0, back.1), socket(2, second, back.0, there.1)]
}

impl DatagramSocket for Socket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }

    fn try_send(&self, payload: &[u8], _: SocketAddr) -> io::Result<()> {
        if self.power.is_on() && self.network.lock().carries_next() {
            // As with UDP, it is no error if the peer has gone.
            let _ = self.departures.send((Instant::now() + LATENCY, payload.to_vec()));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        let Poll::Ready(Some(datagram)) = self.arrivals.lock().poll_recv(cx) else {
            return Poll::Pending;
        };
        let len = datagram.len().min(buf.len());
        buf[..len].copy_from_slice(&datagram[..len]);
        Poll::Ready(Ok((len, self.peer)))
    }
}
