//! Searches the changes in memory and the store together, around the [gaps](crate::store::gaps).

use std::iter::{empty, once};
use std::sync::Arc;

use bytes::Bytes;

use super::StateView;
use crate::store::{Entries, StoreKey, StoreView, key_after, merge};

/// Maximum number of gaps from one report, if keys in memory divide its range.
const MAX_PIECES: usize = 1024;

/// Whether a search reads the values from the disk.
#[derive(Clone, Copy)]
pub(in crate::store) enum Values {
    Included,
    /// Included, but kept out of the cache.
    Once,
    Omitted,
}

impl Values {
    fn scan(self, stored: &dyn StoreView, start: StoreKey, end: StoreKey) -> Entries<'static> {
        match self {
            Self::Included => stored.range(start, end),
            Self::Once => stored.range_once(start, end),
            Self::Omitted => stored.keys(start, end),
        }
    }

    /// Like [`scan`](Self::scan), but reads a range of one key at once, which is far cheaper than a
    /// search.
    fn read(self, stored: &dyn StoreView, start: StoreKey, end: StoreKey) -> Entries<'static> {
        let value = match self {
            _ if end != key_after(&start) => return self.scan(stored, start, end),
            Self::Included | Self::Once => stored.get(&start),
            Self::Omitted => stored.head(&start).map(|head| head.map(|_| Bytes::new())),
        };
        Box::new(
            value.map(|value| Some((Bytes::from_owner(start), value?))).transpose().into_iter(),
        )
    }
}

impl StateView {
    /// Returns the entries in `start..end`.
    pub(in crate::store) fn scan(
        &self,
        start: StoreKey,
        end: StoreKey,
        values: Values,
    ) -> Entries<'static> {
        if start >= end {
            return Box::new(empty());
        }
        let stored = values.scan(&*self.stored, start.clone(), end.clone());
        merge(
            self.recent.clone(),
            &start,
            end.clone(),
            merge(self.writing.clone(), &start, end, stored),
        )
    }

    /// Like [`scan`](Self::scan), but skips the gaps, and reports new ones.
    pub(super) fn search(
        &self,
        (start, end): (StoreKey, StoreKey),
        values: Values,
    ) -> Entries<'static> {
        let mut parts = self.gaps.outside(start.clone(), end.clone()).peekable();
        let Some(first) = parts.next() else { return Box::new(empty()) };
        let recent = self.recent.clone();
        let writing = self.writing.clone();
        let reports = self.reports.clone();
        // A merge reads ahead in the store, so only the store can tell which stretch was slow
        // there.
        let with_changes = move |(start, end): (StoreKey, StoreKey), stored| {
            let stored = reports.observe(start.clone(), end.clone(), stored);
            merge(recent.clone(), &start, end.clone(), merge(writing.clone(), &start, end, stored))
        };
        let first = with_changes(first.clone(), values.scan(&*self.stored, first.0, first.1));
        // A long read must not keep the view. If the view ends, the search continues with this
        // scan, through all gaps.
        let mut plain =
            parts.peek().map(|(start, _)| values.scan(&*self.stored, start.clone(), end.clone()));
        let view = Arc::downgrade(&self.stored);
        let last = end.clone();
        let rest = parts.map_while(move |(start, end)| {
            let view = if plain.is_some() { view.upgrade() } else { None };
            let Some(view) = view else {
                let from = start.clone();
                let rest = plain
                    .take()?
                    .filter(move |entry| !matches!(entry, Ok((key, _)) if key[..] < from[..]));
                return Some(with_changes((start, last.clone()), Box::new(rest)));
            };
            Some(with_changes((start.clone(), end.clone()), values.read(&*view, start, end)))
        });
        self.reports.observe(start, end, Box::new(once(first).chain(rest).flatten()))
    }

    /// Returns a copy with the gaps that earlier readers have reported. Its reads do not wait for
    /// file descriptors.
    pub(crate) fn for_reader(&mut self) -> Self {
        self.learn_gaps();
        let mut reader = self.clone();
        if let Some(stored) = self.stored.without_waiting() {
            reader.stored = stored;
        }
        reader
    }

    /// Turns the reports into gaps. It must not run during a command, because its removals can
    /// still be undone.
    pub(super) fn learn_gaps(&mut self) {
        for (start, end) in self.reports.take() {
            for (start, mut end) in self.gaps.outside(start, end) {
                // Every key that was set since the report is still in memory.
                let exists = |key: &&StoreKey| matches!(self.unsaved(key), Some(Some(_)));
                let mut keys = Vec::new();
                for changes in [&self.recent, &self.writing] {
                    let set = changes
                        .range::<_, StoreKey>(&start..&end)
                        .filter(|(_, value)| value.is_some());
                    keys.extend(set.map(|(key, _)| key).filter(exists).take(MAX_PIECES).cloned());
                }
                keys.sort_unstable();
                end = keys.get(MAX_PIECES - 1).cloned().unwrap_or(end);
                self.gaps.add(start, end);
                keys.iter().for_each(|key| self.gaps.split(key));
            }
        }
    }
}
