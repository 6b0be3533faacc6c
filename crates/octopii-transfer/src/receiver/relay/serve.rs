//! Sends relayed chunks to other receivers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::{Connection, Right, SendStream, StreamError};
use tokio::time::timeout;

use crate::protocol::blocks::compression::{AUTOMATIC, Compressor};
use crate::protocol::blocks::zero_pages::ZeroPageMap;
use crate::protocol::relay::{FetchMessage, RelayEncodings};
use crate::protocol::{self, DATA_SUFFIX, RepairSpan};
use crate::receiver::relay::store::{RelayCompletion, RelayStore, RelayedChunk};
use crate::shared::SharedServiceState;
use crate::{FailureCode, Refusal, TransferError};

/// Blocks per call on a blocking thread.
const STEP: usize = 4;

/// Time for which a relay watches the delivery of queued content. On a slow link, it takes minutes.
const MAX_DELIVERY: Duration = Duration::from_secs(600);

/// Sends the content from the requested offset on, as it is verified. Refuses content that this
/// node does not have.
pub(crate) async fn serve(
    shared: &SharedServiceState,
    relay_store: &RelayStore,
    connection: &Connection,
    send: &mut SendStream,
    fetch: FetchMessage,
) -> Result<(), TransferError> {
    // A receiver without this right gets the content from the sender.
    let rights = connection.rights();
    let may_fetch = rights.check(Right::FetchFiles).is_ok() || rights.names_releases();
    let held = if may_fetch { relay_store.find(fetch.key) } else { None };
    let held = held.filter(|held| fetch.offset.is_multiple_of(u64::from(held.block_size)));
    let found = held
        .ok_or((
            FailureCode::Rejected,
            "this node cannot relay the requested data, because it does not have that data",
        ))
        .and_then(|held| {
            let lent = relay_store.fetch_slots.try_acquire().map_err(|_| {
                (FailureCode::Busy, "this node is already relaying data to too many peers")
            })?;
            Ok((held, lent))
        });
    let (held, lent) = match found {
        Ok(found) => found,
        Err((code, why)) => {
            let refusal = protocol::refuse(&Refusal::new(code, why));
            within(shared.options.offer_timeout, send.write_all(&refusal)).await?;
            return Ok(send.finish()?);
        }
    };
    if let Some(size) = held.size {
        send.expect_bytes(size.saturating_sub(fetch.offset));
    }
    let served = copy(shared, &held, connection, send, fetch).await;
    drop(held);
    drop(lent);

    match served {
        Ok(RelayCompletion::Whole) => deliver(send).await,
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

/// Finishes the stream, and discards its queued content if the receiver changes its supplier.
///
/// quinn would send that content even after a request to stop. It would then take half of the
/// receiver's link from the new supplier.
async fn deliver(send: &mut SendStream) -> Result<(), TransferError> {
    send.finish()?;
    if let Ok(stopped) = timeout(MAX_DELIVERY, send.stopped()).await
        && stopped?.is_some()
    {
        send.reset(u32::from(FailureCode::Cancelled.to_u16()));
    }
    Ok(())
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
    shared: &SharedServiceState,
    held: &Arc<RelayedChunk>,
    connection: &Connection,
    send: &mut SendStream,
    FetchMessage { mut offset, encodings, .. }: FetchMessage,
) -> Result<RelayCompletion, TransferError> {
    let mut state = held.watch();
    let block = u64::from(held.block_size);
    let mut compressor =
        (encodings.compressed && held.compresses).then(|| Compressor::new(AUTOMATIC)).flatten();
    loop {
        let more = state.wait_for(|s| s.verified > offset || s.end != RelayCompletion::Open);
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
        let until = now.verified.min(offset + block * STEP as u64);
        let held = Arc::clone(held);
        let connection = connection.clone();
        let reading = move || {
            let read = |at| {
                let span = RepairSpan { offset: at, len: (until - at).min(block) as u32 };
                message(&held, span, encodings, compressor.as_mut(), &connection)
            };
            (
                (offset..until).step_by(block as usize).map(read).collect::<Result<Vec<_>, _>>(),
                compressor,
            )
        };
        let messages;
        (messages, compressor) = shared.executor.blocking(reading).await;
        for part in messages?.into_iter().flatten() {
            within(shared.options.idle_timeout, send.write_chunk(part)).await?;
        }
        offset = until;
    }
}

/// Returns the parts of the message for one block: the message with which it has arrived, or else
/// its content from the file. Blocks the thread.
fn message(
    held: &RelayedChunk,
    RepairSpan { offset, len }: RepairSpan,
    encodings: RelayEncodings,
    compressor: Option<&mut Compressor>,
    connection: &Connection,
) -> Result<Vec<Bytes>, TransferError> {
    if let Some(message) = held.encoded(offset, encodings) {
        return Ok(vec![message]);
    }
    let mut bytes = vec![0; len as usize];
    let read = held.file.read_exact_at(&mut bytes, offset);
    read.map_err(|e| TransferError::store("reading back", "a chunk being received", e))?;
    let bytes = Bytes::from(bytes);
    let pages = ZeroPageMap::of(&bytes);
    let sent = pages.map_or(bytes.len(), |pages| pages.content_len());
    let frame = compressor.and_then(|compressor| {
        (sent > 0 && compressor.tune(sent, connection, None))
            .then(|| compressor.compress(&bytes))
            .flatten()
    });
    let (start, mut parts) = match (frame.filter(|frame| frame.len() < sent), pages) {
        // The other receiver has the digest from the sender.
        (Some(frame), _) => {
            let start = protocol::compressed_start(offset, bytes.len(), frame.len());
            (start, vec![frame, Bytes::from_static(&[0; DATA_SUFFIX])])
        }
        (None, Some(pages)) => {
            (protocol::sparse_content_start(offset, &pages), pages.slices(&bytes))
        }
        (None, None) => (protocol::content_start(offset, bytes.len()), vec![bytes]),
    };
    parts.insert(0, start.into());
    Ok(parts)
}
