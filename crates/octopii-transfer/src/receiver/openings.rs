//! Limits the memory of the offers that have no slot yet.
//!
//! Only its offer tells the class of a stream, so all classes share this limit. It is per peer, and
//! an offer leaves it as soon as it has a slot or a refusal. A peer can therefore delay only
//! itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use octopii_transport::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of such offers of one peer. Its further streams stay unread.
const PER_PEER: usize = 256;

/// The right to read one offer. Drop it when the offer has its slot.
pub(crate) type OpeningPermit = OwnedSemaphorePermit;

/// The free places of the peers that are opening transfers.
#[derive(Default)]
pub(crate) struct Openings(BTreeMap<NodeId, Arc<Semaphore>>);

impl Openings {
    /// Returns a future that waits for a place of `peer`.
    pub(crate) fn acquire(&mut self, peer: NodeId) -> impl Future<Output = OpeningPermit> + use<> {
        self.0.retain(|_, places| Arc::strong_count(places) > 1);
        let places = self.0.entry(peer).or_insert_with(|| Arc::new(Semaphore::new(PER_PEER)));
        let acquiring = Arc::clone(places).acquire_owned();
        async { acquiring.await.expect("never closed") }
    }
}
