//! Passes a complete chunk to the application, which can still refuse it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use tokio::time::timeout;

use crate::protocol::transfer_activity::work_limit;
use crate::receiver::policy::notify;
use crate::receiver::write::finished_chunk::FinishedChunk;
use crate::shared::SharedServiceState;
use crate::{FailureCode, Offer, ReceivePolicy, ReceivedChunk, Refusal, TransferError};

/// The handler of [`Transfer::receive_with`](crate::Transfer::receive_with).
pub(crate) type ChunkHandler =
    Arc<dyn Fn(ReceivedChunk) -> BoxFuture<'static, Result<(), Refusal>> + Send + Sync>;

/// Lets a handler refuse with another retryable code than `Busy`. After a resume, senders of all
/// versions take that one for a damaged partial file, and send the whole chunk again.
pub(crate) fn for_resumed_chunk(handler: ChunkHandler) -> ChunkHandler {
    let recode = |refusal: Refusal| match refusal.code {
        FailureCode::Busy => Refusal::new(FailureCode::Stalled, refusal.message),
        _ => refusal,
    };
    Arc::new(move |chunk| handler(chunk).map_err(recode).boxed())
}

/// Runs `finish`, awaits the handler, and runs `conclude` if that accepts the chunk. Both functions
/// can block.
pub(crate) async fn deliver<T: Send + 'static>(
    shared: &SharedServiceState,
    offer: &Offer,
    handler: Option<&ChunkHandler>,
    finish: impl FnOnce() -> Result<FinishedChunk, TransferError> + Send + 'static,
    conclude: impl FnOnce(FinishedChunk) -> Result<T, TransferError> + Send + 'static,
) -> Result<T, TransferError> {
    let executor = &shared.executor;
    let Some(handler) = handler else {
        // A change between threads costs about as much as storing a small chunk.
        return executor.blocking(move || conclude(finish()?)).await;
    };

    let chunk = executor.blocking(finish).await?;
    let limit = work_limit(shared.options.idle_timeout, chunk.size);
    ask(handler, chunk.to_received(offer), limit).await?;
    executor.blocking(move || conclude(chunk)).await
}

async fn ask(
    handler: &ChunkHandler,
    chunk: ReceivedChunk,
    limit: Duration,
) -> Result<(), TransferError> {
    let handling = AssertUnwindSafe(async { handler(chunk).await }).catch_unwind();
    match timeout(limit, handling).await {
        Ok(Ok(verdict)) => verdict.map_err(TransferError::Unacceptable),
        Ok(Err(_)) => Err(consumer_panicked()),
        Err(_) => Err(TransferError::unacceptable(
            FailureCode::Stalled,
            format!("the receiving application has not answered within {limit:?}; send it again"),
        )),
    }
}

/// Calls [`ReceivePolicy::received`]. Blocks.
///
/// A panic loses a chunk in memory. That is an error, unless the chunk `is_acknowledged` already.
pub(crate) fn pass_to_policy(
    policy: &dyn ReceivePolicy,
    offer: &Offer,
    chunk: FinishedChunk,
    is_acknowledged: bool,
) -> Result<(), TransferError> {
    let FinishedChunk { location, digest, level, size, reservation } = chunk;
    let received = ReceivedChunk { offer: offer.clone(), location, digest, level, size };
    let is_in_memory = reservation.is_some();
    if is_in_memory && !is_acknowledged {
        let consuming = AssertUnwindSafe(|| policy.received(received));
        return catch_unwind(consuming).map_err(|_| consumer_panicked());
    }
    notify(|| policy.received(received));
    Ok(())
}

/// The text of the panic stays on this node.
fn consumer_panicked() -> TransferError {
    tracing::error!("the consumer of a chunk panicked, so its transfer failed");
    let message = "the receiving application has panicked: see the receiver's log messages";
    TransferError::unacceptable(FailureCode::Io, message)
}
