//! Bodies of responses: whole, or as a stream.

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::Stream;
use serde::Serialize;

use crate::app::AppState;
use crate::error::ApiError;

pub(super) const JSON: &str = "application/json";
pub(super) const BINARY: &str = "application/octet-stream";
pub(super) const EVENTS: &str = "text/event-stream";

/// Size at which a stream sends what it has collected, in bytes.
pub(super) const PIECE: usize = 8 << 10;

pub(super) fn whole(
    app: &AppState,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> Result<Response, ApiError> {
    Ok(([(header::CONTENT_TYPE, kind)], app.memory.hold(body)?).into_response())
}

/// An error closes the connection without the end of the body, so the client notices it.
pub(super) fn streamed(
    kind: &'static str,
    pieces: impl Stream<Item = Result<Bytes, ApiError>> + Send + 'static,
) -> Response {
    let mut response = ([(header::CONTENT_TYPE, kind)], Body::from_stream(pieces)).into_response();
    if kind == EVENTS {
        // Otherwise, nginx would collect events.
        response.headers_mut().insert("x-accel-buffering", header::HeaderValue::from_static("no"));
    }
    response
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("these types always encode")
}

/// Returns a server-sent event. `data` is JSON, where a line break can only be white space.
///
/// `Sse` of axum hides the bytes of an event, which must count against the limit of memory.
pub(super) fn event(name: &str, id: Option<u64>, data: &[u8]) -> Vec<u8> {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    let mut event = format!("event: {name}\n{id}data: ").into_bytes();
    event.extend(data.iter().filter(|byte| !matches!(byte, b'\r' | b'\n')));
    event.extend(b"\n\n");
    event
}

pub(super) fn error_event(error: &ApiError) -> Bytes {
    event("error", None, &encode(error)).into()
}
