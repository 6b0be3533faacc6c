//! Builds a new endpoint from its options, and binds its ports.
//!
//! Stateless resets survive a restart. Their key is a file of its own, because the identity can be
//! replaced.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use quinn_proto::HashedConnectionIdGenerator;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::accept::{self, accept_connections};
use super::acceptor::AcceptQueues;
use super::connections::ConnectionTable;
use super::credentials::Credentials;
use super::port::UdpPort;
use super::revocations::subjects;
use super::shared::EndpointShared;
use super::tcp::TcpTransport;
use super::{CloseOnDrop, Endpoint};
use crate::bulk::BulkShared;
use crate::identity::revocation::{RevocationList, TrustedAuthorities};
use crate::identity::tls;
use crate::internal::Tunnels;
use crate::join::JoinServer;
use crate::pool::ConnectionPool;
use crate::pool::names::HostCache;
use crate::socket::batch::BatchingRuntime;
use crate::socket::closed_ports::ClosedPorts;
use crate::socket::{self, SocketAdapter};
use crate::{BindError, EndpointOptions, Executor, Identity, Monitor};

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
    #[doc(hidden)]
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
        let bulk = BulkShared::new(
            executor.clone(),
            Arc::clone(&monitor),
            bind_addr,
            real_tunnels.clone(),
        );
        let tcp = real_tunnels
            .map(|tunnels| TcpTransport::new(executor.clone(), tunnels, Arc::clone(&bulk)));
        let socket = match &tunnels {
            Some(tunnels) => tunnels.beside(socket, largest),
            None => Ok(socket),
        };
        let port = socket.and_then(|socket| UdpPort::new(socket, Arc::clone(&monitor)));
        let port = port.map_err(|source| BindError::Socket { addr: bind_addr, source })?;
        let (credentials, server) = Credentials::new(identity, &options, mtu, &port.signals)?;
        let (revoked, stored_generation) = load_revocations(identity, &options)?;
        let config = quic_config(identity, &options, largest);

        let entered = executor.handle().enter();
        let quic = quinn::Endpoint::new_with_abstract_socket(
            config,
            Some(server),
            Arc::<UdpPort>::clone(&port),
            Arc::new(BatchingRuntime { executor: executor.clone(), socket: port.clone() }),
        )
        .map_err(|source| BindError::Socket { addr: bind_addr, source })?;
        drop(entered);

        let limits = &options.limits;
        let join_server = options
            .admission
            .clone()
            .map(|admission| JoinServer::new(admission, limits.joins, limits.handshake_timeout));
        let pool =
            ConnectionPool::new(executor.clone(), identity.node_id(), options.connect_timeout);
        let names = HostCache::new(
            options.resolver.clone(),
            Arc::clone(&pool),
            executor.clone(),
            options.connect_timeout,
        );
        let shared = Arc::new(EndpointShared {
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
            accept_queues: AcceptQueues::new(options.limits.accept_queue),
            join_server,
            instance: rand::random_range(1..=u64::MAX),
            stored_subjects: Mutex::new(subjects(&revoked.to_bytes())),
            connections: ConnectionTable::new(revoked, &options.limits),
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
}

/// Binds the UDP port, unless the options have a socket.
fn open_socket(
    executor: &Executor,
    options: &EndpointOptions,
    closed_ports: &ClosedPorts,
) -> Result<Arc<dyn AsyncUdpSocket>, BindError> {
    let Some(simulated) = &options.socket else {
        let buffer = options.profile().socket_buffer();
        return socket::bind(
            options.bind,
            options.largest_payload(),
            buffer,
            executor,
            closed_ports,
        );
    };
    let closed_ports = closed_ports.clone();
    simulated.report_closed_ports(Box::new(move |addr| closed_ports.report(addr)));
    Ok(Arc::new(SocketAdapter(Arc::clone(simulated))))
}

/// Verifies the stored revocations. Also returns the generation of the list, unless it must be
/// stored again.
fn load_revocations(
    identity: &Identity,
    options: &EndpointOptions,
) -> Result<(RevocationList, Option<u64>), BindError> {
    let mut revoked = RevocationList::new(TrustedAuthorities::of(identity));
    let kept = revoked.unknown(&options.revocations).map_err(|_| BindError::Revocations)?;
    let (kept, unsigned) = revoked.authorities().verify(kept, usize::MAX);
    if unsigned > 0 {
        tracing::warn!(
            "ignored {unsigned} stored revocations: no trusted authority has signed them"
        );
    }
    revoked.add(kept);
    let stored_generation = (unsigned == 0).then_some(revoked.generation());
    Ok((revoked, stored_generation))
}

/// Returns the settings of quinn for an endpoint that accepts datagrams of up to `largest` bytes.
fn quic_config(
    identity: &Identity,
    options: &EndpointOptions,
    largest: u16,
) -> quinn::EndpointConfig {
    let secret = options
        .reset_secret
        .map_or_else(|| identity.key_bytes().to_vec(), |secret| secret.to_vec());
    let mut config = quinn::EndpointConfig::new(tls::reset_key(&secret));
    let cid_key = tls::connection_id_key(&secret);
    config
        .max_udp_payload_size(largest)
        .expect("the size is within the limits of quinn")
        .rng_seed(options.rng_seed)
        .cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(cid_key)));
    config
}
