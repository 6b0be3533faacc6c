//! State shared by the tasks of an endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::acceptor::AcceptQueues;
use super::credentials::Credentials;
use super::tcp::TcpTransport;
use crate::bulk::BulkShared;
use crate::connection::goaway;
use crate::endpoint::connections::ConnectionTable;
use crate::endpoint::port::UdpPort;
use crate::internal::Tunnels;
use crate::join::JoinServer;
use crate::pool::ConnectionPool;
use crate::pool::names::HostCache;
use crate::socket::closed_ports::ClosedPorts;
use crate::socket::jumbo;
use crate::{
    Address, ClusterId, Connection, EndpointOptions, Executor, Monitor, NodeId, RevocationSubject,
    Transport,
};

/// State shared by the tasks of an endpoint.
#[derive(Debug)]
pub(crate) struct EndpointShared {
    pub(super) executor: Executor,
    pub(super) quic: quinn::Endpoint,
    pub(super) port: Arc<UdpPort>,
    pub(super) closed_ports: ClosedPorts,
    pub(super) tunnels: Option<Tunnels>,
    pub(super) tcp: Option<Arc<TcpTransport>>,
    pub(super) bulk: Arc<BulkShared>,
    /// The connections that were open when the endpoint began to close.
    pub(super) closing: OnceLock<Vec<Connection>>,
    /// Cancelled when the endpoint begins to close, or its runtime ends.
    pub(super) ended: CancellationToken,
    pub(super) closed: tokio::sync::OnceCell<()>,
    /// Incoming streams that may be calls, until the server of the application has them. Closed
    /// when that server starts no more calls.
    pub(super) arriving_calls: TaskTracker,
    pub(super) node_id: NodeId,
    pub(super) cluster: ClusterId,
    pub(super) join_server: Option<JoinServer>,
    /// Random number that identifies this run of the node; never 0.
    pub(super) instance: u64,
    pub(super) connections: ConnectionTable,
    /// Generation of the stored revocations. `None` if none have been stored yet.
    pub(super) stored_generation: tokio::sync::Mutex<Option<u64>>,
    /// Subjects of the stored revocations.
    pub(super) stored_subjects: Mutex<BTreeSet<RevocationSubject>>,
    pub(super) credentials: Mutex<Arc<Credentials>>,
    /// Time of the latest change of the credentials.
    pub(super) identity_changed: Mutex<Option<Instant>>,
    /// Whether the endpoint can dial from temporary ports, because no peer needs to know its own.
    pub(super) is_client: AtomicBool,
    pub(super) monitor: Arc<Monitor>,
    pub(super) options: EndpointOptions,
    pub(super) mtu: u16,
    pub(super) accept_queues: AcceptQueues,
    pub(super) pool: Arc<ConnectionPool>,
    pub(crate) names: Arc<HostCache>,
    /// The latest way to each member that this endpoint has dialled through another one.
    pub(super) forwards: Mutex<BTreeMap<NodeId, ForwardRoute>>,
}

/// The way to a member through another member.
#[derive(Debug, Clone)]
pub(super) struct ForwardRoute {
    pub(super) via: Address,
    pub(super) node: NodeId,
    /// The address at which the other members reach the member.
    pub(super) address: Address,
    /// The address that stands for the member in the pool.
    pub(super) alias: SocketAddr,
}

/// Minimum time for the last packet of every connection, even if the caller's limit is shorter.
const LAST_PACKET: Duration = Duration::from_millis(50);

/// Time for the peers to confirm the end, if no caller waits for it.
const UNATTENDED: Duration = Duration::from_millis(100);

/// Interval of the checks whether the peers have confirmed the end. quinn has no event for it.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl EndpointShared {
    /// Closes all connections without waiting, and frees the port in the background.
    pub(super) fn close_now(self: &Arc<Self>) {
        self.disconnect();
        if !self.closed.initialized() {
            let shared = Arc::clone(self);
            self.executor.spawn(async move {
                shared.closed.get_or_init(|| shared.close(UNATTENDED)).await;
            });
        }
    }

    /// Closes all connections. Returns those that were open before the first call.
    fn disconnect(&self) -> &[Connection] {
        let open = self.closing.get_or_init(|| self.connections.live());
        let reason = "the node is shutting down";
        open.iter().for_each(|connection| self.close_connection(connection, reason));
        self.quic.close(0u32.into(), reason.as_bytes());
        self.ended.cancel();
        open
    }

    pub(super) fn close_connection(&self, connection: &Connection, reason: &str) {
        // quinn would forget why the connection has ended.
        if connection.is_closed() {
            return;
        }
        if !self.arriving_calls.is_closed() {
            return connection.close(reason);
        }
        let first_unserved = connection.state().first_unserved.load(Ordering::SeqCst);
        connection.quic().close(goaway::encode(first_unserved), reason.as_bytes());
    }

    /// Closes the connections, waits until the peers have confirmed it, and frees the port.
    ///
    /// Does not wait for quinn, which keeps a closed connection for three probe timeouts to repeat
    /// its last packet. This takes 90 ms on a local network, and seconds for an unanswered dial.
    pub(super) async fn close(&self, limit: Duration) {
        let mut open = self.disconnect().to_vec();
        if let Some(listener) = self.tcp.as_ref().and_then(|tcp| tcp.listener.lock().take()) {
            listener.abort();
            // The task never ends by itself, so this only waits until its port is free.
            let _ = listener.await;
        }
        let end = self.executor.deadline(limit.max(LAST_PACKET));
        loop {
            open.retain(|connection| !self.has_ended(connection));
            if open.is_empty() || Instant::now() >= end {
                break;
            }
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
        self.port.release();
    }

    /// Returns whether new streams to the address of `connection` use it.
    pub(super) fn is_in_use(&self, connection: &Connection) -> bool {
        self.pool
            .get_unchecked(connection.remote_addr())
            .is_some_and(|it| it.id() == connection.id())
    }

    fn has_tunnel(&self, addr: SocketAddr) -> bool {
        self.tunnels.as_ref().is_some_and(|tunnels| tunnels.contains(addr))
    }

    /// Returns the configuration for a new connection to or from `addr`, unless the usual one
    /// suits its path.
    pub(super) fn path_config(&self, addr: SocketAddr) -> Option<quinn::ServerConfig> {
        let signals = &self.port.signals;
        match self.tunnels.as_ref().and_then(|tunnels| tunnels.switch(addr)) {
            Some(switch) => {
                Some(self.credentials().with_tunnel(&self.options, self.mtu, switch, signals))
            }
            None => {
                let payload = self.jumbo_payload(addr)?;
                let distance = self.port.jumbo_peers.enter(addr);
                Some(self.credentials().with_jumbo_frames(
                    &self.options,
                    payload,
                    distance,
                    signals,
                ))
            }
        }
    }

    /// Returns the largest payload on the route to `addr`, if it exceeds that of the profile.
    fn jumbo_payload(&self, addr: SocketAddr) -> Option<u16> {
        if self.options.mtu.is_some() {
            return None;
        }
        let payload = match &self.options.socket {
            Some(simulated) => simulated.jumbo_payload(),
            None => jumbo::route_payload(self.options.bind.ip(), addr),
        };
        payload.filter(|payload| *payload > self.mtu)
    }

    /// Returns whether a closed connection needs no further wait for its peer.
    fn has_ended(&self, connection: &Connection) -> bool {
        let is_confirmed = connection.quic().stats().frame_rx.connection_close > 0;
        let addr = connection.remote_addr();
        is_confirmed || self.tunnels.as_ref().is_some_and(|tunnels| tunnels.has_ended(addr))
    }

    /// Returns what can carry a new connection to `addr`. A tunnel takes the place of UDP.
    pub(super) fn transport(&self, addr: SocketAddr) -> Transport {
        match &self.tcp {
            Some(tcp) if !self.has_tunnel(addr) => *tcp.transport.lock(),
            _ => Transport::Udp,
        }
    }

    pub(super) fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials.lock())
    }
}
