//! Index of the entries of a topic. Consecutive entries in the same segment form a run.
//!
//! For the active segment, the index holds the location of each entry in memory, 8 bytes each. For
//! a sealed segment only the run stays in memory; the locations are in the footer of the segment.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::format::run::{EntryRun, FooterSlots, Slot, Slots};

/// Location of an entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub(crate) segment: u64,
    pub(crate) slot: Slot,
}

/// Consecutive entries found by [`EntryIndex::find`].
#[derive(Debug)]
pub(crate) struct EntryLocations {
    pub(crate) segment: u64,
    /// Slots of the requested entry and its successors.
    pub(crate) slots: Slots,
}

/// The written entries `first..next` of a topic.
#[derive(Debug, Default, Clone)]
pub(crate) struct EntryIndex {
    first: u64,
    next: u64,
    /// Sorted by entry, without overlap.
    runs: VecDeque<EntryRun>,
}

impl EntryIndex {
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = &EntryRun> {
        self.runs.iter()
    }

    pub(crate) fn into_runs(self) -> VecDeque<EntryRun> {
        self.runs
    }

    /// Creates an index with the bounds from a checkpoint. The entries are in earlier segments, so
    /// their locations are unknown. [`Self::holes`] returns them.
    pub(crate) fn with_bounds(first: u64, next: u64) -> Self {
        Self { first, next, runs: VecDeque::new() }
    }

    /// Removes the entries outside of `first..next`. These are the current bounds from the last
    /// checkpoint and the later operations.
    pub(crate) fn clip(&mut self, first: u64, next: u64) {
        self.remove(0..first);
        self.remove(next..u64::MAX);
        self.first = first;
        self.next = next;
    }

    /// Adds the entry `next()`.
    pub(crate) fn push(&mut self, at: RecordLocation) {
        match self.runs.back_mut().filter(|run| run.accepts(self.next, at.segment, false)) {
            Some(run) => run.push(at.slot),
            None => self.runs.push_back(EntryRun::new(at.segment, self.next, at.slot, false)),
        }
        self.next += 1;
    }

    /// Records that an entry was moved to a newer segment. Returns `false` if the entry does not
    /// exist or is already there.
    pub(crate) fn relocate(&mut self, index: u64, at: RecordLocation) -> bool {
        if !(self.first..self.next).contains(&index) {
            return false;
        }
        let place = self.runs.partition_point(|run| run.end <= index);
        if self.runs.get(place).is_some_and(|run| run.first <= index && run.segment == at.segment) {
            return false;
        }
        self.remove(index..index + 1);
        let place = self.runs.partition_point(|run| run.end <= index);
        match place.checked_sub(1).and_then(|before| self.runs.get_mut(before)) {
            Some(run) if run.accepts(index, at.segment, true) => run.push(at.slot),
            _ => self.runs.insert(place, EntryRun::new(at.segment, index, at.slot, true)),
        }
        true
    }

    /// Adds a run. Segments must be replayed in order.
    pub(crate) fn add_run(&mut self, run: EntryRun) {
        if run.relocated {
            self.remove(run.first..run.end);
        } else {
            // Entries are appended at the end of the topic, so the entries beyond were removed
            // before.
            self.remove(run.first..u64::MAX);
        }
        let place = self.runs.partition_point(|other| other.end <= run.first);
        self.next = self.next.max(run.end);
        self.runs.insert(place, run);
    }

    /// Removes the entries from `from` on.
    pub(crate) fn truncate(&mut self, from: u64) {
        let from = from.max(self.first);
        if from < self.next {
            self.remove(from..u64::MAX);
            self.next = from;
        }
    }

    /// Sets the next index to `to`. Removes later entries, or leaves a hole before `to`.
    pub(crate) fn end_at(&mut self, to: u64) {
        self.truncate(to);
        self.next = self.next.max(to);
    }

    /// Removes the entries before `to`.
    pub(crate) fn purge(&mut self, to: u64) {
        if to > self.first {
            self.remove(0..to);
            self.first = to;
            self.next = self.next.max(to);
        }
    }

    fn remove(&mut self, range: Range<u64>) {
        let mut at = self.runs.partition_point(|run| run.end <= range.start);
        while let Some(run) = self.runs.get_mut(at).filter(|run| run.first < range.end) {
            if run.first < range.start {
                let tail = (run.end > range.end).then(|| run.split_off(range.end));
                run.trim_end(range.start);
                at += 1;
                if let Some(tail) = tail {
                    self.runs.insert(at, tail);
                    return;
                }
            } else if run.end > range.end {
                run.trim_front(range.end);
                return;
            } else {
                self.runs.remove(at);
            }
        }
    }

    /// Returns the location of the entry at `index` and of its successors in the same run, at most
    /// `limit` entries.
    pub(crate) fn find(&self, index: u64, limit: u64) -> Option<EntryLocations> {
        if !(self.first..self.next).contains(&index) {
            return None;
        }
        let run = self.runs.get(self.runs.partition_point(|run| run.end <= index))?;
        let from = index.checked_sub(run.first).map(|_| index - run.base)?;
        let count = limit.min(run.end - index);
        let slots = match &run.slots {
            Slots::Memory(slots) => {
                Slots::Memory(slots[from as usize..(from + count) as usize].to_vec())
            }
            Slots::Footer(f) => Slots::Footer(FooterSlots { number: f.number + from, count, ..*f }),
        };
        Some(EntryLocations { segment: run.segment, slots })
    }

    /// Returns the oldest segment with an entry of the topic.
    pub(crate) fn oldest_segment(&self) -> Option<u64> {
        self.runs.iter().map(|run| run.segment).min()
    }

    /// Adds the size of the records in each segment to `sum`, in bytes.
    pub(crate) fn add_bytes(&self, sum: &mut BTreeMap<u64, u64>) {
        for run in &self.runs {
            let bytes = sum.entry(run.segment).or_default();
            *bytes = bytes.saturating_add(run.bytes());
        }
    }

    /// Replaces the slots of the runs in `segment` with the result of `place`. `None` keeps them.
    pub(crate) fn replace_slots(
        &mut self,
        segment: u64,
        mut place: impl FnMut(&EntryRun) -> Option<Slots>,
    ) {
        for run in self.runs.iter_mut().filter(|run| run.segment == segment) {
            if let Some(slots) = place(run) {
                run.slots = slots;
                run.base = run.first;
            }
        }
    }

    /// Returns the entries within the bounds without a known location. Their segments are missing.
    pub(crate) fn holes(&self) -> impl Iterator<Item = Range<u64>> {
        let ends = std::iter::once(self.first).chain(self.runs.iter().map(|run| run.end));
        let starts = self.runs.iter().map(|run| run.first).chain([self.next]);
        ends.zip(starts).map(|(end, start)| end..start).filter(|hole| !hole.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(n: u64) -> RecordLocation {
        RecordLocation { segment: n / 10, slot: Slot { offset: n as u32, len: 1 } }
    }

    fn get(index: &EntryIndex, i: u64) -> Option<RecordLocation> {
        let found = index.find(i, 1)?;
        let Slots::Memory(slots) = found.slots else { panic!("no segment has a footer") };
        assert_eq!(slots.len(), 1);
        Some(RecordLocation { segment: found.segment, slot: slots[0] })
    }

    #[test]
    fn finds_entries_across_segments_after_removals() {
        let mut index = EntryIndex::default();
        (0..35).for_each(|n| index.push(at(n)));
        index.truncate(27);
        index.purge(12);
        assert_eq!((index.first(), index.next(), index.oldest_segment()), (12, 27, Some(1)));
        assert_eq!((get(&index, 11), get(&index, 27)), (None, None));
        for n in 12..27 {
            assert_eq!(get(&index, n), Some(at(n)));
        }
        index.truncate(20);
        index.push(at(99));
        assert_eq!((get(&index, 19), get(&index, 20)), (Some(at(19)), Some(at(99))));
        index.purge(20);
        assert_eq!(index.oldest_segment(), Some(9));
        index.purge(50);
        assert_eq!((index.first(), index.next(), index.oldest_segment()), (50, 50, None));
        index.push(at(3));
        assert_eq!(get(&index, 50), Some(at(3)));
        index.truncate(0);
        assert_eq!((index.first(), index.next()), (50, 50));
    }

    #[test]
    fn missing_segments_leave_holes() {
        let mut index = EntryIndex::with_bounds(5, 10);
        index.push(at(1));
        assert_eq!(index.holes().next(), Some(5..10));
        assert_eq!((get(&index, 7), get(&index, 10)), (None, Some(at(1))));
        index.purge(8);
        assert_eq!(index.holes().next(), Some(8..10));
        let mut purged = EntryIndex::with_bounds(5, 10);
        purged.purge(10);
        assert_eq!(purged.holes().next(), None);
        let mut truncated = EntryIndex::with_bounds(5, 10);
        truncated.truncate(7);
        truncated.push(at(1));
        assert_eq!(truncated.holes().next(), Some(5..7));
        truncated.purge(7);
        assert_eq!((truncated.holes().next(), get(&truncated, 7)), (None, Some(at(1))));
    }

    #[test]
    fn relocated_entries_free_their_old_segment() {
        let mut index = EntryIndex::default();
        (0..25).for_each(|n| index.push(at(n)));
        for n in 0..10 {
            assert!(index.relocate(n, at(n + 50)));
            assert!(!index.relocate(n, at(n + 50)), "already relocated");
        }
        assert!(!index.relocate(25, at(75)));
        assert_eq!(index.oldest_segment(), Some(1));
        // A replay of a damaged log can relocate an entry in the middle of a run.
        assert!(index.relocate(14, at(64)));
        let expected = |n| if n < 10 || n == 14 { at(n + 50) } else { at(n) };
        for n in 0..25 {
            assert_eq!(get(&index, n), Some(expected(n)), "{n}");
        }
        assert_eq!(
            (index.holes().next(), index.runs().filter(|run| run.relocated).count()),
            (None, 2)
        );
        let mut bytes = BTreeMap::new();
        index.add_bytes(&mut bytes);
        assert_eq!(bytes, BTreeMap::from([(1, 9 * 25), (2, 5 * 25), (5, 10 * 25), (6, 25)]));
    }

    #[test]
    fn replayed_runs_equal_the_written_index() {
        // Entries 5 to 9 were removed and appended again in segment 1. Entries 0 to 2 were moved
        // there.
        let mut written = EntryIndex::default();
        (0..10).for_each(|n| written.push(at(n)));
        written.truncate(5);
        (15..18).for_each(|n| written.push(at(n)));
        (0..3).for_each(|n| assert!(written.relocate(n, at(n + 10))));
        let mut segments: Vec<Vec<EntryRun>> = vec![Vec::new(), Vec::new()];
        let mut first = EntryIndex::default();
        (0..10).for_each(|n| first.push(at(n)));
        segments[0].extend(first.into_runs());
        segments[1].extend(written.runs().filter(|run| run.segment == 1).cloned());

        let mut replayed = EntryIndex::default();
        segments.into_iter().flatten().for_each(|run| replayed.add_run(run));
        replayed.clip(1, 8);
        written.purge(1);
        assert_eq!((replayed.first(), replayed.next(), replayed.holes().next()), (1, 8, None));
        for n in 1..8 {
            assert_eq!(get(&replayed, n), get(&written, n), "{n}");
        }
    }

    #[test]
    fn purging_one_by_one_frees_memory() {
        let mut index = EntryIndex::default();
        (0..10).for_each(|n| index.push(RecordLocation { segment: 1, ..at(n) }));
        for n in 1..10 {
            index.purge(n);
            let run = index.runs().next().unwrap();
            let Slots::Memory(slots) = &run.slots else { panic!("no segment has a footer") };
            assert!(slots.len() as u64 <= 2 * (10 - n), "{n}: {}", slots.len());
            assert_eq!(get(&index, n).map(|at| at.slot.offset), Some(n as u32));
        }
    }
}
