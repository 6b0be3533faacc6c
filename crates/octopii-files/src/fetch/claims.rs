//! Keeps the concurrent fetches of one node out of each other's way.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use octopii_transport::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FetchClaim {
    /// To store at this path.
    Destination(PathBuf),
    /// To resume the file with this digest. A second resumable transfer of some content would end
    /// the first.
    Digest([u8; 32]),
    /// The same for a shared path of a peer.
    Shared(NodeId, PathBuf),
}

#[derive(Debug, Default)]
pub(super) struct FetchClaims {
    held: Mutex<BTreeSet<FetchClaim>>,
    released: Notify,
}

pub(super) struct FetchClaimGuard(Arc<FetchClaims>, FetchClaim);

impl FetchClaims {
    pub(super) fn try_take(self: &Arc<Self>, claim: FetchClaim) -> Option<FetchClaimGuard> {
        let is_free = self.held.lock().insert(claim.clone());
        is_free.then(|| FetchClaimGuard(Arc::clone(self), claim))
    }

    pub(super) async fn take(self: &Arc<Self>, claim: FetchClaim) -> FetchClaimGuard {
        loop {
            let released = self.released.notified();
            if let Some(guard) = self.try_take(claim.clone()) {
                return guard;
            }
            released.await;
        }
    }
}

impl Drop for FetchClaimGuard {
    fn drop(&mut self) {
        self.0.held.lock().remove(&self.1);
        self.0.released.notify_waiters();
    }
}
