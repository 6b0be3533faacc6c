//! Sender of one attempt to transfer a directory.
//!
//! One task runs four futures. The walk sends the manifest page by page. The packer reads the
//! requested files. The writer writes both to the stream. The reader receives verdicts and results.
//! The sender keeps no state of entries that have an outcome, and `WINDOW` limits the others.

mod files;
mod large_window;
pub(super) mod pending;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use octopii_sha256::internal::Sha256;
use octopii_transport::{Connection, RecvStream, SendStream, StreamError, StreamKind};
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use self::files::FileSender;
use super::TreeSender;
use super::lookup::{look_up, spare_missing_disks};
use super::visited::VisitedEntries;
use super::walk::{ListedEntry, SourceWalk};
use crate::directory::messages::{
    TreeMessage, enqueue, read_message, read_messages, write_messages,
};
use crate::directory::overlap::{check_renamed, greet};
use crate::directory::protocol::{
    self, ATTRIBUTE_WINDOW, MAX_WARNINGS, ManifestEntry, OpenMessage, PAGE_BYTES, PAGE_ENTRIES,
    PageFormat, ReadyMessage, Tag, WINDOW, WelcomeMessage,
};
use crate::older_peer::{OLDER_RECEIVER, explain_unparsed};
use crate::plan::progress::{Phase, Progress, TreeProgress};
use crate::protocol::transfer_activity::TransferActivity;
use crate::turn::SlotWait;
use crate::warnings::MAX_ADVICE;
use crate::{Digest, EntryError, EntryOutcome, FailureCode, Refusal, TransferError};

/// Capacity of the queues between the walk, the packer and the network.
const QUEUE: usize = 2;

/// Maximum number of hashed files in a page. The receiver then hashes its copies of one page while
/// the sender hashes the next.
const PAGE_DIGESTS: usize = 128;

/// Maximum wait for the receipts of large files, after the receiver has confirmed the whole
/// directory.
const RECEIPT_WAIT: Duration = Duration::from_secs(3);

impl TreeSender {
    /// Sends the directory and waits until all entries have an outcome. Returns the name of the
    /// directory at the receiver, and the digest of the manifest.
    pub(super) async fn run(
        &self,
        connection: &Connection,
        walk: SourceWalk,
        slot: &SlotWait<'_>,
    ) -> Result<(PathBuf, Digest), TransferError> {
        self.connected.store(true, Ordering::Relaxed);
        let turn = slot.turn(connection).await?;
        let (send, recv) = self.shared.open(connection, StreamKind::Tree).await?;
        let idle = self.plan.idle_timeout;
        let under_way = || {
            let TreeProgress { found_bytes, settled_bytes, .. } = self.state.lock().progress;
            found_bytes.saturating_sub(settled_bytes)
        };
        let _ending = self.activity.end_on_drop();
        tokio::select! {
            biased;
            result = self.run_stream(connection, send, recv, walk, slot, turn) => result,
            error = self.activity.receiver_stalled(idle, under_way) => Err(error),
            never = self.activity.follow_link(connection, idle) => match never {},
            never = self.large.on_each_change(|| self.report_progress()) => match never {},
        }
    }

    /// Sends the open message and the greeting, and returns the answer. The alive message between
    /// them asks for reports while the offer waits in the receiver's queue.
    async fn offer(
        &self,
        send: &mut SendStream,
        recv: &mut RecvStream,
        open: &OpenMessage,
        slot: &SlotWait<'_>,
    ) -> Result<TreeMessage, TransferError> {
        let greeting = self.greeting(&open.name).await;
        let opening = [protocol::opening(open), protocol::alive(false), greeting].concat();
        let sent = send.write_chunk(opening.into()).await;
        let mut answer = read_message(recv).await;
        while let Ok(TreeMessage { tag: Tag::Queued, body }) = &answer {
            slot.queued(self.addr, protocol::decode_queued(body)?)?;
            self.activity.advance();
            answer = read_message(recv).await;
        }
        match answer {
            Ok(message) => Ok(message),
            // The transport of the receiver resets streams of a kind without an acceptor.
            Err(TransferError::Lost(StreamError::Reset(1))) => {
                let refusal = Refusal::new(
                    FailureCode::UnknownPurpose,
                    "the peer does not receive directories",
                );
                Err(TransferError::Refused { peer: self.addr, refusal })
            }
            Err(error) => Err(sent.map_err(TransferError::Lost).err().unwrap_or(error)),
        }
    }

    /// Encodes the greeting for a copy with this `name`.
    async fn greeting(&self, name: &[u8]) -> Bytes {
        let vfs = Arc::clone(&self.shared.vfs);
        let source = Arc::clone(&self.source);
        let plan = Arc::clone(&self.plan);
        let name = PathBuf::from(OsString::from_vec(name.to_owned()));
        let greeting = move || protocol::greeting(&greet(&*vfs, &source.path, &name, &plan));
        self.shared.executor.blocking(greeting).await
    }

    async fn run_stream(
        &self,
        connection: &Connection,
        mut send: SendStream,
        mut recv: RecvStream,
        mut walk: SourceWalk,
        slot: &SlotWait<'_>,
        turn: SemaphorePermit<'_>,
    ) -> Result<(PathBuf, Digest), TransferError> {
        let open = self.opening()?;
        let answer = self.offer(&mut send, &mut recv, &open, slot).await?;
        let ready = self.read_ready(answer)?;
        let _running = self.turns.accepted();
        drop(turn);
        self.plan.report_accepted();

        let ReadyMessage { decompresses, has_directories_last, name } = ready;
        walk.has_directories_last = has_directories_last;
        self.state.lock().has_directories_last = has_directories_last;
        let is_renamed = name != open.name;
        let name = PathBuf::from(OsString::from_vec(name));
        let new_name = is_renamed.then(|| name.clone());
        let compress = if decompresses { self.plan.compress } else { None };

        send.limit_backlog();
        send.expect_rate(self.plan.rate_limit);
        let (out, queued) = mpsc::channel(QUEUE);
        let writing = AbortOnDropHandle::new(self.shared.executor.spawn(write_messages(
            send,
            queued,
            Arc::clone(&self.activity),
        )));
        let (messages, incoming) = mpsc::channel(QUEUE);
        let handling_answers = self.read_answers(incoming, out.clone(), Arc::clone(&walk.visited));
        tokio::pin!(handling_answers);
        let pages = out.clone();
        let packs = out.clone();
        let sending_content = async move {
            self.send_preamble(&pages, &mut walk, new_name).await?;
            let serving = FileSender::start(self, connection, packs, compress).await;
            tokio::try_join!(self.send_manifest(walk, pages), serving.run())?;
            Ok::<_, TransferError>(())
        };

        let reading_frames = read_messages(&mut recv, messages, &self.activity);
        tokio::pin!(reading_frames, sending_content);
        let mut lost = None;
        let mut has_sending_ended = false;
        let digest = loop {
            tokio::select! {
                biased;
                // First, because received messages count even if the stream has failed.
                heard = &mut handling_answers => match heard? {
                    Some(digest) => break digest,
                    None => return Err(lost.unwrap_or(TransferError::Cancelled)),
                },
                error = &mut reading_frames, if lost.is_none() => lost = Some(error),
                ended = &mut sending_content, if !has_sending_ended => match ended {
                    // The receiver has stopped reading, because it has sent its last message. Wait
                    // for that message.
                    Ok(()) | Err(TransferError::Lost(StreamError::Finished)) => has_sending_ended = true,
                    Err(error) => return Err(error),
                },
            }
        };

        drop(out);
        if !has_sending_ended {
            await_receipts(sending_content, connection).await;
        }
        // The receiver has everything, so the end of the stream needs neither a wait nor a check.
        self.shared.executor.spawn(timeout(Duration::from_secs(1), writing));
        Ok((name, digest))
    }

    /// Reads the answer to the offer.
    fn read_ready(
        &self,
        TreeMessage { tag, body }: TreeMessage,
    ) -> Result<ReadyMessage, TransferError> {
        let ready = match tag {
            Tag::Ready => protocol::decode_ready(&body)?,
            Tag::Refuse => {
                let refusal = explain_unparsed(protocol::decode_refusal(&body)?);
                return Err(TransferError::from_peer(self.addr, refusal, false));
            }
            Tag::Fail => {
                return Err(TransferError::from_peer(
                    self.addr,
                    protocol::decode_refusal(&body)?,
                    true,
                ));
            }
            _ => {
                return Err(TransferError::Protocol(
                    "the receiver sent an unexpected message instead of accepting or refusing the \
                     directory",
                ));
            }
        };
        if ready.decompresses && self.plan.compress.is_none() {
            return Err(TransferError::Protocol(
                "the receiver accepted compression for small files, which the sender did not offer",
            ));
        }
        Ok(ready)
    }

    /// Waits for the answer to the greeting.
    async fn welcome(&self) -> WelcomeMessage {
        loop {
            let changed = self.changed.notified();
            if let Some(welcome) = self.state.lock().welcome {
                return welcome;
            }
            changed.await;
        }
    }

    /// Adapts the walk to the receiver, and sends what precedes the manifest: the description of
    /// the source, and the patterns. `new_name` is set if the receiver has chosen another name.
    async fn send_preamble(
        &self,
        pages: &mpsc::Sender<Bytes>,
        walk: &mut SourceWalk,
        new_name: Option<PathBuf>,
    ) -> Result<(), TransferError> {
        // A receiver that ignores the greeting would not notice that it removes the source. Such a
        // receiver stays idle. A silent one has failed after one idle timeout.
        let patience = self.plan.idle_timeout.saturating_mul(2);
        let welcome = tokio::select! {
            biased;
            welcome = self.welcome() => welcome,
            _ = self.activity.inactive(patience) => {
                return Err(TransferError::Protocol(&OLDER_RECEIVER));
            }
        };

        if let Some(name) = new_name
            && self.plan.all_sources.len() > 1
        {
            self.check_renamed(name, welcome.destination).await?;
        }

        let is_partial = self.plan.changed.as_ref().is_some_and(|dirs| !dirs.is_all());
        walk.has_optional = is_partial && self.plan.exclude.has_search();
        // A receiver that removes entries refuses a destination inside the source itself, but
        // cannot find it behind a link.
        if !self.plan.delete || self.plan.copy_links.is_on() {
            walk.destination = welcome.destination;
        }
        if welcome.wants_description {
            enqueue(pages, protocol::source(&walk.describe_source(welcome.copied))).await?;
        } else {
            walk.assume_unknown_copy();
        }

        let protected = match self.plan.exclude.protected() {
            protected if self.plan.delete => Some(protected?),
            // The patterns also limit the search for moved files.
            protected => protected.ok(),
        };
        if let Some(protected) = protected.filter(|patterns| !patterns.as_text().is_empty()) {
            enqueue(pages, protocol::exclude(&protected)).await?;
        }
        Ok(())
    }

    async fn check_renamed(&self, name: PathBuf, destination: u64) -> Result<(), TransferError> {
        let vfs = Arc::clone(&self.shared.vfs);
        let source = Arc::clone(&self.source);
        let plan = Arc::clone(&self.plan);
        let check = move || check_renamed(&*vfs, &source.path, &name, &plan, destination);
        self.shared.executor.blocking(check).await
    }

    fn opening(&self) -> Result<OpenMessage, TransferError> {
        let name =
            self.plan.name.as_deref().map(crate::decode_name).or_else(|| self.source.name.clone());
        let name = name.ok_or(TransferError::InvalidOptions(
            "this path has no name to use for the copy: choose a name with `--as NAME`",
        ))?;
        Ok(OpenMessage {
            id: self.id,
            source: self.source_id.digest,
            origin: self.source_id.origin,
            checksum: self.plan.checksum,
            delete: self.plan.delete,
            max_delete: if self.spares_copy { Some(0) } else { self.max_delete },
            dry_run: self.plan.dry_run,
            compressed: self.plan.compress.is_some(),
            is_extended: true,
            purpose: self.plan.purpose.clone(),
            name: name.into_vec(),
            meta: self.plan.meta.clone(),
            link_dest: self.plan.link_dest.clone(),
        })
    }

    /// Sends the manifest.
    async fn send_manifest(
        &self,
        mut walk: SourceWalk,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), TransferError> {
        let mut manifest = Sha256::new();
        loop {
            loop {
                let changed = self.changed.notified();
                {
                    let state = self.state.lock();
                    let oldest =
                        state.unsettled.first_key_value().map_or(state.next, |(oldest, _)| *oldest);
                    if state.next + PAGE_ENTRIES as u64 - oldest <= WINDOW
                        && state.cost <= ATTRIBUTE_WINDOW
                    {
                        break;
                    }
                }
                changed.await;
            }
            let activity = Arc::clone(&self.activity);
            let reading = move || next_page(&mut walk, &activity).map(|page| (walk, page));
            let (rest, page) = self.shared.executor.blocking(reading).await?;
            let ManifestPage { steps, body, is_last } = page;
            walk = rest;
            self.settle_unlisted(walk.take_unlisted());
            if !steps.is_empty() {
                manifest.update(&body);
                let page = protocol::page(steps.len(), &body, PageFormat::Extended);
                self.state.lock().add(steps);
                enqueue(&out, page).await?;
            }
            if is_last {
                let manifest = Digest(manifest.digest());
                let entries = {
                    let mut state = self.state.lock();
                    state.outcome_log.warnings.extend(walk.warnings.take("".as_ref()));
                    state.manifest = Some(manifest);
                    state.progress.complete = true;
                    state.next
                };
                self.changed.notify_waiters();
                if let Some(description) = walk.final_description() {
                    enqueue(&out, protocol::source(&description)).await?;
                }
                return enqueue(&out, protocol::end(entries, manifest)).await;
            }
        }
    }

    /// Reports failures that have no entry in the manifest.
    fn settle_unlisted(&self, unlisted: Vec<(PathBuf, EntryError)>) {
        for (path, why) in unlisted {
            self.state.lock().outcome_log.settle_unlisted(&path, &why);
            self.plan.report_entry(self.addr, &path, &EntryOutcome::Failed(why));
        }
    }

    /// Answers which of the paths that the receiver would remove are absent from the source.
    /// Reports the others.
    async fn confirm_absence(&self, paths: Vec<PathBuf>, visited: Arc<VisitedEntries>) -> Bytes {
        let source = Arc::clone(&self.source);
        let vfs = Arc::clone(&self.shared.vfs);
        let plan = Arc::clone(&self.plan);
        let _working = self.activity.working();
        let activity = Arc::clone(&self.activity);
        let looking = move || {
            let mut reasons = look_up(&source.root, &plan, &paths, &visited, &|| activity.work());
            // Last, so that it also sees a disk that has gone during the lookups.
            let disks = spare_missing_disks(&*vfs, &source.path, &plan, &paths, &mut reasons);
            (reasons, disks, paths)
        };
        let (reasons, disks, paths) = self.shared.executor.blocking(looking).await;
        self.settle_unlisted(disks);
        let answers: Vec<_> = reasons.iter().map(Option::is_none).collect();
        let kept = paths.into_iter().zip(reasons).filter_map(|(path, why)| Some((path, why?)));
        self.settle_unlisted(kept.filter(|(_, why)| !why.message.is_empty()).collect());
        protocol::absent(&answers)
    }

    /// Processes the messages of the receiver. Returns the digest of the manifest at the end, or
    /// `None` if the stream ended earlier.
    async fn read_answers(
        &self,
        mut incoming: mpsc::Receiver<TreeMessage>,
        out: mpsc::Sender<Bytes>,
        visited: Arc<VisitedEntries>,
    ) -> Result<Option<Digest>, TransferError> {
        let mut warnings = 0;
        let mut advice = 0;
        loop {
            let Some(TreeMessage { tag, body }) = incoming.recv().await else { return Ok(None) };
            let settled = match tag {
                Tag::Verdicts => {
                    let (first, verdicts) = protocol::decode_verdicts(&body)?;
                    self.state.lock().verdicts(first, verdicts)?
                }
                Tag::Results => {
                    let outcomes = protocol::decode_results(&body)?;
                    self.state.lock().results(outcomes)?
                }
                Tag::Removed if self.plan.delete => {
                    let outcomes = protocol::decode_removed(&body)?;
                    self.state.lock().removed(&outcomes)?;
                    outcomes
                }
                Tag::Unlisted if self.plan.delete => {
                    let answer = self
                        .confirm_absence(protocol::decode_unlisted(&body)?, Arc::clone(&visited))
                        .await;
                    // After an error, the next message or the end of the stream has the reason.
                    let _ = enqueue(&out, answer).await;
                    continue;
                }
                Tag::Welcome => {
                    let welcome = protocol::decode_welcome(&body)?;
                    self.state.lock().welcome = Some(welcome);
                    self.changed.notify_waiters();
                    continue;
                }
                Tag::Corrected if self.plan.on_corrected.is_some() => {
                    let entry = protocol::decode_corrected(&body)?;
                    let path =
                        self.state.lock().unsettled.get(&entry).map(|entry| entry.path.clone());
                    let unknown = TransferError::Protocol(
                        "the receiver has updated the metadata of a file that is not in the file \
                         list",
                    );
                    self.plan.report_corrected(self.addr, &path.ok_or(unknown)?);
                    continue;
                }
                Tag::Warning if warnings < MAX_WARNINGS => {
                    warnings += 1;
                    self.state.lock().outcome_log.warnings.push(protocol::decode_warning(&body)?);
                    continue;
                }
                Tag::Advice if advice < MAX_ADVICE => {
                    advice += 1;
                    self.plan.report_advice(self.addr, &crate::protocol::decode_warning(&body)?);
                    continue;
                }
                Tag::Done => {
                    let (counts, manifest) = protocol::decode_done(&body)?;
                    let state = self.state.lock();
                    if state.manifest != Some(manifest) || !state.unsettled.is_empty() {
                        return Err(TransferError::Protocol(
                            "the receiver ended the transfer without reporting a result for every \
                             file",
                        ));
                    }
                    if state.outcome_log.counts != counts {
                        return Err(TransferError::Protocol(
                            "the receiver counted a different number of files and directories than \
                             the sender",
                        ));
                    }
                    return Ok(Some(manifest));
                }
                Tag::Fail => {
                    return Err(TransferError::from_peer(
                        self.addr,
                        protocol::decode_refusal(&body)?,
                        true,
                    ));
                }
                _ => return Err(TransferError::Protocol("unexpected message from the receiver")),
            };
            self.changed.notify_waiters();
            settled
                .iter()
                .for_each(|(path, outcome)| self.plan.report_entry(self.addr, path, outcome));
            self.report_progress();
        }
    }

    pub(super) fn report_progress(&self) {
        if self.plan.on_current.is_some() {
            let current = self.state.lock().current_file();
            current.inspect(|path| self.plan.report_current(self.addr, path));
        }
        let (now, stored, partial) = {
            let state = self.state.lock();
            let partial = self.large.sum(|entry| state.unsettled.contains_key(entry));
            (state.progress, state.outcome_log.counts.stored_bytes, partial)
        };
        // A file can have grown since its entry.
        let verified =
            now.settled_bytes.saturating_add(partial).min(now.found_bytes.max(now.settled_bytes));
        self.tracked.advance(stored, 0);
        self.tracked.set_total(
            now.complete.then(|| now.found_bytes.saturating_sub(now.settled_bytes) + stored),
        );
        self.settled.store(now.settled_bytes, Ordering::Relaxed);
        self.plan.report_progress(|| Progress {
            peer: self.addr,
            phase: if now.complete && now.settled == now.found {
                Phase::Finishing
            } else {
                Phase::Sending
            },
            sent: verified,
            verified,
            resumed: 0,
            total: now.complete.then_some(now.found_bytes),
            bytes_per_second: self.meter.rate(verified),
            tree: Some(now),
        });
    }
}

/// The receipts of large files have their own streams, and can arrive after the end of the
/// directory. They carry the byte counts.
async fn await_receipts(working: impl Future, connection: &Connection) {
    tokio::select! {
        biased;
        _ = timeout(RECEIPT_WAIT, working) => {}
        () = connection.closed() => {}
    }
}

/// The entries of a page, and their encoding.
struct ManifestPage {
    steps: Vec<ListedEntry>,
    body: Vec<u8>,
    /// Whether the walk has ended. Such a page can be empty.
    is_last: bool,
}

/// Reads the next page. Blocks.
fn next_page(
    walk: &mut SourceWalk,
    activity: &TransferActivity,
) -> Result<ManifestPage, TransferError> {
    let mut steps = Vec::new();
    let mut body = Vec::new();
    let mut digests = 0;
    while steps.len() < PAGE_ENTRIES && body.len() < PAGE_BYTES && digests < PAGE_DIGESTS {
        let Some(step) = walk.next(&|| activity.work())? else {
            return Ok(ManifestPage { steps, body, is_last: true });
        };
        protocol::put_entry(&mut body, &step.entry, PageFormat::Extended);
        digests += usize::from(matches!(step.entry, ManifestEntry::File { digest: Some(_), .. }));
        steps.push(step);
    }
    Ok(ManifestPage { steps, body, is_last: false })
}
