//! State of a log in memory: topics, queued operations and waiters.

pub(crate) mod backpressure;
mod cursors;
pub(crate) mod index;
mod life_cycle;
pub(crate) mod spares;
pub(crate) mod waiter;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use octopii_vfs::FileHandle;

use crate::error::Error;
use crate::format::record::{HEADER_LEN, RecordKind};
use crate::format::segment::SegmentHeader;
use crate::state::index::{EntryIndex, EntryLocations, RecordLocation};
use crate::state::waiter::Waiter;
use crate::sync::atomic::{AtomicU64, Ordering};
use backpressure::Backpressure;
use cursors::{Cursors, ReadPosition};

/// Log sequence number: operations are numbered from 1 in call order.
pub(crate) type Lsn = u64;

/// A change to one topic.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub(crate) kind: RecordKind,
    pub(crate) topic: u32,
    pub(crate) index: u64,
    pub(crate) payload: Bytes,
    pub(crate) payload_crc: u32,
}

impl Operation {
    pub(crate) fn new(kind: RecordKind, topic: u32, index: u64, payload: Bytes) -> Self {
        let payload_crc = crc32c::crc32c(&payload);
        Self { kind, topic, index, payload, payload_crc }
    }

    /// Returns the stored size in bytes.
    pub(crate) fn len(&self) -> usize {
        HEADER_LEN + self.payload.len()
    }
}

/// An operation that waits to be written.
#[derive(Debug)]
pub(crate) struct QueuedOperation {
    pub(crate) lsn: Lsn,
    pub(crate) operation: Operation,
    /// Whether this is the last operation of its batch.
    pub(crate) ends_batch: bool,
    /// Bytes charged to the budget. 0 if `is_over_budget`: the batch was admitted beyond the
    /// budget.
    pub(crate) charge: usize,
    pub(crate) is_over_budget: bool,
}

/// State of a topic in two versions: after all *written* operations, and after all *called*
/// operations.
///
/// Users see the second version. If queued operations fail on a full disk, it reverts to the first.
#[derive(Debug, Default)]
pub(crate) struct TopicState {
    pub(crate) name: Arc<str>,
    pub(crate) written: WrittenTopic,
    /// Whether the operation that defines the topic has been called.
    defined: bool,
    /// Whether its removal has been called. The state is dropped when that operation is written.
    pub(crate) is_removed: bool,
    first: u64,
    next: u64,
    metadata: BTreeMap<Bytes, Bytes>,
    /// Acknowledged positions by cursor name, each in `first..=next`.
    cursors: Cursors,
    /// Open cursors.
    readers: BTreeMap<u64, ReadPosition>,
    next_reader: u64,
    /// Bytes charged for operations of this topic that are granted, queued or being written.
    pub(crate) pending: usize,
    /// Waiters for new entries.
    pub(crate) entry_waiters: BTreeMap<u64, Waiter>,
    /// Number of times that entries were removed that a reader may have seen, or that readers were
    /// moved.
    pub(crate) removal_count: u64,
    /// Unwritten entries up to `next`, each with the number of its operation.
    unwritten: VecDeque<(Lsn, Bytes)>,
}

/// State of a topic after all written operations.
#[derive(Debug, Default)]
pub(crate) struct WrittenTopic {
    pub(crate) defined: bool,
    pub(crate) entries: EntryIndex,
    pub(crate) metadata: BTreeMap<Bytes, Bytes>,
    pub(crate) cursors: Cursors,
}

/// Location of an entry and its successors.
#[derive(Debug)]
pub(crate) enum EntrySource {
    Memory(Vec<Bytes>),
    Disk(EntryLocations),
}

/// An existing segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) file: FileHandle,
    pub(crate) header: SegmentHeader,
    pub(crate) has_footer: bool,
}

impl TopicState {
    pub(crate) fn new(name: Arc<str>) -> Self {
        Self { name, ..Self::default() }
    }

    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    pub(crate) fn metadata(&self, key: &str) -> Option<Bytes> {
        self.metadata.get(key.as_bytes()).cloned()
    }

    /// Returns the index of the first entry that is not written yet.
    pub(crate) fn written_end(&self) -> u64 {
        self.next - self.unwritten.len() as u64
    }

    /// Returns the location of the entry at `index` and of its successors, at most `limit` entries.
    /// There may be more.
    fn find(&self, index: u64, limit: u64) -> Option<EntrySource> {
        if index < self.first || index >= self.next {
            return None;
        }
        let unwritten_from = self.next - self.unwritten.len() as u64;
        if let Some(from) = index.checked_sub(unwritten_from) {
            let entries = self.unwritten.iter().skip(from as usize).take(limit as usize);
            return Some(EntrySource::Memory(entries.map(|(_, entry)| entry.clone()).collect()));
        }
        self.written.entries.find(index, limit.min(unwritten_from - index)).map(EntrySource::Disk)
    }

    /// Reverts the visible state to the written one.
    pub(crate) fn revert_to_written(&mut self) {
        self.revert_cursors();
        self.defined = self.written.defined;
        self.is_removed = false;
        self.first = self.written.entries.first();
        self.next = self.written.entries.next();
        self.metadata = self.written.metadata.clone();
        self.unwritten.clear();
    }

    fn apply_called(&mut self, lsn: Lsn, operation: &Operation) {
        let index = operation.index;
        match operation.kind {
            RecordKind::Append => {
                self.unwritten.push_back((lsn, operation.payload.clone()));
                self.next += 1;
            }
            RecordKind::Truncate => {
                let from = index.clamp(self.first, self.next);
                let keep = self.unwritten.len().saturating_sub((self.next - from) as usize);
                self.unwritten.truncate(keep);
                self.next = from;
            }
            RecordKind::Purge if index > self.first => {
                let unwritten_from = self.next - self.unwritten.len() as u64;
                let drop = index.saturating_sub(unwritten_from).min(self.unwritten.len() as u64);
                self.unwritten.drain(..drop as usize);
                self.first = index;
                self.next = self.next.max(index);
            }
            RecordKind::Metadata => {
                let (key, value) = split_metadata(operation);
                self.metadata.insert(key, value);
            }
            RecordKind::Define => self.defined = true,
            RecordKind::Remove => {
                self.is_removed = true;
                // No entry may be relocated behind this record.
                self.first = self.next;
                self.unwritten.clear();
            }
            RecordKind::Cursor | RecordKind::Purge | RecordKind::Bounds | RecordKind::Relocate => {}
        }
        self.apply_called_cursors(operation);
    }

    /// Records that an operation was written. An entry is now at `location`.
    pub(crate) fn apply_written(
        &mut self,
        lsn: Lsn,
        operation: &Operation,
        location: RecordLocation,
    ) {
        if operation.kind == RecordKind::Append
            && self.unwritten.front().is_some_and(|(l, _)| *l == lsn)
        {
            self.unwritten.pop_front();
        }
        self.written.apply(operation, location);
        self.apply_written_cursors(operation);
    }
}

impl WrittenTopic {
    pub(crate) fn apply(&mut self, operation: &Operation, location: RecordLocation) {
        match operation.kind {
            RecordKind::Append => self.entries.push(location),
            RecordKind::Truncate => self.entries.truncate(operation.index),
            RecordKind::Purge => self.entries.purge(operation.index),
            RecordKind::Metadata => {
                let (key, value) = split_metadata(operation);
                self.metadata.insert(key, value);
            }
            RecordKind::Define => self.defined = true,
            RecordKind::Remove => *self = Self::default(),
            RecordKind::Cursor | RecordKind::Bounds => {}
            // If the entry was removed before its copy was written, it stays removed.
            RecordKind::Relocate => {
                self.entries.relocate(operation.index, location);
            }
        }
        cursors::apply(&mut self.cursors, operation, self.entries.first(), self.entries.next());
    }
}

/// Splits the payload into key and value. The length of the key was checked when the operation was
/// created.
fn split_metadata(operation: &Operation) -> (Bytes, Bytes) {
    let at = (operation.index as usize).min(operation.payload.len());
    (operation.payload.slice(..at), operation.payload.slice(at..))
}

/// Outcome of a range of operations, shared by their tickets.
#[derive(Debug, Default)]
pub(crate) struct TicketEpoch {
    durable: AtomicU64,
    failed: OnceLock<Error>,
}

impl TicketEpoch {
    pub(crate) fn starting_at(durable: Lsn) -> Arc<Self> {
        Arc::new(Self { durable: AtomicU64::new(durable), failed: OnceLock::new() })
    }

    pub(crate) fn durable(&self) -> Lsn {
        self.durable.load(Ordering::Acquire)
    }

    /// Returns the outcome of operation `lsn`, if it is known.
    pub(crate) fn outcome(&self, lsn: Lsn) -> Option<Result<(), Error>> {
        if self.durable() >= lsn {
            return Some(Ok(()));
        }
        let failed = self.failed.get()?;
        // `durable` does not change after a failure, but it may have changed since the first check.
        Some(if self.durable() >= lsn { Ok(()) } else { Err(failed.clone()) })
    }
}

/// Progress of moving the live entries out of the oldest segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum ReclaimState {
    /// No entries need to move.
    #[default]
    Idle,
    /// The live entries of this segment must move.
    Wanted(u64),
    /// Some of the entries of this segment are queued.
    Waiting(u64),
    /// This segment could not be read. It stays, with all segments after it.
    Unreadable(u64),
}

/// State protected by the lock of the log.
#[derive(Debug)]
pub(crate) struct LogState {
    pub(crate) topics: BTreeMap<u32, TopicState>,
    /// The topics that are not removed.
    pub(crate) names: BTreeMap<Arc<str>, u32>,
    /// The id of the newest topic, even if that is removed.
    pub(crate) last_topic_id: Option<u32>,
    /// No topic with a lower id has entries in the oldest segment.
    pub(crate) first_holder: u32,
    pub(crate) segments: BTreeMap<u64, Segment>,
    pub(crate) reclaim: ReclaimState,
    /// Operations that no commit has taken yet.
    pub(crate) queue: VecDeque<QueuedOperation>,
    /// Bytes of operations that are queued or being written.
    pub(crate) pending_bytes: usize,
    /// Number of the last called operation.
    pub(crate) last: Lsn,
    /// Number of the last written operation.
    pub(crate) written: Lsn,
    /// Number of the last operation for which a sync was requested explicitly.
    pub(crate) sync_wanted: Lsn,
    pub(crate) epoch: Arc<TicketEpoch>,
    /// Waiters by operation, to wake them in order. The second number distinguishes waiters for the
    /// same operation.
    pub(crate) waiters: BTreeMap<(Lsn, u64), Waiter>,
    pub(crate) next_waiter: u64,
    /// Whether waiting cursors are woken when entries are appended, not when they are committed.
    pub(crate) wakes_on_append: bool,
    /// Waiters to wake after unlocking the state.
    pub(crate) to_wake: Vec<Waiter>,
    /// Whether a cursor waits for the commit of a newly appended entry.
    pub(crate) needs_commit: bool,
    /// Budget for pending operations.
    pub(crate) backpressure: Backpressure,
    /// Whether the last attempt to get disk space failed.
    pub(crate) full: bool,
    /// The error with which the log stopped.
    pub(crate) stopped: Option<Error>,
}

impl LogState {
    pub(crate) fn new(topics: BTreeMap<u32, TopicState>, segments: BTreeMap<u64, Segment>) -> Self {
        let names = topics.iter().map(|(id, topic)| (Arc::clone(&topic.name), *id)).collect();
        Self {
            topics,
            names,
            last_topic_id: None,
            first_holder: 0,
            segments,
            reclaim: ReclaimState::default(),
            queue: VecDeque::new(),
            pending_bytes: 0,
            last: 0,
            written: 0,
            sync_wanted: 0,
            epoch: TicketEpoch::starting_at(0),
            waiters: BTreeMap::new(),
            next_waiter: 0,
            wakes_on_append: false,
            to_wake: Vec::new(),
            needs_commit: false,
            backpressure: Backpressure::new(0),
            full: false,
            stopped: None,
        }
    }

    /// Like [`TopicState::find`]. A removed topic has no entries.
    pub(crate) fn find(&self, topic: u32, index: u64, limit: u64) -> Option<EntrySource> {
        self.topics.get(&topic)?.find(index, limit)
    }

    /// Returns a topic that the caller has found since it has locked the state.
    pub(crate) fn topic(&self, id: u32) -> &TopicState {
        self.topics.get(&id).expect("the caller has found the topic")
    }

    pub(crate) fn topic_mut(&mut self, id: u32) -> &mut TopicState {
        self.topics.get_mut(&id).expect("the caller has found the topic")
    }

    /// Queues an operation and makes it visible. Returns its index; for an `Append` that is the
    /// topic's next index. The caller must mark the end of the batch.
    pub(crate) fn enqueue(&mut self, mut operation: Operation) -> u64 {
        let id = operation.topic;
        let topic = self.topic(id);
        if !topic.defined && operation.kind != RecordKind::Define {
            let name = Bytes::copy_from_slice(topic.name.as_bytes());
            self.enqueue(Operation::new(RecordKind::Define, id, 0, name));
        }
        self.last += 1;
        let lsn = self.last;
        let topic = self.topics.get_mut(&id).expect("the caller has found the topic");
        if operation.kind == RecordKind::Append {
            operation.index = topic.next;
            match (topic.entry_waiters.is_empty(), self.wakes_on_append) {
                (true, _) => {}
                (false, true) => {
                    self.to_wake.extend(std::mem::take(&mut topic.entry_waiters).into_values());
                }
                (false, false) => self.needs_commit = true,
            }
        }
        let index = operation.index;
        topic.apply_called(lsn, &operation);
        self.pending_bytes += operation.len();
        let (charge, is_over_budget) = match operation.kind {
            // The log moves entries itself, a few at a time. They must not reduce the budget of
            // writers.
            RecordKind::Relocate => (0, false),
            _ => self.backpressure.charge(operation.len()),
        };
        topic.pending += charge;
        self.queue.push_back(QueuedOperation {
            lsn,
            operation,
            ends_batch: false,
            charge,
            is_over_budget,
        });
        index
    }

    /// Marks the last called operation as the end of its batch.
    pub(crate) fn end_batch(&mut self) {
        if let Some(last) = self.queue.back_mut() {
            last.ends_batch = true;
        }
    }

    /// Returns taken operations to the front of the queue.
    pub(crate) fn put_back(&mut self, taken: &mut Vec<QueuedOperation>) {
        taken.drain(..).rev().for_each(|queued| self.queue.push_front(queued));
    }

    /// Fails all unwritten operations with `error` and reverts the visible state to the written
    /// one.
    pub(crate) fn fail_unwritten(&mut self, error: Error) -> Vec<Waiter> {
        self.relocation_failed();
        self.queue.clear();
        self.pending_bytes = 0;
        let mut waiters = self.end_epoch(error);
        self.revert_removals();
        for topic in self.topics.values_mut() {
            topic.revert_to_written();
            topic.revert_readers(self.written);
        }
        self.written = self.last;
        self.reset_budget(&mut waiters);
        waiters
    }

    /// Stops the log. All operations that are not durable, and all later ones, fail with `error`.
    pub(crate) fn stop(&mut self, error: Error) -> Vec<Waiter> {
        self.queue.clear();
        self.pending_bytes = 0;
        self.stopped.get_or_insert_with(|| error.clone());
        let mut waiters = self.end_epoch(error);
        self.remove_all_waiting(&mut waiters);
        waiters
    }

    fn end_epoch(&mut self, error: Error) -> Vec<Waiter> {
        // Keep the first error.
        self.epoch.failed.get_or_init(|| error);
        self.epoch = TicketEpoch::starting_at(self.last);
        let entry_waiters =
            self.topics.values_mut().map(|topic| std::mem::take(&mut topic.entry_waiters));
        let entry_waiters: Vec<_> = entry_waiters.flat_map(BTreeMap::into_values).collect();
        std::mem::take(&mut self.waiters).into_values().chain(entry_waiters).collect()
    }

    /// Records that the operations up to `lsn` are durable. Adds their waiters to `waiters`.
    pub(crate) fn mark_durable(&mut self, lsn: Lsn, waiters: &mut Vec<Waiter>) {
        self.epoch.durable.store(lsn, Ordering::Release);
        while let Some(first) = self.waiters.first_entry() {
            if first.key().0 > lsn {
                break;
            }
            waiters.push(first.remove());
        }
    }
}
