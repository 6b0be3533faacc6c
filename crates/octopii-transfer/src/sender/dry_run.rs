//! Asks a receiver whether it needs a chunk: offers the chunk, and cancels the transfer after the answer.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use octopii_transport::{Executor, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::TransferError;
use crate::protocol::{Acceptance, OfferBody, Span};
use crate::sender::block_source::{BlockQueue, SendSource, StoredSource};
use crate::sender::content::Content;
use crate::sender::options::SendOptions;
use crate::sender::session::SendSession;
use crate::shared::Shared;

/// Returns whether the receiver at `addr` lacks the content. Must run on the executor of the service.
pub(crate) async fn would_send(
    shared: Arc<Shared>,
    addr: SocketAddr,
    source: SendSource,
    options: SendOptions,
) -> Result<bool, TransferError> {
    // With a resume key, the cancellation would remove the partial file of an earlier transfer.
    let mut options = SendOptions { resume: false, retries: 0, progress: None, id: None, ..options };
    let stored = StoredSource::open(&shared, source, &mut options).await?;
    let size = Some(stored.source.size());
    let mut question = Question { executor: shared.executor.clone(), stored, is_needed: None };
    let session = SendSession::new(shared, addr, options, size, Instant::now());
    session.tracked.discard();
    let (outcome, _) = session.run(&mut question).await;
    question.is_needed.ok_or_else(|| outcome.result.err().unwrap_or(TransferError::Cancelled))
}

struct Question {
    executor: Executor,
    stored: StoredSource,
    is_needed: Option<bool>,
}

impl Content for Question {
    type Feed = BlockQueue;

    fn describe(&mut self, receiver: NodeId, offer: &mut OfferBody) {
        self.stored.describe(receiver, offer);
    }

    async fn start(
        &mut self,
        accepted: Acceptance,
        _verified: watch::Receiver<u64>,
    ) -> Result<Option<BlockQueue>, TransferError> {
        if accepted.exists && self.stored.read_behind(&self.executor, accepted.have).await?.is_none() {
            // The existing file only resembles the content. The policy decides at the next offer.
            return Ok(None);
        }
        self.is_needed = Some(!accepted.exists);
        Err(TransferError::Cancelled)
    }

    async fn reread(&mut self, _span: Span) -> Result<Bytes, TransferError> {
        Err(TransferError::Protocol("the receiver requests content that was not sent"))
    }
}
