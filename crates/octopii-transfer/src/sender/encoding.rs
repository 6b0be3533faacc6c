//! Blocks, and the encoding in which they are sent.
//!
//! A block without its pages of zeroes is *sparse*. [`Block::new`] detects these pages.
//! [`BlockCompressor`] then selects the smaller encoding for a receiver that decompresses. Blocks
//! can also refer to an older version: see `difference.rs`.

use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use octopii_transport::{Connection, Executor};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::Digest;
use crate::protocol;
use crate::protocol::blocks::compression::{Compressor, CompressorMemory};
use crate::protocol::blocks::difference::BlockDifference;
use crate::protocol::blocks::zero_pages::ZeroPageMap;

/// Number of blocks of one content that are compressed at the same time, for different receivers.
const COMPRESSIONS_AT_ONCE: usize = 4;

/// A block of content, with the digest of the whole content up to its end.
#[derive(Debug, Clone)]
pub(crate) struct Block {
    pub(crate) offset: u64,
    pub(crate) content: Bytes,
    pub(crate) prefix: Digest,
    encoding: BlockEncoding,
}

#[derive(Debug, Clone)]
enum BlockEncoding {
    /// All bytes, uncompressed.
    Plain,
    /// Without its pages of zeroes.
    Sparse(ZeroPageMap),
    Compressed(Bytes),
    /// Without the parts that the receiver has in an older version.
    Difference(BlockDifference),
}

impl Block {
    /// Creates an uncompressed block. Blocks the thread while it searches for pages of zeroes.
    pub(crate) fn new(offset: u64, content: Bytes, prefix: Digest) -> Self {
        let encoding =
            ZeroPageMap::of(&content).map_or(BlockEncoding::Plain, BlockEncoding::Sparse);
        Self { offset, content, prefix, encoding }
    }

    /// Returns the offset behind the block.
    pub(crate) fn end(&self) -> u64 {
        self.offset + self.content.len() as u64
    }

    /// Returns the number of content bytes to send.
    pub(crate) fn sent_len(&self) -> usize {
        match &self.encoding {
            BlockEncoding::Plain => self.content.len(),
            BlockEncoding::Sparse(pages) => pages.content_len(),
            BlockEncoding::Compressed(frame) => frame.len(),
            BlockEncoding::Difference(difference) => difference.literals.len(),
        }
    }

    /// Returns whether the block is a difference without literal bytes.
    pub(crate) fn is_unchanged(&self) -> bool {
        matches!(&self.encoding, BlockEncoding::Difference(difference) if difference.literals.is_empty())
    }

    /// Omits the parts that the receiver has in an older version.
    pub(crate) fn refer(&mut self, difference: BlockDifference) {
        self.encoding = BlockEncoding::Difference(difference);
    }

    /// Compresses the block, or the literal bytes of its difference, if that reduces the bytes to
    /// send.
    fn compress(&mut self, compressor: &mut Compressor) {
        let before = self.sent_len();
        if let BlockEncoding::Difference(BlockDifference { literals, .. }) = &mut self.encoding {
            *literals = compressor.compress(literals).unwrap_or_else(|| literals.clone());
        } else if before > 0
            && let Some(frame) =
                compressor.compress(&self.content).filter(|frame| frame.len() < before)
        {
            self.encoding = BlockEncoding::Compressed(frame);
        }
    }

    /// Returns the start of the message for this block, and the content to send after it. The
    /// prefix digest must follow.
    pub(crate) fn message(self) -> (Vec<u8>, Vec<Bytes>) {
        let Self { offset, content, encoding, .. } = self;
        match encoding {
            BlockEncoding::Plain => (protocol::data_start(offset, content.len()), vec![content]),
            BlockEncoding::Sparse(pages) => {
                (protocol::sparse_start(offset, &pages), pages.slices(&content))
            }
            BlockEncoding::Compressed(frame) => {
                (protocol::compressed_start(offset, content.len(), frame.len()), vec![frame])
            }
            BlockEncoding::Difference(difference) => {
                let start = protocol::difference_start(offset, &difference);
                (
                    start,
                    Some(difference.literals).filter(|sent| !sent.is_empty()).into_iter().collect(),
                )
            }
        }
    }
}

/// Compresses the blocks of one attempt, each directly before it is sent. The level thus suits the
/// current state of the link. Meanwhile, the transport sends earlier blocks, and the source reads
/// later ones.
pub(crate) struct BlockCompressor {
    /// `None` without compression, and while a blocking thread uses it.
    compressor: Option<Compressor>,
    rate_limit: Option<NonZeroU64>,
    pool: Arc<CompressorPool>,
}

/// Lends memory to the compressors for all receivers of one content. Each would need megabytes.
pub(crate) struct CompressorPool {
    places: Semaphore,
    free: Mutex<Vec<CompressorMemory>>,
}

impl Default for CompressorPool {
    fn default() -> Self {
        Self { places: Semaphore::new(COMPRESSIONS_AT_ONCE), free: Mutex::default() }
    }
}

impl fmt::Debug for CompressorPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CompressorPool(_)")
    }
}

impl BlockCompressor {
    /// Without a level, or without memory for a compressor, all blocks stay as they are.
    pub(crate) fn new(
        level: Option<i32>,
        rate_limit: Option<NonZeroU64>,
        pool: Arc<CompressorPool>,
    ) -> Self {
        Self { compressor: level.and_then(Compressor::new), rate_limit, pool }
    }

    /// Returns the block in the encoding to send. Not cancel-safe.
    pub(crate) async fn encode(
        &mut self,
        executor: &Executor,
        connection: &Connection,
        mut block: Block,
    ) -> Block {
        let len = block.sent_len();
        // The few new bytes of a block cost little beside its digest.
        let is_cheap = matches!(block.encoding, BlockEncoding::Difference(_))
            && len <= block.content.len() / 8;
        let pays = |compressor: &mut Compressor| {
            len > 0 && (compressor.tune(len, connection, self.rate_limit) || is_cheap)
        };
        let Some(mut compressor) = self.compressor.take_if(pays) else { return block };

        // No error is possible, because nothing closes the semaphore.
        let _place = self.pool.places.acquire().await;
        let pool = Arc::clone(&self.pool);
        let compressing = move || {
            let lent = pool.free.lock().pop().or_else(CompressorMemory::new);
            if let Some(lent) = lent {
                let unused = std::mem::replace(&mut compressor.memory, lent);
                block.compress(&mut compressor);
                pool.free.lock().push(std::mem::replace(&mut compressor.memory, unused));
            }
            (Some(compressor), block)
        };
        (self.compressor, block) = executor.blocking(compressing).await;
        block
    }
}
