//! Verification of incoming blocks. Each byte is hashed once. If a block is damaged, the blocks
//! behind it wait for its repair.
//!
//! All functions block the thread.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use octopii_sha256::internal::{HashCache, HashState, Sha256};

use crate::protocol::RepairSpan;
use crate::protocol::blocks::compression::Decompressor;
use crate::protocol::blocks::difference::BlockDifference;
use crate::receiver::write::older_version::OlderVersion;
use crate::receiver::write::storage::{ChunkStorage, IncomingBlock, ReceivedEncoding};
use crate::{Digest, TransferError};

/// Requests for one damaged block before the transfer fails.
const ATTEMPTS: u32 = 3;

/// Maximum number of bytes that wait behind a damaged block, counted as sent. More than are in
/// flight when the receiver requests the repair.
const MAX_WAITING: u64 = 64 << 20;

/// Maximum number of these blocks. Blocks that are short or contain zeroes take few bytes.
const MAX_WAITING_BLOCKS: usize = 1 << 14;

/// Verifies the blocks of one chunk.
#[derive(Debug)]
pub(crate) struct BlockVerifier {
    pub(crate) hasher: Sha256,
    /// Disabled, except in a local copy.
    pub(crate) hash_cache: HashCache,
    /// End of the verified content.
    offset: u64,
    block_size: u32,
    /// The damaged block at `offset`, and the number of requests for it.
    damaged: Option<(WaitingBlock, u32)>,
    /// Blocks behind the damaged one. They are stored, but not verified.
    waiting: VecDeque<WaitingBlock>,
    waiting_bytes: u64,
    /// Hash state at the end of each whole block, by the block's offset. The journal needs them.
    pub(crate) chains: Option<BTreeMap<u64, HashState>>,
    /// Present if the sender can compress blocks.
    decompressor: Option<Decompressor>,
    /// Present if blocks can refer to it.
    pub(crate) older: Option<OlderVersion>,
}

#[derive(Debug, Clone, Copy)]
struct WaitingBlock {
    span: RepairSpan,
    prefix: Digest,
    /// Content bytes as sent: without pages of zeroes and references, or compressed.
    wire_len: usize,
}

impl BlockVerifier {
    pub(crate) fn new(hasher: Sha256, offset: u64, block_size: u32) -> Self {
        Self {
            hasher,
            hash_cache: HashCache::default(),
            offset,
            block_size,
            damaged: None,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            chains: None,
            decompressor: None,
            older: None,
        }
    }

    /// Returns the end of the verified content.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns whether no block is damaged.
    pub(crate) fn is_whole(&self) -> bool {
        self.damaged.is_none()
    }

    /// Allows compressed blocks. Returns `false` if there is no memory for a decompressor.
    pub(crate) fn enable_compression(&mut self) -> bool {
        self.decompressor = Decompressor::new();
        self.decompressor.is_some()
    }

    /// Verifies the next blocks. Returns the blocks to store, and the first damaged block.
    ///
    /// With `stop`, drops all blocks behind the damaged one. Otherwise, returns them unverified,
    /// and they wait for the repair.
    pub(crate) fn check(
        &mut self,
        blocks: Vec<IncomingBlock>,
        stop: bool,
    ) -> Result<(Vec<IncomingBlock>, Option<RepairSpan>), TransferError> {
        let mut wrong = None;
        let mut store = Vec::with_capacity(blocks.len());
        for mut block in blocks {
            let decoded = match std::mem::take(&mut block.encoding) {
                ReceivedEncoding::Plain => None,
                ReceivedEncoding::Compressed => {
                    let decompressor = self.decompressor.as_mut();
                    Some(decompressor.and_then(|d| d.decompress(&block.parts, block.len)))
                }
                ReceivedEncoding::Difference(difference) => Some(self.compose(difference)),
            };
            if let Some(content) = decoded {
                // Treat an invalid block as zeroes: it is then damaged, unless its content is
                // zeroes.
                block.parts = vec![content.unwrap_or_else(|| vec![0; block.len].into())];
            }
            let span = RepairSpan { offset: block.offset, len: block.len as u32 };
            let waiting = WaitingBlock { span, prefix: block.prefix, wire_len: block.wire_len };
            if self.damaged.is_some() {
                self.waiting_bytes += block.wire_len as u64;
                if self.waiting_bytes > MAX_WAITING || self.waiting.len() == MAX_WAITING_BLOCKS {
                    return Err(TransferError::Protocol(
                        "the sender did not resend a damaged block",
                    ));
                }
                self.waiting.push_back(waiting);
            } else if !self.advance(waiting, &block.parts) {
                wrong = Some(span);
                if stop {
                    break;
                }
                self.older.iter().for_each(|older| older.keep_damaged(span.offset, &block.parts));
                self.damaged = Some((waiting, 1));
                continue;
            }
            store.push(block);
        }
        Ok((store, wrong))
    }

    fn compose(&mut self, mut difference: BlockDifference) -> Option<Bytes> {
        if difference.is_compressed() {
            let len = difference.literal_len();
            difference.literals =
                self.decompressor.as_mut()?.decompress(&[difference.literals], len)?;
        }
        self.older.as_ref()?.compose(&difference)
    }

    /// Verifies a repair of the damaged block and stores it.
    ///
    /// If the block is still damaged, returns it, and the receiver must request it again.
    /// Otherwise, [`check_waiting`](Self::check_waiting) must verify the blocks behind it.
    pub(crate) fn repair(
        &mut self,
        store: &mut ChunkStorage,
        offset: u64,
        parts: Vec<Bytes>,
    ) -> Result<Option<RepairSpan>, TransferError> {
        let len = parts.iter().map(Bytes::len).sum::<usize>();
        let (waiting, attempts) = match self.damaged.take() {
            Some(damaged)
                if (damaged.0.span.offset, damaged.0.span.len as usize) == (offset, len) =>
            {
                damaged
            }
            _ => {
                return Err(TransferError::Protocol(
                    "the sender resent a block that the receiver did not ask for",
                ));
            }
        };
        if !self.advance(waiting, &parts) {
            if attempts >= ATTEMPTS {
                return Err(still_damaged(waiting.span));
            }
            self.damaged = Some((waiting, attempts + 1));
            return Ok(Some(waiting.span));
        }
        store.write_at(offset, &parts)?;
        Ok(None)
    }

    /// Returns whether a repair was successful and blocks behind it wait for verification.
    pub(crate) fn has_waiting(&self) -> bool {
        self.damaged.is_none() && !self.waiting.is_empty()
    }

    /// Verifies up to `most` of the waiting blocks, read back from `store`. Returns the first
    /// damaged block, which the receiver must request again.
    pub(crate) fn check_waiting(
        &mut self,
        store: &ChunkStorage,
        most: usize,
    ) -> Result<Option<RepairSpan>, TransferError> {
        for _ in 0..most {
            let Some(next) = self.waiting.pop_front() else { break };
            self.waiting_bytes -= next.wire_len as u64;
            let content = [Bytes::from(store.read_at(next.span)?)];
            if !self.advance(next, &content) {
                self.older.iter().for_each(|older| older.keep_damaged(next.span.offset, &content));
                self.damaged = Some((next, 1));
                return Ok(Some(next.span));
            }
        }
        Ok(None)
    }

    /// Hashes a block. If the block is damaged, restores the hasher and returns `false`.
    fn advance(&mut self, block: WaitingBlock, parts: &[Bytes]) -> bool {
        let before = self.hasher.clone();
        let parts: Vec<&[u8]> = parts.iter().map(Bytes::as_ref).collect();
        self.hash_cache.update(&mut self.hasher, &parts);
        if Digest(self.hasher.digest()) != block.prefix {
            self.hasher = before;
            return false;
        }
        if let Some(chains) = &mut self.chains
            && block.span.len == self.block_size
            && let Some(chain) = self.hasher.state()
        {
            chains.insert(block.span.offset, chain);
        }
        self.offset = block.span.offset + u64::from(block.span.len);
        true
    }
}

pub(crate) fn still_damaged(span: RepairSpan) -> TransferError {
    let end = span.offset + u64::from(span.len);
    TransferError::DigestMismatch(format!(
        "bytes {} to {end} were sent {} times, and their digest never matched",
        span.offset,
        ATTEMPTS + 1
    ))
}
