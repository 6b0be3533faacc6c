//! Limits the memory of bodies and responses.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::StreamExt;
use octopii::Code;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::error::ApiError;

/// Maximum size of a body in bytes. The store takes no larger command.
const MAX_BODY: usize = 8 << 20;

/// Time for a whole body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes for all connections together.
const TOTAL: usize = 64 << 20;

/// Size up to which a buffer does not count. The number of connections limits these.
const SMALL: usize = 16 << 10;

pub(crate) struct Memory(Arc<Semaphore>);

/// A buffer that counts until its last reference is dropped.
struct Counted {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Memory {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(TOTAL)))
    }

    /// Counts a response until the client has read it.
    pub(crate) fn hold(&self, bytes: impl Into<Bytes>) -> Result<Bytes, ApiError> {
        let bytes = bytes.into();
        if bytes.len() <= SMALL {
            return Ok(bytes);
        }
        Ok(Bytes::from_owner(Counted { _permit: self.reserve(bytes.len().min(TOTAL))?, bytes }))
    }

    /// Reads a whole body. It counts as it arrives, and until the result is dropped.
    pub(crate) async fn read(&self, body: Body) -> Result<Bytes, ApiError> {
        let too_large = || {
            ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "too_large",
                "the request body exceeds the limit of 8 MiB: send less data",
            )
        };
        if body.size_hint().lower() > MAX_BODY as u64 {
            return Err(too_large());
        }
        let reading = async {
            let mut pieces = body.into_data_stream();
            let mut bytes = Vec::new();
            let mut permit = self.reserve(0)?;
            while let Some(piece) = pieces.next().await {
                let piece =
                    piece.map_err(|e| ApiError::invalid(format!("the body is incomplete: {e}")))?;
                let len = bytes.len() + piece.len();
                if len > MAX_BODY {
                    return Err(too_large());
                }
                permit.merge(self.reserve(len.saturating_sub(SMALL) - permit.num_permits())?);
                bytes.extend_from_slice(&piece);
            }
            Ok(Bytes::from_owner(Counted { bytes: bytes.into(), _permit: permit }))
        };
        let late = || {
            ApiError::new(
                StatusCode::REQUEST_TIMEOUT,
                "timeout",
                "the request body did not arrive within 10 s",
            )
        };
        timeout(BODY_TIMEOUT, reading).await.unwrap_or_else(|_| Err(late()))
    }

    fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        let full = |_| {
            ApiError::of(
                Code::ResourceExhausted,
                "this node has too many large HTTP bodies in memory: try again later",
            )
        };
        Arc::clone(&self.0).try_acquire_many_owned(bytes as u32).map_err(full)
    }
}
