//! Limits the disk space of the log. Without it, a topic with a few old entries would keep every
//! later segment.
//!
//! The log can only remove its oldest segments. It starts to empty the oldest one if the segments
//! take more than twice the size of their live entries. Commits then copy its live entries to the
//! end of the log, some with each commit, until the log can remove it.
//!
//! A commit moves at least as many bytes as the previous commit wrote, so users cannot fill
//! segments faster than they are emptied. At least half of the log is dead at that time. In the
//! long run this therefore writes no more bytes than the users do. The method comes from
//! log-structured file systems (Rosenblum and Ousterhout, 1992).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use octopii_vfs::FileHandle;

use crate::commit::read;
use crate::commit::shared::{FRAME_TARGET, SharedLog};
use crate::error::Error;
use crate::format::frame::HEADER_LEN as FRAME_HEADER_LEN;
use crate::format::record::{HEADER_LEN, RecordKind};
use crate::format::run::Slot;
use crate::state::index::RecordLocation;
use crate::state::{EntrySource, LogState, Operation, QueuedOperation, ReclaimState, WrittenTopic};
use crate::sync::atomic::Ordering;

/// Reclaiming starts when the segments exceed `MAX_WASTE_FACTOR` times the live bytes plus
/// `EXTRA_SEGMENTS` segments.
const MAX_WASTE_FACTOR: u64 = 2;
const EXTRA_SEGMENTS: u64 = 4;
/// Bounds in bytes on the entries moved with one commit. Within them it is the size of the previous
/// commit.
const MOVE_LIMITS: std::ops::RangeInclusive<usize> = (1 << 20)..=FRAME_TARGET;
/// Bytes added to the cost of each contiguous range of entries, because each range needs two reads.
const RANGE_COST: usize = 1 << 10;

/// A topic with old entries that prevent the removal of segments.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LaggingTopic {
    /// Name of the topic.
    pub topic: String,
    /// Index of its first entry.
    pub first_index: u64,
    /// Stored bytes of its entries in sealed segments. An estimate if the entries of a segment were
    /// purged partially.
    pub live_bytes: u64,
    /// Bytes in sealed segments from its oldest entry on. Purging the topic frees at most this
    /// much.
    pub held_bytes: u64,
}

/// Consecutive live entries of a topic in an old segment.
struct LiveEntries {
    topic: u32,
    entries: Range<u64>,
    /// Estimated stored size in bytes.
    bytes: u64,
}

impl LogState {
    /// Takes the segments before the oldest live entry, and before `active`.
    pub(crate) fn take_obsolete_segments(&mut self, active: u64) -> Vec<(u64, FileHandle)> {
        if self.is_oldest_segment_needed(active) {
            return Vec::new();
        }

        self.first_holder = 0;
        let oldest = self.topics.values().filter_map(|t| t.written.entries.oldest_segment()).min();
        let needed_from = oldest.unwrap_or(active).min(active);
        let kept = self.segments.split_off(&needed_from);
        let obsolete = std::mem::replace(&mut self.segments, kept);
        obsolete.into_iter().map(|(sequence, segment)| (sequence, segment.file)).collect()
    }

    /// No topic gains entries in a sealed segment, so each search continues where the previous one
    /// has ended. All purges together thus pass each topic once for each segment.
    fn is_oldest_segment_needed(&mut self, active: u64) -> bool {
        let Some((&oldest, _)) = self.segments.range(..active).next() else { return true };
        for (id, topic) in self.topics.range(self.first_holder..) {
            if topic.written.entries.oldest_segment() == Some(oldest) {
                self.first_holder = *id;
                return true;
            }
        }
        false
    }

    /// Returns the size of the frames in each sealed segment, in bytes.
    fn sealed_bytes(&self) -> BTreeMap<u64, u64> {
        let pairs = self.segments.iter().zip(self.segments.values().skip(1));
        pairs.map(|((sequence, _), next)| (*sequence, next.header.predecessor_end)).collect()
    }

    /// Decides whether to move the live entries of the oldest segment. Called after a segment was
    /// started or removed.
    pub(crate) fn plan_reclaim(&mut self, segment_size: u64) {
        if matches!(self.reclaim, ReclaimState::Waiting(_)) {
            return;
        }
        let sealed = self.sealed_bytes();
        let Some((oldest, _)) = sealed.first_key_value() else { return };
        if self.reclaim == ReclaimState::Unreadable(*oldest) {
            return;
        }
        let mut live = BTreeMap::new();
        self.topics.values().for_each(|topic| topic.written.entries.add_bytes(&mut live));
        // Saturate: a footer with a valid checksum can still contain arbitrary sizes.
        let live = sealed
            .keys()
            .filter_map(|sequence| live.get(sequence))
            .fold(0u64, |sum, bytes| sum.saturating_add(*bytes));
        let is_wasteful = sealed.values().sum::<u64>()
            > MAX_WASTE_FACTOR.saturating_mul(live).saturating_add(EXTRA_SEGMENTS * segment_size);
        self.reclaim = if is_wasteful { ReclaimState::Wanted(*oldest) } else { ReclaimState::Idle };
    }

    /// Returns whether the oldest segment becomes removable when `operations` are written.
    pub(crate) fn frees_segment(&self, operations: &[QueuedOperation]) -> bool {
        let mut segments = self.segments.keys();
        let (Some(oldest), Some(_)) = (segments.next(), segments.next()) else { return false };
        let holding =
            self.topics.iter().filter(|(_, t)| t.written.entries.oldest_segment() == Some(*oldest));
        let mut holding: BTreeMap<u32, WrittenTopic> = holding
            .map(|(id, t)| {
                (
                    *id,
                    WrittenTopic { entries: t.written.entries.clone(), ..WrittenTopic::default() },
                )
            })
            .collect();
        let slot = Slot { offset: 0, len: 0 };
        for QueuedOperation { operation, .. } in operations {
            if let Some(written) = holding.get_mut(&operation.topic) {
                written.apply(operation, RecordLocation { segment: u64::MAX, slot });
            }
        }
        holding.values().all(|written| written.entries.oldest_segment() != Some(*oldest))
    }

    /// Records that the queued entries were written.
    pub(crate) fn relocated(&mut self) {
        if let ReclaimState::Waiting(sequence) = self.reclaim {
            self.reclaim = ReclaimState::Wanted(sequence);
        }
    }

    /// Records that the queued entries will not be written.
    pub(crate) fn relocation_failed(&mut self) {
        if matches!(self.reclaim, ReclaimState::Waiting(_)) {
            self.reclaim = ReclaimState::Idle;
        }
    }

    /// Returns the live entries in segment `sequence`, for all topics. Excludes entries that a
    /// queued operation removes.
    fn live_entries(&self, sequence: u64) -> impl Iterator<Item = LiveEntries> {
        self.topics.iter().flat_map(move |(id, topic)| {
            let runs = topic.written.entries.runs().filter(move |run| run.segment == sequence);
            let live_entries = runs.map(|run| {
                let entries = run.first.max(topic.first())..run.end.min(topic.written_end());
                LiveEntries { topic: *id, bytes: run.bytes_of(&entries), entries }
            });
            live_entries.filter(|live_entries| !live_entries.entries.is_empty())
        })
    }

    pub(crate) fn lagging_topics(&self) -> Vec<LaggingTopic> {
        let sealed = self.sealed_bytes();
        let mut topics: Vec<_> = self
            .topics
            .values()
            .filter(|topic| !topic.is_removed)
            .filter_map(|topic| {
                let entries = &topic.written.entries;
                let oldest =
                    entries.oldest_segment().filter(|oldest| sealed.contains_key(oldest))?;
                let mut live = BTreeMap::new();
                entries.add_bytes(&mut live);
                let live_bytes = sealed.keys().filter_map(|sequence| live.get(sequence)).sum();
                let held_bytes = sealed.range(oldest..).map(|(_, bytes)| bytes).sum();
                let first_index = topic.first();
                let topic = topic.name.to_string();
                Some((oldest, LaggingTopic { topic, first_index, live_bytes, held_bytes }))
            })
            .collect();
        topics.sort_by(|(a, x), (b, y)| a.cmp(b).then_with(|| x.topic.cmp(&y.topic)));
        topics.into_iter().map(|(_, topic)| topic).collect()
    }
}

impl SharedLog {
    /// After a commit of `written` bytes, queues the next entries to move. Returns whether there
    /// were any.
    pub(crate) fn reclaim(&self, written: usize) -> bool {
        let is_full = self.state().full;
        !is_full && self.queue_live_entries(written.clamp(*MOVE_LIMITS.start(), *MOVE_LIMITS.end()))
    }

    /// Frees the oldest segment on a full disk. Queues its live entries if they fit into the
    /// `prepared_left` bytes of the active segment. Returns whether it queued any.
    pub(crate) fn free_oldest_segment(&self, prepared_left: u64) -> bool {
        {
            let mut state = self.state();
            let mut segments = state.segments.keys();
            let (Some(oldest), Some(_)) = (segments.next().copied(), segments.next()) else {
                return false;
            };
            if matches!(state.reclaim, ReclaimState::Waiting(_))
                || state.reclaim == ReclaimState::Unreadable(oldest)
            {
                return false;
            }
            let bytes = state.live_entries(oldest).map(|live_entries| live_entries.bytes);
            if bytes.fold(FRAME_HEADER_LEN as u64, u64::saturating_add) > prepared_left {
                return false;
            }
            state.reclaim = ReclaimState::Wanted(oldest);
        }
        self.queue_live_entries(*MOVE_LIMITS.end())
    }

    /// Queues live entries of the selected segment, up to `budget` bytes. Returns whether there
    /// were any.
    fn queue_live_entries(&self, budget: usize) -> bool {
        if self.closing.load(Ordering::Acquire) {
            return false;
        }
        let (sequence, ranges) = {
            let mut state = self.state();
            let ReclaimState::Wanted(sequence) = state.reclaim else { return false };
            if state.stopped.is_some() {
                return false;
            }
            let ranges: Vec<_> = state.live_entries(sequence).take(budget / RANGE_COST).collect();
            if ranges.is_empty() {
                state.reclaim = ReclaimState::Idle;
                return false;
            }
            (sequence, ranges)
        };
        let live_entries = self.read_live_entries(ranges, budget);
        let mut state = self.state();
        if state.reclaim != ReclaimState::Wanted(sequence) || state.stopped.is_some() {
            return false;
        }
        let Ok(live_entries) = live_entries else {
            // Reading the entry returns the error to a user. Here it only prevents the move.
            state.reclaim = ReclaimState::Unreadable(sequence);
            return false;
        };
        let mut any = false;
        for (topic, index, entry) in live_entries {
            // Skip entries that were removed or replaced meanwhile.
            let is_there = matches!(
                state.find(topic, index, 1),
                Some(EntrySource::Disk(found)) if found.segment == sequence
            );
            if is_there {
                state.enqueue(Operation::new(RecordKind::Relocate, topic, index, entry));
                any = true;
            }
        }
        if any {
            state.end_batch();
            state.reclaim = ReclaimState::Waiting(sequence);
        }
        any
    }

    /// Reads entries from the start of `ranges` up to `budget` bytes, at least one entry.
    fn read_live_entries(
        &self,
        ranges: Vec<LiveEntries>,
        mut budget: usize,
    ) -> Result<Vec<(u32, u64, Bytes)>, Error> {
        let mut live_entries = Vec::new();
        for LiveEntries { topic, entries, .. } in ranges {
            let max_entries = (budget / HEADER_LEN) as u64 + 1;
            let end = entries.end.min(entries.start.saturating_add(max_entries));
            for (index, entry) in read::range(self, topic, entries.start..end, budget)? {
                budget = budget.saturating_sub(HEADER_LEN + entry.len());
                live_entries.push((topic, index, entry));
            }
            budget = budget.saturating_sub(RANGE_COST);
            if budget == 0 {
                break;
            }
        }
        Ok(live_entries)
    }
}
