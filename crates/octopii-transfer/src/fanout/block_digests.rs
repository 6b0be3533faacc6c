//! Digests of all blocks of a source, computed once for several receivers.

use std::collections::BTreeSet;

use octopii_transport::Executor;
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::protocol::relay::BlockChecksum;
use crate::sender::block_reader::BlockReader;
use crate::{Digest, TransferError};

/// Hashing stays at most this far ahead of the receivers. The content is then still in the
/// page cache when it is sent.
const AHEAD: u64 = 64 << 20;

/// Blocks per call on a blocking thread.
const STEP: usize = 8;

/// Prefix digests of the blocks of a source. Takes about 32 bytes per block.
///
/// Hashing starts at each offset from which a receiver resumes, and continues up to a
/// part that is already hashed.
#[derive(Debug)]
pub(crate) struct BlockDigests {
    size: u64,
    block_size: u32,
    blocks: RwLock<PrefixDigests>,
    hashed: watch::Sender<HashProgress>,
    /// Maximum offset up to which a receiver has got digests or content.
    sent_to: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct PrefixDigests {
    prefixes: Vec<Option<Digest>>,
    /// Offsets at which hashing started. Each part ends where the next one begins.
    part_starts: BTreeSet<u64>,
}

/// Progress of hashing.
#[derive(Debug, Default)]
pub(crate) struct HashProgress {
    /// Number of hashed blocks.
    blocks: usize,
    /// Digest of the whole content, or the error that prevents it.
    end: Option<Result<Digest, TransferError>>,
}

impl BlockDigests {
    pub(crate) fn new(size: u64, block_size: u32) -> Self {
        Self {
            size,
            block_size,
            blocks: RwLock::default(),
            hashed: watch::Sender::default(),
            sent_to: watch::Sender::new(0),
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Hashes `source` from its current offset, a multiple of the block size, up to the
    /// next hashed part or the end.
    ///
    /// Returns at once if the block at this offset is hashed, or if another call has started there.
    /// Waits while it is too far ahead of the receivers.
    pub(crate) async fn hash_from(&self, executor: &Executor, source: BlockReader) {
        let from = source.offset();
        {
            let mut blocks = self.blocks.write();
            if blocks.has(from / u64::from(self.block_size)) || !blocks.part_starts.insert(from) {
                return;
            }
        }
        match self.hash(executor, Box::new(source)).await {
            Ok(None) => {}
            Ok(Some(digest)) => self.hashed.send_modify(|hashed| {
                hashed.end.get_or_insert(Ok(digest));
            }),
            Err(error) => self.hashed.send_modify(|hashed| hashed.end = Some(Err(error))),
        }
    }

    /// Returns the digest of the whole content if this call reaches the end.
    async fn hash(
        &self,
        executor: &Executor,
        mut source: Box<BlockReader>,
    ) -> Result<Option<Digest>, TransferError> {
        let mut sent_to = self.sent_to.subscribe();
        let block_size = self.block_size;
        let from = source.offset();
        loop {
            let at = source.offset();
            // No error is possible: `self` contains the sending half.
            let _ = sent_to.wait_for(|sent_to| at < sent_to.saturating_add(AHEAD)).await;
            // Another call can have started a part in the meantime.
            let to = self.end_of(from);
            if at >= to && to < self.size {
                return Ok(None);
            }
            // At least 1: the read behind the last block detects changes of the source.
            let wanted = usize::try_from((to - at).div_ceil(block_size.into()))
                .map_or(STEP, |n| n.clamp(1, STEP));
            let (rest, read) = source.read(executor, block_size, wanted).await?;
            source = rest;
            let ended = read.len() < wanted;
            {
                let mut blocks = self.blocks.write();
                read.iter().for_each(|block| {
                    blocks.put(block.offset / u64::from(block_size), block.prefix);
                });
            }
            self.hashed.send_modify(|hashed| hashed.blocks += read.len());
            if ended {
                return Ok(Some(source.digest()));
            }
        }
    }

    /// Returns the end of the part that begins at `from`.
    fn end_of(&self, from: u64) -> u64 {
        let blocks = self.blocks.read();
        blocks.part_starts.range(from + 1..).next().copied().unwrap_or(self.size)
    }

    /// Returns a channel that changes with every step of hashing.
    pub(crate) fn watch(&self) -> watch::Receiver<HashProgress> {
        self.hashed.subscribe()
    }

    /// Returns the digest of the whole content, or `None` if it is not known yet.
    pub(crate) fn digest(&self) -> Result<Option<Digest>, TransferError> {
        self.hashed.borrow().end.clone().transpose()
    }

    /// Returns the block at `offset`, if it is hashed.
    pub(crate) fn block(&self, offset: u64) -> Option<BlockChecksum> {
        let blocks = self.blocks.read();
        let prefix = blocks.get(offset / u64::from(self.block_size))?;
        let len = (self.size - offset).min(u64::from(self.block_size)) as u32;
        Some(BlockChecksum { offset, len, prefix })
    }

    /// Records that a receiver has got the digests or the content up to `to`.
    pub(crate) fn record_sent(&self, to: u64) {
        self.sent_to.send_if_modified(|sent_to| {
            let more = to > *sent_to;
            *sent_to = to.max(*sent_to);
            more
        });
    }
}

impl PrefixDigests {
    fn get(&self, at: u64) -> Option<Digest> {
        *self.prefixes.get(usize::try_from(at).ok()?)?
    }

    fn has(&self, at: u64) -> bool {
        self.get(at).is_some()
    }

    fn put(&mut self, at: u64, prefix: Digest) {
        // The index fits: the source would otherwise be too large to read.
        let Ok(at) = usize::try_from(at) else { return };
        if self.prefixes.len() <= at {
            self.prefixes.resize(at + 1, None);
        }
        self.prefixes[at] = Some(prefix);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::ChunkSource;
    use crate::sender::checkpoints::Checkpoints;
    use crate::sender::source::OpenSource;
    use octopii_vfs::RealVfs;

    const BLOCK: u32 = 256 << 10;

    /// A receiver that resumes does not wait for the content before its offset. Nothing is hashed
    /// twice.
    #[tokio::test]
    async fn hashing_starts_at_each_resume_offset() {
        let mut content = vec![0; (8 << 20) + BLOCK as usize + 5];
        octopii_testkit::Rng::new(1).fill(&mut content);
        let whole = Digest::of(&content);
        let source = OpenSource::open(
            &ChunkSource::Memory(content.clone().into()),
            &RealVfs::shared(),
            Default::default(),
        )
        .unwrap();
        let (source, checkpoints) = (Arc::new(source), Arc::new(Checkpoints::in_memory()));
        let executor = Executor::new(tokio::runtime::Handle::current());
        let outcome_log = BlockDigests::new(source.size(), BLOCK);
        let blocks = content.len().div_ceil(BLOCK as usize);
        let known = || {
            (0..blocks)
                .filter(|&i| outcome_log.block(i as u64 * u64::from(BLOCK)).is_some())
                .count()
        };
        for (from, expected) in
            [(8 << 20, blocks - 32), (4 << 20, blocks - 16), (8 << 20, blocks - 16), (0, blocks)]
        {
            let reader =
                BlockReader::at(Arc::clone(&source), Some(Arc::clone(&checkpoints)), from).unwrap();
            outcome_log.hash_from(&executor, reader).await;
            assert_eq!(
                (known(), outcome_log.hashed.borrow().blocks),
                (expected, expected),
                "from {from}"
            );
            assert_eq!(outcome_log.digest().unwrap(), Some(whole));
        }
        let mut hasher = octopii_sha256::internal::Sha256::default();
        for (i, bytes) in content.chunks(BLOCK as usize).enumerate() {
            hasher.update(bytes);
            let block = outcome_log.block(i as u64 * u64::from(BLOCK)).unwrap();
            assert_eq!(block.prefix, Digest(hasher.digest()), "block {i}");
        }
    }
}
