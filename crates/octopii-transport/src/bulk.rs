//! Bulk connections: a long stream continues over TCP where the processor limits QUIC.
//!
//! QUIC pays for each packet of 1,400 bytes, and TCP leaves that work to the kernel and the network
//! card. So on a short and fast path, one direction of a stream takes a *detour* over a TLS
//! connection of its own:
//!
//! 1. The [`gauge`] finds that the move would pay. A task takes the stream over ([`sender`]), and
//!    keeps writing to QUIC.
//! 2. Both sides agree on a secret and on ports, over a further QUIC stream ([`control`]).
//! 3. They dial each other ([`meeting`]), and verify certificates and secret ([`handshake`]).
//! 4. The sender names the offset at which it leaves QUIC, and writes [`records`]. It keeps each
//!    byte until the [`receiver`] has confirmed it ([`detour`]).
//! 5. However the detour ends, the receiver says over QUIC how many bytes it has taken. The rest
//!    follows on QUIC.
//!
//! A local copy takes the same steps, with a queue in [`memory`] in place of TCP. A copy through ssh
//! has [plain frames](crate::socket::pipe::plain) in that place. `formats/bulk.md` has the bytes.
//!
//! `OCTOPII_LOG=octopii_transport::bulk=trace` at the sender prints each measurement and decision.

mod control;
mod detour;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod gauge;
mod handshake;
mod link;
mod meeting;
mod memory;
mod receiver;
mod records;
mod sender;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::meeting::RendezvousTable;
pub use self::memory::MemoryLink;
pub(crate) use self::receiver::receive;
use crate::internal::Tunnels;
use crate::socket::pipe::Pipe;
use crate::socket::pipe::plain::PlainId;
use crate::socket::tunnels::DatagramPath;
use crate::{Connection, Executor, Monitor};

/// First byte of a control stream, and of a bulk connection.
pub(crate) const FIRST_BYTE: u8 = 0xfd;

/// Time limit from the request to a verified connection. It covers one lost SYN.
const SETUP: Duration = Duration::from_secs(2);

/// The same for a stream that waits for its bulk connection. A test must not depend on the load of
/// its machine.
const FORCED_SETUP: Duration = Duration::from_secs(10);

/// Maximum number of bulk connections of an endpoint, and beside one QUIC connection. Further
/// streams stay on QUIC.
const MAX_CONNECTIONS: usize = 64;
const MAX_PER_PEER: usize = 8;

/// Binds one bulk connection to its control stream.
type BulkSecret = [u8; 32];

/// Returns the id of the plain frames for a control stream.
fn plain_id(secret: &BulkSecret) -> PlainId {
    std::array::from_fn(|index| secret[index])
}

/// How an endpoint gets bulk connections.
#[derive(Debug, Clone, Default)]
pub enum BulkRoute {
    /// All streams stay on QUIC.
    Off,
    /// The endpoint dials its peer. It accepts connections only if it listens on TCP anyway.
    Dial,
    /// The endpoint also opens a port for a moment, only for the address of its peer.
    #[default]
    Listen,
    /// The peer is in the same process, and has a clone of this link.
    Memory(MemoryLink),
    /// The peer is at the other end of this encrypted pipe. Its tunnel selects this route.
    Pipe(Arc<Pipe>),
}

/// What the bulk connections of an endpoint share.
#[derive(Debug)]
pub(crate) struct BulkShared {
    executor: Executor,
    monitor: Arc<Monitor>,
    bind: SocketAddr,
    /// `None` in a simulated network, which has no TCP.
    tunnels: Option<Tunnels>,
    route: Mutex<BulkRoute>,
    forced_from: Mutex<Option<u64>>,
    has_node_port: AtomicBool,
    expected: RendezvousTable,
    places: Arc<Semaphore>,
}

impl BulkShared {
    pub(crate) fn new(
        executor: Executor,
        monitor: Arc<Monitor>,
        bind: SocketAddr,
        tunnels: Option<Tunnels>,
    ) -> Arc<Self> {
        Arc::new(Self {
            executor,
            monitor,
            bind,
            tunnels,
            route: Mutex::default(),
            forced_from: Mutex::default(),
            has_node_port: AtomicBool::new(false),
            expected: RendezvousTable::default(),
            places: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        })
    }

    pub(crate) fn set_route(&self, route: BulkRoute) {
        *self.route.lock() = route;
    }

    pub(crate) fn chosen_route(&self) -> BulkRoute {
        self.route.lock().clone()
    }

    pub(crate) fn force_from(&self, offset: u64) {
        *self.forced_from.lock() = Some(offset);
    }

    /// Notes that the endpoint listens on TCP, and calls [`admit`](Self::admit).
    pub(crate) fn use_node_port(&self) {
        self.has_node_port.store(true, Relaxed);
    }

    /// Returns the route to the peer of `connection`. TCP needs a direct path over UDP beside it,
    /// and a connection in an undecided tunnel can still get one.
    fn route(&self, connection: &Connection) -> BulkRoute {
        let route = self.chosen_route();
        if matches!(route, BulkRoute::Memory(_)) || self.path(connection) != DatagramPath::Tunnel {
            return route;
        }
        let addr = connection.remote_addr();
        let pipe = self.tunnels.as_ref().and_then(|tunnels| tunnels.encrypted_pipe(addr));
        pipe.map_or(BulkRoute::Off, BulkRoute::Pipe)
    }

    /// Returns what carries `connection`. TCP and a simulated network count as tunnels.
    fn path(&self, connection: &Connection) -> DatagramPath {
        let addr = connection.remote_addr();
        match &self.tunnels {
            Some(tunnels) if !connection.is_tcp() => {
                tunnels.switch(addr).map_or(DatagramPath::Udp(addr), |switch| switch.path())
            }
            _ => DatagramPath::Tunnel,
        }
    }

    fn setup_limit(&self) -> Duration {
        if self.forced_from.lock().is_some() { FORCED_SETUP } else { SETUP }
    }

    fn take_permit(&self, connection: &Connection) -> Option<BulkPermit> {
        let at_peer = Arc::clone(&connection.state().bulk.open);
        let beside_peer = Arc::strong_count(&at_peer) - 1;
        let at_endpoint = Arc::clone(&self.places).try_acquire_owned().ok()?;
        (beside_peer <= MAX_PER_PEER)
            .then_some(BulkPermit { _at_endpoint: at_endpoint, _at_peer: at_peer })
    }
}

/// The right to one bulk connection.
#[derive(Debug)]
struct BulkPermit {
    _at_endpoint: OwnedSemaphorePermit,
    _at_peer: Arc<()>,
}
