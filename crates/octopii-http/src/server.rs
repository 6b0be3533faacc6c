//! The listener and its lifetime.
//!
//! The server has its own thread. Handshakes and large JSON then cannot delay a heartbeat.

mod connection;
mod guard;
mod port;
mod stall;
mod starting;
mod tls;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii::internal::follow_renewals;
use octopii::{HttpSettings, OctopiiNode, OctopiiRuntime};
use octopii_macros::compile_once;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::connection::{ACCEPT_PAUSE, ConnectionTasks, ServerState};
use self::port::BoundListener;
pub use self::port::HttpPort;
use self::tls::ServerTls;
use crate::access::{TokenVerifier, read_token_file};
use crate::app::{AppState, LISTS};
use crate::error::HttpError;
use crate::memory::MemoryBudget;
use crate::routes::router;

/// Time for requests in progress to end at a shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The running HTTP port of a node. Dropping it closes all connections.
pub struct HttpServer {
    addr: SocketAddr,
    token_file: Option<PathBuf>,
    shared: Arc<ServerState>,
    accepting: AbortOnDropHandle<()>,
    _following_renewals: AbortOnDropHandle<()>,
    _runtime: OctopiiRuntime,
}

impl HttpServer {
    /// Listens on [`HttpSettings::bind`]. Any address but loopback needs a certificate and a key.
    ///
    /// The server keeps a handle to the node. Shut the server down before the node.
    #[compile_once]
    pub async fn start(node: &OctopiiNode, settings: &HttpSettings) -> Result<Self, HttpError> {
        Self::start_on(HttpPort::open(settings).await?, node, settings).await
    }

    /// Like [`start`](Self::start), on a port that was opened with the same `settings`.
    #[doc(hidden)]
    #[compile_once]
    pub async fn start_on(
        port: HttpPort,
        node: &OctopiiNode,
        settings: &HttpSettings,
    ) -> Result<Self, HttpError> {
        // Without a cluster, there are no other tokens.
        let own_file =
            || node.consensus_status().is_none().then(|| node.data_dir().join("http-token"));
        let token_file = settings.token_file.clone().or_else(own_file);
        let path = token_file.clone();
        let reading = move || path.as_deref().map(read_token_file).transpose();
        let file_token = node.executor().blocking(reading).await?;

        let BoundListener { addr, tls, listener, runtime } = port.hand_over().await?;
        let stopping = CancellationToken::new();
        let limit = connection::limit(settings.connections);
        let app = Arc::new(AppState {
            node: node.clone(),
            tokens: TokenVerifier::new(node.clone(), file_token),
            memory: MemoryBudget::new(),
            connections: Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS))),
            lists: Arc::new(Semaphore::new(LISTS)),
            methods: OnceLock::new(),
            stopping,
        });
        let shared = Arc::new(ServerState {
            router: router(Arc::clone(&app)),
            app,
            tls,
            hosts: settings.hosts.clone(),
        });
        let connections = ConnectionTasks::new(Arc::clone(&shared), limit);
        let accepting = AbortOnDropHandle::new(runtime.spawn(accept(
            listener,
            Arc::clone(&shared),
            connections,
        )));
        let following = AbortOnDropHandle::new(runtime.spawn(follow_tls(Arc::clone(&shared))));
        Ok(Self {
            addr,
            token_file,
            shared,
            accepting,
            _following_renewals: following,
            _runtime: runtime,
        })
    }

    /// Returns the address that the server listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the URL of the server, without a slash at the end.
    pub fn url(&self) -> String {
        format!("{}://{}", if self.shared.tls.is_some() { "https" } else { "http" }, self.addr)
    }

    /// Returns the file with the token of this server. A node without consensus always has one.
    pub fn token_file(&self) -> Option<&Path> {
        self.token_file.as_deref()
    }

    /// Reads certificate and key again, and uses them for new connections. After an error, the
    /// current ones stay in use. The server picks up a plain certificate renewal automatically.
    #[compile_once]
    pub async fn reload_certificate(&self) -> Result<(), HttpError> {
        let shared = Arc::clone(&self.shared);
        self.shared
            .executor()
            .blocking(move || shared.tls.as_deref().map_or(Ok(()), ServerTls::reload))
            .await
    }

    /// Closes the port and stops all watches. Other requests in progress have 2 s to finish.
    pub async fn shutdown(mut self) {
        self.shared.stopping().cancel();
        if let Err(e) = (&mut self.accepting).await {
            tracing::error!("the HTTP server has failed: {e}");
        }
    }
}

impl std::fmt::Debug for HttpServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpServer").field("addr", &self.addr).finish_non_exhaustive()
    }
}

/// Takes the renewals of the port's certificate, if it has one, and reports its expiry.
async fn follow_tls(shared: Arc<ServerState>) {
    let Some(tls) = shared.tls.as_ref() else { return };
    let renew = || {
        let own = Arc::clone(&shared);
        shared
            .executor()
            .blocking(move || own.tls.as_deref().map_or(Ok(false), ServerTls::take_renewal))
    };
    let node = &shared.app.node;
    // The status and the metrics read the expiry from the monitor.
    let report_expiry = || {
        let expiry = tls.expiry();
        node.monitor().set_https_expiry(expiry);
        expiry
    };
    follow_renewals(node.node_id(), node.monitor(), "the HTTPS certificate", report_expiry, renew)
        .await;
}

async fn accept(listener: TcpListener, shared: Arc<ServerState>, mut connections: ConnectionTasks) {
    let mut has_warned = false;
    loop {
        tokio::select! {
            biased;
            () = shared.stopping().cancelled() => break,
            Some(()) = connections.next_closed() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, addr)) => {
                    has_warned = false;
                    connections.serve(stream, addr).await;
                }
                Err(e) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!("cannot accept HTTP connections: {e}");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    connections.close(DRAIN_TIMEOUT).await;
}
