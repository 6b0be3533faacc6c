//! The chunks that were acknowledged before their end, and still have their slots.
//!
//! Their sender cannot see them. Unless the receiver tells it, the sender would give up behind its
//! own chunks, as it does behind those of others.

use std::sync::{Arc, Weak};
use std::time::Duration;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{FailureCode, Refusal};

/// Number of idle timeouts after which a chunk counts as stuck. A sender that has no
/// acknowledgement yet waits about as long.
const STUCK_AFTER: u32 = 20;

pub(crate) struct EarlyAcks {
    chunks: Mutex<Vec<AcknowledgedChunk>>,
    stuck_after: Duration,
}

struct AcknowledgedChunk {
    sender: NodeId,
    slot: Weak<dyn Send + Sync>,
    acknowledged: Instant,
}

impl EarlyAcks {
    pub(crate) fn new(idle_timeout: Duration) -> Self {
        Self { chunks: Mutex::default(), stuck_after: idle_timeout.saturating_mul(STUCK_AFTER) }
    }

    pub(crate) fn record(&self, sender: NodeId, slot: &Arc<impl Send + Sync + 'static>) {
        let slot = Arc::downgrade(slot);
        let mut chunks = self.chunks.lock();
        chunks.retain(|chunk| self.is_running(chunk));
        chunks.push(AcknowledgedChunk { sender, slot, acknowledged: Instant::now() });
    }

    /// Adds to the refusal of a busy receiver that such a chunk of `sender` is running.
    pub(crate) fn explain(&self, sender: NodeId, mut refusal: Refusal) -> Refusal {
        if refusal.code == FailureCode::Busy && self.is_storing(sender) {
            refusal.cause.is_still_storing = true;
        }
        refusal
    }

    /// Returns whether such a chunk of `sender` is running.
    pub(crate) fn is_storing(&self, sender: NodeId) -> bool {
        self.chunks.lock().iter().any(|chunk| chunk.sender == sender && self.is_running(chunk))
    }

    fn is_running(&self, chunk: &AcknowledgedChunk) -> bool {
        chunk.slot.strong_count() > 0 && chunk.acknowledged.elapsed() < self.stuck_after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn no_sender_waits_for_a_chunk_that_is_stuck() {
        let acks = EarlyAcks::new(Duration::from_secs(30));
        let slot = Arc::new(());
        acks.record(1, &slot);
        let waits = |sender| {
            acks.explain(sender, Refusal::new(FailureCode::Busy, "")).cause.is_still_storing
        };
        tokio::time::advance(Duration::from_secs(599)).await;
        assert_eq!([1, 2].map(waits), [true, false]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!waits(1));
    }
}
