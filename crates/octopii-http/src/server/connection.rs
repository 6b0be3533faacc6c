//! The open connections, with their limits.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use octopii::internal::DescriptorPermit;
use octopii::metrics::Monitor;
use octopii::network::Executor;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::guard;
use super::stall::StallLimitedStream;
use super::tls::ServerTls;
use crate::access::ClientConnection;
use crate::app::AppState;

/// Time for the handshake of TLS, and for the head of each request. It also ends idle connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the buffers of a connection in bytes. It limits the head of a request.
pub(super) const BUFFER: usize = 64 << 10;

/// Pause after a failure to accept a connection, such as a lack of file descriptors.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Number of connections above the limit. They serve probes and metrics, and tell clients about the
/// limit.
const SPARE: usize = 16;

/// Descriptors that HTTP leaves to the TCP connections of members and commands.
const FOR_PEERS: usize = 32;

/// Time for which a closed connection discards input.
const LINGER: Duration = Duration::from_secs(1);

/// Names of the limits in the metrics.
const CONNECTIONS: &str = "http_connections";
const REQUEST: &str = "http_request";
const BUSY: &str = "http_busy";

/// State that all connections share.
pub(super) struct ServerState {
    pub(super) app: Arc<AppState>,
    pub(super) router: Router,
    pub(super) tls: Option<Arc<ServerTls>>,
    pub(super) hosts: Vec<String>,
}

impl ServerState {
    pub(super) fn executor(&self) -> &Executor {
        self.app.node.executor()
    }

    /// Returns the token that shuts the server down.
    pub(super) fn stopping(&self) -> &CancellationToken {
        &self.app.stopping
    }

    fn monitor(&self) -> &Arc<Monitor> {
        self.app.node.monitor()
    }
}

/// Returns the number of connections that fit into the limit of open files, at most `wanted`.
pub(super) fn limit(wanted: usize) -> usize {
    let room = DescriptorPermit::budget().saturating_sub(SPARE + FOR_PEERS).max(1);
    if room < wanted {
        tracing::warn!(
            "http.connections is {wanted}, but the open file limit of {} leaves room for only \
             {room} HTTP connections: raise the limit (ulimit -n, LimitNOFILE), or lower \
             http.connections",
            DescriptorPermit::open_file_limit()
        );
    }
    room.min(wanted)
}

pub(super) struct ConnectionTasks {
    shared: Arc<ServerState>,
    limit: usize,
    tasks: JoinSet<()>,
    /// The connections that had shown no token when they were last checked, oldest first.
    anonymous: VecDeque<(ClientConnection, AbortHandle)>,
}

impl ConnectionTasks {
    pub(super) fn new(shared: Arc<ServerState>, limit: usize) -> Self {
        shared.monitor().declare_limits(&[CONNECTIONS, REQUEST, BUSY]);
        Self { shared, limit, tasks: JoinSet::new(), anonymous: VecDeque::new() }
    }

    /// Serves a new connection. Without a spare one, it replaces the oldest one without a token, so
    /// that strangers cannot keep the clients out.
    pub(super) async fn serve(&mut self, stream: TcpStream, addr: SocketAddr) {
        while self.tasks.try_join_next().is_some() {}
        self.prune();
        let mut descriptor = DescriptorPermit::try_acquire();
        if self.tasks.len() >= self.limit || descriptor.is_none() {
            self.shared.monitor().hit(CONNECTIONS);
        }
        if self.tasks.len() >= self.limit.saturating_add(SPARE) || descriptor.is_none() {
            let Some((_, oldest)) = self.anonymous.pop_front() else { return };
            oldest.abort();
            self.next_closed().await;
            descriptor = descriptor.or_else(DescriptorPermit::try_acquire);
        }
        let Some(descriptor) = descriptor else { return };
        let client = ClientConnection::new(addr);
        let serving = handshake(stream, Arc::clone(&self.shared), client.clone(), descriptor);
        self.anonymous.push_back((client, self.tasks.spawn_on(serving, &Handle::current())));
    }

    /// Waits for the end of a connection. Returns `None` if there is none. Cancel-safe.
    pub(super) async fn next_closed(&mut self) -> Option<()> {
        // The panic of a handler is in the log, and ends only its connection.
        self.tasks.join_next().await.map(|_| self.prune())
    }

    /// An entry would keep the slot of its connection.
    fn prune(&mut self) {
        self.anonymous.retain(|(client, task)| !client.is_trusted() && !task.is_finished());
    }

    /// Waits up to `limit` for the connections to end, and closes the rest.
    pub(super) async fn close(mut self, limit: Duration) {
        let _ = timeout(limit, async { while self.next_closed().await.is_some() {} }).await;
        self.tasks.shutdown().await;
    }
}

async fn handshake(
    stream: TcpStream,
    shared: Arc<ServerState>,
    client: ClientConnection,
    _descriptor: DescriptorPermit,
) {
    // An error means that the client is gone, which the first read shows too.
    let _ = stream.set_nodelay(true);
    let stream = StallLimitedStream::new(stream, Arc::clone(shared.monitor()));
    match shared.tls.as_deref().map(ServerTls::acceptor) {
        None => serve(stream, shared, client).await,
        Some(acceptor) => match timeout(HEAD_TIMEOUT, acceptor.accept(stream)).await {
            Ok(Ok(stream)) => serve(stream, shared, client).await,
            Ok(Err(e)) => tracing::debug!("a TLS handshake on the HTTP port failed: {e}"),
            Err(_) => {}
        },
    }
}

async fn serve<S>(stream: S, shared: Arc<ServerState>, client: ClientConnection)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let stopping = shared.stopping().clone();
    let router = TowerToHyperService::new(shared.router.clone());
    let service = service_fn(move |mut request: Request<Incoming>| {
        let checked = guard::check(&request, &shared.hosts, shared.tls.as_deref());
        request.extensions_mut().insert(client.clone());
        let responding = checked.map(|()| router.call(request));
        let monitor = Arc::clone(shared.monitor());
        let client = client.clone();
        async move {
            let mut response = match responding {
                Ok(responding) => responding.await?,
                Err(refusal) => refusal.into_response(),
            };
            let class = usize::from(response.status().as_u16() / 100).clamp(3, 5) - 3;
            monitor.traffic.http_responses[class]
                .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            match response.status() {
                StatusCode::REQUEST_TIMEOUT | StatusCode::PAYLOAD_TOO_LARGE => monitor.hit(REQUEST),
                StatusCode::TOO_MANY_REQUESTS => monitor.hit(BUSY),
                StatusCode::SERVICE_UNAVAILABLE if !client.is_trusted() => {
                    response
                        .headers_mut()
                        .insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                _ => {}
            }
            Ok::<_, Infallible>(protect(response))
        }
    });
    let mut stream = TokioIo::new(stream);
    {
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(BUFFER);
        let mut connection = pin!(builder.serve_connection(&mut stream, service));
        let served = tokio::select! {
            biased;
            served = &mut connection => served,
            () = stopping.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(e) = served {
            tracing::debug!("an HTTP connection has ended: {e}");
        }
    }
    if !stopping.is_cancelled() {
        linger(stream.into_inner()).await;
    }
}

/// Closes a connection after its remaining input. Closing with unread input resets the connection,
/// and the client would lose the refusal of its request.
pub(super) async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let lingering = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _ = timeout(LINGER, lingering).await;
}

/// Keeps browsers from storing a response, and from running it as a page.
pub(super) fn protect(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}
