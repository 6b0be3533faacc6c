//! A link with a limited rate between a simulated machine and its network.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use turmoil::net::UdpSocket;

use crate::{Power, rival};

/// Rate and queue of a link.
#[derive(Debug, Clone, Copy)]
pub struct Uplink {
    /// Rate in bytes per second, headers excluded.
    pub rate: u64,
    /// Size of the queue in bytes. Datagrams that do not fit are lost.
    pub queue: u64,
    /// Round-trip time of a TCP flow that uses the link too, from the second second on.
    pub rival: Option<Duration>,
}

impl Uplink {
    /// Returns the time at which `bytes` leave the link, or `None` if the queue has no room for
    /// them. `free` is the time at which the link has sent all waiting datagrams.
    fn depart(&self, free: &Mutex<Instant>, bytes: u64) -> Option<Instant> {
        let takes = |bytes: u64| Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        let now = Instant::now();
        let mut free = free.lock().unwrap_or_else(PoisonError::into_inner);
        let after = (*free).max(now) + takes(bytes);
        (after - now <= takes(self.queue)).then(|| *free = after).map(|()| after)
    }
}

/// Datagrams that wait for the link.
#[derive(Debug)]
pub(crate) struct Departures {
    uplink: Uplink,
    free: Arc<Mutex<Instant>>,
    waiting: mpsc::UnboundedSender<(Instant, Vec<u8>, SocketAddr)>,
}

impl Departures {
    /// Starts a task that sends the waiting datagrams.
    pub(crate) fn start(uplink: Uplink, socket: &Arc<UdpSocket>, power: &Power) -> Self {
        // `push` limits the waiting bytes.
        let (waiting, mut departing) = mpsc::unbounded_channel::<(Instant, Vec<u8>, SocketAddr)>();
        let (socket, power) = (Arc::downgrade(socket), power.clone());
        #[expect(clippy::disallowed_methods, reason = "the link belongs to the simulated machine")]
        tokio::spawn(async move {
            while let Some((at, payload, to)) = departing.recv().await {
                sleep_until(at).await;
                let Some(socket) = socket.upgrade() else { return };
                if !power.is_on() {
                    return;
                }
                // An error means that no machine has this address, which UDP does not report.
                let _ = socket.try_send_to(&payload, to);
            }
        });
        let free = Arc::new(Mutex::new(Instant::now()));
        if let Some(round_trip) = uplink.rival {
            let free = Arc::clone(&free);
            #[expect(
                clippy::disallowed_methods,
                reason = "the link belongs to the simulated machine"
            )]
            tokio::spawn(async move {
                sleep(Duration::from_secs(1)).await;
                rival::compete(round_trip, |bytes| uplink.depart(&free, bytes)).await;
            });
        }
        Self { uplink, free, waiting }
    }

    /// Adds a datagram to the queue. Returns whether it fits.
    pub(crate) fn push(&self, payload: &[u8], to: SocketAddr) -> bool {
        let departure = self.uplink.depart(&self.free, payload.len() as u64);
        departure.is_some_and(|at| self.waiting.send((at, payload.to_vec(), to)).is_ok())
    }
}
