//! Opens the HTTP port, which can happen before its node has started.

use std::net::SocketAddr;
use std::sync::Arc;

use octopii::{HttpSettings, OctopiiRuntime, RuntimeOptions};
use octopii_macros::compile_once;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::starting;
use super::tls::ServerTls;
use crate::error::HttpError;

/// An open port without a node. `/live` answers 200, and all other routes answer 503.
pub struct HttpPort {
    addr: SocketAddr,
    tls: Option<Arc<ServerTls>>,
    has_started: CancellationToken,
    answering: AbortOnDropHandle<TcpListener>,
    runtime: OctopiiRuntime,
}

/// The parts of a port that a server takes over.
pub(super) struct BoundListener {
    pub(super) addr: SocketAddr,
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) listener: TcpListener,
    pub(super) runtime: OctopiiRuntime,
}

impl HttpPort {
    /// Listens on [`HttpSettings::bind`], and loads the certificate.
    #[compile_once]
    pub async fn open(settings: &HttpSettings) -> Result<Self, HttpError> {
        let addr = settings.bind.ok_or(HttpError::NoAddress)?;
        let files = match (&settings.certificate, &settings.key) {
            (Some(certificate), Some(key)) => Some((certificate.clone(), key.clone())),
            (None, None) if addr.ip().to_canonical().is_loopback() => None,
            (None, None) => return Err(HttpError::NeedsTls(addr)),
            _ => return Err(HttpError::IncompleteTls),
        };

        let failed = |source| HttpError::Listen { addr, source };
        let mut options = RuntimeOptions::default();
        options.threads = 1;
        options.name = "octopii-http".to_owned();
        let runtime = OctopiiRuntime::with_options(options).map_err(failed)?;
        let listener = runtime.block_on(async { listen(addr) }).map_err(failed)?;
        let addr = listener.local_addr().map_err(failed)?;

        // The files come last, because a pipe could not be read again after another error.
        let load =
            move || files.map(|(certificate, key)| ServerTls::load(certificate, key)).transpose();
        // The new thread has nothing else to do yet, so it may block.
        let loaded = runtime.spawn(async move { load() }).await.map_err(|e| failed(e.into()))?;
        let tls = loaded?.map(Arc::new);

        let has_started = CancellationToken::new();
        let hosts = settings.hosts.clone().into();
        let answering = starting::answer(listener, tls.clone(), hosts, has_started.clone());
        let answering = AbortOnDropHandle::new(runtime.spawn(answering));
        Ok(Self { addr, tls, has_started, answering, runtime })
    }

    /// Stops the answers of a starting node. New connections wait for the next owner.
    pub(super) async fn hand_over(self) -> Result<BoundListener, HttpError> {
        let Self { addr, tls, has_started, answering, runtime } = self;
        has_started.cancel();
        let listener = answering.await.map_err(|e| HttpError::Listen { addr, source: e.into() })?;
        Ok(BoundListener { addr, tls, listener, runtime })
    }
}

impl std::fmt::Debug for HttpPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpPort").field("addr", &self.addr).finish_non_exhaustive()
    }
}

/// Returns a listener that belongs to the current runtime.
fn listen(addr: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if addr.is_ipv6() {
        // `[::]` includes IPv4, whatever the system's default is.
        SockRef::from(&socket).set_only_v6(false)?;
    }
    // A restarted node must not wait for the closed connections of its predecessor.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(1024)
}
