//! Routes for monitoring: metrics, health checks and the status page.

pub(crate) mod prometheus;
mod status;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, get};
use octopii::metrics::NotReady;

use crate::app::AppState;

/// Time for the read of `/ready`. Kubernetes waits one second for a probe by default.
const READY_TIMEOUT: Duration = Duration::from_millis(900);

/// The page loads only its own files, and its script cannot turn a string into markup.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Only `/status.json` needs a token.
pub(crate) fn routes() -> Router<Arc<AppState>> {
    Router::new()
        .route("/metrics", get(metrics))
        // The default method of HAProxy's checks is OPTIONS.
        .route("/live", get(live).options(live))
        .route("/ready", get(ready).options(ready))
        .route("/status.json", get(status::status))
        .route("/", file("text/html; charset=utf-8", include_str!("monitoring/page/index.html")))
        .route(
            "/page.css",
            file("text/css; charset=utf-8", include_str!("monitoring/page/page.css")),
        )
        .route(
            "/page.js",
            file("text/javascript; charset=utf-8", include_str!("monitoring/page/page.js")),
        )
}

fn file(content_type: &'static str, content: &'static str) -> MethodRouter<Arc<AppState>> {
    let headers =
        [(header::CONTENT_TYPE, content_type), (header::CONTENT_SECURITY_POLICY, PAGE_POLICY)];
    get(move || std::future::ready((headers, content)))
}

async fn metrics(app: State<Arc<AppState>>) -> impl IntoResponse {
    let text = prometheus::prometheus_text(&app.node.metrics().await);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

/// Fails only if a restart is necessary. A restart would not bring back a quorum.
async fn live(app: State<Arc<AppState>>) -> (StatusCode, String) {
    let stopped = app.node.consensus_status().and_then(|status| status.stopped);
    health(stopped.map_or(Ok(()), |cause| Err(NotReady::Stopped(cause))), "live")
}

async fn ready(app: State<Arc<AppState>>) -> (StatusCode, String) {
    let checked = app.node.check_ready(READY_TIMEOUT).await.map_err(|reason| {
        let mut parts = vec![reason.to_string()];
        if matches!(reason, NotReady::NoQuorum | NotReady::ReadFailed(_)) {
            parts.extend(app.node.causes_of_outage());
        }
        parts.join("; ")
    });
    health(checked, "ready")
}

fn health(result: Result<(), impl Display>, state: &str) -> (StatusCode, String) {
    match result {
        Ok(()) => (StatusCode::OK, format!("{state}\n")),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not {state}: {reason}\n")),
    }
}
