//! The small node: an endpoint, transfers and calls. It has no data directory.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_macros::compile_once;
use octopii_rpc::{ClientOptions, Router, Server, ServerOptions, StreamKind};
use octopii_transfer::{ReceivePolicy, Transfer, TransferOptions, TreePolicy};
use octopii_transport::internal::Tunnels;
use octopii_transport::{
    BindError, DatagramSocket, Endpoint, EndpointOptions, Executor, Identity, Transport,
};
use octopii_vfs::{RealVfs, Vfs};
use tokio::sync::OnceCell;

use crate::fetch::sharing::shares::{SharedPath, Shares};
use crate::node::{CLOSE_TIMEOUT, DRAIN_TIMEOUT, FileNode, NodeOwner};
use crate::services::{FRESH, FileServiceOptions, FileServices, class_of};

/// Number of random ports that a node tries.
pub const PORT_ATTEMPTS: usize = 8;

/// Settings of a small node.
pub struct FileNodeOptions {
    /// The certificate and its key.
    pub identity: Identity,
    /// Address, limits and timeouts of connections.
    pub endpoint: EndpointOptions,
    /// What carries the connections that the node dials.
    pub transport: Transport,
    /// Whether the node also accepts connections over TCP, at the same address.
    pub listens_on_tcp: bool,
    /// Limits of transfers.
    pub transfer: TransferOptions,
}

/// Builds a small node. By default, it shares nothing and receives nothing.
#[must_use]
pub struct FileNodeBuilder {
    options: FileNodeOptions,
    router: Router,
    server: ServerOptions,
    policies: Vec<InstallPolicy>,
    shared: Vec<SharedPath>,
    vfs: Arc<dyn Vfs>,
    tunnels: Option<Tunnels>,
    takes_any_order: bool,
}

type InstallPolicy = Box<dyn FnOnce(&Transfer) + Send>;

/// Why a small node has not started.
#[derive(Debug, thiserror::Error)]
pub enum FileNodeStartError {
    /// The port cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A directory cannot be shared.
    #[error("cannot share {}: {reason}", path.display())]
    Share {
        /// Path of the directory.
        path: PathBuf,
        /// Reason, with a remedy.
        reason: String,
    },
    /// The runtime is shutting down.
    #[error("the runtime is shutting down")]
    ShuttingDown,
}

impl FileNodeBuilder {
    /// Begins with the real file system and a UDP socket.
    pub fn new(options: FileNodeOptions) -> Self {
        Self {
            options,
            router: Router::new(),
            server: ServerOptions::default(),
            policies: Vec::new(),
            shared: Vec::new(),
            vfs: RealVfs::shared(),
            tunnels: None,
            takes_any_order: false,
        }
    }

    /// Sets whether a command can send several files to this node at the same time. Default: no,
    /// because a policy can depend on their order or number.
    pub fn any_order(mut self, is_allowed: bool) -> Self {
        self.takes_any_order = is_allowed;
        self
    }

    /// Sets the RPC handlers.
    pub fn router(mut self, router: Router) -> Self {
        self.router = router;
        self
    }

    /// Sets the limits of the RPC server.
    pub fn server_options(mut self, options: ServerOptions) -> Self {
        self.server = options;
        self
    }

    /// Sets the policy for received chunks with the given purpose.
    pub fn receive(mut self, purpose: impl Into<String>, policy: impl ReceivePolicy) -> Self {
        let purpose = purpose.into();
        self.policies.push(Box::new(move |transfer| transfer.receive(&purpose, policy)));
        self
    }

    /// Sets the policy for received directories with the given purpose.
    pub fn receive_trees(mut self, purpose: impl Into<String>, policy: impl TreePolicy) -> Self {
        let purpose = purpose.into();
        self.policies.push(Box::new(move |transfer| transfer.receive_trees(&purpose, policy)));
        self
    }

    /// Shares a file or directory.
    pub fn share_path(mut self, shared: SharedPath) -> Self {
        self.shared.push(shared);
        self
    }

    /// Replaces the file system.
    pub fn vfs(mut self, vfs: Arc<dyn Vfs>) -> Self {
        self.vfs = vfs;
        self
    }

    /// Replaces the UDP socket. `rng_seed` is the seed for the randomness of the QUIC protocol.
    pub fn socket(mut self, socket: Arc<dyn DatagramSocket>, rng_seed: [u8; 32]) -> Self {
        self.options.endpoint.socket = Some(socket);
        self.options.endpoint.rng_seed = Some(rng_seed);
        self
    }

    /// Sets the tunnels that replace UDP for individual peers. They can be opened while the node
    /// runs.
    pub fn tunnels(mut self, tunnels: Tunnels) -> Self {
        self.tunnels = Some(tunnels);
        self
    }

    /// Starts the node, and returns when its port is bound. The node does not keep the threads of
    /// `executor` running.
    #[compile_once]
    pub async fn start(self, executor: &Executor) -> Result<FileNode, FileNodeStartError> {
        let started = executor.run(self.assemble(executor.clone())).await;
        started.unwrap_or(Err(FileNodeStartError::ShuttingDown))
    }

    async fn assemble(mut self, executor: Executor) -> Result<FileNode, FileNodeStartError> {
        let vfs = Arc::clone(&self.vfs);
        let shared = std::mem::take(&mut self.shared);
        let shares = executor.blocking(move || Shares::open(&vfs, shared)).await;
        let shares = shares.map_err(|(path, reason)| FileNodeStartError::Share { path, reason })?;

        let mut bound = self.bind(&executor);
        // A port that is free for UDP can be taken for TCP.
        for _ in 0..PORT_ATTEMPTS {
            let takes_any_port = self.options.endpoint.bind.port() == 0;
            if takes_any_port && bound.as_ref().is_err_and(BindError::is_in_use) {
                bound = self.bind(&executor);
            }
        }
        let endpoint = bound?;

        let options = FileServiceOptions {
            vfs: self.vfs,
            transfer: self.options.transfer,
            client: ClientOptions::default(),
            class_of,
            shares,
            takes_any_order: self.takes_any_order,
            is_for_one_command: true,
        };
        let services = FileServices::start(&endpoint, options, &mut self.router, |transfer| {
            // The node ends with its command, so it keeps all partial files until the command asks
            // for a sweep.
            transfer.defer_sweeps();
            // All senders are the receiving user, so a transfer can continue any partial file of
            // its destination.
            transfer.resume_by_destination();
            self.policies.into_iter().for_each(|install| install(transfer));
        });
        let drain_timeout = self.server.drain_timeout;
        let server =
            Server::spawn(&endpoint, StreamKind::Rpc, self.router, self.server).expect(FRESH);
        Ok(FileNode::new(Arc::new(SmallNode {
            stopped: OnceCell::new(),
            drain_timeout,
            server,
            services,
        })))
    }

    fn bind(&self, executor: &Executor) -> Result<Endpoint, BindError> {
        let endpoint = Endpoint::bind_with_tunnels(
            executor,
            &self.options.identity,
            self.options.endpoint.clone(),
            self.tunnels.clone(),
        )?;
        endpoint.set_transport(self.options.transport);
        if self.options.listens_on_tcp {
            endpoint.listen_on_tcp()?;
        }
        Ok(endpoint)
    }
}

struct SmallNode {
    /// Set when the shutdown is complete.
    stopped: OnceCell<()>,
    /// Time for the calls in progress at a shutdown.
    drain_timeout: Duration,
    server: Server,
    services: FileServices,
}

impl SmallNode {
    async fn drain_and_close(&self) {
        let cut_off = self.server.drain(self.drain_timeout).await;
        if cut_off > 0 {
            tracing::info!("interrupting {cut_off} calls that are still running");
        }
        self.services.transfer.drain(DRAIN_TIMEOUT).await;
        self.services.endpoint.close(CLOSE_TIMEOUT).await;
    }
}

impl NodeOwner for SmallNode {
    fn services(&self) -> &FileServices {
        &self.services
    }

    fn stop(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.stopped.get_or_init(|| self.drain_and_close()).await;
        })
    }
}

impl Drop for SmallNode {
    fn drop(&mut self) {
        // Request handlers hold handles to the endpoint, and live as long as the connection of a
        // peer. Without this call, the endpoint would never close.
        self.services.endpoint.close_now();
    }
}
