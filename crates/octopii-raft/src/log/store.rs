//! Stores the consensus log and the vote in one topic of the write-ahead log.
//!
//! The index in the topic is the Raft index. The vote, the commit position and the purge position
//! are metadata of the topic. They share the order of the log: when a write is durable, all earlier
//! writes are durable too.
//!
//! Entries are readable immediately after the append. openraft counts entries as flushed, and a
//! vote as saved, only after the log's ticket has confirmed their durability.
//!
//! The log makes writers wait while too many bytes are queued for the disk. This wait is
//! asynchronous and does not hold the lock of [`LogContent`], because a blocked worker thread would
//! stop other tasks of the node.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, TryStreamExt, stream};
use octopii_transport::{Executor, Histogram, NodeId};
use octopii_wal::{Batch, Ticket, Topic, WriteAheadLog};
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::log::entry;
use crate::log::entry_cache::EntryCache;
use crate::log::sync_watch::SyncWatch;
use crate::protocol::proposal::Command;
use crate::protocol::types::{Entry, LogId, TypeConfig, Vote};
use crate::protocol::wire::{self, WireLogId, WireVote};

/// Topic that holds the log.
pub const TOPIC: &str = "raft";

pub(super) const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";
pub(super) const EARLIER_MEMBER: &str = "earlier-member";

/// Maximum size of the entries in one append request, in bytes. A larger entry is sent alone.
const BATCH_BYTES: usize = 1 << 20;

/// Maximum size of the commands in an entry that waits in memory for the state machine, in bytes.
const MAX_READ_AHEAD: usize = 16 << 10;

/// The consensus log. Clones share the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<SharedLog>,
}

struct SharedLog {
    executor: Executor,
    wal: WriteAheadLog,
    topic: Topic,
    state: Mutex<LogContent>,
}

#[derive(Default)]
struct LogContent {
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// Whether `committed` is newer than the position in the log.
    committed_unsaved: bool,
    purged: Option<LogId>,
    cache: EntryCache,
    syncs: SyncWatch,
}

/// What a log has at an index.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum EntryDigest {
    Purged,
    Missing,
    /// `checksum` is the CRC32C of the entry.
    Stored {
        id: WireLogId,
        checksum: u32,
    },
}

impl LogStore {
    pub(crate) fn open(executor: Executor, wal: WriteAheadLog) -> io::Result<Self> {
        let topic = wal.topic(TOPIC).map_err(io::Error::other)?;
        let state = LogContent {
            vote: metadata::<WireVote>(&topic, VOTE)?.map(Into::into),
            committed: metadata::<WireLogId>(&topic, COMMITTED)?.map(Into::into),
            purged: metadata::<WireLogId>(&topic, PURGED)?.map(Into::into),
            ..LogContent::default()
        };
        Ok(Self { shared: Arc::new(SharedLog { executor, wal, topic, state: Mutex::new(state) }) })
    }

    pub(crate) fn wal(&self) -> &WriteAheadLog {
        &self.shared.wal
    }

    /// Returns whether this node has never voted or stored an entry.
    pub(crate) fn is_blank(&self) -> bool {
        let topic = &self.shared.topic;
        topic.metadata(VOTE).is_none()
            && topic.metadata(PURGED).is_none()
            && topic.next_index() == 0
    }

    /// Stores the member of an earlier cluster that has called this node; see `earlier_cluster`.
    /// Durable on return.
    pub(crate) async fn save_earlier_member(&self, member: NodeId) -> io::Result<()> {
        let mut batch = self.shared.wal.batch();
        batch.set_metadata(&self.shared.topic, EARLIER_MEMBER, wire::encode(&Some(member)));
        let ticket = self.shared.wal.commit_async(batch).await.map_err(io::Error::other)?;
        ticket.durable().await.map_err(io::Error::other)
    }

    pub(crate) fn syncs(&self) -> Histogram {
        self.shared.state.lock().syncs.appends.clone()
    }

    /// Returns how long writes have waited without any sync ending.
    pub(crate) fn stall(&self) -> Duration {
        self.shared.state.lock().syncs.stall()
    }

    /// Returns whether the election in which this node has last voted may still be under way, if
    /// the other disks are as slow as this one.
    ///
    /// The node neither asks for nor grants pre-votes meanwhile. Otherwise, with syncs that take
    /// longer than the election timeout, each election would be interrupted by the next one.
    pub(crate) fn is_electing(&self) -> bool {
        self.shared.state.lock().syncs.is_electing()
    }

    /// Gives an election the same time, although this node has not voted in it yet.
    pub(crate) fn expect_election(&self) {
        self.shared.state.lock().syncs.expect_election();
    }

    /// Returns the latest durable vote.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.shared.state.lock().vote
    }

    /// Returns the last entry that was purged.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.shared.state.lock().purged
    }

    /// Returns whether the log contains every entry after `after`, up to and including `last`.
    /// Blocks.
    pub(crate) fn holds(&self, after: Option<LogId>, last: LogId) -> io::Result<bool> {
        let begins_there = self.shared.topic.first_index() <= after.map_or(0, |id| id.index + 1);
        Ok(begins_there && self.has_entry(last)?)
    }

    fn has_entry(&self, id: LogId) -> io::Result<bool> {
        let topic = &self.shared.topic;
        if !(topic.first_index()..topic.next_index()).contains(&id.index) {
            return Ok(false);
        }
        let found = self.shared.read_stored(id.index, id.index + 1, usize::MAX)?;
        Ok(found.first().is_some_and(|entry| entry.log_id == id))
    }

    /// Completes the installation of a snapshot after a power cut. `last` is the last entry in the
    /// snapshot. Blocks.
    ///
    /// openraft removes the entries that an installed snapshot replaces, but the snapshot can
    /// become durable first. If the log lacks entry `last`, none of its entries is needed: the
    /// snapshot contains the earlier ones. Any later ones follow a conflicting entry and were never
    /// committed.
    pub(crate) fn finish_install(&self, last: LogId) -> io::Result<()> {
        let wal = &self.shared.wal;
        let topic = &self.shared.topic;
        if topic.first_index() > last.index || self.has_entry(last)? {
            return Ok(());
        }
        let mut batch = wal.batch();
        batch.truncate(topic, topic.first_index());
        batch.purge(topic, last.index + 1);
        batch.set_metadata(topic, PURGED, wire::encode(&WireLogId::from(last)));
        wal.commit(batch).and_then(Ticket::wait).map_err(io::Error::other)?;
        self.shared.state.lock().purged = Some(last);
        Ok(())
    }

    /// Returns `entry` itself, or the stored entry if it is a placeholder.
    pub(crate) async fn resolve(&self, entry: Entry) -> io::Result<Entry> {
        if !entry::is_placeholder(&entry) {
            return Ok(entry);
        }
        let index = entry.log_id.index;
        let stored = self.shared.read(index, index + 1, usize::MAX).await?.pop();
        let stored = stored.filter(|stored| stored.log_id == entry.log_id);
        stored.ok_or_else(|| {
            io::Error::other(format!("the committed entry {index} is missing from the Raft log"))
        })
    }

    /// Returns what the log has at these `indexes`.
    pub(crate) async fn digests(&self, indexes: &[u64]) -> io::Result<Vec<EntryDigest>> {
        let mut digests = Vec::new();
        for &index in indexes {
            let found = self.shared.read(index, index.saturating_add(1), usize::MAX).await?.pop();
            digests.push(match found {
                Some(found) => EntryDigest::Stored {
                    id: found.log_id.into(),
                    checksum: crc32c::crc32c(&entry::encode(&found)),
                },
                None if index < self.shared.topic.first_index() => EntryDigest::Purged,
                None => EntryDigest::Missing,
            });
        }
        Ok(digests)
    }

    /// Returns the recorded initial state of this `version` of a replicated type.
    pub(crate) fn initial_state(&self, version: u32) -> Option<Bytes> {
        self.shared.topic.metadata(&initial_state_key(version))
    }

    /// Writes the commit position if the log has an older one. After a restart, the node then knows
    /// which of its entries no leader may lack.
    pub(crate) async fn flush_committed(&self) {
        let mut batch = self.shared.wal.batch();
        self.shared.add_committed(&mut batch);
        if batch.is_empty() {
            return;
        }
        let writing = async { self.shared.wal.commit_async(batch).await?.durable().await };
        // A failure of the log stops consensus at its next entry.
        if let Err(error) = writing.await {
            tracing::debug!("cannot store the commit position: {error}");
        }
    }
}

impl SharedLog {
    /// Adds the commit position to `batch` if the log has an older one.
    fn add_committed(&self, batch: &mut Batch) {
        let mut state = self.state.lock();
        if let Some(committed) = state.committed
            && state.committed_unsaved
        {
            batch.set_metadata(&self.topic, COMMITTED, wire::encode(&WireLogId::from(committed)));
            state.committed_unsaved = false;
        }
    }

    /// Returns the stored entries of `start..end`: at least one if there are any, and at most about
    /// `max_bytes`.
    async fn read(
        self: &Arc<Self>,
        start: u64,
        end: u64,
        max_bytes: usize,
    ) -> io::Result<Vec<Entry>> {
        let start = start.max(self.topic.first_index());
        let end = end.min(self.topic.next_index());
        if start >= end {
            return Ok(Vec::new());
        }
        if let Some(entries) = self.state.lock().cache.read(start, end, max_bytes) {
            return Ok(entries);
        }
        let shared = Arc::clone(self);
        self.executor.blocking(move || shared.read_stored(start, end, max_bytes)).await
    }

    fn read_stored(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut next = start;
        let mut budget = max_bytes;
        while next < end {
            let part = self
                .topic
                .read_range(next..end, budget.min(BATCH_BYTES))
                .map_err(io::Error::other)?;
            if part.is_empty() {
                // A concurrent purge has removed these entries.
                break;
            }
            for (index, bytes) in part {
                budget = budget.saturating_sub(bytes.len());
                entries.push(decode(index, bytes)?);
                next = index + 1;
            }
            if budget == 0 {
                break;
            }
        }
        Ok(entries)
    }
}

pub(crate) fn initial_state_key(version: u32) -> String {
    format!("initial-state-{version}")
}

pub(super) fn metadata<T: serde::de::DeserializeOwned>(
    topic: &Topic,
    key: &str,
) -> io::Result<Option<T>> {
    topic.metadata(key).map(|bytes| wire::decode(&bytes)).transpose()
}

fn decode(index: u64, bytes: Bytes) -> io::Result<Entry> {
    let entry = entry::decode(bytes)?;
    if entry.log_id.index != index {
        let found = entry.log_id.index;
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the log contains entry {found} at position {index}"),
        ));
    }
    Ok(entry)
}

fn small_or_placeholder(entry: Entry) -> Entry {
    let EntryPayload::Normal(commands) = &entry.payload else { return entry };
    let size: usize = commands.as_slice().iter().map(Command::encoded_len).sum();
    if size > MAX_READ_AHEAD { entry::placeholder(entry.log_id) } else { entry }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.shared.read(start, end, usize::MAX).await
    }

    /// Reads the entries that the state machine will apply. openraft keeps thousands of them in
    /// memory, which can be gigabytes. So it gets placeholders for the large ones; see
    /// [`LogStore::resolve`].
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        let shared = &self.shared;
        let steps = stream::try_unfold(start, move |next| async move {
            let entries = shared.read(next, end, BATCH_BYTES).await?;
            let next = entries.last().map(|last| last.log_id.index + 1);
            let entries = entries.into_iter().map(|entry| Ok(small_or_placeholder(entry)));
            io::Result::Ok(next.map(|next| (stream::iter(entries), next)))
        });
        steps.try_flatten()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.shared.read(start, end, BATCH_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let first = self.shared.topic.first_index();
        let next = self.shared.topic.next_index();
        let purged = self.shared.state.lock().purged;
        let last = if first < next {
            let last = self.shared.read(next - 1, next, usize::MAX).await?;
            last.last().map(|entry| entry.log_id)
        } else {
            purged
        };
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let mut batch = self.shared.wal.batch();
        batch.set_metadata(&self.shared.topic, VOTE, wire::encode(&WireVote::from(*vote)));
        let ticket = self.shared.wal.commit_async(batch).await.map_err(io::Error::other)?;
        let begun = self.shared.state.lock().syncs.begin();
        let synced = ticket.durable().await;

        let mut state = self.shared.state.lock();
        state.syncs.end_vote(begun);
        synced.map_err(io::Error::other)?;
        state.vote = Some(*vote);
        Ok(())
    }

    /// Keeps the position in memory and writes it with the next entries. A separate write would
    /// double the number of syncs. After a restart, the node may have an older position until the
    /// leader sends the current one.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        state.committed_unsaved |= state.committed != committed;
        state.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let shared = &self.shared;
        let mut batch = shared.wal.batch();
        let mut appended = Vec::new();
        let mut next = shared.topic.next_index();
        for entry in entries {
            let index = entry.log_id.index;
            if index != next {
                // A log without entries can start at any index: its first entry determines the
                // index.
                if !appended.is_empty() || shared.topic.first_index() < next || index < next {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidInput,
                        format!(
                            "cannot append entry {index} to the Raft log: the next entry must have \
                             the index {next}"
                        ),
                    ));
                }
                batch.purge(&shared.topic, index);
            }
            next = index + 1;
            let bytes = entry::encode(&entry);
            let len = bytes.len();
            batch.append(&shared.topic, bytes);
            appended.push((entry, len));
        }
        shared.add_committed(&mut batch);
        let ticket =
            if batch.is_empty() { shared.wal.sync() } else { shared.wal.commit_async(batch).await };
        let ticket = ticket.map_err(io::Error::other)?;
        let begun = {
            let mut state = shared.state.lock();
            for (entry, len) in appended {
                state.cache.push(entry, len);
            }
            state.syncs.begin()
        };
        let log = Arc::downgrade(shared);
        let mut flushing = Box::pin(async move {
            callback.io_completed(ticket.durable().await.map_err(io::Error::other));
            if let Some(log) = log.upgrade() {
                log.state.lock().syncs.end_append(begun);
            }
        });
        // The first poll starts the write. It must not wait behind other tasks.
        if flushing.as_mut().now_or_never().is_none() {
            shared.executor.spawn(flushing);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let shared = &self.shared;
        let from = last.map_or(0, |id| id.index + 1).max(shared.topic.first_index());
        if from < shared.topic.next_index() {
            shared.state.lock().cache.truncate(from);
            let mut batch = shared.wal.batch();
            batch.truncate(&shared.topic, from);
            // The sync is not awaited. Later entries become durable only after the truncation, and
            // `finish_install` completes interrupted installations.
            let _unawaited = shared.wal.commit_async(batch).await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let shared = &self.shared;
        if shared.state.lock().purged >= Some(upto) {
            return Ok(());
        }
        let mut batch = shared.wal.batch();
        batch.purge(&shared.topic, upto.index + 1);
        batch.set_metadata(&shared.topic, PURGED, wire::encode(&WireLogId::from(upto)));
        // The sync is not awaited. If entries reappear after a crash, a later purge removes them.
        let _unawaited = shared.wal.commit_async(batch).await.map_err(io::Error::other)?;
        let mut state = shared.state.lock();
        state.purged = Some(upto);
        state.cache.purge(upto.index + 1);
        Ok(())
    }
}
