//! Stores an incoming chunk.
//!
//! Verifies and writes blocks on blocking threads, requests damaged blocks again, and regularly
//! syncs the partial file and its journal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::Executor;
use octopii_vfs::FileHandle;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::brief_work::{BRIEF_LEN, blocking_unless};
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{MAX_REPAIRS, RepairSpan};
use crate::receiver::partial::journal::Journal;
use crate::receiver::relay::store::RelayedChunkGuard;
use crate::receiver::write::destination::OpenDestination;
use crate::receiver::write::earlier_content::{check_earlier, repair_earlier};
use crate::receiver::write::storage::{IncomingBlock, ReceivedItem};
use crate::{Digest, FailureCode, TransferError};

/// Blocks per call on a blocking thread. Several blocks share the cost of the change between
/// threads.
const STEP: usize = 2;

/// Blocks behind a repaired one that are verified per call.
const WAITING_STEP: usize = 64;

/// Written bytes after which the file is synced in the background. This shortens the final sync,
/// and a killed transfer loses less content.
const EARLY_SYNC: u64 = 16 << 20;

/// The same limit for content with holes. Holes cost only the time to hash them again.
const EARLY_SYNC_WITH_HOLES: u64 = 256 << 20;

/// Interval of the checks whether blocks can still arrive, while a pipe is full.
const PIPE_PERIOD: Duration = Duration::from_millis(200);

/// Result of storing without an error.
#[derive(Debug)]
pub(crate) enum WriteOutcome {
    /// The content is complete and verified block by block. The digest is the one that the
    /// sender states for the whole.
    Whole(Box<OpenDestination>, Digest),
    /// No more blocks arrive, and the content is incomplete. The number is the end of the
    /// verified and stored content.
    Cut(Box<OpenDestination>, u64),
    /// The next block is damaged. All content before it is verified and stored, and storing
    /// can continue from there.
    Mismatch(Box<OpenDestination>, Box<WritePipeline>, TransferError),
}

/// Reason why storing has ended.
enum PipelineEnd {
    Whole(Digest),
    Cut,
    Mismatch(RepairSpan),
}

/// Reaction to a damaged block.
#[derive(Debug)]
pub(crate) enum DamagePolicy {
    /// Request the block from the sender, and continue in the meantime. The channel has a capacity
    /// of [`MAX_REPAIRS`] requests.
    Ask(mpsc::Sender<RepairSpan>),
    /// Stop, so that the caller can get the block from another supplier. Only damaged blocks of an
    /// earlier transfer are requested from the sender.
    Stop(mpsc::Sender<RepairSpan>),
}

/// Stores the content of one chunk.
#[derive(Debug)]
pub(crate) struct WritePipeline {
    /// Present during [`run`](Self::run), unless a blocking call has it, or has failed with it.
    sink: Option<Box<OpenDestination>>,
    executor: Executor,
    activity: Arc<TransferActivity>,
    verified: Arc<watch::Sender<u64>>,
    damage: DamagePolicy,
    asked: usize,
    mismatch: Option<RepairSpan>,
    /// Present if other receivers can fetch the content from this node.
    relay_offer: Option<Arc<RelayedChunkGuard>>,
    /// Verified blocks that are not written yet.
    checked: Vec<IncomingBlock>,
    /// End of the verified and written content.
    stored: u64,
    /// End of the content for which a sync has started.
    synced: u64,
    /// Number of written bytes at that time.
    written: u64,
    syncing: Option<AbortOnDropHandle<Result<Option<Journal>, TransferError>>>,
    checking_earlier: Option<AbortOnDropHandle<Result<Vec<RepairSpan>, TransferError>>>,
    /// Damaged blocks of an earlier transfer, with the number of requests for each.
    damaged_earlier: BTreeMap<u64, (RepairSpan, u32)>,
    done: Option<Digest>,
}

impl WritePipeline {
    pub(crate) fn new(
        executor: Executor,
        activity: Arc<TransferActivity>,
        verified: Arc<watch::Sender<u64>>,
        relay_offer: Option<Arc<RelayedChunkGuard>>,
        damage: DamagePolicy,
        sink: &OpenDestination,
    ) -> Self {
        let have = sink.checker.offset();
        verified.send_replace(have);
        let earlier = if sink.earlier.entries.is_empty() { None } else { sink.store.file() };
        let checking_earlier = earlier.map(|temporary| {
            let on = executor.clone();
            let activity = Arc::clone(&activity);
            let file = FileHandle::clone(temporary.file());
            let earlier = Arc::clone(&sink.earlier);
            let checking = check_earlier(on, activity, file, earlier);
            AbortOnDropHandle::new(executor.spawn(checking))
        });
        Self {
            sink: None,
            executor,
            activity,
            verified,
            damage,
            asked: 0,
            mismatch: None,
            relay_offer,
            checked: Vec::new(),
            stored: have,
            synced: have,
            written: 0,
            syncing: None,
            checking_earlier,
            damaged_earlier: BTreeMap::new(),
            done: None,
        }
    }

    /// Stores blocks until the content is complete or no more blocks arrive.
    ///
    /// After an error, the sink has been dropped on a blocking thread, and its partial file is
    /// removed.
    pub(crate) async fn run(
        mut self,
        sink: Box<OpenDestination>,
        mut arrivals: mpsc::Receiver<ReceivedItem>,
    ) -> Result<WriteOutcome, TransferError> {
        self.sink = Some(sink);
        let ended = self.store(&mut arrivals).await;
        match (ended, self.sink.take().ok_or(TransferError::ShuttingDown)) {
            (Ok(PipelineEnd::Whole(digest)), sink) => Ok(WriteOutcome::Whole(sink?, digest)),
            (Ok(PipelineEnd::Mismatch(span)), sink) => {
                self.mismatch = None;
                self.done = None;
                Ok(WriteOutcome::Mismatch(sink?, Box::new(self), damaged(span)))
            }
            (Ok(PipelineEnd::Cut), sink) => Ok(WriteOutcome::Cut(sink?, self.stored)),
            (Err(error), sink) => {
                self.executor
                    .blocking(move || {
                        sink.into_iter().for_each(|mut sink| sink.store.set_keep(false));
                    })
                    .await;
                Err(error)
            }
        }
    }

    fn sink(&mut self) -> Result<&mut OpenDestination, TransferError> {
        self.sink.as_deref_mut().ok_or(TransferError::ShuttingDown)
    }

    /// Runs `work` on a blocking thread. After an error, drops the sink there, and removes its
    /// partial file.
    async fn with_sink<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut OpenDestination) -> Result<T, TransferError> + Send + 'static,
    ) -> Result<T, TransferError> {
        let mut sink = self.sink.take().ok_or(TransferError::ShuttingDown)?;
        let work = move || {
            work(&mut sink).inspect_err(|_| sink.store.set_keep(false)).map(|done| (sink, done))
        };
        let (sink, done) = self.executor.blocking(work).await?;
        self.sink = Some(sink);
        Ok(done)
    }

    async fn store(
        &mut self,
        arrivals: &mut mpsc::Receiver<ReceivedItem>,
    ) -> Result<PipelineEnd, TransferError> {
        let mut open = true;
        loop {
            let mut arrived = Vec::new();
            if !self.checked.is_empty() && self.mismatch.is_some() {
                // Process no more arrivals. The verified blocks are still written.
            } else if !self.checked.is_empty() {
                // Verified blocks do not wait for new ones.
                arrived.extend(std::iter::from_fn(|| arrivals.try_recv().ok()).take(STEP));
            } else if let Some(end) = self.end(open) {
                if let PipelineEnd::Mismatch(_) = end {
                    self.take_repairs(arrivals).await?;
                }
                self.finish_sync().await?;
                if let PipelineEnd::Whole(digest) = end {
                    self.close_pipe(digest).await?;
                }
                return Ok(end);
            } else {
                tokio::select! {
                    biased;
                    damaged = finished(&mut self.checking_earlier) => {
                        self.checking_earlier = None;
                        self.ask_for_earlier(damaged?)?;
                    }
                    count = arrivals.recv_many(&mut arrived, STEP), if open => open = count > 0,
                }
            }
            let mut blocks = Vec::new();
            for arrival in arrived {
                match arrival {
                    // Blocks behind a damaged one do not count.
                    ReceivedItem::Block(_) if self.mismatch.is_some() => {}
                    ReceivedItem::Block(block) => blocks.push(block),
                    ReceivedItem::Repair { offset, parts } => {
                        self.step(std::mem::take(&mut blocks)).await?;
                        self.step(Vec::new()).await?;
                        self.repair(offset, parts).await?;
                    }
                    ReceivedItem::Done(digest) => self.done = Some(digest),
                }
            }
            self.step(blocks).await?;
            self.write_pipe(arrivals).await?;
            self.sync_early().await?;
        }
    }

    /// Writes the verified blocks, if the destination is a pipe. Waits for its writer while blocks
    /// can arrive. After that, the transfer must end soon, because the next attempt waits for the
    /// pipe.
    async fn write_pipe(
        &mut self,
        arrivals: &mut mpsc::Receiver<ReceivedItem>,
    ) -> Result<(), TransferError> {
        if self.sink()?.store.pipe().is_none() {
            return Ok(());
        }
        self.step(Vec::new()).await?;
        self.with_sink(OpenDestination::fill_pipe).await?;
        let _working = self.activity.working();
        while let Some(pipe) = self.sink.as_mut().and_then(|sink| sink.store.pipe()) {
            match timeout(PIPE_PERIOD, pipe.write()).await {
                Ok(written) => return written,
                Err(_) if arrivals.is_closed() => break,
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Writes the rest of the content, if the destination is a pipe. `digest` is that of the
    /// sender.
    async fn close_pipe(&mut self, digest: Digest) -> Result<(), TransferError> {
        let sink = self.sink.as_mut().ok_or(TransferError::ShuttingDown)?;
        let verified = sink.verify(digest);
        let Some(pipe) = sink.store.pipe() else { return Ok(()) };
        pipe.complete(verified?)?;
        let _working = self.activity.working();
        pipe.write().await
    }

    fn end(&self, open: bool) -> Option<PipelineEnd> {
        let whole = self.damaged_earlier.is_empty()
            && self.checking_earlier.is_none()
            && self.sink.as_ref().is_some_and(|sink| sink.checker.is_whole());
        match (self.mismatch, self.done) {
            (Some(span), _) => Some(PipelineEnd::Mismatch(span)),
            (None, Some(digest)) if whole => Some(PipelineEnd::Whole(digest)),
            // No more blocks arrive. Only the check of the earlier content can still complete the
            // chunk.
            (None, done) => (!open && (done.is_none() || self.checking_earlier.is_none()))
                .then_some(PipelineEnd::Cut),
        }
    }

    /// Verifies `blocks` while the blocks that were verified before are written.
    async fn step(&mut self, blocks: Vec<IncomingBlock>) -> Result<(), TransferError> {
        let to_write = std::mem::take(&mut self.checked);
        if blocks.is_empty() && to_write.is_empty() {
            return Ok(());
        }
        let mut sink = self.sink.take().ok_or(TransferError::ShuttingDown)?;
        let mut checker = sink.checker;
        let mut store = sink.store;
        let safe = checker.offset();
        let writing = async {
            if to_write.is_empty() {
                return Ok(store);
            }
            let write = move || {
                store.write(&to_write).inspect_err(|_| store.set_keep(false)).map(|()| store)
            };
            self.executor.blocking(write).await
        };
        let checking = async {
            let len: usize = blocks.iter().map(|block| block.len).sum();
            // A block can refer to the older version, which is a file.
            let is_brief = blocks.is_empty() || (len <= BRIEF_LEN && checker.older.is_none());
            let stop = matches!(self.damage, DamagePolicy::Stop(_));
            let check = move || {
                let result = checker.check(blocks, stop);
                (checker, result)
            };
            blocking_unless(is_brief, &self.executor, check).await
        };
        let (store, (checker, checked)) = tokio::join!(writing, checking);
        sink.store = store?;
        sink.checker = checker;
        self.sink = Some(sink);
        let (checked, wrong) = checked?;
        self.relay_offer.iter().for_each(|relay_offer| relay_offer.keep(&checked));
        self.checked = checked;
        self.advance(safe);
        match (&self.damage, wrong) {
            (_, None) => Ok(()),
            (DamagePolicy::Ask(_), Some(span)) => self.ask(span),
            (DamagePolicy::Stop(_), wrong) => {
                self.mismatch = wrong;
                Ok(())
            }
        }
    }

    /// Records that all content before `stored` is verified and written.
    fn advance(&mut self, stored: u64) {
        if stored > self.stored {
            self.stored = stored;
            self.verified.send_replace(stored);
            self.relay_offer.iter().for_each(|relay_offer| relay_offer.advance(stored));
            self.activity.work();
        }
    }

    /// Processes the repairs in the queue and drops the blocks. The sender sends each repair only
    /// once.
    async fn take_repairs(
        &mut self,
        arrivals: &mut mpsc::Receiver<ReceivedItem>,
    ) -> Result<(), TransferError> {
        arrivals.close();
        while let Some(arrival) = arrivals.recv().await {
            if let ReceivedItem::Repair { offset, parts } = arrival {
                self.repair(offset, parts).await?;
            }
        }
        Ok(())
    }

    /// Processes a repair. All verified blocks have been written before.
    async fn repair(&mut self, offset: u64, parts: Vec<Bytes>) -> Result<(), TransferError> {
        let earlier = self.damaged_earlier.get(&offset).copied();
        let repair = move |sink: &mut OpenDestination| match earlier {
            Some((span, attempts)) => repair_earlier(sink, span, attempts, &parts),
            None => sink.checker.repair(&mut sink.store, offset, parts),
        };
        let mut again = self.with_sink(repair).await?;
        let mut stored = self.sink()?.checker.offset();
        while self.sink()?.checker.has_waiting() {
            self.advance(stored);
            again = self
                .with_sink(|sink| sink.checker.check_waiting(&sink.store, WAITING_STEP))
                .await?;
            stored = self.sink()?.checker.offset();
        }
        match (earlier, again) {
            (Some((span, attempts)), Some(_)) => {
                self.damaged_earlier.insert(offset, (span, attempts + 1));
            }
            (Some(_), None) => {
                self.damaged_earlier.remove(&offset);
            }
            (None, _) => self.advance(stored),
        }
        self.activity.work();
        again.map_or(Ok(()), |span| self.ask(span))
    }

    /// Requests the damaged blocks of an earlier transfer.
    fn ask_for_earlier(&mut self, damaged: Vec<RepairSpan>) -> Result<(), TransferError> {
        if self.asked + damaged.len() > MAX_REPAIRS {
            // Senders of every version retry after this code.
            let message = "the partial file of an earlier transfer was damaged, and has been \
                removed; send it again";
            return Err(TransferError::unacceptable(FailureCode::Busy, message));
        }

        for span in damaged {
            self.damaged_earlier.insert(span.offset, (span, 1));
            self.ask(span)?;
        }
        Ok(())
    }

    fn ask(&mut self, span: RepairSpan) -> Result<(), TransferError> {
        self.asked += 1;
        let (DamagePolicy::Ask(again) | DamagePolicy::Stop(again)) = &self.damage;
        if self.asked > MAX_REPAIRS || again.try_send(span).is_err() {
            let message = format!("more than {MAX_REPAIRS} blocks were damaged in transit");
            return Err(TransferError::DigestMismatch(message));
        }
        tracing::warn!(offset = span.offset, "requesting a damaged block again");
        Ok(())
    }

    /// Starts a sync in the background if one is due. At most one sync runs at a time.
    ///
    /// After a failed sync, the transfer fails too: a later sync would not report the lost content
    /// again.
    async fn sync_early(&mut self) -> Result<(), TransferError> {
        let unsynced = self.stored - self.synced;
        let written = self.sink.as_ref().map_or(0, |sink| sink.store.written);
        let is_due =
            written.saturating_sub(self.written) >= EARLY_SYNC || unsynced >= EARLY_SYNC_WITH_HOLES;
        if unsynced < EARLY_SYNC || !is_due {
            return Ok(());
        }
        self.finish_sync().await?;
        let Some(sink) = self.sink.as_mut().filter(|sink| sink.is_synced_early()) else {
            return Ok(());
        };
        let mut journal = sink.journal.take();
        let entries = journal
            .as_ref()
            .map(|journal| sink.new_journal_entries(journal, self.stored))
            .unwrap_or_default();
        let Some(temporary) = sink.store.file() else { return Ok(()) };
        self.synced = self.stored;
        self.written = written;
        let file = FileHandle::clone(temporary.file());
        let path = temporary.path().to_owned();
        let lock = Arc::clone(temporary.lock());
        let fate = temporary.fate();
        let executor = self.executor.clone();
        let sync = move || {
            // Another transfer can resume only after this sync has ended.
            let _locked = lock;
            let failed = |e| TransferError::store("syncing", path, e);
            let synced = file.sync_data().and_then(|()| match &mut journal {
                Some(journal) => {
                    if journal.is_worth_keeping(entries.len()) {
                        // After this record, the partial file is worth keeping even if
                        // the receiver is dropped.
                        fate.keep();
                    }
                    journal.append(&entries)
                }
                None => Ok(()),
            });
            synced.map(|()| journal).map_err(failed)
        };
        self.syncing = Some(AbortOnDropHandle::new(
            self.executor.spawn(async move { executor.blocking(sync).await }),
        ));
        Ok(())
    }

    async fn finish_sync(&mut self) -> Result<(), TransferError> {
        let Some(syncing) = self.syncing.take() else { return Ok(()) };
        self.sink()?.journal = syncing.await.map_err(|_| TransferError::ShuttingDown).flatten()?;
        Ok(())
    }
}

fn damaged(span: RepairSpan) -> TransferError {
    let end = span.offset + u64::from(span.len);
    TransferError::DigestMismatch(format!("bytes {} to {end} were damaged in transit", span.offset))
}

/// Waits for the result of a task. Never returns if there is no task.
async fn finished<T>(
    task: &mut Option<AbortOnDropHandle<Result<T, TransferError>>>,
) -> Result<T, TransferError> {
    match task {
        Some(task) => task.await.map_err(|_| TransferError::ShuttingDown).flatten(),
        None => std::future::pending().await,
    }
}
