//! Lets searches skip removed keys.
//!
//! A removed key stays in memory and in the tables until a compaction drops it, and a search would
//! pass it each time. A search therefore reports each stretch that was slow and had no key. The
//! state remembers it as a *gap*, and later searches continue behind it. Gaps are only in memory
//! and change no result, so each member has its own.
//!
//! A compaction would come too late for a work queue. Gaps belong to a view of the state, so a
//! reader needs no lock for them.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Entries, StoreKey, key_after};

/// Time for one entry from which a gap is worth the new search behind it.
const SLOW: Duration = Duration::from_micros(200);

/// Approximate memory of all gaps, beyond which they are forgotten, and of one gap without its
/// keys.
const MAX_BYTES: usize = 4 << 20;
const OVERHEAD: usize = 128;

const MAX_REPORTS: usize = 32;

/// Ranges without a key. Cloning takes constant time.
#[derive(Clone, Default)]
pub(super) struct KeyGaps {
    /// The start of each gap by its end. Gaps neither overlap nor touch.
    starts: OrdMap<StoreKey, StoreKey>,
    bytes: usize,
}

impl KeyGaps {
    pub(super) fn add(&mut self, mut start: StoreKey, mut end: StoreKey) {
        while let Some((other_start, other_end)) =
            self.ending_from(&start).filter(|other| other.0 <= end)
        {
            self.remove(&other_start, &other_end);
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.insert(start, end);
    }

    /// Takes a key that now exists out of its gap.
    pub(super) fn split(&mut self, key: &StoreKey) {
        // A gap that ends at `key` does not touch the next one, so that one cannot contain `key`.
        if let Some((start, end)) =
            self.ending_from(key).filter(|(start, end)| start <= key && key < end)
        {
            self.remove(&start, &end);
            self.insert(start, key.clone());
            // The backlog of a queue must not displace the gap before its head.
            if self.bytes < MAX_BYTES / 2 {
                self.insert(key_after(key), end);
            }
        }
    }

    /// Returns the parts of `start..end` outside the gaps.
    pub(super) fn outside(
        &self,
        mut start: StoreKey,
        end: StoreKey,
    ) -> impl Iterator<Item = (StoreKey, StoreKey)> + use<> {
        let gaps = self.clone();
        std::iter::from_fn(move || {
            let mut next = gaps.ending_from(&start);
            if let Some((_, gap_end)) = next.take_if(|gap| gap.0 <= start) {
                next = gaps.ending_from(&key_after(&gap_end));
                start = gap_end;
            }
            let part_end = next.map_or_else(|| end.clone(), |gap| gap.0.min(end.clone()));
            (start < part_end).then(|| (std::mem::replace(&mut start, part_end.clone()), part_end))
        })
    }

    /// Returns the first gap that ends at `key` or later.
    fn ending_from(&self, key: &[u8]) -> Option<(StoreKey, StoreKey)> {
        self.starts.get_next(key).map(|(end, start)| (start.clone(), end.clone()))
    }

    fn insert(&mut self, start: StoreKey, end: StoreKey) {
        if self.bytes > MAX_BYTES {
            *self = Self::default();
        }
        if start < end {
            self.bytes += OVERHEAD + start.len() + end.len();
            self.starts.insert(end, start);
        }
    }

    fn remove(&mut self, start: &StoreKey, end: &StoreKey) {
        self.bytes -= OVERHEAD + start.len() + end.len();
        self.starts.remove(end);
    }
}

/// Ranges in which the store has no key, apart from those that a change in memory hides. Clones
/// share them, so they pass from the readers to the state.
#[derive(Clone, Default)]
pub(super) struct GapReports(Arc<Mutex<Vec<(StoreKey, StoreKey)>>>);

impl GapReports {
    pub(super) fn push(&self, start: StoreKey, end: StoreKey) {
        let mut reports = self.0.lock();
        if reports.len() < MAX_REPORTS && start < end {
            reports.push((start, end));
        }
    }

    pub(super) fn take(&self) -> Vec<(StoreKey, StoreKey)> {
        std::mem::take(&mut self.0.lock())
    }

    /// Reports the slow stretches between `entries`, which are those of `start..end`.
    pub(super) fn observe(
        &self,
        start: StoreKey,
        end: StoreKey,
        mut entries: Entries<'static>,
    ) -> Entries<'static> {
        let reports = self.clone();
        let mut previous = None::<bytes::Bytes>;
        let mut is_over = false;
        Box::new(std::iter::from_fn(move || {
            let begun = Instant::now();
            let next = entries.next();
            let key = next.as_ref().and_then(|entry| Some(entry.as_ref().ok()?.0.clone()));
            // An error can hide a key.
            is_over |= matches!(next, Some(Err(_)));
            if !is_over && begun.elapsed() >= SLOW {
                let from = previous.as_deref().map_or_else(|| start.clone(), key_after);
                reports.push(from, key.as_deref().map_or_else(|| end.clone(), StoreKey::new));
            }
            is_over = is_over || next.is_none();
            previous = key;
            next
        }))
    }
}
