//! The methods of the application.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::Uri;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use octopii::Code;
use octopii::identity::Right;
use octopii::internal::{Guest, LocalCall};
use octopii::rpc::MethodInfo;
use serde::Serialize;
use serde::de::IgnoredAny;
use tokio::sync::Notify;
use utoipa::ToSchema;

use super::json::invalid_json;
use super::response::{EVENTS, JSON, error_event, event, streamed, whole};
use super::url::{query, text_tail};
use crate::app::AppState;
use crate::caller::Caller;
use crate::error::ApiError;

const DEFAULT_TIMEOUT_MS: u64 = 10_000;

/// Maximum number of requests in a stream. Each takes memory, however short it is.
const MAX_REQUESTS: usize = 65_536;

#[derive(Serialize, ToSchema)]
pub(super) struct Methods {
    methods: Vec<Method>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Method {
    name: String,
    /// The JSON types of the request and the response.
    signature: String,
    /// Definitions of the types in the signature.
    types: Vec<String>,
    doc: String,
    /// Whether it is safe to run the same call twice.
    idempotent: bool,
    streams_requests: bool,
    streams_responses: bool,
}

/// Lists the application's RPC methods that accept JSON
#[utoipa::path(get, path = "/v1/methods", tag = "calls", responses((status = 200, description = "The methods", body = Methods)))]
pub(super) async fn methods(caller: Caller) -> Result<Json<Methods>, ApiError> {
    let methods =
        infos(&caller.app, &caller.reading_guest()?).iter().filter(|info| info.json).map(|info| {
            Method {
                name: info.name.clone(),
                signature: info.json_signature(),
                types: info.json_types(),
                doc: info.doc.clone(),
                idempotent: info.idempotent,
                streams_requests: info.streams_requests,
                streams_responses: info.streams_responses,
            }
        });
    Ok(Json(Methods { methods: methods.collect() }))
}

fn infos<'a>(app: &'a AppState, guest: &Guest) -> &'a [MethodInfo] {
    app.methods.get_or_init(|| guest.methods())
}

/// Calls an RPC method
///
/// To send a stream of requests, put one JSON value on each line of the body. A stream of responses
/// arrives as server-sent events: one `message` event for each response, followed by an `end` or
/// `error` event.
#[utoipa::path(
    post, path = "/v1/call/{method}", tag = "calls",
    params(("method" = String, Path, min_length = 1), ("timeout_ms" = Option<u32>, Query, description = "Time limit for the call, in milliseconds. Default: 10000")),
    request_body(content((serde_json::Value = "application/json"))),
    responses((status = 200, description = "The response", content((serde_json::Value = "application/json"), ("text/event-stream"))))
)]
pub(super) async fn call(caller: Caller, uri: Uri, body: Body) -> Result<Response, ApiError> {
    let guest = caller.guest(Right::Call)?;
    let name = text_tail(&uri)?;
    let [timeout] = query(&uri, ["timeout_ms"])?;
    let app = caller.app;
    let timeout = Duration::from_millis(timeout.number()?.unwrap_or(DEFAULT_TIMEOUT_MS));
    Guest::check_method(&name)?;
    let info = infos(&app, &guest).iter().find(|info| info.name == name);
    let info = info.ok_or_else(|| {
        ApiError::of(
            Code::NotFound,
            "there is no such RPC method: /v1/methods lists the available methods",
        )
    })?;
    let mut requests = split(&app.memory.read(body).await?)?;
    if requests.is_empty() && !info.streams_requests {
        requests.push(Bytes::from_static(b"null"));
    }
    let started = Arc::new(Notify::new());
    let mut responses = guest
        .call(LocalCall::new(info, requests, timeout).notify_start(Arc::clone(&started)))?
        .fuse();
    if !info.streams_responses {
        let response = responses.next().await.transpose()?.unwrap_or_default();
        return whole(&app, JSON, response).map_err(lost);
    }
    // The status must show a refusal, so it waits for the start of the handler.
    let first = tokio::select! {
        biased;
        () = started.notified() => None,
        first = responses.next() => match first {
            Some(Err(refusal)) if started.notified().now_or_never().is_none() => return Err(refusal.into()),
            first => first,
        },
    };
    let responses = stream::iter(first).chain(responses);
    let events = stream::unfold(Some((app, responses)), async |state| {
        let (app, mut responses) = state?;
        let next = tokio::select! {
            next = responses.next() => next.transpose().map_err(ApiError::from),
            () = app.stopping.cancelled() => Err(ApiError::of(Code::Unknown, "this node shut down during the call")),
        };
        let hold =
            |response: Bytes| app.memory.hold(event("message", None, &response)).map_err(lost);
        Some(match next.and_then(|next| next.map(hold).transpose()) {
            Ok(Some(message)) => (message, Some((app, responses))),
            Ok(None) => (event("end", None, b"null").into(), None),
            Err(error) => (error_event(&error), None),
        })
    });
    Ok(streamed(EVENTS, events.map(Ok)))
}

/// Converts the failure to send a response, so that it does not claim that nothing was changed.
#[expect(clippy::needless_pass_by_value, reason = "it is a map_err argument")]
fn lost(error: ApiError) -> ApiError {
    ApiError::of(Code::Unknown, format!("the RPC method ran, but its response is lost: {error}"))
}

/// Returns the JSON values in a body. The decoder of the handler limits their depth.
pub(super) fn split(body: &Bytes) -> Result<Vec<Bytes>, ApiError> {
    let mut values = serde_json::Deserializer::from_slice(body).into_iter::<IgnoredAny>();
    let mut requests = Vec::new();
    let mut start = 0;
    while values.next().transpose().map_err(|e| invalid_json(&e))?.is_some() {
        if requests.len() == MAX_REQUESTS {
            return Err(ApiError::invalid(format!(
                "a call can contain at most {MAX_REQUESTS} requests: split them over several calls"
            )));
        }
        requests.push(body.slice(start..values.byte_offset()));
        start = values.byte_offset();
    }
    Ok(requests)
}
