//! The endpoint of a node: one UDP port for all connections.

mod accept;
mod acceptor;
mod addresses;
mod calls;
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
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii_macros::compile_once;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::accept::accept_connections;
use self::acceptor::Dispatch;
pub use self::acceptor::{Acceptor, AcceptorTaken, Incoming};
use self::credentials::Credentials;
use self::revocations::{apply, store, subjects};
use self::setup::{load_revocations, open_socket, quic_config};
use self::shared::Shared;
use self::tcp::Tcp;
use crate::bulk::{Bulk, BulkRoute};
use crate::connection::stats;
use crate::endpoint::connections::Connections;
use crate::endpoint::port::Port;
use crate::identity::public_key_of;
use crate::identity::revocation::Authorities;
use crate::join::JoinServer;
use crate::pool::Pool;
use crate::pool::names::MAX_ADDRESSES;
use crate::pool::names::Names;
use crate::socket::batch::Batching;
use crate::socket::closed_ports::ClosedPorts;
use crate::socket::{self, canonical};
use crate::{
    Address, BindError, ClusterAuthority, ClusterId, ConnectError, Connection, EndpointOptions,
    Executor, Identity, IdentityError, Monitor, NodeId, PeerStats, Revocation, RevokeError,
    StreamKind, Transport, Tunnels,
};

/// A bound UDP port with the identity of a node. Accepts and dials connections, and keeps them for
/// reuse.
///
/// Clones are handles to the same endpoint. Dropping the last handle closes all connections without
/// waiting. The port is then free within 100 ms, even if connections and streams still exist.
/// [`Endpoint::close`] waits for that.
#[derive(Debug, Clone)]
pub struct Endpoint {
    shared: Arc<Shared>,
    // Only the handles of users hold this. Background tasks hold `shared`.
    _open: Arc<CloseOnDrop>,
}

type Dial<T> = Pin<Box<dyn Future<Output = Result<T, ConnectError>> + Send>>;

#[derive(Debug)]
struct CloseOnDrop(Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close_now();
    }
}

impl Endpoint {
    /// Binds the port and starts to accept connections. Can be called from any thread. All tasks
    /// run on `executor`.
    pub fn bind(
        executor: &Executor,
        identity: &Identity,
        options: EndpointOptions,
    ) -> Result<Self, BindError> {
        Self::bind_with_tunnels(executor, identity, options, None)
    }

    /// Binds the port like [`bind`](Self::bind). The endpoint reaches the peers in `tunnels`
    /// through them.
    pub fn bind_with_tunnels(
        executor: &Executor,
        identity: &Identity,
        options: EndpointOptions,
        tunnels: Option<Tunnels>,
    ) -> Result<Self, BindError> {
        let mtu = options.largest_payload();
        let bind_addr = options.bind;
        let closed_ports = ClosedPorts::default();
        let socket = open_socket(executor, &options, &closed_ports)?;
        // A peer may send datagrams of this size. A setting limits them in both directions, and so
        // over TCP too.
        let may_grow = options.socket.as_ref().is_none_or(|it| it.jumbo_payload().is_some());
        let is_large = tunnels.is_some() || may_grow && options.mtu.is_none();
        let largest = if is_large { mtu.max(Tunnels::MAX_DATAGRAM) } else { mtu };
        // A simulated network has no TCP.
        let tunnels = tunnels.or_else(|| options.socket.is_none().then(Tunnels::default));
        let monitor = Arc::new(Monitor::new(identity.node_id()));
        let real_tunnels = if options.socket.is_none() { tunnels.clone() } else { None };
        let bulk =
            Bulk::new(executor.clone(), Arc::clone(&monitor), bind_addr, real_tunnels.clone());
        let tcp =
            real_tunnels.map(|tunnels| Tcp::new(executor.clone(), tunnels, Arc::clone(&bulk)));
        let socket = match &tunnels {
            Some(tunnels) => tunnels.beside(socket, largest),
            None => Ok(socket),
        };
        let port = socket.and_then(|socket| Port::new(socket, Arc::clone(&monitor)));
        let port = port.map_err(|source| BindError::Socket { addr: bind_addr, source })?;
        let (credentials, server) = Credentials::new(identity, &options, mtu, &port.arrivals)?;
        let (revoked, stored_generation) = load_revocations(identity, &options)?;
        let config = quic_config(identity, &options, largest);

        let entered = executor.handle().enter();
        let quic = quinn::Endpoint::new_with_abstract_socket(
            config,
            Some(server),
            Arc::<Port>::clone(&port),
            Arc::new(Batching { executor: executor.clone(), socket: port.clone() }),
        )
        .map_err(|source| BindError::Socket { addr: bind_addr, source })?;
        drop(entered);

        let limits = &options.limits;
        let join_server = options
            .admission
            .clone()
            .map(|admission| JoinServer::new(admission, limits.joins, limits.handshake_timeout));
        let pool = Pool::new(executor.clone(), identity.node_id(), options.connect_timeout);
        let names = Names::new(
            options.resolver.clone(),
            Arc::clone(&pool),
            executor.clone(),
            options.connect_timeout,
        );
        let shared = Arc::new(Shared {
            executor: executor.clone(),
            quic,
            port,
            closed_ports,
            tunnels,
            tcp,
            bulk,
            monitor,
            closing: OnceLock::new(),
            arriving_calls: TaskTracker::new(),
            ended: CancellationToken::new(),
            closed: tokio::sync::OnceCell::new(),
            node_id: identity.node_id(),
            cluster: identity.cluster(),
            dispatch: Dispatch::new(options.limits.accept_queue),
            join_server,
            instance: rand::random_range(1..=u64::MAX),
            stored_subjects: Mutex::new(subjects(&revoked.to_bytes())),
            connections: Connections::new(revoked, &options.limits),
            stored_generation: tokio::sync::Mutex::new(stored_generation),
            credentials: Mutex::new(Arc::new(credentials)),
            identity_changed: Mutex::default(),
            is_client: false.into(),
            forwards: Mutex::default(),
            names,
            options,
            mtu,
            pool,
        });
        shared.monitor.declare_limits(&accept::LIMITS);
        executor.spawn(accept_connections(Arc::clone(&shared), shared.ended.clone().drop_guard()));
        Ok(Self { _open: Arc::new(CloseOnDrop(Arc::clone(&shared))), shared })
    }

    /// Also accepts connections over TCP, at the same address. Does nothing if the endpoint does so
    /// already.
    ///
    /// On a short and fast path, large transfers in both directions then continue over this port,
    /// which costs less CPU time.
    pub fn listen_on_tcp(&self) -> Result<(), BindError> {
        let shared = &self.shared;
        let addr = self.local_addr();
        let failed = |source| BindError::Tcp { addr, source };
        let tcp =
            shared.tcp.as_ref().ok_or_else(|| failed(std::io::ErrorKind::Unsupported.into()))?;
        let mut task = tcp.listener.lock();
        let _entered = shared.executor.handle().enter();
        if task.is_none() && !shared.ended.is_cancelled() {
            let listener = socket::tcp::listen(addr).map_err(failed)?;
            let limits = shared.options.limits.clone();
            *task = Some(shared.executor.spawn(Arc::clone(tcp).accept(
                listener,
                limits,
                Arc::clone(&shared.monitor),
            )));
            shared.bulk.use_node_port();
        }
        Ok(())
    }

    /// Selects what carries the connections that this endpoint dials from now on. Default:
    /// [`Transport::Auto`].
    ///
    /// Only with the default can a large transfer continue on a TCP connection of its own.
    pub fn set_transport(&self, transport: Transport) {
        self.shared.tcp.iter().for_each(|tcp| *tcp.transport.lock() = transport);
        self.set_bulk_route(if transport == Transport::Auto {
            BulkRoute::Dial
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

    /// Lets each stream wait for a bulk connection once it exceeds `offset` bytes, on any path. For
    /// tests.
    #[doc(hidden)]
    pub fn force_bulk_from(&self, offset: u64) {
        self.shared.bulk.force_from(offset);
    }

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
    /// A look-up takes at most [`connect_timeout`](EndpointOptions::connect_timeout) plus 2 s.
    /// A failed look-up has the same backoff as a failed dial.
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

    /// Runs a dial on the executor. A closed endpoint waits neither for a backoff nor for a
    /// look-up.
    async fn dial<T: Send + 'static>(&self, dial: Dial<T>) -> Result<T, ConnectError> {
        let dialled = self.shared.ended.run_until_cancelled(self.shared.executor.run(dial)).await;
        dialled.flatten().unwrap_or(Err(ConnectError::EndpointClosed))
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

    /// Waits for the next report that a datagram to `addr` has met a closed port. Can miss a
    /// report. Cancel-safe.
    #[doc(hidden)]
    pub async fn port_closed(&self, addr: SocketAddr) {
        self.shared.closed_ports.wait_for(addr).await;
    }

    /// Returns the connection that [`connect`](Self::connect) would reuse, without a check that it
    /// is still open.
    ///
    /// Cheaper than `connect`, for frequent callers that detect a lost connection themselves.
    pub fn cached_connection(&self, address: &Address) -> Option<Connection> {
        match address.host() {
            Some(host) => self.shared.names.cached(host),
            None => self.shared.pool.get_unchecked(canonical(address.ip()?)),
        }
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

    /// Takes the acceptor for streams of one kind. Succeeds once per kind. The endpoint refuses
    /// streams of a kind without an acceptor.
    pub fn acceptor(&self, kind: StreamKind) -> Result<Acceptor, AcceptorTaken> {
        self.shared.dispatch.take(kind)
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

    /// Replaces certificate, key and trusted authorities. New connections use the new identity.
    ///
    /// Open streams continue, also beyond the end of the previous certificate if the rights are the
    /// same. New streams move to new connections. Connections of peers whose authority the new
    /// identity does not trust end within 2 s.
    ///
    /// Fails if the new identity belongs to another node or cluster. Revocations end if the new
    /// identity trusts none of the authorities that signed them.
    pub fn set_identity(&self, identity: &Identity) -> Result<(), IdentityError> {
        let shared = &self.shared;
        if (identity.node_id(), identity.cluster()) != (shared.node_id, shared.cluster) {
            return Err(IdentityError::AnotherNode {
                found: identity.node_id(),
                expected: shared.node_id,
            });
        }
        let (credentials, server) =
            Credentials::new(identity, &shared.options, shared.mtu, &shared.port.arrivals)?;
        // The lock covers both steps, so concurrent calls cannot mix two identities.
        let mut current = shared.credentials.lock();
        *shared.identity_changed.lock() = Some(shared.executor.now());
        *current = Arc::new(credentials);
        shared.quic.set_server_config(Some(server));
        let ended = shared.connections.trust(Authorities::of(identity));
        if ended > 0 {
            tracing::warn!(
                "{ended} revocations no longer apply: the authority that signed them is no longer \
                 trusted"
            );
            let shared = Arc::clone(shared);
            // `store` logs its errors. If it fails, a restart ignores the revocations that have
            // ended.
            shared.executor.clone().spawn(async move { store(&shared).await });
        }
        drop(current);
        shared
            .connections
            .live()
            .iter()
            .for_each(|connection| renewals::announce(shared, connection));
        Ok(())
    }

    /// Returns the identity that new connections use.
    pub fn identity(&self) -> Identity {
        Identity::clone(&self.shared.credentials().identity)
    }

    /// Puts a revocation in force. The endpoint closes the connections that it covers, refuses new
    /// ones, and sends it to all peers. The peers do the same.
    ///
    /// On success, the revocation is in force and stored with
    /// [`EndpointOptions::revocation_store`], even if a peer sent it before. After an error, call
    /// this again. Dropping the future does not cancel the revocation.
    pub async fn revoke(&self, revocation: &Revocation) -> Result<(), RevokeError> {
        self.put_in_force(vec![revocation.clone()]).await
    }

    /// Signs the revocations of nodes again with `authority`, unless it has already signed them.
    /// `now` is in seconds since 1970.
    ///
    /// A revocation ends when nodes stop trusting its authority, but the id of a revoked node must
    /// never be valid again. This method therefore belongs to every change of authorities. It skips
    /// revocations of single certificates, which end together with the authority that issued the
    /// certificates.
    ///
    /// On success, the new revocations are in force and stored. Does nothing if this endpoint does
    /// not trust `authority`.
    #[compile_once]
    pub async fn sign_again(
        &self,
        authority: &ClusterAuthority,
        now: u64,
    ) -> Result<(), RevokeError> {
        let own = public_key_of(&authority.roots()[0]).map_err(RevokeError::Signing)?;
        let connections = &self.shared.connections;
        if !connections.authorities().trust(&own) {
            return Ok(());
        }
        let again = connections
            .not_signed_by(&own)
            .into_iter()
            .map(|subject| authority.revoke(subject, now));
        let again = again.collect::<Result<Vec<_>, _>>().map_err(RevokeError::Signing)?;
        if again.is_empty() { Ok(()) } else { self.put_in_force(again).await }
    }

    #[compile_once]
    async fn put_in_force(&self, revocations: Vec<Revocation>) -> Result<(), RevokeError> {
        let shared = Arc::clone(&self.shared);
        let revoking = async move {
            let (signed, unsigned) = shared.connections.authorities().verify(revocations, 0);
            if unsigned > 0 {
                return Err(RevokeError::NotSigned);
            }
            apply(&shared, signed, None).await
        };
        // Runs as a task, so that it completes even if the caller drops the future. A revocation
        // that is in force but not stored would end with a restart.
        match self.shared.executor.spawn(revoking).await {
            Ok(outcome) => outcome,
            Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Err(_) => Err(RevokeError::EndpointClosed),
        }
    }

    /// Returns all revocations in force, one for each node or certificate.
    pub fn revocations(&self) -> Vec<Revocation> {
        self.shared.connections.revoked()
    }

    /// Returns whether the latest certificate that `peer` has shown is revoked.
    #[doc(hidden)]
    pub fn has_refused(&self, peer: NodeId) -> bool {
        self.shared.connections.has_refused(peer)
    }

    /// Returns the revocations in force that survive a restart, because
    /// [`EndpointOptions::revocation_store`] has stored them.
    pub fn durable_revocations(&self) -> Vec<Revocation> {
        let mut revocations = self.revocations();
        let stored = self.shared.stored_subjects.lock();
        revocations.retain(|revocation| stored.contains(&revocation.subject()));
        revocations
    }

    #[cfg(test)]
    pub(crate) fn shared(&self) -> &Arc<Shared> {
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
        self.shared.port.blocked.write().push(canonical(addr));
    }

    /// Ends the effect of [`block`](Self::block) for all addresses.
    #[doc(hidden)]
    pub fn unblock_all(&self) {
        self.shared.port.blocked.write().clear();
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
