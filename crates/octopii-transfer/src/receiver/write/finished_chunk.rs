//! A chunk that has reached its destination.

use crate::receiver::write::memory_budget::MemoryReservation;
use crate::{AckLevel, Digest, Location, Offer, ReceivedChunk};

/// A verified chunk under its final name, or in memory.
#[derive(Debug)]
pub(crate) struct FinishedChunk {
    pub(crate) location: Location,
    pub(crate) digest: Digest,
    pub(crate) level: AckLevel,
    pub(crate) size: u64,
    /// Counts content in memory. Keep it until the policy has returned.
    pub(crate) reservation: Option<MemoryReservation>,
}

impl FinishedChunk {
    pub(crate) fn to_received(&self, offer: &Offer) -> ReceivedChunk {
        ReceivedChunk {
            offer: offer.clone(),
            location: self.location.clone(),
            digest: self.digest,
            level: self.level,
            size: self.size,
        }
    }
}
