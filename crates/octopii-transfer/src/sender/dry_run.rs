//! Asks a receiver whether it needs a chunk: offers the chunk, and cancels the transfer after the
//! answer.

use std::sync::Arc;

use bytes::Bytes;
use octopii_transport::{Executor, NodeId};
use tokio::sync::watch;

use crate::peer_address::PeerAddress;
use crate::protocol::{Acceptance, OfferBody, RepairSpan};
use crate::sender::block_source::{SendSource, StoredSource};
use crate::sender::content::{ContentFuture, MessageFeed, OutgoingContent};
use crate::sender::session::SendSession;
use crate::shared::SharedServiceState;
use crate::{TransferError, TransferPlan};

/// Returns whether `peer` lacks the content. Must run on the executor of the
/// service.
pub(crate) async fn would_send(
    shared: Arc<SharedServiceState>,
    peer: PeerAddress,
    source: SendSource,
    plan: TransferPlan,
) -> Result<bool, TransferError> {
    // With a resume key, the cancellation would remove the partial file of an earlier transfer.
    let mut plan = TransferPlan { resume: false, retries: 0, on_progress: None, id: None, ..plan };
    let stored = StoredSource::open(&shared, source, &mut plan).await?;
    let started = plan.start_time();
    let addr = shared.resolve(&peer, &plan, started).await?;
    let size = Some(stored.source.size());
    let mut content = DryRunContent { executor: shared.executor.clone(), stored, is_needed: None };
    let session = SendSession::new(shared, &peer, addr, plan, size, started);
    session.tracked.discard();
    let (outcome, _) = session.run(&mut content).await;
    content.is_needed.ok_or_else(|| outcome.result.err().unwrap_or(TransferError::Cancelled))
}

struct DryRunContent {
    executor: Executor,
    stored: StoredSource,
    is_needed: Option<bool>,
}

impl OutgoingContent for DryRunContent {
    fn describe(&mut self, receiver: NodeId, offer: &mut OfferBody) {
        self.stored.describe(receiver, offer);
    }

    fn start(
        &mut self,
        accepted: Acceptance,
        _verified: watch::Receiver<u64>,
    ) -> ContentFuture<'_, Option<Box<dyn MessageFeed>>> {
        Box::pin(async move {
            if accepted.exists
                && self.stored.read_behind(&self.executor, accepted.have).await?.is_none()
            {
                // The existing file only resembles the content. The policy decides at the next
                // offer.
                return Ok(None);
            }
            self.is_needed = Some(!accepted.exists);
            Err(TransferError::Cancelled)
        })
    }

    fn reread(&mut self, _span: RepairSpan) -> ContentFuture<'_, Bytes> {
        Box::pin(async move {
            Err(TransferError::Protocol("the receiver requests content that was not sent"))
        })
    }
}
