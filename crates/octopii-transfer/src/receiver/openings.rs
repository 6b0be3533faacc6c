//! Limits the memory of the offers that are being read.
//!
//! Only its offer tells the class of a stream, so all classes share this limit. It is per peer, and
//! an offer leaves it as soon as it has a slot, waits in the queue of its class, or is refused. A
//! peer can therefore delay only itself.

use octopii_transport::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::weak_map::WeakMap;

/// Maximum number of such offers of one peer. Its further streams stay unread.
const PER_PEER: usize = 256;

/// The right to read one offer. Drop it when the offer has its slot, or joins a queue.
pub(crate) type OpeningPermit = OwnedSemaphorePermit;

/// The free places of the peers that are opening transfers.
#[derive(Default)]
pub(crate) struct Openings(WeakMap<NodeId, Semaphore>);

impl Openings {
    /// Returns a future that waits for a place of `peer`.
    pub(crate) fn acquire(&self, peer: NodeId) -> impl Future<Output = OpeningPermit> + use<> {
        let acquiring = self.0.get(peer, || Semaphore::new(PER_PEER)).acquire_owned();
        async { acquiring.await.expect("never closed") }
    }
}
