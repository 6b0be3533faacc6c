//! Content for a single receiver: a source that can be read again, or a stream that cannot.
//!
//! One task reads and hashes the blocks on blocking threads. A bounded queue lets it run ahead of
//! the network.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use octopii_sha256::internal::{HashCache, Sha256};
use octopii_transport::{Executor, NodeId};
use octopii_vfs::Timestamp;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::changing::{ChangeTolerance, LOOKS, QUIET};
use super::source::age;
use crate::brief_work::{BRIEF_LEN, blocking_unless};
use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::{
    self, Acceptance, CHECKPOINT, OfferBody, RepairSpan, ResumePoint, Tag, WORTHWHILE,
};
use crate::sender::block_reader::BlockReader;
use crate::sender::checkpoints::{Checkpoints, content_key};
use crate::sender::content::{
    ContentFuture, FeedItem, MessageFeed, OutgoingContent, SizeAndDigest,
};
use crate::sender::descriptor_wait::wait_for_descriptor;
use crate::sender::difference::{DifferenceEncoder, SearchMemoryClaim};
use crate::sender::encoding::Block;
use crate::sender::source::{DirFile, OpenSource};
use crate::shared::SharedServiceState;
use crate::{ChunkSource, Digest, TransferError, TransferPlan, encode_name};

/// Blocks in the queue between the source and the network. The reader holds a similar number. It
/// reads several blocks per call on a blocking thread, so that they share the cost of the change
/// between threads.
const QUEUE: usize = 4;

/// Maximum distance between the sent and the verified content, in bytes.
///
/// Holes cost almost no bandwidth. Without this limit, more blocks could be in flight than a
/// receiver can store behind a damaged block.
const MAX_AHEAD: u64 = 2 << 30;

/// Number of sent blocks of a stream that stay in memory. More than are in flight when the
/// receiver requests a repair.
const RECENT: usize = 40;

/// Maximum time after which an incomplete block of a stream is sent.
const LINGER: Duration = Duration::from_millis(200);

/// A stream of bytes to send.
pub(crate) type ByteStream = Pin<Box<dyn AsyncRead + Send>>;

/// Source of content that can be read again.
#[derive(Debug, Clone)]
pub(crate) enum SendSource {
    Chunk(ChunkSource),
    DirFile(DirFile),
}

/// An opened source with its checkpoints.
#[derive(Debug, Clone)]
pub(crate) struct StoredSource {
    pub(crate) source: Arc<OpenSource>,
    checkpoints: Arc<Checkpoints>,
    /// Whether receivers can resume.
    pub(crate) resumes: bool,
    /// Digest of the content, if the caller knows it.
    digest: Option<Digest>,
}

impl SendSource {
    fn file_name(&self) -> Option<String> {
        match self {
            Self::Chunk(ChunkSource::File(path)) | Self::DirFile(DirFile { path, .. }) => {
                path.file_name().map(encode_name)
            }
            Self::Chunk(ChunkSource::Memory(_)) => None,
        }
    }

    /// Returns whether [`open`](Self::open) needs no blocking thread.
    pub(crate) fn is_brief(&self) -> bool {
        matches!(self, Self::Chunk(ChunkSource::Memory(bytes)) if bytes.len() <= BRIEF_LEN)
    }

    /// Blocks.
    pub(crate) fn open(
        &self,
        vfs: &Arc<dyn octopii_vfs::Vfs>,
        hash_cache: HashCache,
    ) -> Result<OpenSource, TransferError> {
        match self {
            Self::Chunk(chunk) => Ok(OpenSource::open(chunk, vfs, hash_cache)?),
            Self::DirFile(file) => OpenSource::beneath(file, hash_cache),
        }
    }
}

impl StoredSource {
    /// Checks the plan and opens the source. Without another name, the chunk gets the name of the
    /// file.
    pub(crate) async fn open(
        shared: &Arc<SharedServiceState>,
        source: SendSource,
        plan: &mut TransferPlan,
    ) -> Result<Self, TransferError> {
        plan.name = plan.name.take().or_else(|| source.file_name());
        plan.check()?;
        let plan = &*plan;
        let open_now = || Self::open_now(shared, source.clone(), plan);
        for _ in 1..LOOKS {
            let opened = wait_for_descriptor(&shared.executor, plan, open_now).await?;
            // A program that has just truncated the file is about to write it, which would pass for
            // growth.
            let is_truncated = opened.source.file().is_some_and(|(_, it)| {
                it.len == 0 && age(Timestamp::from_nanos(it.modified_ns)) < QUIET
            });
            if !is_truncated {
                return Ok(opened);
            }
            shared.executor.sleep(QUIET).await;
        }
        wait_for_descriptor(&shared.executor, plan, open_now).await
    }

    async fn open_now(
        shared: &Arc<SharedServiceState>,
        source: SendSource,
        plan: &TransferPlan,
    ) -> Result<Self, TransferError> {
        let vfs = Arc::clone(&shared.vfs);
        let state = shared.options.state_dir.clone();
        let TransferPlan { resume, retries, digest, archive, .. } = *plan;
        let purpose = plan.purpose.clone();
        let name = plan.name.clone().unwrap_or_default();
        let tolerance = plan.takes_changing().then(|| ChangeTolerance::new(plan.on_mixed.clone()));
        let hash_cache = plan.hash_cache.clone();
        let is_brief = source.is_brief();
        let opening = move || {
            let source = source.open(&vfs, hash_cache)?;
            let mut source = if archive { source.with_inode()? } else { source };
            if let Some(tolerance) = tolerance {
                source.tolerate(tolerance);
            }
            // Smaller content cannot be resumed. Content in memory can be resumed only by
            // retries of the same call.
            let resumes =
                resume && source.size() > CHECKPOINT && (source.file().is_some() || retries > 0);
            let checkpoints = match (source.file(), state) {
                (Some((target, version)), Some(dir)) if resumes => {
                    Checkpoints::of_file(&*vfs, &dir, target, version, &purpose, &name)
                }
                _ => Checkpoints::in_memory(),
            };
            Ok(Self {
                source: Arc::new(source),
                checkpoints: Arc::new(checkpoints),
                resumes,
                digest,
            })
        };
        let opened: Result<Self, TransferError> =
            blocking_unless(is_brief, &shared.executor, opening).await;
        opened.inspect(|stored| stored.checkpoints.limit_files(shared))
    }

    /// Adds the holes, the attributes, and the resume key for this receiver, to an offer.
    pub(crate) fn describe(&self, receiver: NodeId, offer: &mut OfferBody) {
        offer.stored = self.source.stored();
        offer.extension = self.source.extension;
        offer.inode.clone_from(&self.source.inode);
        offer.resume = self.resumes.then(|| match &self.digest {
            Some(digest) => content_key(digest, receiver),
            None => self.checkpoints.key_at(receiver),
        });
    }

    /// Returns a reader for the content that the receiver lacks, or `None` if the receiver has
    /// other content.
    pub(crate) async fn read_behind(
        &self,
        executor: &Executor,
        have: ResumePoint,
    ) -> Result<Option<BlockReader>, TransferError> {
        let source = Arc::clone(&self.source);
        let checkpoints = self.resumes.then(|| Arc::clone(&self.checkpoints));
        let skipping = move || BlockReader::at(source, checkpoints, have.bytes);
        let reader = blocking_unless(have.bytes == 0, executor, skipping).await?;
        Ok(Some(reader).filter(|reader| reader.digest() == have.prefix))
    }

    /// Reads a part again that was sent before.
    pub(crate) async fn reread(
        &self,
        executor: &Executor,
        span: RepairSpan,
    ) -> Result<Bytes, TransferError> {
        let source = Arc::clone(&self.source);
        executor.blocking(move || source.reread(span)).await
    }
}

/// A stored source for a single receiver.
pub(crate) struct StoredContent {
    executor: Executor,
    stored: StoredSource,
    memory_claim: SearchMemoryClaim,
    /// Present if the receiver has an older version.
    encoder: Option<Arc<DifferenceEncoder>>,
}

impl StoredContent {
    pub(crate) fn new(shared: &SharedServiceState, stored: StoredSource) -> Self {
        let memory_claim = SearchMemoryClaim::direct(shared, stored.source.size());
        Self { executor: shared.executor.clone(), stored, memory_claim, encoder: None }
    }
}

impl OutgoingContent for StoredContent {
    fn describe(&mut self, receiver: NodeId, offer: &mut OfferBody) {
        self.stored.describe(receiver, offer);
        offer.extension.differences = self.stored.source.size() > WORTHWHILE;
    }

    fn start(
        &mut self,
        accepted: Acceptance,
        verified: watch::Receiver<u64>,
    ) -> ContentFuture<'_, Option<Box<dyn MessageFeed>>> {
        Box::pin(async move {
            let reader = self.stored.read_behind(&self.executor, accepted.have).await?;
            let encoder = accepted.older_len.map(DifferenceEncoder::new);
            self.encoder = encoder.as_ref().map(|(encoder, _)| Arc::clone(encoder));
            let older = encoder.map(|(encoder, requests)| {
                (encoder, requests, self.memory_claim.clone(), accepted.have.bytes)
            });
            Ok(reader.map(|reader| {
                let read = |blocks| read_stored(self.executor.clone(), Box::new(reader), blocks);
                BlockQueue::start(&self.executor, read, older, verified)
            }))
        })
    }

    fn reread(&mut self, span: RepairSpan) -> ContentFuture<'_, Bytes> {
        self.encoder.iter().for_each(|encoder| encoder.damaged());
        Box::pin(self.stored.reread(&self.executor, span))
    }

    /// Replaces the secret of the resume keys. A key that depends only on the digest stays: the
    /// receiver removes a partial file when its sender cancels the transfer.
    fn renew(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let old = Arc::clone(&self.stored.checkpoints);
            self.stored.checkpoints = Arc::new(self.executor.blocking(move || old.renew()).await);
        })
    }

    fn handle(&mut self, tag: Tag, body: &[u8]) -> Result<(), TransferError> {
        match &self.encoder {
            Some(encoder) if tag == Tag::Signatures => encoder.answer(body),
            _ => Err(TransferError::Protocol("unexpected message from the receiver")),
        }
    }
}

const EMPTY_PIPE: &str = "the pipe is empty, so its writer may have failed: run the writer with \
    --exec, which checks its exit code, or add --force to send an empty file";

/// What the end of a stream means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// The content is complete, because the reader reports every failure.
    Complete,
    /// The writer has finished or has failed. The stream must not be empty, and replaces no file.
    Unconfirmed,
}

/// A stream. It is read once, and its latest blocks stay in memory.
pub(crate) struct StreamContent {
    executor: Executor,
    bytes: Option<ByteStream>,
    end: StreamEnd,
    recent: Arc<RecentBlocks>,
}

/// The latest blocks of a stream.
#[derive(Debug, Default)]
struct RecentBlocks(Mutex<VecDeque<Block>>);

impl StreamContent {
    pub(crate) fn new(executor: Executor, bytes: ByteStream, end: StreamEnd) -> Self {
        Self { executor, bytes: Some(bytes), end, recent: Arc::default() }
    }
}

impl OutgoingContent for StreamContent {
    fn describe(&mut self, _receiver: NodeId, offer: &mut OfferBody) {
        offer.extension.no_replace = self.end == StreamEnd::Unconfirmed;
    }

    fn start(
        &mut self,
        _accepted: Acceptance,
        verified: watch::Receiver<u64>,
    ) -> ContentFuture<'_, Option<Box<dyn MessageFeed>>> {
        Box::pin(async move {
            let Some(bytes) = self.bytes.take() else {
                return Err(TransferError::Protocol("a stream can be sent only once"));
            };
            let executor = self.executor.clone();
            let recent = Arc::clone(&self.recent);
            let end = self.end;
            let read = |blocks| read_stream(executor, bytes, end, recent, blocks);
            Ok(Some(BlockQueue::start(&self.executor, read, None, verified)))
        })
    }

    fn reread(&mut self, span: RepairSpan) -> ContentFuture<'_, Bytes> {
        Box::pin(async move { self.recent.find(span) })
    }

    fn is_repeatable(&self) -> bool {
        self.bytes.is_some()
    }
}

/// Queue of the blocks that are read ahead of the network.
pub(crate) struct BlockQueue {
    blocks: mpsc::Receiver<Block>,
    reading: AbortOnDropHandle<Result<SizeAndDigest, TransferError>>,
    _encoding: Option<AbortOnDropHandle<()>>,
    /// Present if the receiver has an older version, with the requests for its signatures.
    encoder: Option<(Arc<DifferenceEncoder>, mpsc::Receiver<Vec<u8>>)>,
    verified: watch::Receiver<u64>,
    /// End of the blocks that have left the queue.
    taken: u64,
    is_done: bool,
}

/// The conversation about an older version, its requests, its claim to memory, and the offset of
/// the first block.
type DifferenceSetup = (Arc<DifferenceEncoder>, mpsc::Receiver<Vec<u8>>, SearchMemoryClaim, u64);

impl BlockQueue {
    /// Starts reading. Then refers to the older version from this offset on, if it is given.
    fn start<F: Future<Output = Result<SizeAndDigest, TransferError>> + Send + 'static>(
        executor: &Executor,
        read: impl FnOnce(mpsc::Sender<Block>) -> F,
        older: Option<DifferenceSetup>,
        verified: watch::Receiver<u64>,
    ) -> Box<dyn MessageFeed> {
        let (tx, mut blocks) = mpsc::channel(QUEUE);
        let reading = AbortOnDropHandle::new(executor.spawn(read(tx)));
        let mut _encoding = None;
        let encoder = older.map(|(encoder, requests, memory_claim, from)| {
            let (shorter, referring) = mpsc::channel(QUEUE);
            let whole = std::mem::replace(&mut blocks, referring);
            let refer = Arc::clone(&encoder).encode_all(
                executor.clone(),
                memory_claim,
                from,
                whole,
                shorter,
            );
            _encoding = Some(AbortOnDropHandle::new(executor.spawn(refer)));
            (encoder, requests)
        });
        Box::new(Self { blocks, reading, _encoding, encoder, verified, taken: 0, is_done: false })
    }
}

impl MessageFeed for BlockQueue {
    fn next(&mut self) -> ContentFuture<'_, FeedItem> {
        Box::pin(async move {
            let (encoder, requests) =
                self.encoder.as_mut().map(|(encoder, requests)| (&*encoder, requests)).unzip();
            let taken = self.taken;
            let max_ahead = || encoder.map_or(MAX_AHEAD, |encoder| encoder.max_ahead());
            let block = async {
                // An error means that the session has ended.
                let _ = self
                    .verified
                    .wait_for(|verified| taken < verified.saturating_add(max_ahead()))
                    .await;
                self.blocks.recv().await
            };
            let block = tokio::select! {
                biased;
                Some(request) = async { requests?.recv().await } => {
                    return Ok(FeedItem::Message(request));
                }
                block = block => block,
            };
            match block {
                Some(block) => {
                    self.taken = block.end();
                    Ok(FeedItem::Block(block))
                }
                None if self.is_done => pending().await,
                None => {
                    let whole =
                        (&mut self.reading).await.map_err(|_| TransferError::ShuttingDown)??;
                    self.is_done = true;
                    Ok(FeedItem::Done(whole))
                }
            }
        })
    }
}

/// Reads and hashes a source to its end. The capacity of the queue limits how far it is ahead of
/// the network.
async fn read_stored(
    executor: Executor,
    mut reader: Box<BlockReader>,
    blocks: mpsc::Sender<Block>,
) -> Result<SizeAndDigest, TransferError> {
    loop {
        // Reserve all free places in the queue, at least one. An error means that the transfer has
        // ended.
        let first = blocks.reserve().await.map_err(|_| TransferError::Cancelled)?;
        let others = blocks.try_reserve_many(blocks.capacity().min(QUEUE / 2));
        let permits: Vec<_> = std::iter::once(first).chain(others.into_iter().flatten()).collect();
        let wanted = permits.len();
        let blocks;
        (reader, blocks) = reader.read(&executor, protocol::MAX_BLOCK, wanted).await?;
        let ended = blocks.len() < wanted;
        permits.into_iter().zip(blocks).for_each(|(permit, block)| permit.send(block));
        if ended {
            return Ok((reader.offset(), reader.digest()));
        }
    }
}

/// Reads and hashes a stream to its end, like [`read_stored`].
async fn read_stream(
    executor: Executor,
    mut bytes: ByteStream,
    end: StreamEnd,
    recent: Arc<RecentBlocks>,
    blocks: mpsc::Sender<Block>,
) -> Result<SizeAndDigest, TransferError> {
    let buffers = Arc::new(BufferPool::default());
    let mut offset = 0;
    let mut hasher = Sha256::new();
    loop {
        let permit = blocks.reserve().await.map_err(|_| TransferError::Cancelled)?;
        let mut buffer = buffers.take(protocol::MAX_BLOCK as usize);
        let mut filled = 0;
        let mut until = None;
        while filled < protocol::MAX_BLOCK as usize {
            let reading = bytes.read(&mut buffer.as_mut_slice()[filled..]);
            let read = match until {
                None => reading.await,
                Some(until) => timeout_at(until, reading).await.unwrap_or(Ok(0)),
            };
            match read {
                Ok(0) => break,
                Ok(n) => {
                    filled += n;
                    until = until.or_else(|| Some(Instant::now() + LINGER));
                }
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => return Err(TransferError::Stream(Arc::new(e))),
            }
        }
        if filled == 0 && offset == 0 && end == StreamEnd::Unconfirmed {
            let empty = std::io::Error::new(std::io::ErrorKind::UnexpectedEof, EMPTY_PIPE);
            return Err(TransferError::Stream(Arc::new(empty)));
        }
        if filled == 0 {
            return Ok((offset, Digest(hasher.digest())));
        }
        let content = buffer.freeze().slice(..filled);
        let hash = move || {
            hasher.update(&content);
            let prefix = Digest(hasher.digest());
            (hasher, Block::new(offset, content, prefix))
        };
        let block;
        (hasher, block) = executor.blocking(hash).await;
        offset += filled as u64;
        recent.push(block.clone());
        permit.send(block);
    }
}

impl RecentBlocks {
    fn push(&self, block: Block) {
        let mut recent = self.0.lock();
        if recent.len() == RECENT {
            recent.pop_front();
        }
        recent.push_back(block);
    }

    fn find(&self, span: RepairSpan) -> Result<Bytes, TransferError> {
        let recent = self.0.lock();
        let found =
            recent.iter().find(|b| b.offset == span.offset && b.content.len() == span.len as usize);
        found.map(|block| block.content.clone()).ok_or_else(|| {
            let message = format!(
                "bytes from {} on were damaged, and a stream cannot be read again",
                span.offset
            );
            TransferError::DigestMismatch(message)
        })
    }
}

#[cfg(test)]
mod tests;
