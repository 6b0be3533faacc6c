//! Encodes blocks as differences from an older version that a receiver has.
//!
//! The sender asks for signatures, and the receiver only answers. Blocks pass three steps in
//! batches: `search` finds long pieces, and `batch` examines the gaps between them twice, with
//! shorter pieces. Each step works on another batch, so their round trips overlap.
//!
//! Because the receiver only hashes, the search can change without a new format. Hashes are short,
//! because a false match only damages a block, which is then repaired.

mod batch;
mod index;
mod memory_claim;
mod requests;
mod search;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use octopii_transport::Executor;
use tokio::sync::{mpsc, oneshot};

use self::batch::{BlockBatch, UnmatchedGap};
pub(crate) use self::memory_claim::SearchMemoryClaim;
use self::requests::{SignatureAnswer, SignatureRequests};
use self::search::PieceSearch;
use crate::TransferError;
use crate::protocol::blocks::signatures::PieceSize;
use crate::sender::encoding::Block;

/// Content of a batch in bytes. A transfer holds up to six batches.
const BATCH: usize = 8 << 20;

/// A search that has lost its place resumes if shorter pieces match this many bytes of a batch.
const MIN_FOUND: u64 = BATCH as u64 / 16;

/// Maximum distance between the sent and the verified content, in bytes. If the older version
/// changes, all references behind the verified content are damaged. The receiver can request
/// [`MAX_REPAIRS`](crate::protocol::MAX_REPAIRS) blocks again.
const MAX_AHEAD: u64 = 192 << 20;

/// The same limit after such a change. The receiver stores this content until it has the damaged
/// blocks again.
const MAX_AHEAD_OF_REPAIRS: u64 = 32 << 20;

/// Number of damaged blocks after which the older version counts as changed.
const MAX_DAMAGED: usize = 32;

/// The finest signatures cost 2 % of the content. A transfer can examine this number of bytes with
/// them. Each byte that they save refunds [`REWARD`] examined bytes, and allows one more.
const ALLOWANCE: i64 = 8 << 20;
const REWARD: i64 = 12;
const MAX_ALLOWANCE: i64 = 64 << 20;

/// Without an allowance, one part in this number of the gaps is still examined. The content can
/// change its nature.
const RETRY: u64 = 32;

/// The conversation with one receiver about its older version.
#[derive(Debug)]
pub(crate) struct DifferenceEncoder {
    requests: SignatureRequests,
    damaged: AtomicUsize,
    allowance: AtomicI64,
}

/// A batch whose gaps wait for signatures.
struct WaitingBatch {
    batch: BlockBatch,
    gaps: Vec<UnmatchedGap>,
    size: PieceSize,
    answer: SignatureAnswer,
    /// Gets the number of bytes found, if the search waits for it.
    verdict: Option<oneshot::Sender<u64>>,
}

impl DifferenceEncoder {
    /// Starts a conversation about an older version of this length.
    ///
    /// The caller must send the messages of the returned queue to the receiver, also while it waits
    /// for blocks.
    pub(crate) fn new(older_len: u64) -> (Arc<Self>, mpsc::Receiver<Vec<u8>>) {
        let (requests, messages) = SignatureRequests::new(older_len);
        (
            Arc::new(Self { requests, damaged: AtomicUsize::new(0), allowance: ALLOWANCE.into() }),
            messages,
        )
    }

    /// Processes a message with signatures.
    pub(crate) fn answer(&self, body: &[u8]) -> Result<(), TransferError> {
        self.requests.answer(body)
    }

    /// Counts a damaged block. A few are false matches or small changes of the older version, and
    /// have no effect.
    pub(crate) fn damaged(&self) {
        if self.damaged.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_DAMAGED {
            self.stop();
        }
    }

    /// Ends the conversation. The remaining blocks pass unchanged.
    pub(crate) fn stop(&self) {
        self.requests.stop();
    }

    /// Returns the maximum distance between the sent and the verified content, in bytes.
    pub(crate) fn max_ahead(&self) -> u64 {
        if self.requests.is_stopped() { MAX_AHEAD_OF_REPAIRS } else { MAX_AHEAD }
    }

    /// Encodes consecutive blocks, of which the first begins at `from`.
    ///
    /// Ends after the last block, or when the receiving half of `encoded` is dropped.
    pub(crate) async fn encode_all(
        self: Arc<Self>,
        executor: Executor,
        memory_claim: SearchMemoryClaim,
        mut from: u64,
        mut blocks: mpsc::Receiver<Block>,
        encoded: mpsc::Sender<Block>,
    ) {
        let Some(_memory) =
            memory_claim.wait(&self.requests, &mut from, &mut blocks, &encoded).await
        else {
            return;
        };
        let (searched, medium) = mpsc::channel(1);
        let (refined, fine) = mpsc::channel(1);
        tokio::join!(
            self.search_all(&executor, from, blocks, searched),
            self.refine_all(&executor, medium, refined),
            self.finish_all(&executor, fine, encoded),
        );
    }

    async fn search_all(
        &self,
        executor: &Executor,
        from: u64,
        mut blocks: mpsc::Receiver<Block>,
        next: mpsc::Sender<WaitingBatch>,
    ) {
        let mut search = PieceSearch::start(executor, &self.requests, from).await;
        loop {
            let mut read = Vec::new();
            let mut len = 0;
            while len < BATCH
                && let Some(block) = blocks.recv().await
            {
                len += block.content.len();
                read.push(block);
            }
            let is_last = len < BATCH;
            let batch = search.push(read, is_last).await;
            let gaps = batch.gaps(2 * PieceSize::MEDIUM.average());
            let was_compared = batch.shifts.is_some();
            let (verdict, found) = oneshot::channel();
            let waiting = WaitingBatch {
                verdict: Some(verdict),
                ..self.request(batch, gaps, PieceSize::MEDIUM).await
            };
            if next.send(waiting).await.is_err() || is_last {
                return;
            }
            // Dense changes leave no long piece intact, and can miss the samples too.
            if was_compared
                && search.is_lost()
                && let Ok(found) = found.await
                && found >= MIN_FOUND
            {
                search.resume(found);
            }
        }
    }

    async fn refine_all(
        &self,
        executor: &Executor,
        mut batches: mpsc::Receiver<WaitingBatch>,
        next: mpsc::Sender<WaitingBatch>,
    ) {
        while let Some(waiting) = batches.recv().await {
            let (batch, _) = self.refine(executor, waiting).await;
            let gaps = self.afford(batch.gaps(PieceSize::FINE.average()));
            if next.send(self.request(batch, gaps, PieceSize::FINE).await).await.is_err() {
                return;
            }
        }
    }

    async fn finish_all(
        &self,
        executor: &Executor,
        mut batches: mpsc::Receiver<WaitingBatch>,
        encoded: mpsc::Sender<Block>,
    ) {
        while let Some(waiting) = batches.recv().await {
            let examined = waiting.gaps.iter().map(UnmatchedGap::len).sum::<u64>().cast_signed();
            let (batch, saved) = self.refine(executor, waiting).await;
            let earned = examined.min(saved.cast_signed() * REWARD) + saved.cast_signed();
            let room = MAX_ALLOWANCE - self.allowance.load(Ordering::Relaxed);
            self.allowance.fetch_add(room.min(earned), Ordering::Relaxed);
            for (mut block, difference) in executor.blocking(move || batch.encode()).await {
                if let Some(difference) = difference
                    && !self.requests.is_stopped()
                {
                    block.refer(difference);
                }
                if encoded.send(block).await.is_err() {
                    return;
                }
            }
        }
    }

    /// Selects the gaps for the finest pieces. A long gap is mostly new content, so only its ends
    /// are likely to match.
    fn afford(&self, gaps: Vec<UnmatchedGap>) -> Vec<UnmatchedGap> {
        let before = self.allowance.load(Ordering::Relaxed);
        let retry = (gaps.iter().map(UnmatchedGap::len).sum::<u64>() / RETRY).cast_signed();
        let mut left = before + if before > 0 { 0 } else { retry };
        let mut selected = Vec::new();
        for gap in gaps {
            if left <= 0 {
                break;
            }
            // Half of the first allowance is reserved for the ends.
            let parts = if gap.len().cast_signed() <= (left - ALLOWANCE / 2) / 2 {
                vec![gap]
            } else {
                gap.ends()
            };
            left -= parts.iter().map(UnmatchedGap::len).sum::<u64>().cast_signed();
            selected.extend(parts);
        }
        self.allowance.fetch_add(left - before, Ordering::Relaxed);
        selected
    }

    async fn request(
        &self,
        batch: BlockBatch,
        gaps: Vec<UnmatchedGap>,
        size: PieceSize,
    ) -> WaitingBatch {
        let ranges = gaps.iter().flat_map(|gap| gap.older_ranges(size)).collect();
        WaitingBatch {
            batch,
            gaps,
            size,
            answer: self.requests.sign(size, ranges, false).await,
            verdict: None,
        }
    }

    /// Waits for the signatures, and searches them in the gaps. Also returns the number of bytes
    /// found.
    async fn refine(&self, executor: &Executor, waiting: WaitingBatch) -> (BlockBatch, u64) {
        let WaitingBatch { mut batch, gaps, size, answer, verdict } = waiting;
        // An error means that no answer will come.
        let Ok(pieces) = answer.await else { return (batch, 0) };
        let seed = self.requests.seed;
        let refining = move || {
            let found = batch.refine(&gaps, size, seed, pieces);
            // An error means that the search has continued.
            let _ = verdict.map(|verdict| verdict.send(found));
            (batch, found)
        };
        executor.blocking(refining).await
    }
}
