//! Limits the memory of bodies and responses.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::StreamExt;
use octopii::Code;
use octopii::internal::{ARRIVAL_PERIOD, keeps_arriving};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::error::ApiError;

/// Maximum size of a body in bytes. The store takes no larger command.
const MAX_BODY: usize = 8 << 20;

/// Bytes for all connections together.
const TOTAL: usize = 64 << 20;

/// Size up to which a buffer does not count. The number of connections limits these.
const SMALL: usize = 16 << 10;

const STALLED: &str = "the request body has stalled: in every 10 s, 1 % of it and at least 1 KiB \
    must arrive";

pub(crate) struct MemoryBudget(Arc<Semaphore>);

/// A buffer that counts until its last reference is dropped.
struct BudgetedBuffer {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BudgetedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl MemoryBudget {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(TOTAL)))
    }

    /// Counts a response until the client has read it.
    pub(crate) fn hold(&self, bytes: impl Into<Bytes>) -> Result<Bytes, ApiError> {
        let bytes = bytes.into();
        if bytes.len() <= SMALL {
            return Ok(bytes);
        }
        Ok(Bytes::from_owner(BudgetedBuffer {
            _permit: self.reserve(bytes.len().min(TOTAL))?,
            bytes,
        }))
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
        let announced = body.size_hint().lower();
        if announced > MAX_BODY as u64 {
            return Err(too_large());
        }

        let mut pieces = body.into_data_stream();
        let mut bytes = Vec::new();
        let mut permit = self.reserve(0)?;
        let mut deadline = Instant::now() + ARRIVAL_PERIOD;
        let mut before_period = 0;
        let stalled = |_| ApiError::new(StatusCode::REQUEST_TIMEOUT, "timeout", STALLED);
        while let Some(piece) = timeout_at(deadline, pieces.next()).await.map_err(stalled)? {
            let piece =
                piece.map_err(|e| ApiError::invalid(format!("the body is incomplete: {e}")))?;
            let len = bytes.len() + piece.len();
            if len > MAX_BODY {
                return Err(too_large());
            }
            permit.merge(self.reserve(len.saturating_sub(SMALL) - permit.num_permits())?);
            bytes.extend_from_slice(&piece);

            if keeps_arriving(len.max(announced as usize), len - before_period) {
                deadline = Instant::now() + ARRIVAL_PERIOD;
                before_period = len;
            }
        }
        Ok(Bytes::from_owner(BudgetedBuffer { bytes: bytes.into(), _permit: permit }))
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use futures_util::stream;

    use super::*;

    /// Reads a body that arrives in 60 pieces of this length, one per second.
    async fn read_slowly(len: usize) -> Option<usize> {
        let pieces = stream::iter(0..60).then(move |_| async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok::<_, Infallible>(vec![7; len])
        });
        let body = MemoryBudget::new().read(Body::from_stream(pieces)).await;
        body.ok().map(|bytes| bytes.len())
    }

    #[tokio::test(start_paused = true)]
    async fn body_can_be_slow_but_must_not_trickle() {
        assert_eq!(read_slowly(8_000).await, Some(480_000));
        assert_eq!(read_slowly(50).await, None);
    }
}
