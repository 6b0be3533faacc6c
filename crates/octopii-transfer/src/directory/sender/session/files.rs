//! Sends the files that a receiver requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::Connection;
use octopii_vfs::FileHandle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::large_window::LargeWindow;
use super::pending::NextFiles;
use crate::directory::messages::enqueue;
use crate::directory::protocol::chunk::{LARGE, chunk_meta, is_small};
use crate::directory::protocol::{self, NewFileVersion, RECORDS, SMALL};
use crate::directory::sender::TreeSender;
use crate::directory::sender::entry_errors::changed_again;
use crate::directory::sender::group::{
    GroupAttempt, GroupDelivery, GroupEvent, GroupLink, UnpackMessages,
};
use crate::directory::sender::pack::{
    FileRequest, PackDigests, RECORD_COST, SentFile, chunk_plan, pack, send_large,
};
use crate::directory::sender::versions::ChangedFile;
use crate::protocol::blocks::buffer_pool::BufferPool;
use crate::protocol::blocks::compression::Compressor;
use crate::protocol::transfer_activity::StallGuard;
use crate::sender::changing::OnChange;
use crate::sender::session::rate_limit::RateLimiter;
use crate::{EntryError, FailureReason, Phase, TransferError, TransferPlan};

/// Total size of small files in one request to the group, in bytes.
const TOGETHER: u64 = 16 << 20;
/// Maximum number of files that stay open while they wait. Further ones are opened again.
const MAX_OPENED: usize = 16;

/// Sender of the requested files in one attempt.
pub(super) struct FileSender<'a> {
    sender: &'a TreeSender,
    out: mpsc::Sender<Bytes>,
    connection: &'a Connection,
    /// Present if the receiver accepts compressed packs, unless a blocking thread uses it.
    compressor: Option<Compressor>,
    buffers: Arc<BufferPool>,
    pace: RateLimiter,
    /// Large files that are sent to this peer only.
    large: JoinSet<EndedFile>,
    window: LargeWindow,
    /// Announced versions of large files that wait for their transfer, by entry.
    opened: BTreeMap<u64, FileHandle>,
    group: Option<GroupRequests>,
}

/// A large file whose transfer has ended.
struct EndedFile {
    file: FileRequest,
    outcome: Result<SentFile, EntryError>,
    duration: Duration,
}

/// Files that this peer has requested from its group.
struct GroupRequests {
    link: GroupLink,
    deliveries: mpsc::UnboundedReceiver<GroupDelivery>,
    /// Number of files without a delivery, and of the large ones among them.
    waiting: usize,
    large: usize,
    /// All wanted files below this entry were requested.
    requested_below: u64,
    /// Suppresses the stall detection while files have no delivery. The group has time limits of
    /// its own.
    working: Option<[StallGuard; 2]>,
}

impl<'a> FileSender<'a> {
    /// Starts an attempt. `compress` is the compression level, if the receiver accepts compressed
    /// packs.
    pub(super) async fn start(
        sender: &'a TreeSender,
        connection: &'a Connection,
        out: mpsc::Sender<Bytes>,
        compress: Option<i32>,
    ) -> Self {
        let mut group = None;
        if let Some(link) = sender.group.clone() {
            let (tx, deliveries) = mpsc::unbounded_channel();
            let attempt = GroupAttempt {
                addr: sender.addr,
                source: Arc::clone(&sender.source),
                compress,
                plan: Arc::clone(&sender.plan),
                large: Arc::clone(&sender.large),
                deliveries: tx,
            };
            // An error means that the group has ended, and this transfer with it.
            let _ = link.events.send((link.peer, GroupEvent::Started(attempt))).await;
            group = Some(GroupRequests {
                link,
                deliveries,
                waiting: 0,
                large: 0,
                requested_below: 0,
                working: None,
            });
        }
        let pace = RateLimiter::new(sender.plan.rate_limit);
        let compressor = compress.and_then(Compressor::new);
        Self {
            sender,
            out,
            connection,
            compressor,
            buffers: Arc::default(),
            pace,
            large: JoinSet::new(),
            window: LargeWindow::new(sender.shared.further_outgoing.clone()),
            opened: BTreeMap::new(),
            group,
        }
    }

    /// Sends requested files until the receiver needs no more.
    pub(super) async fn run(mut self) -> Result<(), TransferError> {
        let sender = self.sender;
        let portion = self.pace.step(SMALL as usize) as u64;
        loop {
            let changed = sender.changed.notified();
            while let Some(ended) = self.large.try_join_next() {
                self.large_ended(ended.map_err(|_| TransferError::ShuttingDown)?).await?;
            }
            let is_waiting = !self.large.is_empty()
                || self.group.as_ref().is_some_and(|group| group.waiting > 0);
            let has_group = self.group.is_some();
            let is_limited = sender.plan.rate_limit.is_some();
            let relayed = self.group.as_ref().map_or(0, |group| group.large);
            let has_room = |size| self.window.make_room(size, relayed);
            // With a rate limit, only one transfer runs at a time. A group needs the requests in
            // order.
            let jobs = match is_limited && is_waiting {
                true => NextFiles::NotNow,
                false => {
                    let portion = if has_group { TOGETHER } else { portion };
                    sender.state.lock().take_jobs(portion, has_room, has_group || is_limited)
                }
            };
            // Each peer has its own version of a file that changes.
            let is_shared = |file: &FileRequest| has_group && !file.is_announced;
            match jobs {
                NextFiles::Small(files) => {
                    let (shared, own) = files.into_iter().partition(is_shared);
                    self.request(shared).await;
                    self.send_directly(own, portion).await?;
                    continue;
                }
                NextFiles::Large(file) => {
                    match is_shared(&file) {
                        true => self.request(vec![file]).await,
                        false => self.send_large(file),
                    }
                    continue;
                }
                NextFiles::Digests(files) => {
                    self.send_digests(files).await?;
                    continue;
                }
                NextFiles::End if !is_waiting => return Ok(()),
                NextFiles::End | NextFiles::NotNow => {}
            }
            self.request(Vec::new()).await;
            tokio::select! {
                biased;
                Some(ended) = self.large.join_next() => {
                    self.large_ended(ended.map_err(|_| TransferError::ShuttingDown)?).await?;
                }
                Some(delivery) = async { self.group.as_mut()?.deliveries.recv().await } => self.deliver(delivery, portion).await?,
                () = changed => {}
            }
        }
    }

    /// Requests files from the group, and reports below which entry all files were requested.
    async fn request(&mut self, files: Vec<FileRequest>) {
        let Some(group) = &mut self.group else { return };
        let below = self.sender.state.lock().taken();
        if files.is_empty() && below == group.requested_below {
            return;
        }
        if !files.is_empty() {
            group.waiting += files.len();
            group.large += count_large(&files);
            group.working.get_or_insert_with(|| self.sender.activity.working());
        }
        group.requested_below = below;
        let event = GroupEvent::Requested { files, below };
        // An error means that the group has ended, and this transfer with it.
        let _ = group.link.events.send((group.link.peer, event)).await;
    }

    /// Sends small files in a pack.
    async fn pack(&mut self, files: Vec<FileRequest>) -> Result<(), TransferError> {
        let sender = self.sender;
        // Waiting for the rate limit does not count as a stall.
        let working = sender.activity.working();
        let len = files.iter().map(|file| file.size + RECORD_COST).sum::<u64>() as usize;
        let rate_limit = sender.plan.rate_limit;
        let mut compressor =
            self.compressor.take_if(|compressor| compressor.tune(len, self.connection, rate_limit));
        let root = Arc::clone(&sender.source.root);
        let buffers = Arc::clone(&self.buffers);
        let digests = PackDigests { cache: sender.plan.hash_cache.clone(), are_omitted: false };
        let packing = move || {
            (pack(&root, &files, &digests, &buffers, compressor.as_mut()), compressor, files)
        };
        let (pack, compressor, files) = sender.shared.executor.blocking(packing).await;
        self.compressor = compressor.or(self.compressor.take());
        self.pace.take(pack.bytes as usize).await;
        sender.state.lock().outcome_log.sent_bytes += pack.bytes;
        drop(working);
        enqueue(&self.out, pack.message).await?;
        for at in pack.changed {
            self.announce(files[at].clone()).await?;
        }
        Ok(())
    }

    /// Sends the digests of files that the receiver may have under another name.
    async fn send_digests(&self, files: Vec<FileRequest>) -> Result<(), TransferError> {
        let sender = self.sender;
        let root = Arc::clone(&sender.source.root);
        let activity = Arc::clone(&sender.activity);
        let hash = move |file: FileRequest| (file.hash(&root, &|| activity.work()), file);
        let _working = sender.activity.working();
        let mut records = Vec::new();
        for (digest, file) in
            sender.shared.executor.blocking(|| Vec::from_iter(files.into_iter().map(hash))).await
        {
            let mut state = sender.state.lock();
            records.extend(digest.map(|digest| (file.entry, digest)));
            match digest {
                Some(_) => state.announce(file, false),
                // The ordinary way announces the new version, or reports the error.
                None => state.queue(file.size).push_front(file),
            }
        }
        enqueue(&self.out, protocol::digests(&records)).await
    }

    /// Announces the current version of a file that differs from the manifest, or gives the file
    /// up.
    async fn announce(&mut self, listed: FileRequest) -> Result<(), TransferError> {
        let sender = self.sender;
        let entry = listed.entry;
        let _working = sender.activity.working();
        if listed.is_announced {
            return self.give_up(entry, &changed_again(sender.plan.allow_changing)).await;
        }
        let current =
            listed.current(&sender.shared.executor, &sender.source.root, &sender.plan).await;
        let ChangedFile { request, file, saved } = match current {
            Ok(current) => current,
            Err(why) => return self.give_up(entry, &why).await,
        };
        let size = request.size;
        let is_sent = is_small(size);
        if is_sent && request.on_change != OnChange::Fail {
            sender.mixed.add(&request.path);
        }
        if is_sent {
            self.pace.take(size as usize).await;
            sender.state.lock().outcome_log.sent_bytes += size;
        } else if self.opened.len() < MAX_OPENED {
            self.opened.insert(entry, file);
        }
        sender.state.lock().announce(request, is_sent);
        sender.activity.work();
        enqueue(&self.out, protocol::new_version(&NewFileVersion { entry, size, saved })).await
    }

    async fn give_up(&self, entry: u64, why: &EntryError) -> Result<(), TransferError> {
        self.sender.activity.work();
        let mut pack = protocol::begin_pack();
        protocol::put_packed(&mut pack, entry, Err(why));
        enqueue(&self.out, protocol::finish_pack(pack, 1)).await
    }

    /// Processes a delivery of the group.
    async fn deliver(
        &mut self,
        delivery: GroupDelivery,
        portion: u64,
    ) -> Result<(), TransferError> {
        let (files, large) = match &delivery {
            GroupDelivery::Packs(packs) => (packs.files, 0),
            GroupDelivery::Large(_) => (1, 1),
            GroupDelivery::Direct { files, .. } => (files.len(), count_large(files)),
        };
        if let Some(group) = &mut self.group {
            group.waiting = group.waiting.saturating_sub(files);
            group.large = group.large.saturating_sub(large);
            if group.waiting == 0 {
                group.working = None;
            }
        }
        match delivery {
            GroupDelivery::Packs(UnpackMessages { messages, sent_bytes, queued_guard, .. }) => {
                self.sender.state.lock().outcome_log.sent_bytes += sent_bytes;
                for message in messages {
                    enqueue(&self.out, message).await?;
                }
                drop(queued_guard);
            }
            GroupDelivery::Large(sent) => self.large_sent(sent),
            GroupDelivery::Direct { files, sent_bytes } => {
                self.sender.state.lock().outcome_log.sent_bytes += sent_bytes;
                self.send_directly(files, portion).await?;
            }
        }
        Ok(())
    }

    /// Sends files to this peer only, in packs of about `portion` bytes.
    async fn send_directly(
        &mut self,
        files: Vec<FileRequest>,
        portion: u64,
    ) -> Result<(), TransferError> {
        let mut pack = Vec::new();
        let mut bytes = 0;
        for file in files {
            if !is_small(file.size) {
                self.send_large(file);
                continue;
            }
            bytes += file.size + RECORD_COST;
            pack.push(file);
            if bytes >= portion || pack.len() == RECORDS {
                self.pack(std::mem::take(&mut pack)).await?;
                bytes = 0;
            }
        }
        if pack.is_empty() { Ok(()) } else { self.pack(pack).await }
    }

    /// Starts to send a large file to this peer only.
    fn send_large(&mut self, file: FileRequest) {
        let sender = self.sender;
        let TransferPlan { node_id, compress, resume, .. } = *sender.plan;
        let retries = sender.plan.file_retries.unwrap_or(sender.plan.retries);
        let plan = chunk_plan(LARGE, chunk_meta(sender.id, file.entry), &[&sender.plan]);
        let hash_cache = sender.plan.hash_cache.clone();
        let mut plan = TransferPlan { node_id, compress, resume, retries, hash_cache, ..plan };
        let large = Arc::clone(&sender.large);
        let entry = file.entry;
        let note_refusal = self.window.start(file.size);
        plan.on_progress(Arc::new(move |now| {
            if now.phase == Phase::Queued {
                note_refusal();
            }
            large.note(entry, &now);
        }));
        let mut source = file.source(&sender.source.root, &sender.source.path);
        source.opened = self.opened.remove(&file.entry);
        if let OnChange::Continue { .. } = file.on_change {
            let mixed = Arc::clone(&sender.mixed);
            let path = file.path.clone();
            plan.set_allow_changing(true).on_mixed(Arc::new(move || mixed.add(&path)));
        } else if sender.plan.takes_changing() {
            source.on_change = OnChange::FailEarly;
        }
        let sent = send_large(Arc::clone(&sender.shared), sender.addr, source, plan);
        // The chunk has an idle timeout of its own.
        let working = sender.activity.working();
        let sent = async move {
            let _working = working;
            let start = Instant::now();
            let outcome = sent.await;
            EndedFile { file, outcome, duration: start.elapsed() }
        };
        self.large.spawn_on(sent, sender.shared.executor.handle());
    }

    /// Counts a large file. The receiver reports its outcome itself.
    fn large_sent(&self, SentFile { resumed, sent_bytes }: SentFile) {
        self.sender.activity.work();
        let mut state = self.sender.state.lock();
        state.outcome_log.resumed_bytes += resumed;
        state.outcome_log.sent_bytes += sent_bytes;
    }

    async fn large_ended(&mut self, ended: EndedFile) -> Result<(), TransferError> {
        let EndedFile { file, outcome, duration } = ended;
        let sent_bytes = outcome.as_ref().map_or(0, |sent| sent.sent_bytes);
        self.window.end(file.size, sent_bytes, duration);
        match outcome.map(|sent| self.large_sent(sent)) {
            Ok(()) => Ok(()),
            Err(why) if why.reason == FailureReason::Changed => self.announce(file).await,
            Err(why) => self.give_up(file.entry, &why).await,
        }
    }
}

fn count_large(files: &[FileRequest]) -> usize {
    files.iter().filter(|file| !is_small(file.size)).count()
}
