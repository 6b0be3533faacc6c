//! The table of routes.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use octopii::Code;
use serde_json::{Value, json};

use crate::access::Caller;
use crate::app::App;
use crate::error::ApiError;

/// A handler requires a token by taking a [`Caller`].
pub(crate) fn router(app: Arc<App>) -> Router {
    Router::new()
        .route("/v1/token", get(token))
        .merge(crate::monitoring::routes())
        .fallback(async || {
            ApiError::of(Code::NotFound, "there is no such route: /v1/openapi.json lists them")
        })
        .method_not_allowed_fallback(async || {
            let message = "this route has other methods: see the header Allow";
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
        })
        .with_state(app)
}

async fn token(_: Caller, app: axum::extract::State<Arc<App>>) -> Json<Value> {
    Json(json!({ "role": "client", "node": app.node.node_id().to_string() }))
}
