//! Finds the IP address of a receiver, before the attempts of its transfer.

use std::net::SocketAddr;

use tokio::time::{Instant, sleep};

use crate::peer_address::PeerAddress;
use crate::sender::session::retry::{Retry, within};
use crate::shared::SharedServiceState;
use crate::{TransferError, TransferPlan};

impl SharedServiceState {
    /// Calls [`PeerAddress::resolve`], with the retries and the time limit of a transfer that began
    /// at `started`. The transfers that wait for their turn share its failure.
    pub(crate) async fn resolve(
        &self,
        peer: &PeerAddress,
        plan: &TransferPlan,
        started: Instant,
    ) -> Result<SocketAddr, TransferError> {
        let turns = self.turns_at(peer);
        if let Some(error) = peer.failure()
            && (self.endpoint.is_unreachable(peer.given()) || turns.is_tried_again())
        {
            return Err(error);
        }

        let mut retry = Retry::new(plan.retries);
        let resolving = async {
            loop {
                let error = match peer.resolve(&self.endpoint).await {
                    Err(error @ TransferError::Connect(_)) => error,
                    resolved => return resolved,
                };
                retry.record(turns.has_accepted(), false);
                let Some(pause) = retry.pause_after(&error) else {
                    turns.record_unreachable(&error, plan.retries);
                    return Err(error);
                };
                sleep(pause).await;
            }
        };
        let timed_out = |after| Err(TransferError::Timeout { after, bytes: 0 });
        within(plan, started, resolving).await.unwrap_or_else(timed_out)
    }
}
