//! Finds the connection to an address or a host name: an open one from the pool, or a new one.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use octopii_macros::compile_once;

use super::{Endpoint, dial};
use crate::pool::names::MAX_ADDRESSES;
use crate::socket::canonical;
use crate::{Address, ConnectError, Connection, NodeId};

type DialFuture<T> = Pin<Box<dyn Future<Output = Result<T, ConnectError>> + Send>>;

impl Endpoint {
    /// Returns a live, verified connection to `address`. Reuses an existing connection, or dials a
    /// new one. Concurrent callers share one dial. Cancel-safe.
    ///
    /// After a failed dial, the next one waits for a short, jittered backoff.
    ///
    /// For a host name, `connect` reuses a live connection to its last known address. Each new
    /// connection looks the name up again. The endpoint then dials at most eight addresses in
    /// order, alternating between IPv6 and IPv4. It dials the next one after a failure, or after
    /// 250 ms without an answer.
    ///
    /// A look-up takes at most [`connect_timeout`](crate::EndpointOptions::connect_timeout) plus
    /// 2 s. A failed look-up has the same backoff as a failed dial.
    pub async fn connect(&self, address: impl Into<Address>) -> Result<Connection, ConnectError> {
        // After the end of the runtime, no task marks the connections as closed.
        if self.shared.ended.is_cancelled() {
            return Err(ConnectError::EndpointClosed);
        }
        let address = address.into();
        let Some(addr) = address.ip().map(canonical) else {
            return self.connect_host(address, None).await;
        };
        if let Some(connection) = self.shared.pool.live(addr) {
            return Ok(connection);
        }
        self.connect_ip(addr).await
    }

    /// Connects like [`connect`](Self::connect), but only to the node with the id `node`. Tries the
    /// addresses of a host name until this node answers.
    ///
    /// If another node answers, fails with [`ConnectError::WrongNode`].
    pub async fn connect_to(
        &self,
        node: NodeId,
        address: impl Into<Address>,
    ) -> Result<Connection, ConnectError> {
        let address = address.into();
        if address.host().is_some() {
            return self.connect_host(address, Some(node)).await;
        }
        let connection = self.connect(&address).await?;
        let found = connection.peer().node_id;
        if found == node {
            Ok(connection)
        } else {
            Err(ConnectError::WrongNode { addr: address, expected: node, found })
        }
    }

    /// Dials `address` now, even if it has a connection. For a peer that no longer answers: another
    /// process may have taken its address, and the old connection would end only after its idle
    /// timeout.
    ///
    /// On success, [`connect`](Self::connect) returns a connection to the process that answered.
    /// Streams on the old connection continue. There is no backoff, so the caller must limit its
    /// rate. Dropping the future ends the dial.
    pub async fn reconnect(&self, address: impl Into<Address>) -> Result<Connection, ConnectError> {
        self.redial(address.into()).await
    }

    /// Closes all connections to `addr`, so that their streams fail now. For a peer that is known
    /// to be gone.
    pub fn disconnect(&self, addr: SocketAddr) {
        let live = self.shared.connections.live();
        for connection in
            live.iter().filter(|connection| connection.remote_addr() == canonical(addr))
        {
            self.shared.close_connection(connection, "disconnected");
        }
    }

    /// Returns the connection that [`connect`](Self::connect) would reuse, without a check that it
    /// is still open.
    ///
    /// Cheaper than `connect`, for frequent callers that detect a lost connection themselves.
    #[doc(hidden)]
    pub fn cached_connection(&self, address: &Address) -> Option<Connection> {
        match address.host() {
            Some(host) => self.shared.names.cached(host),
            None => self.shared.pool.get_unchecked(canonical(address.ip()?)),
        }
    }

    /// Returns whether the peer has recently failed to answer, and has not answered since. A caller
    /// that can do without this peer should not wait for it.
    ///
    /// Dials such a peer in the background, so that it counts as reachable soon after its return.
    #[doc(hidden)]
    pub fn is_unreachable(&self, address: &Address) -> bool {
        let is_unreachable = match address.ip() {
            Some(addr) => self.shared.pool.is_unreachable(canonical(addr)),
            None => self.shared.names.is_unreachable(address.host().unwrap_or_default()),
        };
        if is_unreachable {
            self.probe(address);
        }
        is_unreachable
    }

    /// Records that a caller has given up waiting for the peer. The peer then [is
    /// unreachable](Self::is_unreachable) even before its dial or its connection times out.
    #[doc(hidden)]
    pub fn mark_unreachable(&self, address: &Address) {
        match address.ip() {
            Some(addr) => self.shared.pool.mark_unreachable(canonical(addr)),
            None => self.shared.names.mark_unreachable(address.host().unwrap_or_default()),
        }
    }

    /// Returns the addresses that [`connect`](Self::connect) would try, in its order. There is at
    /// least one. Cancel-safe.
    #[doc(hidden)]
    pub async fn resolve(&self, address: &Address) -> Result<Vec<SocketAddr>, ConnectError> {
        self.resolve_up_to(MAX_ADDRESSES, address).await
    }

    /// Like [`resolve`](Self::resolve), for a caller that can use more addresses.
    #[doc(hidden)]
    #[compile_once]
    pub async fn resolve_up_to(
        &self,
        limit: usize,
        address: &Address,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        let Some(host) = address.host().map(str::to_owned) else {
            return Ok(Vec::from_iter(address.ip()));
        };
        let names = Arc::clone(&self.shared.names);
        let mut found =
            self.dial(Box::pin(async move { names.all_addresses(&host).await })).await?;
        // An address of the other family must not hide why the usable ones fail.
        let is_usable = |addr: &SocketAddr| dial::other_family(self.local_addr(), *addr).is_none();
        if found.iter().any(is_usable) {
            found.retain(is_usable);
        }
        found.truncate(limit);
        Ok(found)
    }

    /// Returns the error of the latest look-up of a host name, if it has failed recently or is
    /// overdue. A dial does not return that error while it waits, or tries an earlier address.
    #[doc(hidden)]
    pub fn look_up_error(&self, address: &Address) -> Option<ConnectError> {
        self.shared.names.recent_error(address.host()?)
    }

    /// Records that `node`, which has the name `host`, has called from `addr`. While the look-up of
    /// that name fails, this connection serves calls to it.
    #[doc(hidden)]
    pub fn set_fallback_address(&self, host: &str, node: NodeId, addr: SocketAddr) {
        self.shared.names.set_caller(host, node, addr);
    }

    /// Waits for the next report that a datagram to `addr` has met a closed port. Can miss a
    /// report. Cancel-safe.
    #[doc(hidden)]
    pub async fn port_closed(&self, addr: SocketAddr) {
        self.shared.closed_ports.wait_for(addr).await;
    }

    /// Dials in the background. Each address has at most one such dial.
    fn probe(&self, address: &Address) {
        if let Some(addr) = address.ip() {
            return self.shared.pool.probe(&self.shared, canonical(addr));
        }

        let host = address.host().unwrap_or_default().to_owned();
        let Some(guard) = self.shared.names.begin_probe(&host) else { return };
        let shared = Arc::clone(&self.shared);
        self.shared.executor.spawn(async move {
            let _guard = guard;
            let connecting = shared.names.connect(&shared, &host, None);
            if let Some(Err(error)) = shared.ended.run_until_cancelled(connecting).await {
                tracing::debug!("{host} is still unreachable: {error}");
            }
        });
    }

    #[compile_once]
    async fn connect_ip(&self, addr: SocketAddr) -> Result<Connection, ConnectError> {
        let shared = Arc::clone(&self.shared);
        self.dial(Box::pin(async move { shared.pool.connect(&shared, addr).await })).await
    }

    #[compile_once]
    async fn connect_host(
        &self,
        address: Address,
        node: Option<NodeId>,
    ) -> Result<Connection, ConnectError> {
        if let Some(connection) = address.host().and_then(|host| self.shared.names.live(host, node))
        {
            return Ok(connection);
        }
        let shared = Arc::clone(&self.shared);
        let connect = async move {
            shared.names.connect(&shared, address.host().unwrap_or_default(), node).await
        };
        self.dial(Box::pin(connect)).await
    }

    #[compile_once]
    async fn redial(&self, address: Address) -> Result<Connection, ConnectError> {
        let shared = Arc::clone(&self.shared);
        let redial = async move {
            match address.ip() {
                Some(addr) => shared.pool.redial(&shared, canonical(addr)).await,
                None => shared.names.redial(&shared, address.host().unwrap_or_default()).await,
            }
        };
        self.dial(Box::pin(redial)).await
    }

    /// Runs a dial on the executor. A closed endpoint waits neither for a backoff nor for a
    /// look-up.
    pub(super) async fn dial<T: Send + 'static>(
        &self,
        dial: DialFuture<T>,
    ) -> Result<T, ConnectError> {
        let dialled = self.shared.ended.run_until_cancelled(self.shared.executor.run(dial)).await;
        dialled.flatten().unwrap_or(Err(ConnectError::EndpointClosed))
    }
}
