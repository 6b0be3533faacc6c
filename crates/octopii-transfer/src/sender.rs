//! Sending one chunk to one peer.

pub(crate) mod block_reader;
pub(crate) mod block_source;
pub(crate) mod changing;
pub(crate) mod checkpoints;
pub(crate) mod content;
pub(crate) mod descriptor_wait;
pub(crate) mod difference;
pub(crate) mod dry_run;
pub(crate) mod encoding;
mod resolving;
pub(crate) mod session;
pub(crate) mod source;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::peer_address::PeerAddress;
use crate::sender::block_source::{
    ByteStream, SendSource, StoredContent, StoredSource, StreamContent, StreamEnd,
};
use crate::sender::content::OutgoingContent;
use crate::sender::session::{OpenStream, SendSession};
use crate::shared::SharedServiceState;
use crate::{Receipt, TransferError, TransferPlan};

/// Result of a transfer, with the statistics that a failed one has too.
#[derive(Debug)]
pub(crate) struct SendOutcome {
    pub(crate) result: Result<Receipt, TransferError>,
    /// Content bytes that the receiver has verified.
    pub(crate) verified: u64,
    /// Content bytes that this node has sent.
    pub(crate) sent_bytes: u64,
    pub(crate) duration: Duration,
    pub(crate) head_start: HeadStart,
}

/// What the receiver had before the transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct HeadStart {
    /// Bytes of the content.
    have: u64,
    /// Length of an older version.
    older_len: Option<u64>,
}

impl SendOutcome {
    /// Returns the outcome of a transfer that failed before it reached the receiver.
    pub(crate) fn failed(error: TransferError, duration: Duration) -> Self {
        let head_start = HeadStart::default();
        Self { result: Err(error), verified: 0, sent_bytes: 0, duration, head_start }
    }
}

/// Sends a chunk to `peer` and waits for the acknowledgement. Must run on the executor of the
/// service.
pub(crate) async fn send(
    shared: Arc<SharedServiceState>,
    peer: PeerAddress,
    source: SendSource,
    mut plan: TransferPlan,
) -> SendOutcome {
    let started = plan.start_time();
    let preparing = async {
        let stored = StoredSource::open(&shared, source, &mut plan).await?;
        Ok((stored, shared.resolve(&peer, &plan, started).await?))
    };
    match preparing.await {
        Err(error) => SendOutcome::failed(error, started.elapsed()),
        Ok((stored, addr)) => {
            let size = Some(stored.source.size());
            let mut content = StoredContent::new(&shared, stored);
            run(&SendSession::new(shared, &peer, addr, plan, size, started), &mut content).await
        }
    }
}

/// Sends a stream to `peer`, like [`send`].
pub(crate) async fn send_stream(
    shared: Arc<SharedServiceState>,
    peer: PeerAddress,
    bytes: ByteStream,
    end: StreamEnd,
    plan: TransferPlan,
) -> Result<Receipt, TransferError> {
    let started = Instant::now();
    plan.check()?;
    let addr = shared.resolve(&peer, &plan, started).await?;
    let mut content = StreamContent::new(shared.executor.clone(), bytes, end);
    run(&SendSession::new(shared, &peer, addr, plan, None, started), &mut content).await.result
}

async fn run(session: &SendSession, content: &mut dyn OutgoingContent) -> SendOutcome {
    let (outcome, stream) = session.run(content).await;
    stream.into_iter().for_each(OpenStream::finish);
    outcome
}
