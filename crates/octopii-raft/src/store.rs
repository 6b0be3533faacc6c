//! Interface to the embedded store that holds the state of a
//! [`DiskStateMachine`](crate::DiskStateMachine).
//!
//! The log is the write-ahead log of the store. Commands change a map in memory. A checkpoint moves
//! many of them to the store in one atomic write, with their position and the sessions. Commands
//! therefore wait for the store only if it falls 96 MiB behind.

mod blobs;
mod compactor;
pub(crate) mod descriptors;
pub(crate) mod disk_machine;
mod error;
mod gaps;
mod heads;
pub(crate) mod history;
mod interruptions;
pub(crate) mod lsm;
mod manifests;
pub(crate) mod simulated;
pub(crate) mod state;
mod uncached;
mod verify;
mod views;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;

pub(crate) const HOW_TO_REPAIR: &str =
    "Restart this node: if its store is damaged, it then fetches a copy from another member";

/// Kind of the error of a long read that has lost its files to a replacement or a shutdown. The
/// store is intact.
pub(crate) const REPLACED: io::ErrorKind = io::ErrorKind::StaleNetworkFileHandle;

/// The lowest key. It is never removed.
pub(crate) const HEADER_KEY: &[u8] = &[0];

/// Minimum length of a header. It keeps the newest blob file in use. Otherwise, fjall would reuse
/// the name of that file after a restart, and a reader from before the restart could delete it.
pub(crate) const MIN_HEADER: usize = blobs::MIN_VALUE as usize;

/// New values by key. `None` removes the key. Cloning takes constant time.
pub(crate) type StoreChanges = OrdMap<StoreKey, Option<Bytes>>;

/// A short key is stored in place, so a search of [`StoreChanges`] reads less memory.
pub(crate) type StoreKey = fjall::Slice;

/// Keys and values in the order of the keys.
pub type Entries<'a> = Box<dyn Iterator<Item = io::Result<(Bytes, Bytes)>> + Send + 'a>;

/// What the store knows about a value without reading a blob file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ValueHead {
    pub(crate) len: usize,
    /// The first 24 bytes, as little-endian numbers. Missing for a shorter value, for a long one
    /// outside the map of the state machine, for one among very many short values, and for one that
    /// an earlier release has written.
    pub(crate) numbers: Option<[u64; 3]>,
}

impl ValueHead {
    pub(crate) fn of(value: &[u8]) -> Self {
        let numbers =
            value.as_chunks().0.first_chunk().map(|numbers| numbers.map(u64::from_le_bytes));
        Self { len: value.len(), numbers }
    }
}

/// A sorted map on disk. Keys have 1 to 65,535 bytes. All methods block the thread.
///
/// Each write is atomic, and durable on return. Damage is an error of the kind
/// [`io::ErrorKind::InvalidData`]. A call that lacks a file descriptor may be repeated, except
/// [`stage`](Self::stage).
pub(crate) trait Store: Send {
    /// Returns the current content. Later writes do not change it.
    fn view(&self) -> Arc<dyn StoreView>;

    fn apply(&mut self, changes: &StoreChanges) -> io::Result<()>;

    /// Adds entries to a new content, which is invisible and is lost in a crash. Their keys must
    /// follow [`HEADER_KEY`] and those of earlier calls. After an error, the new content must be
    /// discarded.
    fn stage(&mut self, entries: Entries<'_>) -> io::Result<()>;

    /// Replaces the whole content by the staged entries, and by `header` at [`HEADER_KEY`].
    fn commit_staged(&mut self, header: Bytes) -> io::Result<()>;

    fn discard_staged(&mut self) -> io::Result<()>;

    /// Starts a compaction that frees the space of deleted and overwritten values. Returns false if
    /// there are none. With `has_deletions`, the tables can contain deletions that no compaction
    /// has seen.
    fn reclaim(&mut self, has_deletions: bool) -> io::Result<bool> {
        let _ = has_deletions;
        Ok(false)
    }

    fn is_compacting(&self) -> bool {
        false
    }
}

/// Disk space of a store in bytes.
#[derive(Default)]
pub(crate) struct StoreSize {
    pub(crate) total: u64,
    /// The part that a full compaction writes again.
    pub(crate) tables: u64,
}

/// Content of a [`Store`] at one time.
///
/// A view keeps the store open, and keeps its obsolete files on disk. Long reads therefore keep
/// only the result of [`range`](Self::range), which does neither.
pub(crate) trait StoreView: Send + Sync {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>>;

    /// Like [`get`](Self::get), for a value that is about to be replaced. It does not displace
    /// others from the cache.
    fn get_once(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.get(key)
    }

    fn head(&self, key: &[u8]) -> io::Result<Option<ValueHead>> {
        Ok(self.get(key)?.as_deref().map(ValueHead::of))
    }

    /// Returns the entries in `start..end`, which is not empty.
    fn range(&self, start: StoreKey, end: StoreKey) -> Entries<'static>;

    /// Like [`range`](Self::range), for a pass over much of the store. Its long values do not
    /// displace others from the cache.
    fn range_once(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        self.range(start, end)
    }

    /// Like [`range`](Self::range), but the values can be empty.
    fn keys(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        self.range(start, end)
    }

    /// Returns the current size of the whole store.
    fn size(&self) -> StoreSize {
        StoreSize::default()
    }

    /// Returns the same content with reads that fail if they lack a file descriptor, if this view
    /// waits for one.
    fn without_waiting(&self) -> Option<Arc<dyn StoreView>> {
        None
    }

    /// Returns whether any read of this content has failed, or its verification.
    fn has_failed(&self) -> bool {
        false
    }
}

/// Returns the lowest key above `key`.
fn key_after(key: &[u8]) -> StoreKey {
    [key, &[0]].concat().into()
}

/// Returns the entries of `older` with the `changes` in `start..end`.
pub(crate) fn merge(
    changes: StoreChanges,
    start: &[u8],
    end: StoreKey,
    older: Entries<'static>,
) -> Entries<'static> {
    let first_from = move |from: &[u8]| {
        let (key, value) = changes.get_next(from).filter(|(key, _)| key[..] < end[..])?;
        Some((Bytes::copy_from_slice(key), value.clone()))
    };
    let mut change = first_from(start);
    let mut older = older.peekable();
    Box::new(std::iter::from_fn(move || {
        while let Some((key, _)) = &change {
            if let Some(before) =
                older.next_if(|entry| entry.as_ref().map_or(true, |(old, _)| old < key))
            {
                return Some(before);
            }
            older.next_if(|entry| entry.as_ref().is_ok_and(|(old, _)| old == key));
            let next = first_from(&[key, &[0][..]].concat());
            if let Some((key, Some(value))) = std::mem::replace(&mut change, next) {
                return Some(Ok((key, value)));
            }
        }
        older.next()
    }))
}

/// Content in memory.
impl StoreView for StoreChanges {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(Self::get(self, key).cloned().flatten())
    }

    fn range(&self, start: StoreKey, end: StoreKey) -> Entries<'static> {
        merge(self.clone(), &start, end, Box::new(std::iter::empty()))
    }
}

pub(crate) fn damaged(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use octopii_vfs::RealVfs;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// The simulator relies on its store behaving like the real one.
    #[test]
    fn stores_behave_like_a_map() {
        let dir = tempfile::tempdir().unwrap();
        check(|| lsm::LsmStore::open(&dir.path().join("real"), 1 << 20).unwrap());
        check(|| {
            simulated::SimulatedStore::open(RealVfs::shared(), &dir.path().join("file")).unwrap()
        });
    }

    fn check<S: Store>(open: impl Fn() -> S) {
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        let (key, byte) = (|n: u8| StoreKey::new(&[n]), |n: u8| Bytes::from(vec![n]));
        let list = |entries: Entries<'_>| entries.map(Result::unwrap).collect::<Vec<_>>();
        let (mut store, mut model) = (open(), BTreeMap::new());
        for round in 0..120 {
            let mut change = |_| {
                let value = Bytes::from(vec![round; random.random_range(1..600)]);
                (key(random.random_range(1..30)), random.random_bool(0.6).then_some(value))
            };
            let changes: StoreChanges = (0..10).map(&mut change).collect();
            for (key, value) in changes.clone() {
                let key = byte(key[0]);
                model.remove(&key);
                model.extend(value.map(|value| (key, value)));
            }
            let before = store.view();
            if round % 50 == 6 {
                store.discard_staged().unwrap();
                for part in [model.range(..byte(15)), model.range(byte(15)..)] {
                    store.stage(Box::new(part.map(|(k, v)| Ok((k.clone(), v.clone()))))).unwrap();
                }
                store.commit_staged(byte(round)).unwrap();
            } else {
                store.apply(&changes).unwrap();
            }
            // A replacement begins, but a restart or another one follows.
            if [0, 5, 14, 55].contains(&round) {
                store.stage(Box::new([Ok((vec![9, 9].into(), byte(0)))].into_iter())).unwrap();
            }
            let expected: Vec<_> =
                model.range(byte(5)..byte(25)).map(|(k, v)| (k.clone(), v.clone())).collect();
            assert!(list(before.range(key(0), key(30))).iter().all(|(_, value)| value[0] != round));
            assert_eq!(
                list(merge(changes, &[5], key(25), before.range(key(5), key(25)))),
                expected
            );
            if round % 7 == 0 {
                drop((before, store));
                store = open();
            }
            assert_eq!(list(store.view().range(key(5), key(25))), expected, "round {round}");
            let keys = list(store.view().keys(key(5), key(25)));
            assert!(
                keys.iter().map(|(key, _)| key).eq(expected.iter().map(|(key, _)| key)),
                "round {round}"
            );
            assert_eq!(store.view().get(&[7]).unwrap().as_ref(), model.get(&byte(7)));
            assert_eq!(store.view().get_once(&[8]).unwrap().as_ref(), model.get(&byte(8)));
        }
    }
}
