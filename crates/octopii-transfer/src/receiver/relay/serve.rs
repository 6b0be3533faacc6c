//! Sends relayed chunks to other receivers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::{SendStream, StreamError};
use tokio::time::timeout;

use crate::protocol;
use crate::protocol::blocks::zero_pages::ZeroPageMap;
use crate::protocol::relay::RelayKey;
use crate::receiver::relay::store::{Completion, RelayStore, RelayedChunk};
use crate::shared::Shared;
use crate::{FailureCode, Refusal, TransferError};

/// Blocks per call on a blocking thread.
const STEP: usize = 4;

/// Sends the content from `offset` on, as it is verified. Refuses content that this node does not have.
pub(crate) async fn serve(
    shared: &Shared,
    relay_store: &RelayStore,
    send: &mut SendStream,
    key: RelayKey,
    offset: u64,
) -> Result<(), TransferError> {
    let held = relay_store.find(key).filter(|held| offset.is_multiple_of(u64::from(held.block_size)));
    let found =
        held.ok_or((FailureCode::Rejected, "this node does not have that content")).and_then(|held| {
            let lent = relay_store
                .fetch_slots
                .try_acquire()
                .map_err(|_| (FailureCode::Busy, "too many peers fetch from this node"))?;
            Ok((held, lent))
        });
    let (held, _lent) = match found {
        Ok(found) => found,
        Err((code, why)) => {
            let refusal = protocol::refuse(&Refusal::new(code, why));
            within(shared.options.offer_timeout, send.write_all(&refusal)).await?;
            return Ok(send.finish()?);
        }
    };
    let served = copy(shared, &held, send, offset).await;
    match served {
        Ok(Completion::Whole) => Ok(send.finish()?),
        Ok(_) => {
            send.reset(u32::from(FailureCode::Cancelled.to_u16()));
            Ok(())
        }
        Err(error) => {
            send.reset(u32::from(FailureCode::Io.to_u16()));
            Err(error)
        }
    }
}

/// Limits the time of a write, for peers that do not read.
async fn within(
    idle: Duration,
    writing: impl Future<Output = Result<(), StreamError>>,
) -> Result<(), TransferError> {
    match timeout(idle, writing).await {
        Ok(written) => Ok(written?),
        Err(_) => Err(TransferError::Stalled { idle }),
    }
}

async fn copy(
    shared: &Shared,
    held: &Arc<RelayedChunk>,
    send: &mut SendStream,
    mut offset: u64,
) -> Result<Completion, TransferError> {
    let mut state = held.watch();
    let block = u64::from(held.block_size);
    loop {
        let more = state.wait_for(|s| s.verified > offset || s.end != Completion::Open);
        let now = tokio::select! {
            biased;
            // No error is possible: `held` contains the sending half.
            now = more => now.map(|now| *now).map_err(|_| TransferError::ShuttingDown)?,
            // Frees the permit of a disconnected peer at once.
            left = send.stopped() => {
                return Err(left.map_or_else(|e| e, |code| StreamError::Stopped(code.unwrap_or(0))).into());
            }
        };
        if now.verified <= offset {
            return Ok(now.end);
        }
        let file = Arc::clone(&held.file);
        let until = now.verified.min(offset + block * STEP as u64);
        let read = shared.executor.blocking(move || {
            let mut blocks = Vec::with_capacity(STEP);
            let mut at = offset;
            while at < until {
                let mut bytes = vec![0; (until - at).min(block) as usize];
                file.read_exact_at(&mut bytes, at)
                    .map_err(|e| TransferError::store("reading back", "a chunk being received", e))?;
                let bytes = Bytes::from(bytes);
                blocks.push(match ZeroPageMap::of(&bytes) {
                    None => (protocol::content_start(at, bytes.len()), vec![bytes.clone()]),
                    Some(pages) => (protocol::sparse_content_start(at, &pages), pages.slices(&bytes)),
                });
                at += bytes.len() as u64;
            }
            Ok::<_, TransferError>(blocks)
        });
        let idle = shared.options.idle_timeout;
        for (start, parts) in read.await? {
            within(idle, send.write_all(&start)).await?;
            for part in parts {
                within(idle, send.write_chunk(part)).await?;
            }
        }
        offset = until;
    }
}
