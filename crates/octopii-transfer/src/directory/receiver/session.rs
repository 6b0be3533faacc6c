//! Receiver of one directory.
//!
//! One future reads messages and another one writes answers. A third one checks pages, writes files
//! and makes them durable, on blocking threads. Files become durable while the receiver writes the
//! next ones.

mod removing;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use octopii_sha256::internal::Sha256;
use octopii_transport::{RecvStream, SendStream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::apply::commit::CommitBatch;
use super::apply::page::{PageResult, ReplacedDir, SettledEntry};
use super::disk::ReceiverDisk;
use super::incoming_files::{TreeSessionGuard, VerifiedLargeFile};
use crate::directory::messages::{TreeMessage, enqueue, read_messages, send_last, write_messages};
use crate::directory::protocol::{
    self, ATTRIBUTE_WINDOW, EntryVerdict, OpenMessage, RECORDS, ReadyMessage, Tag, WINDOW,
};
use crate::directory::receiver::policy::ReceivedTree;
use crate::directory::report::PreviousAttempts;
use crate::older_peer::OLDER_SENDER;
use crate::plan::exclude::Exclude;
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::policy::notify;
use crate::receiver::state::{ReceiverState, TransferSlot};
use crate::tracker::{TrackedTransfer, TransferDescription, count_refusal};
use crate::{Digest, TransferError};

/// Maximum number and total size of files that become durable together.
const COMMIT_FILES: usize = 4096;
const COMMIT_BYTES: u64 = 64 << 20;

/// A commit begins with one part in this number of those limits. The next files then have room
/// until it ends.
const EARLY_COMMIT: usize = 2;

/// If nothing arrives for this time, the receiver makes the written files durable.
const COMMIT_IDLE: Duration = Duration::from_millis(100);

/// Pause before the next attempt to write small files that wait for disk space.
const SPACE_PERIOD: Duration = Duration::from_millis(10);

/// Capacity of the queues between the network and the disk.
const QUEUE: usize = 2;

/// An accepted directory.
pub(super) struct AcceptedTree {
    /// The state of the directory's class. Its blocking work keeps the slot.
    pub(super) shared: Arc<ReceiverState>,
    pub(super) disk: ReceiverDisk,
    pub(super) arrivals: mpsc::UnboundedReceiver<VerifiedLargeFile>,
    /// `None` in a dry run, which requests no large files.
    pub(super) session: Option<TreeSessionGuard>,
    /// The slot of the service, and the turn of a transfer into a shared root.
    pub(super) slot: (TransferSlot, Option<OwnedSemaphorePermit>),
}

/// Receives the directory. Reports the result to the policy, then to the sender.
pub(super) async fn receive(accepted: AcceptedTree, send: SendStream, mut recv: RecvStream) {
    let AcceptedTree { ref shared, disk, arrivals, session, slot } = accepted;
    let (out, queued) = mpsc::channel(QUEUE);
    let activity = Arc::clone(&disk.checker.activity);
    let idle = disk.terms().idle_timeout.unwrap_or(shared.options.idle_timeout);
    let writing = AbortOnDropHandle::new(shared.executor.spawn(write_messages(
        send,
        queued,
        Arc::clone(&activity),
    )));
    let (messages, incoming) = mpsc::channel(QUEUE);
    let name = disk.root.path.as_os_str().as_bytes().to_vec();
    let ready = protocol::ready(&ReadyMessage {
        decompresses: disk.decompressor.is_some(),
        has_directories_last: disk.has_directories_last(),
        name,
    });
    let request = Arc::clone(disk.open_message());
    let dry_run = disk.offer.dry_run;
    let peer = disk.offer.remote_addr;
    let purpose = &disk.offer.purpose;
    let name = Some(&*disk.offer.name);
    let tracked = shared.tracker.begin_directory(
        &TransferDescription { is_incoming: true, peer, purpose, name },
        disk.offer.id,
    );
    if dry_run {
        tracked.discard();
    }
    let disk = Arc::new(Mutex::new(disk));
    let mut receiving = TreeReceiver {
        shared,
        disk: Arc::clone(&disk),
        out: &out,
        activity: Arc::clone(&activity),
        request,
        started: Instant::now(),
        manifest: Sha256::new(),
        unsettled_files: BTreeSet::new(),
        unsettled_closings: BTreeSet::new(),
        in_the_way: BTreeMap::new(),
        committing: None,
        ended: None,
        exclude: Exclude::default(),
        over_limit: None,
        reports_corrections: false,
        tracked: &tracked,
    };
    let ending = activity.end_on_drop();
    let outcome = tokio::select! {
        biased;
        outcome = receiving.run(ready, incoming, arrivals) => outcome,
        error = read_messages(&mut recv, messages, &activity) => Err(error),
        // While messages wait for a busy disk, only the writer notices the end of the stream.
        () = out.closed() => Err(TransferError::Cancelled),
        error = activity.stalled(idle) => Err(error),
        () = superseded(session.as_ref()) => Err(TransferError::Superseded),
    };
    // Stops blocking work, which holds the lock of the directory.
    drop(ending);
    // Runs to its end even if the sender disconnects, so that the policy gets exactly one result.
    let outcome = match outcome {
        Ok(manifest) => receiving.complete(manifest).await,
        Err(error) => Err(error),
    };
    tracked.end(outcome.is_ok());
    let last = match outcome {
        Ok(done) => done,
        Err(error) => {
            let refusal = error.to_peer();
            count_refusal(shared.endpoint.monitor(), &refusal);
            recv.stop(u32::from(refusal.code.to_u16()));
            receiving.abandon(error).await;
            protocol::fail(&refusal)
        }
    };
    // Release everything before the last message, so that the sender can start its next transfer at
    // once.
    drop((session, receiving, disk, slot));
    send_last(out, last, writing, idle).await;
}

/// State of the receiver between the messages and the disk.
struct TreeReceiver<'a> {
    shared: &'a Arc<ReceiverState>,
    disk: Arc<Mutex<ReceiverDisk>>,
    out: &'a mpsc::Sender<Bytes>,
    activity: Arc<TransferActivity>,
    /// The options of the sender.
    request: Arc<OpenMessage>,
    started: Instant,
    manifest: Sha256,
    /// Wanted files and links without an outcome.
    unsettled_files: BTreeSet<u64>,
    /// Numbers of hard links and ends of directories without an outcome.
    unsettled_closings: BTreeSet<u64>,
    /// Directories that stay until the entry with this number has arrived.
    in_the_way: BTreeMap<u64, ReplacedDir>,
    committing: Option<AbortOnDropHandle<Result<Vec<SettledEntry>, TransferError>>>,
    /// Digest of the manifest, after its end has arrived.
    ended: Option<Digest>,
    /// Patterns for files that are not removed.
    exclude: Exclude,
    /// Set once there are too many entries to remove. The transfer then ends with this error.
    over_limit: Option<TransferError>,
    /// Whether the sender wants to know the entries of which only the metadata changes.
    reports_corrections: bool,
    tracked: &'a TrackedTransfer,
}

/// Whether to commit the staged files.
struct CommitReadiness {
    has_work: bool,
    /// No further message is read before a commit.
    is_full: bool,
    /// Waiting for more files would gain little.
    is_due: bool,
}

impl TreeReceiver<'_> {
    /// Processes messages until all entries have an outcome. Returns the digest of the manifest.
    async fn run(
        &mut self,
        ready: Bytes,
        mut incoming: mpsc::Receiver<TreeMessage>,
        mut arrivals: mpsc::UnboundedReceiver<VerifiedLargeFile>,
    ) -> Result<Digest, TransferError> {
        enqueue(self.out, ready).await?;
        self.answer_greeting(&mut incoming).await?;
        loop {
            self.activity.check_running()?;
            if let Some(manifest) = self.settled() {
                self.disk.lock().check_all_have_fitted()?;
                let activity = Arc::clone(&self.activity);
                let finish =
                    move |disk: &mut ReceiverDisk| disk.rules().finish(&|| activity.has_ended());
                self.with_disk(finish)
                    .await
                    .map_err(|e| TransferError::store("renaming a file in", ".", e))?;
                self.activity.check_running()?;
                // Still inside this future, so that the transfer fails if the sender stops reading.
                self.remove_unlisted(&mut incoming).await?;
                self.tell_warnings().await?;
                return Ok(manifest);
            }
            let lacks_space = !self.disk.lock().postponed.is_empty();
            let CommitReadiness { has_work, is_full, is_due } = self.commit_readiness(lacks_space);
            if self.committing.is_none() && has_work && (is_full || is_due) {
                self.start_commit().await?;
            }
            let awaits_commit = has_work && self.committing.is_none();
            tokio::select! {
                biased;
                settled = finished(&mut self.committing), if self.committing.is_some() => {
                    self.committing = None;
                    self.report_outcomes(settled?).await?;
                }
                Some(arrival) = arrivals.recv() => {
                    let failed = self.with_disk(move |disk| disk.arrived(arrival)).await;
                    self.report_outcomes(Vec::from_iter(failed)).await?;
                }
                message = incoming.recv(), if !is_full => match message {
                    Some(message) => self.handle_message(message).await?,
                    // The reader has failed. Its future returns the error.
                    None => std::future::pending().await,
                },
                () = sleep(SPACE_PERIOD), if lacks_space && self.committing.is_none() => {
                    let pack = std::mem::take(&mut self.disk.lock().postponed);
                    let settled = self.with_disk(move |disk| disk.stage(pack)).await?;
                    self.report_outcomes(settled).await?;
                }
                () = sleep(COMMIT_IDLE), if awaits_commit => self.start_commit().await?,
            }
        }
    }

    /// Reads the greeting, and sends the welcome. Nothing may precede the greeting, because only
    /// its marks keep the transfer from removing or overwriting its own source.
    async fn answer_greeting(
        &mut self,
        incoming: &mut mpsc::Receiver<TreeMessage>,
    ) -> Result<(), TransferError> {
        let greeting = match incoming.recv().await {
            Some(TreeMessage { tag: Tag::Exclude, body }) => protocol::decode_greeting(&body),
            Some(_) => None,
            // The reader has failed. Its future returns the error.
            None => std::future::pending().await,
        };
        let Some(greeting) = greeting else { return Err(TransferError::Protocol(&OLDER_SENDER)) };

        self.reports_corrections = greeting.reports_corrections;
        self.disk.lock().search =
            (greeting.sends_digests && !self.request.dry_run).then(<_>::default);
        let vfs = Arc::clone(&self.shared.vfs);
        let can_describe_source = greeting.can_describe_source;
        let destination = self.with_disk(move |disk| disk.check_overlap(&*vfs, &greeting)).await?;

        let welcome = {
            let root = &self.disk.lock().root;
            let wants_description = can_describe_source && root.precedence.is_some();
            let history = root.history.as_ref().filter(|_| wants_description);
            let copied = history.and_then(|history| history.copied());
            protocol::WelcomeMessage { destination, wants_description, copied }
        };
        enqueue(self.out, protocol::welcome(welcome)).await
    }

    fn commit_readiness(&self, lacks_space: bool) -> CommitReadiness {
        let disk = self.disk.lock();
        let has_staged = |files, bytes| disk.staged.len() >= files || disk.staged_bytes >= bytes;
        let earliest = self.unsettled_files.first().copied().unwrap_or(u64::MAX);
        let can_close = disk.closing.front().is_some_and(|first| first.entry() < earliest);
        let is_worth_it =
            has_staged(COMMIT_FILES / EARLY_COMMIT, COMMIT_BYTES / EARLY_COMMIT as u64);
        let has_all_files = self.ended.is_some() && disk.awaited_files().is_empty();
        CommitReadiness {
            has_work: can_close || !disk.staged.is_empty(),
            is_full: lacks_space || has_staged(COMMIT_FILES, COMMIT_BYTES),
            is_due: (is_worth_it && !disk.has_copies) || has_all_files,
        }
    }

    /// Returns the digest of the manifest, if all its entries have an outcome.
    fn settled(&self) -> Option<Digest> {
        if self.unsettled_files.is_empty() && self.unsettled_closings.is_empty() {
            self.ended
        } else {
            None
        }
    }

    async fn handle_message(
        &mut self,
        TreeMessage { tag, body }: TreeMessage,
    ) -> Result<(), TransferError> {
        match tag {
            Tag::Exclude if self.disk.lock().listed_entries() == 0 => {
                self.exclude = protocol::decode_exclude(&body)?;
                self.disk.lock().checker.protected = self.exclude.clone();
                Ok(())
            }
            Tag::Source if self.disk.lock().listed_entries() == 0 => {
                let source = protocol::decode_source(&body)?;
                self.with_disk(move |disk| disk.checker.begin_source(&mut disk.root, source)).await
            }
            Tag::Source if self.ended.is_none() => {
                let stamp = protocol::decode_source(&body)?.stamp;
                if let Some(history) = &mut self.disk.lock().root.history {
                    history.amend(stamp);
                }
                Ok(())
            }
            _ if tag == protocol::page_tag(self.request.format()) && self.ended.is_none() => {
                self.page(&body).await
            }
            Tag::Pack | Tag::Compressed => {
                let stage = move |disk: &mut ReceiverDisk| {
                    disk.decode_pack(tag, &body).map(|pack| disk.stage(pack))
                };
                let settled = self.with_disk(stage).await??;
                self.report_outcomes(settled).await
            }
            Tag::Digests => {
                let digests = protocol::decode_digests(&body)?;
                for (entry, _) in self.with_disk(move |disk| disk.stage_copies(digests)).await {
                    enqueue(self.out, protocol::verdicts(entry, &[EntryVerdict::Wanted])).await?;
                }
                Ok(())
            }
            Tag::Unpack => {
                let unpack = protocol::decode_unpack(&body)?;
                let settled = self.with_disk(move |disk| disk.unpack(unpack)).await?;
                self.report_outcomes(settled).await
            }
            Tag::Saved => {
                let version = protocol::decode_new_version(&body)?;
                let entry = version.entry;
                let settled = match self.with_disk(move |disk| disk.change_version(version)).await?
                {
                    Some(Ok(pack)) => {
                        enqueue(self.out, protocol::verdicts(entry, &[EntryVerdict::Wanted]))
                            .await?;
                        self.with_disk(move |disk| disk.stage(pack)).await?
                    }
                    Some(Err(refused)) => vec![refused],
                    None => Vec::new(),
                };
                self.report_outcomes(settled).await
            }
            Tag::End if self.ended.is_none() => {
                let (entries, manifest, is_complete) = protocol::decode_end(&body)?;
                let mut disk = self.disk.lock();
                if !disk.is_manifest_complete() || entries != disk.listed_entries() {
                    return Err(TransferError::Protocol("the file list ended early"));
                }
                let own = Digest(self.manifest.digest());
                if manifest != own {
                    let message = format!(
                        "the sender's SHA-256 of the file list is {manifest}, the receiver's {own}"
                    );
                    return Err(TransferError::DigestMismatch(message));
                }
                if !is_complete {
                    // The manifest is incomplete, so unlisted files can exist at the source.
                    drop(disk.take_extras());
                }
                self.ended = Some(manifest);
                Ok(())
            }
            _ => Err(TransferError::Protocol("unexpected message in a directory transfer")),
        }
    }

    async fn page(&mut self, body: &Bytes) -> Result<(), TransferError> {
        let entries = protocol::decode_page(body, self.request.format())?;
        // The digest covers the encoded entries, but not their division into pages.
        self.manifest.update(&body[2..]);
        let (next, cost) = {
            let checker = &self.disk.lock().checker;
            (checker.manifest.count(), checker.archive.cost())
        };
        let oldest = self
            .unsettled_files
            .first()
            .into_iter()
            .chain(self.unsettled_closings.first())
            .min()
            .copied()
            .unwrap_or(next);
        if next + entries.len() as u64 - oldest > WINDOW || cost > 2 * ATTRIBUTE_WINDOW {
            return Err(TransferError::Protocol("too many entries are in progress"));
        }
        let (checked, settled) = self.with_disk(move |disk| disk.check(entries)).await?;
        let PageResult { first, verdicts, deferred, in_the_way, corrected, .. } = checked;
        if self.reports_corrections {
            for (entry, _) in &corrected {
                enqueue(self.out, protocol::corrected(*entry)).await?;
            }
        }
        // In a dry run, no result follows a verdict.
        let is_open = |verdict: &EntryVerdict| {
            matches!(verdict, EntryVerdict::Wanted | EntryVerdict::Similar | EntryVerdict::Linked)
                && !self.request.dry_run
        };
        let wanted = verdicts.iter().enumerate().filter(|(_, verdict)| is_open(verdict));
        self.unsettled_files.extend(wanted.map(|(at, _)| first + at as u64));
        for step in &deferred {
            self.unsettled_files.remove(&step.entry());
            self.unsettled_closings.insert(step.entry());
        }
        self.disk.lock().closing.extend(deferred);
        enqueue(self.out, protocol::verdicts(first, &verdicts)).await?;
        match self.request.dry_run {
            true => {
                self.remove_replaced(in_the_way.into_iter().map(|(_, dir)| dir).collect()).await?;
            }
            false => self.in_the_way.extend(in_the_way),
        }
        self.report_outcomes(settled).await
    }

    /// Starts to make written files durable, as a separate task.
    async fn start_commit(&mut self) -> Result<(), TransferError> {
        // A directory gets its attributes after all files before its end have an outcome. This
        // commit renames its own files first, so they do not count here.
        let own: BTreeSet<u64> = self.disk.lock().staged.iter().map(|file| file.entry).collect();
        let earliest = self
            .unsettled_files
            .iter()
            .find(|entry| !own.contains(entry))
            .copied()
            .unwrap_or(u64::MAX);
        self.make_room(&own, earliest).await?;
        let mut disk = self.disk.lock();
        let staged = std::mem::take(&mut disk.staged);
        disk.staged_bytes = 0;
        let mut closing = Vec::new();
        while let Some(first) = disk.closing.pop_front_if(|first| first.entry() < earliest) {
            closing.push(first);
        }
        let commit = CommitBatch::new(&disk.root, Arc::clone(&self.activity));
        // A slow disk can continue after the transfer has failed. The lock protects the files that
        // it then renames.
        let locked = disk.root.lock();
        let committing = move || {
            let _locked = locked;
            commit.run(staged, closing)
        };
        let executor = self.shared.executor.clone();
        let working = self.activity.working();
        self.committing = Some(AbortOnDropHandle::new(self.shared.executor.spawn(async move {
            let _working = working;
            executor.blocking(committing).await
        })));
        Ok(())
    }

    /// Reports outcomes to the policy and the sender.
    async fn report_outcomes(&mut self, settled: Vec<SettledEntry>) -> Result<(), TransferError> {
        if settled.is_empty() {
            return Ok(());
        }
        let settled = self.with_disk(move |disk| disk.settle(settled)).await;
        self.tracked.advance(self.disk.lock().outcome_log.counts.stored_bytes, 0);
        for entry in &settled {
            self.unsettled_files.remove(&entry.entry);
            self.unsettled_closings.remove(&entry.entry);
            self.in_the_way.remove(&entry.entry);
        }
        let results: Vec<_> = settled.iter().map(SettledEntry::to_wire).collect();
        self.tell(results.chunks(RECORDS).map(protocol::results).collect()).await
    }

    /// Adds the warnings to the report of the policy, and sends them to the sender.
    async fn tell_warnings(&self) -> Result<(), TransferError> {
        let messages: Vec<_> = {
            let mut disk = self.disk.lock();
            disk.outcome_log.warnings = disk.root.warnings.take(&disk.root.path);
            disk.outcome_log.warnings.iter().map(protocol::warning).collect()
        };
        self.tell(messages).await
    }

    async fn tell(&self, messages: Vec<Bytes>) -> Result<(), TransferError> {
        let advice = self.disk.lock().root.warnings.take_advice();
        for message in advice.iter().map(|text| protocol::advice(text)).chain(messages) {
            enqueue(self.out, message).await?;
        }
        Ok(())
    }

    /// Completes the transfer: records it, informs the policy, and returns the last message.
    async fn complete(&self, manifest: Digest) -> Result<Bytes, TransferError> {
        let duration = self.started.elapsed();
        // A program that sends to a node has no retries by default, and would lose its report.
        let may_ask_for_retry = self.shared.has_one_user.load(Ordering::Relaxed);
        self.with_disk(move |disk| {
            let counts = disk.outcome_log.counts;
            let Some(policy) = disk.policy.clone() else {
                return Ok(protocol::done(&counts, manifest));
            };
            if !disk.offer.dry_run {
                let completed = disk.root.complete(disk.has_gaps);
                completed
                    .map_err(|e| TransferError::store("remembering", &disk.root.base_path, e))?;
                if may_ask_for_retry {
                    disk.check_no_room_was_made()?;
                }
            }

            let ReceiverDisk { root, offer, outcome_log, .. } = disk;
            let name = root.path.clone();
            let earlier = PreviousAttempts::default();
            let report =
                std::mem::take(outcome_log).report(offer.id, name, manifest, duration, earlier);
            let path = root.base_path.join(&root.path);
            notify(|| policy.received(ReceivedTree { offer: offer.clone(), path, report }));
            Ok(protocol::done(&counts, manifest))
        })
        .await
    }

    /// Ends a failed transfer: removes its hidden files, and informs the policy.
    async fn abandon(&mut self, error: TransferError) {
        // Wait for files that are being renamed, before another transfer can open the directory.
        let committed =
            timeout(self.shared.options.idle_timeout, finished(&mut self.committing)).await;
        let failed = Arc::clone(&self.disk);
        let is_settled = self.settled().is_some();
        let ending = self.shared.executor.blocking(move || {
            let mut disk = failed.lock();
            tracing::debug!(id = %disk.offer.id, "receiving a directory failed: {error}");
            // The next transfer finds these entries unchanged, so only this one can report them.
            if let Ok(Ok(settled)) = committed {
                disk.settle(settled);
            }
            let Some(policy) = disk.policy.clone() else { return };
            if !disk.offer.dry_run {
                disk.abandon(is_settled);
            }
            notify(|| policy.failed(&disk.offer, &error));
        });
        ending.await;
    }

    async fn with_disk<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut ReceiverDisk) -> T + Send + 'static,
    ) -> T {
        let disk = Arc::clone(&self.disk);
        let _working = self.activity.working();
        self.shared.executor.blocking(move || f(&mut disk.lock())).await
    }
}

/// Waits until the sender starts the transfer again.
async fn superseded(session: Option<&TreeSessionGuard>) {
    match session {
        Some(session) => session.superseded().await,
        None => std::future::pending().await,
    }
}

async fn finished(
    committing: &mut Option<AbortOnDropHandle<Result<Vec<SettledEntry>, TransferError>>>,
) -> Result<Vec<SettledEntry>, TransferError> {
    match committing {
        Some(task) => task.await.unwrap_or(Err(TransferError::ShuttingDown)),
        None => Ok(Vec::new()),
    }
}
