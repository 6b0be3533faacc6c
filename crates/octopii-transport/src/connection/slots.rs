//! Shares of the streams that this node can open on a connection.
//!
//! The peer limits the open streams of all kinds together. Each class of streams leaves a part of
//! them to the classes after it, and all classes leave a part to consensus.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Class of a stream of the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamClass {
    /// A call with a stream of requests or responses. It can stay open for a day.
    CallStream,
    Message,
    /// Also carries the snapshots of consensus.
    Transfer,
    /// A unary call or a lane.
    Call,
}

/// Sixteenths of the peer's limit that a class leaves free, together with the classes before it.
/// The last value must exceed 2, because quinn announces free streams only when they exceed an
/// eighth of the limit.
const LEFT_FREE: [u64; 4] = [6, 5, 4, 3];

/// The right to one open stream. A message has the permit of its own class in the place of that for
/// calls.
pub(crate) type StreamSlot = [Option<OwnedSemaphorePermit>; LEFT_FREE.len()];

/// The free streams of each class.
#[derive(Debug)]
pub(crate) struct StreamSlots {
    free: [Arc<Semaphore>; LEFT_FREE.len()],
    /// Half of the limit, so that waiting messages leave streams for calls.
    messages: Arc<Semaphore>,
    call_streams: usize,
}

impl StreamSlots {
    /// Divides the streams of a peer that permits `limit` of them.
    pub(crate) fn new(limit: u32) -> Self {
        let limit = u64::from(limit);
        let shares = LEFT_FREE
            .map(|left| ((limit - limit * left / 16) as usize).min(Semaphore::MAX_PERMITS));
        let messages = Arc::new(Semaphore::new((limit.div_ceil(2) as usize).min(shares[1])));
        Self {
            free: shares.map(|share| Arc::new(Semaphore::new(share))),
            messages,
            call_streams: shares[0],
        }
    }

    /// Waits for a slot. Cancel-safe.
    ///
    /// A call with a stream does not wait for other such calls, or for messages, because they need
    /// not end. It fails with its limit instead.
    pub(crate) async fn take(&self, class: StreamClass) -> Result<StreamSlot, usize> {
        let mut slot = StreamSlot::default();
        if class == StreamClass::Message {
            slot[0] = Some(Arc::clone(&self.messages).acquire_owned().await.expect("never closed"));
        }
        for (level, free) in self.free.iter().enumerate().skip(class as usize) {
            let free = Arc::clone(free);
            slot[level] = Some(
                if class == StreamClass::CallStream && level <= StreamClass::Message as usize {
                    free.try_acquire_owned().map_err(|_| self.call_streams)?
                } else {
                    free.acquire_owned().await.expect("never closed")
                },
            );
        }
        Ok(slot)
    }
}
