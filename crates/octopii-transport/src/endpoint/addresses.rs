//! Addresses that do not belong to one process: balancers, and the source ports of peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use octopii_macros::compile_once;

use super::Endpoint;
use crate::pool::Dialer;
use crate::socket::tunnels::is_carried;
use crate::socket::with_port;
use crate::{BindError, Connection, EndpointOptions, PeerRole};

impl Endpoint {
    /// States that no peer depends on the port of this endpoint. It then dials from a new port if
    /// an address stays silent, or if its own socket cannot reach the address. Does nothing on a
    /// simulated network.
    #[doc(hidden)]
    pub fn allow_temporary_ports(&self) {
        self.shared.is_client.store(self.shared.tcp.is_some(), Relaxed);
    }

    /// Binds an endpoint with temporary ports. It has the identity, the transport, the bulk route
    /// and the dial timeout of this one.
    #[doc(hidden)]
    pub fn bind_client(&self, bind: SocketAddr) -> Result<Self, BindError> {
        let connect_timeout = self.shared.options.connect_timeout;
        let options = EndpointOptions { bind, connect_timeout, ..EndpointOptions::default() };
        let client = Self::bind(&self.shared.executor, &self.identity(), options)?;
        client.set_transport(self.shared.transport(bind));
        client.set_bulk_route(self.shared.bulk.chosen_route());
        client.allow_temporary_ports();
        Ok(client)
    }

    /// Returns whether [`allow_temporary_ports`](Self::allow_temporary_ports) is in effect.
    #[doc(hidden)]
    pub fn allows_temporary_ports(&self) -> bool {
        self.shared.is_client.load(Relaxed)
    }

    /// Looks for another process at the address of `asked`, as behind a balancer. Returns whether
    /// [`connect`](Self::connect) now leads to one. Streams on `asked` continue. Dropping the
    /// future ends the search.
    #[doc(hidden)]
    #[compile_once]
    pub async fn find_other(&self, asked: &Connection) -> bool {
        let shared = Arc::clone(&self.shared);
        let asked = asked.clone();
        let finding = async move {
            let addr = asked.remote_addr();
            let has_moved =
                || shared.pool.live(addr).is_some_and(|it| it.instance() != asked.instance());
            if !has_moved()
                && let Some(dialled) = shared.dial_other(&asked).await
                && !has_moved()
            {
                let other = shared.admit(dialled)?;
                shared.pool.adopt(addr, &other);
                shared.executor.spawn(Arc::clone(&shared).serve(other));
            }
            Ok(has_moved())
        };
        let found = self.dial(Box::pin(finding)).await;
        found
            .inspect_err(|e| tracing::debug!("found no other node at an address: {e}"))
            .unwrap_or(false)
    }

    /// Returns the address at which the peer of a connection from `remote` is reached. Over TCP,
    /// the peer states its port.
    #[doc(hidden)]
    pub fn listening_addr(&self, remote: SocketAddr) -> SocketAddr {
        let live = self.shared.connections.live();
        let tcp =
            live.iter().filter_map(|it| it.state().tcp.get()).find(|tcp| tcp.remote == remote);
        tcp.map_or(remote, |tcp| with_port(remote, tcp.listens))
    }

    /// Returns where other nodes can dial the peer that this node dials at `addr`. That differs if
    /// `addr` only stands for a tunnel.
    #[doc(hidden)]
    pub fn public_addr(&self, addr: SocketAddr) -> Option<SocketAddr> {
        self.shared.tunnels.as_ref().map_or(Some(addr), |tunnels| tunnels.public_addr(addr))
    }

    /// Returns the address at which a third node can dial the peer of `connection`, or `None` if
    /// the peer has none.
    #[doc(hidden)]
    pub fn dialable_addr(&self, connection: &Connection) -> Option<SocketAddr> {
        let remote = connection.remote_addr();
        let state = connection.state();
        if is_carried(remote) || state.has_temporary_port.load(Relaxed) {
            return None;
        }
        if state.dialled {
            return self.public_addr(remote);
        }
        // An address that has worked for this node also holds behind address translation.
        let is_dialled_twin = |other: &Connection| {
            other.state().dialled
                && other.peer() == connection.peer()
                && other.instance() == connection.instance()
        };
        if let Some(twin) = self.shared.connections.live().into_iter().find(is_dialled_twin) {
            return Some(twin.remote_addr());
        }
        match state.tcp.get() {
            None => Some(remote),
            // Clients do not listen on TCP, and UDP has not worked for this one.
            Some(tcp) => {
                (connection.peer().role == PeerRole::Member).then(|| with_port(remote, tcp.listens))
            }
        }
    }
}
