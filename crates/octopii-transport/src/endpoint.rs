//! The endpoint of a node: one UDP port for all connections.
//!
//! The methods of [`Endpoint`] are in the module of their job: `setup` binds it, `connect` finds
//! connections, `renewals` replaces its identity, and `revocations` excludes peers.

mod accept;
mod acceptor;
mod addresses;
mod calls;
mod connect;
pub(crate) mod connections;
mod credentials;
mod dial;
mod forwarding;
mod paths;
pub(crate) mod port;
mod renewals;
mod revocations;
mod setup;
mod shared;
mod tcp;
mod welcome;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use octopii_macros::compile_once;

pub use self::acceptor::{Acceptor, AcceptorTaken, Incoming};
use self::shared::EndpointShared;
use crate::bulk::BulkRoute;
use crate::connection::stats;
use crate::socket::canonical;
use crate::{ClusterId, Executor, Monitor, NodeId, PeerStats, StreamKind, Transport};

/// A bound UDP port with the identity of a node. Accepts and dials connections, and keeps them for
/// reuse.
///
/// Clones are handles to the same endpoint. Dropping the last handle closes all connections without
/// waiting. The port is then free within 100 ms, even if connections and streams still exist.
/// [`Endpoint::close`] waits for that.
#[derive(Debug, Clone)]
pub struct Endpoint {
    shared: Arc<EndpointShared>,
    // Only the handles of users hold this. Background tasks hold `shared`.
    _open: Arc<CloseOnDrop>,
}

#[derive(Debug)]
struct CloseOnDrop(Arc<EndpointShared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close_now();
    }
}

impl Endpoint {
    /// Selects what carries the connections that this endpoint dials from now on. Default:
    /// [`Transport::Auto`].
    ///
    /// Only with the default can large transfers and calls continue on a TCP connection of their
    /// own. The endpoint then opens a port for up to two seconds, only for the address of its peer.
    pub fn set_transport(&self, transport: Transport) {
        self.shared.tcp.iter().for_each(|tcp| *tcp.transport.lock() = transport);
        self.set_bulk_route(if transport == Transport::Auto {
            BulkRoute::Listen
        } else {
            BulkRoute::Off
        });
    }

    /// Selects how new streams get bulk connections. Call it after
    /// [`set_transport`](Self::set_transport).
    #[doc(hidden)]
    pub fn set_bulk_route(&self, route: BulkRoute) {
        self.shared.bulk.set_route(route);
    }

    /// Gives new connections over UDP a small initial window, so that their bursts do not hold up
    /// heartbeats on a slow link. Until a path has been full once, a message of more than 17 kB
    /// can take one or two more round trips. For consensus.
    #[doc(hidden)]
    pub fn expect_urgent_heartbeats(&self) {
        self.shared.port.signals.has_urgent_heartbeats.store(true, Relaxed);
    }

    /// Lets each stream wait for a bulk connection once it exceeds `offset` bytes, on any path. For
    /// tests.
    #[doc(hidden)]
    pub fn force_bulk_from(&self, offset: u64) {
        self.shared.bulk.force_from(offset);
    }

    /// Takes the acceptor for streams of one kind. Succeeds once per kind. The endpoint refuses
    /// streams of a kind without an acceptor.
    pub fn acceptor(&self, kind: StreamKind) -> Result<Acceptor, AcceptorTaken> {
        self.shared.accept_queues.take(kind)
    }

    /// Returns the bound address. If the options requested port 0, it contains the selected port.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.quic.local_addr().expect("a bound socket has an address")
    }

    /// Returns the id of this node.
    pub fn node_id(&self) -> NodeId {
        self.shared.node_id
    }

    /// Returns the cluster of this node.
    pub fn cluster(&self) -> ClusterId {
        self.shared.cluster
    }

    #[cfg(test)]
    pub(crate) fn shared(&self) -> &Arc<EndpointShared> {
        &self.shared
    }

    /// Returns the executor that runs the tasks of this endpoint.
    pub fn executor(&self) -> &Executor {
        &self.shared.executor
    }

    /// Returns the number of open connections, incoming and outgoing.
    pub fn open_connections(&self) -> usize {
        self.shared.quic.open_connections()
    }

    /// Returns statistics of all open connections.
    pub fn connections(&self) -> Vec<PeerStats> {
        let now = self.shared.executor.now();
        let live = self.shared.connections.live();
        live.iter()
            .map(|connection| stats::describe(connection, now, self.shared.options.keep_alive))
            .collect()
    }

    /// Returns the monitor of this node.
    pub fn monitor(&self) -> &Arc<Monitor> {
        &self.shared.monitor
    }

    /// Waits until the endpoint begins to close, or its runtime ends. The future does not keep the
    /// endpoint open. Cancel-safe.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        self.shared.ended.clone().cancelled_owned()
    }

    /// Drops all datagrams to `addr` from now on, like a broken network. For `octopii::testing`.
    #[doc(hidden)]
    pub fn block(&self, addr: SocketAddr) {
        self.shared.port.block(canonical(addr));
    }

    /// Ends the effect of [`block`](Self::block) for all addresses.
    #[doc(hidden)]
    pub fn unblock_all(&self) {
        self.shared.port.unblock_all();
    }

    /// Closes all connections without waiting. The port is free within 100 ms. Idempotent.
    ///
    /// Dropping the last handle does the same. Use this method if other handles can still exist: a
    /// handler, for example, keeps its handles as long as its connections are open.
    pub fn close_now(&self) {
        self.shared.close_now();
    }

    /// Closes all connections and frees the port, even if other handles, connections and streams
    /// exist. A socket from [`EndpointOptions::socket`] is dropped only with the last handle.
    ///
    /// Waits until every peer has confirmed the end of its connection, but at most `limit`, or
    /// 50 ms if `limit` is shorter. A peer that does not receive the last packet notices the end at
    /// its own idle timeout. Idempotent: later calls return at once.
    ///
    /// [`EndpointOptions::socket`]: crate::EndpointOptions::socket
    #[compile_once]
    pub async fn close(&self, limit: Duration) {
        let shared = Arc::clone(&self.shared);
        let closing = async move {
            let shared = &*shared;
            shared.closed.get_or_init(|| shared.close(limit)).await;
        };
        // `None` means that the runtime has shut down, and the endpoint with it.
        self.shared.executor.run(closing).await.unwrap_or(());
    }
}
