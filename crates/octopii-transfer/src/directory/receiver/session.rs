//! Receiver of one directory.
//!
//! One future reads messages and another one writes answers. A third one checks pages, writes files
//! and makes them durable, on blocking threads. Files become durable while the receiver writes the
//! next ones.

mod removing;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_sha256::internal::Sha256;
use octopii_transport::{RecvStream, SendStream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::apply::commit::Commit;
use super::apply::page::{PageResult, Replaced, Settled};
use super::disk::ReceiverDisk;
use super::incoming_files::{Arrival, Registered};
use crate::directory::messages::{Message, enqueue, read_messages, send_last, write_messages};
use crate::directory::protocol::{
    self, ATTRIBUTE_WINDOW, Open, RECORDS, Ready, Tag, Verdict, WINDOW,
};
use crate::directory::receiver::policy::ReceivedTree;
use crate::directory::report::PreviousAttempts;
use crate::plan::exclude::Exclude;
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::policy::notify;
use crate::receiver::state::ReceiverState;
use crate::tracker::{Subject, Tracked, count_refusal};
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
pub(super) struct Accepted {
    pub(super) work: ReceiverDisk,
    pub(super) arrivals: mpsc::UnboundedReceiver<Arrival>,
    /// `None` in a dry run, which requests no large files.
    pub(super) session: Option<Registered>,
    /// The slot of the service, and the turn of a transfer into a shared root.
    pub(super) slot: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
}

/// Receives the directory. Reports the result to the policy, then to the sender.
pub(super) async fn receive(
    shared: &Arc<ReceiverState>,
    accepted: Accepted,
    send: SendStream,
    mut recv: RecvStream,
) {
    let Accepted { work, arrivals, session, slot } = accepted;
    let (out, queued) = mpsc::channel(QUEUE);
    let pulse = Arc::clone(&work.checker.pulse);
    let idle = work.terms().idle_timeout.unwrap_or(shared.options.idle_timeout);
    let writing = AbortOnDropHandle::new(shared.executor.spawn(write_messages(
        send,
        queued,
        Arc::clone(&pulse),
    )));
    let (messages, incoming) = mpsc::channel(QUEUE);
    let name = work.root.path.as_os_str().as_bytes().to_vec();
    let ready = protocol::ready(&Ready {
        decompresses: work.decompressor.is_some(),
        has_directories_last: work.has_directories_last(),
        name,
    });
    let request = Arc::clone(work.open_message());
    let dry_run = work.offer.dry_run;
    let peer = work.offer.remote_addr;
    let purpose = &work.offer.purpose;
    let name = Some(&*work.offer.name);
    let tracked = shared
        .tracker
        .begin_directory(&Subject { is_incoming: true, peer, purpose, name }, work.offer.id);
    if dry_run {
        tracked.discard();
    }
    let work = Arc::new(Mutex::new(work));
    let mut receiving = TreeReceiver {
        shared,
        work: Arc::clone(&work),
        out: &out,
        pulse: Arc::clone(&pulse),
        request,
        started: Instant::now(),
        manifest: Sha256::new(),
        open: BTreeSet::new(),
        unclosed: BTreeSet::new(),
        in_the_way: BTreeMap::new(),
        committing: None,
        ended: None,
        exclude: Exclude::default(),
        over_limit: None,
        can_ask: false,
        reports_corrections: false,
        tracked: &tracked,
    };
    let ending = pulse.end_on_drop();
    let outcome = tokio::select! {
        biased;
        outcome = receiving.run(ready, incoming, arrivals) => outcome,
        error = read_messages(&mut recv, messages, &pulse) => Err(error),
        // While messages wait for a busy disk, only the writer notices the end of the stream.
        () = out.closed() => Err(TransferError::Cancelled),
        error = pulse.stalled(idle) => Err(error),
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
    drop((session, receiving, work, slot));
    send_last(out, last, writing, idle).await;
}

/// State of the receiver between the messages and the disk.
struct TreeReceiver<'a> {
    shared: &'a Arc<ReceiverState>,
    work: Arc<Mutex<ReceiverDisk>>,
    out: &'a mpsc::Sender<Bytes>,
    pulse: Arc<TransferActivity>,
    /// The options of the sender.
    request: Arc<Open>,
    started: Instant,
    manifest: Sha256,
    /// Wanted files and links without an outcome.
    open: BTreeSet<u64>,
    /// Numbers of hard links and ends of directories without an outcome.
    unclosed: BTreeSet<u64>,
    /// Directories that stay until the entry with this number has arrived.
    in_the_way: BTreeMap<u64, Replaced>,
    committing: Option<AbortOnDropHandle<Result<Vec<Settled>, TransferError>>>,
    /// Digest of the manifest, after its end has arrived.
    ended: Option<Digest>,
    /// Patterns for files that are not removed.
    exclude: Exclude,
    /// Set once there are too many entries to remove. The transfer then ends with this error.
    over_limit: Option<TransferError>,
    /// Whether the sender looks unlisted names up again. Earlier versions do not.
    can_ask: bool,
    /// Whether the sender wants to know the entries of which only the metadata changes.
    reports_corrections: bool,
    tracked: &'a Tracked,
}

impl TreeReceiver<'_> {
    /// Processes messages until all entries have an outcome. Returns the digest of the manifest.
    async fn run(
        &mut self,
        ready: Bytes,
        mut incoming: mpsc::Receiver<Message>,
        mut arrivals: mpsc::UnboundedReceiver<Arrival>,
    ) -> Result<Digest, TransferError> {
        enqueue(self.out, ready).await?;
        loop {
            self.pulse.check_running()?;
            if let Some(manifest) = self.settled() {
                self.work.lock().check_all_have_fitted()?;
                let pulse = Arc::clone(&self.pulse);
                let finish =
                    move |work: &mut ReceiverDisk| work.rules().finish(&|| pulse.has_ended());
                self.with_disk(finish)
                    .await
                    .map_err(|e| TransferError::store("renaming a file in", ".", e))?;
                self.pulse.check_running()?;
                // Still inside this future, so that the transfer fails if the sender stops reading.
                self.remove_unlisted(&mut incoming).await?;
                self.tell_warnings().await?;
                return Ok(manifest);
            }
            let lacks_space = !self.work.lock().postponed.is_empty();
            let (full, has_work, is_due) = {
                let work = self.work.lock();
                let has_part = |n: usize| {
                    work.staged.len() >= COMMIT_FILES / n
                        || work.staged_bytes >= COMMIT_BYTES / n as u64
                };
                let full = lacks_space || has_part(1);
                let earliest = self.open.first().copied().unwrap_or(u64::MAX);
                let closable = work.closing.front().is_some_and(|first| first.entry() < earliest);
                (
                    full,
                    closable || !work.staged.is_empty(),
                    (has_part(EARLY_COMMIT) && !work.has_copies)
                        || (self.ended.is_some() && work.awaited_files().is_empty()),
                )
            };
            if self.committing.is_none() && has_work && (full || is_due) {
                self.start_commit().await?;
            }
            let idle = has_work && self.committing.is_none();
            tokio::select! {
                biased;
                settled = finished(&mut self.committing), if self.committing.is_some() => {
                    self.committing = None;
                    self.report_outcomes(settled?).await?;
                }
                Some(arrival) = arrivals.recv() => {
                    let failed = self.with_disk(move |work| work.arrived(arrival)).await;
                    self.report_outcomes(Vec::from_iter(failed)).await?;
                }
                message = incoming.recv(), if !full => match message {
                    Some(message) => self.handle_message(message).await?,
                    // The reader has failed. Its future returns the error.
                    None => std::future::pending().await,
                },
                () = sleep(SPACE_PERIOD), if lacks_space && self.committing.is_none() => {
                    let pack = std::mem::take(&mut self.work.lock().postponed);
                    let settled = self.with_disk(move |work| work.stage(pack)).await?;
                    self.report_outcomes(settled).await?;
                }
                () = sleep(COMMIT_IDLE), if idle => self.start_commit().await?,
            }
        }
    }

    /// Returns the digest of the manifest, if all its entries have an outcome.
    fn settled(&self) -> Option<Digest> {
        if self.open.is_empty() && self.unclosed.is_empty() { self.ended } else { None }
    }

    async fn handle_message(
        &mut self,
        Message { tag, body }: Message,
    ) -> Result<(), TransferError> {
        match tag {
            Tag::Exclude if self.work.lock().listed_entries() == 0 => {
                let Some(greeting) = protocol::decode_greeting(&body) else {
                    self.exclude = protocol::decode_exclude(&body)?;
                    self.work.lock().checker.protected = self.exclude.clone();
                    return Ok(());
                };
                self.can_ask = true;
                self.reports_corrections = greeting.reports_corrections;
                self.work.lock().search =
                    (greeting.sends_digests && !self.request.dry_run).then(<_>::default);
                let vfs = Arc::clone(&self.shared.vfs);
                let accepts_omitted_digests = greeting.can_omit_digests;
                let mark = self.with_disk(move |work| work.check_overlap(&*vfs, &greeting)).await?;
                let welcome = protocol::Welcome { destination: mark, accepts_omitted_digests };
                enqueue(self.out, protocol::welcome(welcome)).await
            }
            _ if tag == protocol::page_tag(self.request.format()) && self.ended.is_none() => {
                self.page(&body).await
            }
            Tag::Pack | Tag::Compressed => {
                let stage = move |work: &mut ReceiverDisk| {
                    work.decode_pack(tag, &body).map(|pack| work.stage(pack))
                };
                let settled = self.with_disk(stage).await??;
                self.report_outcomes(settled).await
            }
            Tag::Digests => {
                let digests = protocol::decode_digests(&body)?;
                for (entry, _) in self.with_disk(move |work| work.stage_copies(digests)).await {
                    enqueue(self.out, protocol::verdicts(entry, &[Verdict::Wanted])).await?;
                }
                Ok(())
            }
            Tag::Unpack => {
                let unpack = protocol::decode_unpack(&body)?;
                let settled = self.with_disk(move |work| work.unpack(unpack)).await?;
                self.report_outcomes(settled).await
            }
            Tag::Grown | Tag::Saved => {
                let version = protocol::decode_new_version(tag, &body)?;
                let entry = version.entry;
                let settled = match self.with_disk(move |work| work.change_version(version)).await?
                {
                    Some(Ok(pack)) => {
                        enqueue(self.out, protocol::verdicts(entry, &[Verdict::Wanted])).await?;
                        self.with_disk(move |work| work.stage(pack)).await?
                    }
                    Some(Err(refused)) => vec![refused],
                    None => Vec::new(),
                };
                self.report_outcomes(settled).await
            }
            Tag::End if self.ended.is_none() => {
                let (entries, manifest, is_complete) = protocol::decode_end(&body)?;
                let mut work = self.work.lock();
                if !work.is_manifest_complete() || entries != work.listed_entries() {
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
                    drop(work.take_extras());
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
            let checker = &self.work.lock().checker;
            (checker.manifest.count(), checker.archive.cost())
        };
        let oldest = self
            .open
            .first()
            .into_iter()
            .chain(self.unclosed.first())
            .min()
            .copied()
            .unwrap_or(next);
        if next + entries.len() as u64 - oldest > WINDOW || cost > 2 * ATTRIBUTE_WINDOW {
            return Err(TransferError::Protocol("too many entries are in progress"));
        }
        let (checked, settled) = self.with_disk(move |work| work.check(entries)).await?;
        let PageResult { first, verdicts, deferred, in_the_way, corrected, .. } = checked;
        if self.reports_corrections {
            for (entry, _) in &corrected {
                enqueue(self.out, protocol::corrected(*entry)).await?;
            }
        }
        // In a dry run, no result follows a verdict.
        let is_open = |verdict: &Verdict| {
            matches!(verdict, Verdict::Wanted | Verdict::Similar | Verdict::Linked)
                && !self.request.dry_run
        };
        let wanted = verdicts.iter().enumerate().filter(|(_, verdict)| is_open(verdict));
        self.open.extend(wanted.map(|(at, _)| first + at as u64));
        for work in &deferred {
            self.open.remove(&work.entry());
            self.unclosed.insert(work.entry());
        }
        self.work.lock().closing.extend(deferred);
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
        let own: BTreeSet<u64> = self.work.lock().staged.iter().map(|file| file.entry).collect();
        let earliest =
            self.open.iter().find(|entry| !own.contains(entry)).copied().unwrap_or(u64::MAX);
        self.make_room(&own, earliest).await?;
        let mut work = self.work.lock();
        let staged = std::mem::take(&mut work.staged);
        work.staged_bytes = 0;
        let mut closing = Vec::new();
        while let Some(first) = work.closing.pop_front_if(|first| first.entry() < earliest) {
            closing.push(first);
        }
        let commit = Commit::new(&work.root, Arc::clone(&self.pulse));
        // A slow disk can continue after the transfer has failed. The lock protects the files that
        // it then renames.
        let locked = work.root.lock();
        let committing = move || {
            let _locked = locked;
            commit.run(staged, closing)
        };
        let executor = self.shared.executor.clone();
        let working = self.pulse.working();
        self.committing = Some(AbortOnDropHandle::new(self.shared.executor.spawn(async move {
            let _working = working;
            executor.blocking(committing).await
        })));
        Ok(())
    }

    /// Reports outcomes to the policy and the sender.
    async fn report_outcomes(&mut self, settled: Vec<Settled>) -> Result<(), TransferError> {
        if settled.is_empty() {
            return Ok(());
        }
        let settled = self.with_disk(move |work| work.settle(settled)).await;
        self.tracked.advance(self.work.lock().ledger.tally.stored_bytes, 0);
        for entry in &settled {
            self.open.remove(&entry.entry);
            self.unclosed.remove(&entry.entry);
            self.in_the_way.remove(&entry.entry);
        }
        let results: Vec<_> = settled.iter().map(Settled::to_wire).collect();
        self.tell(results.chunks(RECORDS).map(protocol::results).collect()).await
    }

    /// Adds the warnings to the report of the policy, and sends them to the sender.
    async fn tell_warnings(&self) -> Result<(), TransferError> {
        let messages: Vec<_> = {
            let mut work = self.work.lock();
            work.ledger.warnings = work.root.warnings.take(&work.root.path);
            // Only a sender that states its origin can read warnings.
            if self.request.origin.is_some() {
                work.ledger.warnings.iter().map(protocol::warning).collect()
            } else {
                Vec::new()
            }
        };
        self.tell(messages).await
    }

    async fn tell(&self, messages: Vec<Bytes>) -> Result<(), TransferError> {
        // Only a sender that answers questions knows advice.
        let advice =
            if self.can_ask { self.work.lock().root.warnings.take_advice() } else { Vec::new() };
        for message in advice.iter().map(|text| protocol::advice(text)).chain(messages) {
            enqueue(self.out, message).await?;
        }
        Ok(())
    }

    /// Completes the transfer: records it, informs the policy, and returns the last message.
    async fn complete(&self, manifest: Digest) -> Result<Bytes, TransferError> {
        let duration = self.started.elapsed();
        self.with_disk(move |work| {
            let ReceiverDisk { root, offer, policy, ledger, has_gaps, .. } = work;
            let tally = ledger.tally;
            let Some(policy) = policy else { return Ok(protocol::done(&tally, manifest)) };
            if !offer.dry_run {
                root.complete(*has_gaps)
                    .map_err(|e| TransferError::store("remembering", &root.base_path, e))?;
            }
            let name = root.path.clone();
            let earlier = PreviousAttempts::default();
            let report = std::mem::take(ledger).report(offer.id, name, manifest, duration, earlier);
            let path = root.base_path.join(&root.path);
            notify(|| policy.received(ReceivedTree { offer: offer.clone(), path, report }));
            Ok(protocol::done(&tally, manifest))
        })
        .await
    }

    /// Ends a failed transfer: removes its hidden files, and informs the policy.
    async fn abandon(&mut self, error: TransferError) {
        // Wait for files that are being renamed, before another transfer can open the directory.
        let committed =
            timeout(self.shared.options.idle_timeout, finished(&mut self.committing)).await;
        let failed = Arc::clone(&self.work);
        let is_settled = self.settled().is_some();
        let ending = self.shared.executor.blocking(move || {
            let mut work = failed.lock();
            tracing::debug!(id = %work.offer.id, "receiving a directory failed: {error}");
            // The next transfer finds these entries unchanged, so only this one can report them.
            if let Ok(Ok(settled)) = committed {
                work.settle(settled);
            }
            let Some(policy) = work.policy.clone() else { return };
            if !work.offer.dry_run {
                work.abandon(is_settled);
            }
            notify(|| policy.failed(&work.offer, &error));
        });
        ending.await;
    }

    async fn with_disk<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut ReceiverDisk) -> T + Send + 'static,
    ) -> T {
        let work = Arc::clone(&self.work);
        let _working = self.pulse.working();
        self.shared.executor.blocking(move || f(&mut work.lock())).await
    }
}

/// Waits until the sender starts the transfer again.
async fn superseded(session: Option<&Registered>) {
    match session {
        Some(session) => session.superseded().await,
        None => std::future::pending().await,
    }
}

async fn finished(
    committing: &mut Option<AbortOnDropHandle<Result<Vec<Settled>, TransferError>>>,
) -> Result<Vec<Settled>, TransferError> {
    match committing {
        Some(task) => task.await.unwrap_or(Err(TransferError::ShuttingDown)),
        None => Ok(Vec::new()),
    }
}
