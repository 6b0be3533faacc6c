//! The port of a node that is still starting. A repair can take long, and a liveness probe that
//! gets no answer would kill it again and again.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use octopii::Code;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::connection::{ACCEPT_PAUSE, BUFFER, linger, protect};
use super::guard;
use super::tls::ServerTls;
use crate::error::ApiError;

/// Maximum number of connections. Further ones wait in the backlog of the listener.
const MAX_CONNECTIONS: usize = 64;

/// Time limit of a connection, which carries one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

const STARTING: &str = "this node is still starting";

/// Answers on `listener` until the node `has_started`, and returns the listener.
pub(super) async fn answer(
    listener: TcpListener,
    tls: Option<Arc<ServerTls>>,
    hosts: Arc<[String]>,
    has_started: CancellationToken,
) -> TcpListener {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = has_started.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                let serving = handshake(stream, tls.clone(), Arc::clone(&hosts));
                connections.spawn_on(timeout(CONNECTION_TIMEOUT, serving), &Handle::current());
            }
            Err(e) => {
                tracing::debug!("cannot accept an HTTP connection: {e}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    connections.detach_all();
    listener
}

async fn handshake(stream: TcpStream, tls: Option<Arc<ServerTls>>, hosts: Arc<[String]>) {
    let Some(tls) = tls else { return serve(stream, None, &hosts).await };
    match tls.acceptor().accept(stream).await {
        Ok(stream) => serve(stream, Some(&tls), &hosts).await,
        Err(e) => tracing::debug!("a TLS handshake on the HTTP port failed: {e}"),
    }
}

async fn serve<S>(stream: S, tls: Option<&ServerTls>, hosts: &[String])
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let service = service_fn(|request: Request<Incoming>| {
        let response = match guard::check(&request, hosts, tls) {
            Ok(()) => respond(request.uri().path()),
            Err(refusal) => refusal.into_response(),
        };
        ready(Ok::<_, Infallible>(protect(response)))
    });
    let mut stream = TokioIo::new(stream);
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).max_buf_size(BUFFER);
    if let Err(e) = builder.serve_connection(&mut stream, service).await {
        tracing::debug!("an HTTP connection has ended: {e}");
    }
    linger(stream.into_inner()).await;
}

fn respond(path: &str) -> Response {
    match path {
        "/live" => "live\n".into_response(),
        "/ready" => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {STARTING}\n")).into_response()
        }
        _ => ApiError::of(Code::Unavailable, format!("{STARTING}: use another node, or try again"))
            .into_response(),
    }
}
