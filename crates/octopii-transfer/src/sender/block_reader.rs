//! Reads and hashes a source block by block, and checks that the content is of one version.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use octopii_sha256::internal::{Fingerprint, Sha256};
use octopii_transport::Executor;

use crate::brief_work::blocking_unless;
use crate::protocol::{CHECKPOINT, MAX_BLOCK};
use crate::sender::changing::ChangeTolerance;
use crate::sender::checkpoints::Checkpoints;
use crate::sender::encoding::Block;
use crate::sender::source::OpenSource;
use crate::{Digest, TransferError};

/// A [`SecondRead`] begins in the last part of the content, which is this fraction of it.
const LAST_PART: u64 = 64;

/// Minimum number of blocks that are read ahead of their hashing.
const READ_AHEAD: usize = 3;

/// Reads and hashes a source from an offset to its end. All functions but [`read`](Self::read)
/// block the thread.
#[derive(Debug)]
pub(crate) struct BlockReader {
    source: Arc<OpenSource>,
    /// `None` if the transfer cannot resume.
    checkpoints: Option<Arc<Checkpoints>>,
    offset: u64,
    hasher: Sha256,
    second_read: Option<SecondRead>,
    /// Content of the blocks from `offset` on.
    ahead: VecDeque<UnhashedBlock>,
}

#[derive(Debug)]
struct UnhashedBlock {
    content: Bytes,
    /// The thread that reads ahead computes it, because the one that hashes is the bottleneck.
    fingerprint: Option<Fingerprint>,
}

/// Proof that a file had the sent content at one moment, for a file whose time cannot show that.
///
/// Every byte is read once before that moment, and once after it. The rest of the content is
/// therefore hashed in advance, and the part that was sent is hashed again. That takes long for a
/// large file, so it happens in steps between the last blocks. The receiver would end a silent
/// transfer.
#[derive(Debug)]
struct SecondRead {
    /// Part of the sent content that is not hashed again yet.
    left: Range<u64>,
    hasher: Sha256,
    /// Digests of the sent part and of the whole content, from the reads before the moment.
    expected: (Digest, Digest),
}

impl BlockReader {
    /// Starts at the beginning.
    pub(crate) fn new(source: Arc<OpenSource>, checkpoints: Option<Arc<Checkpoints>>) -> Self {
        let hasher = if checkpoints.is_some() { Sha256::resumable() } else { Sha256::new() };
        Self { source, checkpoints, offset: 0, hasher, second_read: None, ahead: VecDeque::new() }
    }

    /// Starts at `offset`. If there is no checkpoint for this offset, hashes the content before it
    /// first.
    pub(crate) fn at(
        source: Arc<OpenSource>,
        checkpoints: Option<Arc<Checkpoints>>,
        offset: u64,
    ) -> Result<Self, TransferError> {
        let state = checkpoints.as_ref().and_then(|checkpoints| checkpoints.at(offset));
        let known = state.and_then(|state| Sha256::resume(state, offset));
        let mut reader = Self::new(source, checkpoints);
        match known {
            Some(hasher) => {
                reader.offset = offset;
                reader.hasher = hasher;
            }
            None => {
                let step = CHECKPOINT.min(1 << 20);
                while reader.offset < offset {
                    reader.next_block(step.min(offset - reader.offset) as u32)?;
                }
            }
        }
        Ok(reader)
    }

    /// Returns the offset of the next block.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the digest of the content before the next block.
    pub(crate) fn digest(&self) -> Digest {
        Digest(self.hasher.digest())
    }

    /// Returns the [next blocks](Self::next_blocks). While one thread hashes them, another one
    /// reads those behind them. `block_size` must be the same in each call.
    pub(crate) async fn read(
        mut self: Box<Self>,
        executor: &Executor,
        block_size: u32,
        wanted: usize,
    ) -> Result<(Box<Self>, Vec<Block>), TransferError> {
        let source = Arc::clone(&self.source);
        let numbers = wanted.max(self.ahead.len())..wanted + wanted.max(READ_AHEAD);
        let offsets = numbers.map(|number| self.offset + number as u64 * u64::from(block_size));
        // A `SecondRead` counts on the order of the reads in the last part.
        let offsets: Vec<_> =
            offsets.filter(|at| !source.is_in_last_part(at + u64::from(block_size))).collect();
        let hashing = blocking_unless(source.is_brief(), executor, move || {
            self.next_blocks(block_size, wanted).map(|blocks| (self, blocks))
        });
        if offsets.is_empty() {
            return hashing.await;
        }
        let reading = executor.blocking(move || -> Result<Vec<_>, _> {
            offsets.into_iter().map(|at| source.block_at(at, block_size as usize)).collect()
        });
        let (hashed, read) = tokio::join!(hashing, reading);
        let (mut reader, blocks) = hashed?;
        reader.ahead.extend(read?);
        Ok((reader, blocks))
    }

    /// Reads the next `wanted` blocks. Returns fewer blocks only at the end of the source.
    pub(crate) fn next_blocks(
        &mut self,
        block_size: u32,
        wanted: usize,
    ) -> Result<Vec<Block>, TransferError> {
        std::iter::from_fn(|| self.next_block(block_size).transpose()).take(wanted).collect()
    }

    /// Reads the next block, or returns `None` at the end. The last block can be shorter than
    /// `block_size`.
    fn next_block(&mut self, block_size: u32) -> Result<Option<Block>, TransferError> {
        let offset = self.offset;
        let len = (self.source.size() - offset).min(u64::from(block_size)) as usize;
        self.check_source(block_size)?;
        if len == 0 {
            return Ok(None);
        }
        let UnhashedBlock { content, fingerprint } = match self.ahead.pop_front() {
            Some(block) => block,
            None => self.source.block_at(offset, len)?,
        };
        self.source.hash_cache.update_with(fingerprint, &mut self.hasher, &[&content]);
        self.offset += len as u64;
        if self.offset.is_multiple_of(CHECKPOINT)
            && let Some(checkpoints) = &self.checkpoints
            && let Some(chain) = self.hasher.state()
        {
            checkpoints.note(self.offset, chain);
        }
        Ok(Some(Block::new(offset, content, Digest(self.hasher.digest()))))
    }

    fn check_source(&mut self, block_size: u32) -> Result<(), TransferError> {
        if self.source.tolerance.as_ref().is_some_and(ChangeTolerance::is_mixed) {
            return Ok(());
        }
        match self.check_one_version(block_size) {
            Err(TransferError::SourceChanged(_)) => self.source.accept_change(),
            checked => checked,
        }
    }

    /// Checks that the content is not a mix of two versions. The check is complete at the end of
    /// the content.
    fn check_one_version(&mut self, block_size: u32) -> Result<(), TransferError> {
        let source = &*self.source;
        let rest = self.source.size() - self.offset;
        if source.fails_early {
            source.needs_second_read()?;
        }
        if !source.is_in_last_part(self.offset) {
            return Ok(());
        }
        if source.needs_second_read()? && self.second_read.is_none() {
            let mut whole = self.hasher.clone();
            source.hash(&mut whole, self.offset..source.size())?;
            let expected = (Digest(self.hasher.digest()), Digest(whole.digest()));
            self.second_read =
                Some(SecondRead { left: 0..self.offset, hasher: Sha256::new(), expected });
        }
        let Some(SecondRead { left, hasher, expected }) = &mut self.second_read else {
            return Ok(());
        };
        let end = left.start + (left.end - left.start) / (rest.div_ceil(block_size.into()) + 1);
        source.hash(hasher, left.start..end)?;
        left.start = end;
        if rest > 0 {
            return Ok(());
        }
        let is_one_version = *expected == (Digest(hasher.digest()), Digest(self.hasher.digest()));
        let is_first_version =
            source.sample.is_none() || source.sample == Some(source.read_sample()?);
        if is_one_version && is_first_version { Ok(()) } else { Err(source.changed()) }
    }
}

impl OpenSource {
    fn block_at(&self, offset: u64, len: usize) -> Result<UnhashedBlock, TransferError> {
        let content = self.content_at(offset, len)?;
        Ok(UnhashedBlock { fingerprint: self.hash_cache.fingerprint(&[&content]), content })
    }

    fn is_in_last_part(&self, offset: u64) -> bool {
        self.size().saturating_sub(offset) <= self.size() / LAST_PART
    }

    fn hash(&self, hasher: &mut Sha256, range: Range<u64>) -> Result<(), TransferError> {
        for at in range.clone().step_by(MAX_BLOCK as usize) {
            hasher.update(&self.content_at(at, (range.end - at).min(MAX_BLOCK.into()) as usize)?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::RealVfs;

    use super::*;
    use crate::ChunkSource;

    #[tokio::test]
    async fn last_part_is_not_read_ahead() {
        const BLOCK: u32 = 4096;
        let content: Bytes = (0..640 * BLOCK).map(|i| (i / 1000) as u8).collect();
        let source = OpenSource::open(
            &ChunkSource::Memory(content.clone()),
            &RealVfs::shared(),
            Default::default(),
        )
        .unwrap();
        let executor = Executor::new(tokio::runtime::Handle::current());
        let mut reader = Box::new(BlockReader::new(Arc::new(source), None));
        let mut ahead_until = 0;
        for wanted in [1, 8, 2].into_iter().cycle() {
            let (rest, blocks) = reader.read(&executor, BLOCK, wanted).await.unwrap();
            reader = rest;
            if !reader.ahead.is_empty() {
                ahead_until = reader.offset / u64::from(BLOCK) + reader.ahead.len() as u64;
            }
            if blocks.len() < wanted {
                break;
            }
        }
        assert_eq!(ahead_until, 629, "the last part begins with block 630");
        assert_eq!(reader.digest(), Digest::of(&content));
    }
}
