//! Blocks, and the encoding in which they are sent.
//!
//! A block without its pages of zeroes is *sparse*. [`Block::new`] detects these pages. [`BlockCompressor`] then
//! selects the smaller encoding for a receiver that decompresses. Blocks can also refer to an
//! older version: see `references.rs`.

use std::num::NonZeroU64;

use bytes::Bytes;
use octopii_transport::{Connection, Executor};

use crate::Digest;
use crate::protocol::blocks::compression::Compressor;
use crate::protocol::blocks::references::Part;
use crate::protocol::blocks::zero_pages::ZeroPageMap;
use crate::protocol::{self, PART};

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
    /// Without the parts that the receiver has in an older version. The bytes are all other parts.
    References(Vec<Part>, Bytes),
}

impl Block {
    /// Creates an uncompressed block. Blocks the thread while it searches for pages of zeroes.
    pub(crate) fn new(offset: u64, content: Bytes, prefix: Digest) -> Self {
        let encoding = ZeroPageMap::of(&content).map_or(BlockEncoding::Plain, BlockEncoding::Sparse);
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
            BlockEncoding::Compressed(sent) | BlockEncoding::References(_, sent) => sent.len(),
        }
    }

    /// Omits the parts that the receiver has in an older version, if that reduces the bytes to send.
    pub(crate) fn refer(&mut self, parts: Vec<Part>) {
        let is_sent = |part: &&Part| part.older.is_none();
        let len = parts.iter().filter(is_sent).map(|part| part.len as usize).sum::<usize>();
        // Even a short block does not travel if the receiver has all of it.
        let cost = if len == 0 { 0 } else { len + parts.len() * PART };
        if cost >= self.sent_len() {
            return;
        }
        // A copy, so that the rest of the block does not stay in memory until the receiver has it.
        let (mut sent, mut at) = (Vec::with_capacity(len), 0);
        for part in &parts {
            let end = at + part.len as usize;
            if part.older.is_none() {
                sent.extend_from_slice(&self.content[at..end]);
            }
            at = end;
        }
        self.encoding = BlockEncoding::References(parts, sent.into());
    }

    /// Compresses the block if that reduces the bytes to send. Blocks with references are not compressed.
    fn compress(&mut self, compressor: &mut Compressor) {
        let before = self.sent_len();
        if before > 0
            && !matches!(self.encoding, BlockEncoding::References(..))
            && let Some(frame) = compressor.compress(&self.content).filter(|frame| frame.len() < before)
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
            BlockEncoding::Sparse(pages) => (protocol::sparse_start(offset, &pages), pages.slices(&content)),
            BlockEncoding::Compressed(frame) => {
                (protocol::compressed_start(offset, content.len(), frame.len()), vec![frame])
            }
            BlockEncoding::References(parts, sent) => {
                let start = protocol::references_start(offset, content.len(), &parts, sent.len());
                (start, Some(sent).filter(|sent| !sent.is_empty()).into_iter().collect())
            }
        }
    }
}

/// Compresses the blocks of one attempt, each directly before it is sent. The level thus suits the current state of
/// the link. Meanwhile, the transport sends earlier blocks, and the source reads later ones.
pub(crate) struct BlockCompressor {
    /// `None` without compression, and while a blocking thread uses it.
    compressor: Option<Compressor>,
    rate_limit: Option<NonZeroU64>,
}

impl BlockCompressor {
    /// Without a level, or without memory for a compressor, all blocks stay as they are.
    pub(crate) fn new(level: Option<i32>, rate_limit: Option<NonZeroU64>) -> Self {
        Self { compressor: level.and_then(Compressor::new), rate_limit }
    }

    /// Returns the block in the encoding to send. Not cancel-safe.
    pub(crate) async fn encode(
        &mut self,
        executor: &Executor,
        connection: &Connection,
        mut block: Block,
    ) -> Block {
        let len = block.sent_len();
        let pays = |compressor: &mut Compressor| len > 0 && compressor.tune(len, connection, self.rate_limit);
        let Some(mut compressor) = self.compressor.take_if(pays) else { return block };
        let compressing = move || {
            block.compress(&mut compressor);
            (Some(compressor), block)
        };
        (self.compressor, block) = executor.blocking(compressing).await;
        block
    }
}
