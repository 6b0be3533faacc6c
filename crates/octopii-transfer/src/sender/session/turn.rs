//! Waits for a receiver that is at its limit of transfers. Chunks and directories follow the same
//! rule.

use std::time::Duration;

use octopii_transport::{Connection, StreamKind};
use tokio::time::Instant;

use crate::shared::SharedServiceState;
use crate::{TransferError, TransferPlan};

/// The wait of one transfer for a slot at its receiver.
pub(crate) struct SlotWait {
    kind: StreamKind,
    patience: Duration,
    /// The last time at which the receiver was serving a transfer of this node.
    served: Instant,
}

impl SlotWait {
    pub(crate) fn new(kind: StreamKind, plan: &TransferPlan) -> Self {
        // A little less than the time limit, because the refusal says more than a timeout.
        let patience = plan.idle_timeout.max(plan.timeout.unwrap_or_default() / 10 * 9);
        Self { kind, patience, served: Instant::now() }
    }

    /// Waits after a refusal, and returns whether to send another offer.
    ///
    /// A transfer waits for this node's other transfers of its class for any time. It gives up if
    /// the receiver has served none of them for the idle timeout, or for most of a longer time
    /// limit.
    pub(crate) async fn next_turn(
        &mut self,
        shared: &SharedServiceState,
        connection: &Connection,
        busy: &TransferError,
    ) -> bool {
        let queue = |kind| connection.queue_for(shared.class, kind);
        let queues = [StreamKind::Transfer, StreamKind::Tree].map(queue);
        // After an early acknowledgement, a chunk is no longer in flight, but still has its slot.
        let is_storing = matches!(
            busy,
            TransferError::Refused { refusal, .. } if refusal.cause.is_still_storing
        );
        if is_storing || queues.iter().any(|queue| queue.in_flight() > 0) {
            self.served = Instant::now();
        }

        self.served.elapsed() < self.patience && queue(self.kind).wait(&shared.executor).await
    }
}
