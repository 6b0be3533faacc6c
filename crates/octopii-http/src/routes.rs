//! The table of routes.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::middleware::map_response_with_state;
use octopii::Code;

use crate::app::AppState;
use crate::error::ApiError;

/// A handler requires a token by taking a [`Caller`](crate::caller::Caller).
pub(crate) fn router(app: Arc<AppState>) -> Router {
    Router::new()
        .merge(
            crate::api::routes()
                .route_layer(map_response_with_state(Arc::clone(&app), crate::revision::add)),
        )
        .merge(crate::monitoring::routes())
        .fallback(async || {
            ApiError::of(Code::NotFound, "there is no such route: /v1/openapi.json lists the available routes")
        })
        .method_not_allowed_fallback(async || {
            let message = "this route does not support this HTTP method: the Allow header lists the \
                 supported methods";
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
        })
        .with_state(app)
}
