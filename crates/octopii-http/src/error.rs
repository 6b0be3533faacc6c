//! Errors of the server and of its requests.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use octopii::internal::Cause;
use octopii::{Code, Status};
use serde::Serialize;
use utoipa::ToSchema;

/// Error of [`HttpServer::start`](crate::HttpServer::start).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HttpError {
    /// The settings contain no address.
    #[error(
        "the HTTP server has no address to listen on: set http.bind, for example to 127.0.0.1:4780"
    )]
    NoAddress,
    /// The address is not on loopback, and the settings contain no certificate.
    #[error(
        "other machines can reach {0}, so HTTP needs TLS on that address: add --http-certificate \
         FILE and --http-key FILE (http.certificate and http.key), or listen on 127.0.0.1"
    )]
    NeedsTls(SocketAddr),
    /// The settings contain only one of certificate and key.
    #[error("TLS needs both http.certificate and http.key")]
    IncompleteTls,
    /// A certificate, key or token file is not usable.
    #[error("{}: {reason}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Cause and remedy.
        reason: String,
    },
    /// The server cannot listen on the address.
    #[error("cannot listen for HTTP on {addr}: {source}; to pick any free port, use port 0")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// Cause of the error.
        source: io::Error,
    },
}

/// The response body of a failed request.
#[derive(Debug, Clone, Serialize, ToSchema, thiserror::Error)]
#[error("{message}")]
#[schema(as = Error)]
pub(crate) struct ApiError {
    #[serde(skip)]
    pub(crate) status: StatusCode,
    /// Machine-readable error code, such as `not_found`.
    pub(crate) code: &'static str,
    /// Human-readable text that says what went wrong, and what to do about it.
    pub(crate) message: String,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into() }
    }

    pub(crate) fn of(code: Code, message: impl Into<String>) -> Self {
        let (status, code) = match code {
            Code::InvalidArgument => (StatusCode::BAD_REQUEST, "invalid_argument"),
            Code::PermissionDenied => (StatusCode::FORBIDDEN, "permission_denied"),
            Code::NotFound | Code::Unimplemented => (StatusCode::NOT_FOUND, "not_found"),
            Code::AlreadyExists => (StatusCode::CONFLICT, "already_exists"),
            Code::FailedPrecondition => (StatusCode::CONFLICT, "failed_precondition"),
            Code::Aborted => (StatusCode::CONFLICT, "aborted"),
            Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "resource_exhausted"),
            Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            Code::Unknown | Code::DeadlineExceeded | Code::Cancelled => {
                (StatusCode::GATEWAY_TIMEOUT, "outcome_unknown")
            }
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "internal"),
        };
        Self::new(status, code, message)
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::of(Code::InvalidArgument, message)
    }

    pub(crate) fn denied(message: impl Into<String>) -> Self {
        Self::of(Code::PermissionDenied, message)
    }

    pub(crate) fn condition_failed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "condition_failed", message)
    }

    pub(crate) fn stopping() -> Self {
        Self::of(Code::Unavailable, "this node is shutting down: use another node")
    }

    pub(crate) fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let Status { code, message, cause, .. } = status;
        match cause {
            Some(Cause::TokenRevoked) => Self::unauthenticated(message),
            Some(Cause::KeyReused) => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, "idempotency_key_reused", message)
            }
            Some(Cause::TooLarge) => Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message),
            _ => Self::of(code, message),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(&self)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
