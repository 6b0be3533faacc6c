//! The chunks that were acknowledged before their end, and still have their slots.
//!
//! Their sender cannot see them. Unless the receiver tells it, the sender would give up behind its
//! own chunks, as it does behind those of others.

use std::sync::{Arc, Weak};

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::receiver::state::TransferSlot;
use crate::released_text::STILL_STORING;
use crate::{FailureCode, Refusal};

/// The sender and the slot of each such chunk.
#[derive(Default)]
pub(crate) struct EarlyAcks(Mutex<Vec<(NodeId, Weak<OwnedSemaphorePermit>)>>);

impl EarlyAcks {
    pub(crate) fn record(&self, sender: NodeId, slot: &TransferSlot) {
        let mut chunks = self.0.lock();
        chunks.retain(|(_, slot)| slot.strong_count() > 0);
        chunks.push((sender, Arc::downgrade(slot)));
    }

    /// Adds to the refusal of a busy receiver that such a chunk of `sender` is left.
    pub(crate) fn explain(&self, sender: NodeId, mut refusal: Refusal) -> Refusal {
        let is_left = |(of, slot): &(NodeId, Weak<_>)| *of == sender && slot.strong_count() > 0;
        if refusal.code == FailureCode::Busy && self.0.lock().iter().any(is_left) {
            refusal.message += STILL_STORING;
        }
        refusal
    }
}
