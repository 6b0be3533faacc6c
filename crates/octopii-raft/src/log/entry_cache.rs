//! Cache of the newest log entries. Consensus reads each entry soon after its append, to send and
//! to apply it.

use std::collections::VecDeque;

use crate::protocol::types::Entry;

/// Maximum size of the cache in bytes. Older entries are read from the log.
const MAX_BYTES: usize = 16 << 20;

/// Consecutive entries up to the end of the log.
#[derive(Debug, Default)]
pub(crate) struct EntryCache {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
}

impl EntryCache {
    pub(crate) fn push(&mut self, entry: Entry, bytes: usize) {
        if self.entries.back().is_some_and(|(last, _)| last.log_id.index + 1 != entry.log_id.index)
        {
            self.clear();
        }
        self.entries.push_back((entry, bytes));
        self.bytes += bytes;
        while self.bytes > MAX_BYTES && self.entries.len() > 1 {
            self.pop_front();
        }
    }

    /// Returns the entries of `start..end`: at least one, and at most about `max_bytes`. Returns
    /// `None` if the cache does not contain the whole range.
    pub(crate) fn read(&self, start: u64, end: u64, max_bytes: usize) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.0.log_id.index;
        let skip = usize::try_from(start.checked_sub(first)?).ok()?;
        let count = usize::try_from(end.saturating_sub(start)).ok()?;
        if skip + count > self.entries.len() {
            return None;
        }
        let mut out = Vec::with_capacity(count);
        let mut bytes = 0;
        for (entry, len) in self.entries.range(skip..skip + count) {
            if bytes > 0 && bytes + len > max_bytes {
                break;
            }
            bytes += len;
            out.push(entry.clone());
        }
        Some(out)
    }

    /// Removes the entries from index `from` on.
    pub(crate) fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|(entry, _)| entry.log_id.index >= from) {
            if let Some((_, bytes)) = self.entries.pop_back() {
                self.bytes -= bytes;
            }
        }
    }

    /// Removes the entries before index `to`.
    pub(crate) fn purge(&mut self, to: u64) {
        while self.entries.front().is_some_and(|(entry, _)| entry.log_id.index < to) {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some((_, bytes)) = self.entries.pop_front() {
            self.bytes -= bytes;
        }
    }

    fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::protocol::types::{LeaderId, LogId};

    fn entry(index: u64) -> Entry {
        Entry {
            log_id: LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index },
            payload: EntryPayload::Blank,
        }
    }

    fn indexes(entries: Option<Vec<Entry>>) -> Option<Vec<u64>> {
        entries.map(|entries| entries.iter().map(|e| e.log_id.index).collect())
    }

    #[test]
    fn only_complete_ranges_are_returned() {
        let mut cache = EntryCache::default();
        for index in 10..20 {
            cache.push(entry(index), 100);
        }
        assert_eq!(indexes(cache.read(12, 15, usize::MAX)), Some(vec![12, 13, 14]));
        assert_eq!(indexes(cache.read(12, 19, 250)), Some(vec![12, 13]));
        assert_eq!(indexes(cache.read(12, 19, 1)), Some(vec![12]), "at least one entry");
        assert_eq!(cache.read(9, 12, usize::MAX), None);
        assert_eq!(cache.read(18, 21, usize::MAX), None);
        cache.truncate(15);
        cache.purge(12);
        assert_eq!(indexes(cache.read(12, 15, usize::MAX)), Some(vec![12, 13, 14]));
        assert_eq!(cache.bytes, 300);
        cache.push(entry(40), 1);
        assert_eq!(cache.read(12, 13, usize::MAX), None, "the cache must be empty after a gap");
    }

    #[test]
    fn memory_is_bounded() {
        let mut cache = EntryCache::default();
        for index in 0..100 {
            cache.push(entry(index), MAX_BYTES / 10);
        }
        assert_eq!(cache.entries.len(), 10);
        cache.push(entry(100), 2 * MAX_BYTES);
        assert_eq!(indexes(cache.read(100, 101, usize::MAX)), Some(vec![100]));
    }
}
