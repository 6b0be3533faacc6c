//! Differences for a receiver that the sender supplies itself. The receivers behind it get the same
//! blocks.

use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::TransferError;
use crate::fanout::context::DistributionContext;
use crate::sender::content::FeedItem;
use crate::sender::difference::DifferenceEncoder;
use crate::sender::encoding::Block;

/// Blocks in the queues before and behind the search.
const QUEUE: usize = 8;

/// The search begins again after a damaged block or another supplier. An attempt permits this
/// number of searches, and one more for each [`BYTES_PER_SEARCH`] of the content. The receiver
/// limits the requests.
const FREE_SEARCHES: u64 = 3;
const BYTES_PER_SEARCH: u64 = 32 << 20;

/// The differences in one attempt.
#[derive(Debug)]
pub(super) struct RelayedDifferences {
    encoder: Arc<DifferenceEncoder>,
    requests: mpsc::Receiver<Vec<u8>>,
    search: Option<DifferenceTasks>,
    searches: u64,
}

/// Tasks that read and encode the blocks up to the end.
#[derive(Debug)]
struct DifferenceTasks {
    /// Offset of the next block in the queue.
    next: u64,
    blocks: mpsc::Receiver<Block>,
    reading: AbortOnDropHandle<Result<(), TransferError>>,
    _encoding: AbortOnDropHandle<()>,
}

impl RelayedDifferences {
    /// Also returns the [`DifferenceEncoder`], which needs the answers of the receiver.
    pub(super) fn new(older_len: u64) -> (Self, Arc<DifferenceEncoder>) {
        let (encoder, requests) = DifferenceEncoder::new(older_len);
        (Self { encoder: Arc::clone(&encoder), requests, search: None, searches: 0 }, encoder)
    }

    /// Ends the current search, and frees its blocks.
    pub(super) fn pause(&mut self) {
        self.search = None;
    }

    /// Waits for a request to the receiver, or for the block at `offset`. Cancel-safe.
    pub(super) async fn next(
        &mut self,
        context: &Arc<DistributionContext>,
        offset: u64,
        mut verified: watch::Receiver<u64>,
    ) -> Result<FeedItem, TransferError> {
        let search = self.search.take().filter(|search| search.next == offset);
        let search = search.unwrap_or_else(|| self.start(context, offset));
        let search = self.search.insert(search);
        let encoder = &self.encoder;
        let block = async {
            // An error means that the session has ended.
            let _ = verified
                .wait_for(|verified| offset < verified.saturating_add(encoder.max_ahead()))
                .await;
            let Some(block) = search.blocks.recv().await else {
                let read = (&mut search.reading).await.ok().and_then(Result::err);
                return Err(read.unwrap_or(TransferError::ShuttingDown));
            };
            search.next = block.end();
            Ok(FeedItem::Block(block))
        };
        tokio::select! {
            biased;
            Some(request) = self.requests.recv() => Ok(FeedItem::Message(request)),
            block = block => block,
        }
    }

    fn start(&mut self, context: &Arc<DistributionContext>, from: u64) -> DifferenceTasks {
        self.searches += 1;
        if self.searches > FREE_SEARCHES + context.digests.size() / BYTES_PER_SEARCH {
            self.encoder.stop();
        }
        let executor = &context.executor;
        let (read, plain) = mpsc::channel(QUEUE);
        let (encoded, blocks) = mpsc::channel(QUEUE);
        let reading =
            AbortOnDropHandle::new(executor.spawn(read_from(Arc::clone(context), from, read)));
        let encoder = Arc::clone(&self.encoder);
        let memory_claim = context.memory_claim.clone();
        let encoding = executor.spawn(encoder.encode_all(
            executor.clone(),
            memory_claim,
            from,
            plain,
            encoded,
        ));
        DifferenceTasks { next: from, blocks, reading, _encoding: AbortOnDropHandle::new(encoding) }
    }
}

/// Reads the blocks from `offset` on, as soon as they are hashed.
async fn read_from(
    context: Arc<DistributionContext>,
    mut offset: u64,
    blocks: mpsc::Sender<Block>,
) -> Result<(), TransferError> {
    let mut hashed = context.digests.watch();
    while offset < context.digests.size() {
        context.digests.digest()?;
        let Some(vouched) = context.digests.block(offset) else {
            hashed.changed().await.map_err(|_| TransferError::ShuttingDown)?;
            continue;
        };
        let block = context.read(vouched, false).await?;
        offset = block.end();
        blocks.send(block).await.map_err(|_| TransferError::Cancelled)?;
    }
    Ok(())
}
