//! Counts the bytes that lookups and the collector read.
//!
//! The cache has a shard of a fixed size here. A machine with 64 cores has such shards with the
//! default settings.

use std::io::Read;
use std::num::NonZero;

use fjall::config::{PartitioningPolicy, PinningPolicy};

use super::*;
use crate::store::state::StateView;

/// Fits many small blocks, but neither the filter nor the index of [`KEYS`] in one block.
const SHARD: u64 = 48 << 10;
const KEYS: u32 = 30_000;

/// Size of a block on disk, with a margin.
const BLOCK: u64 = 4500;

fn open(dir: &Path) -> LsmStore {
    let shards =
        (4 * std::thread::available_parallelism().map_or(1, NonZero::get)).next_power_of_two();
    LsmStore::open(dir, SHARD * shards.min(256) as u64).unwrap()
}

/// Returns a long key, so that few keys make a large index.
fn key(number: u32) -> StoreKey {
    [&[1][..], &number.to_be_bytes(), &[7; 150]].concat().into()
}

/// Returns entries with even numbers.
fn entries() -> impl Iterator<Item = (StoreKey, Bytes)> + Send {
    (0..KEYS).map(|n| (key(2 * n), Bytes::from_static(b"value")))
}

pub(super) fn bytes_read_by(work: impl FnOnce()) -> u64 {
    count_io("rchar: ", work)
}

#[expect(clippy::disallowed_methods, reason = "the file has no length")]
fn count_io(field: &str, work: impl FnOnce()) -> u64 {
    let count = || {
        let mut text = String::new();
        std::fs::File::open("/proc/thread-self/io").unwrap().read_to_string(&mut text).unwrap();
        text.lines().find_map(|line| line.strip_prefix(field)).unwrap().parse::<u64>().unwrap()
    };
    let before = count();
    work();
    count() - before
}

#[track_caller]
fn assert_cheap_lookups(store: &LsmStore) {
    let view = store.view();
    let [existing, new] = [0, 1].map(|odd| {
        let look_up = |n: u32| {
            assert_eq!(view.get(&key(2 * (n * 7919 % KEYS) + odd)).unwrap().is_some(), odd == 0);
        };
        bytes_read_by(|| (0..1000).for_each(look_up)) / 1000
    });
    assert!(
        new < 100 && existing < 2 * BLOCK,
        "{new} bytes for a new key, and {existing} for an existing one"
    );
}

#[test]
fn lookups_are_cheap_after_a_write_a_compaction_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.apply(&entries().map(|(key, value)| (key, Some(value))).collect()).unwrap();
    assert_cheap_lookups(&store);
    store.compactor.join().unwrap();
    assert!(store.reclaim(true).unwrap());
    store.compactor.join().unwrap();
    assert_cheap_lookups(&store);
    drop(store);
    assert_cheap_lookups(&open(dir.path()));
}

#[test]
fn lookups_are_cheap_after_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store
        .stage(Box::new(entries().map(|(key, value)| Ok((Bytes::from_owner(key), value)))))
        .unwrap();
    store.commit_staged("header".into()).unwrap();
    assert_cheap_lookups(&store);
    // In level 0, the next compaction would write all of it again.
    assert_eq!(store.keyspace.tree.level_table_count(6), Some(1));
}

#[test]
fn lookups_are_cheap_in_a_store_of_the_first_release() {
    let dir = tempfile::tempdir().unwrap();
    {
        let released = options::current()
            .index_block_partitioning_policy(PartitioningPolicy::new([false, false, false, true]))
            .index_block_pinning_policy(PinningPolicy::new([true, true, false]));
        let database = Database::builder(&dir).open().unwrap();
        let keyspace = database.keyspace("0", || released).unwrap();
        let mut ingestion = keyspace.start_ingestion().unwrap();
        entries().try_for_each(|(key, value)| ingestion.write(key, &value[..])).unwrap();
        ingestion.finish().unwrap();
        keyspace.tree.compact(idle_strategy(), 0).unwrap();
    }
    assert_cheap_lookups(&open(dir.path()));

    // The new options outlast the merges of the tree in which fjall stores them.
    for _ in 0..4 {
        let mut store = open(dir.path());
        assert_eq!(
            old_data::outdated_keyspaces(&store.database, options::current).unwrap(),
            [0; 0]
        );
        store.renew_spare().unwrap();
    }
    let mut store = open(dir.path());
    store.apply(&entries().map(|(key, value)| (key, Some(value))).collect()).unwrap();
    assert_cheap_lookups(&store);
}

#[test]
fn overwrite_reads_only_its_value_and_leaves_it_out_of_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    let value = Some(Bytes::from(vec![7; 2000]));
    store.apply(&(0..1000).map(|n| (key(n), value.clone())).collect()).unwrap();
    drop(store);
    let store = open(dir.path());
    let view = store.view();
    let read =
        bytes_read_by(|| (0..20).for_each(|n| assert_eq!(view.get_once(&key(n)).unwrap(), value)));
    assert!(read < 20 * 2200 + 3 * BLOCK, "{read} bytes");
    let before = store.database.cache_size();
    assert_eq!(
        (view.get_once(&key(0)).unwrap(), store.database.cache_size()),
        (value.clone(), before)
    );
    assert_eq!(view.get(&key(0)).unwrap(), value);
    assert!(store.database.cache_size() > before);
}

#[test]
fn scan_of_keys_reads_no_long_values() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    let value = Some(Bytes::from(vec![7; 100_000]));
    store.apply(&(0..20).map(|n| (key(n), value.clone())).collect()).unwrap();
    let view = store.view();
    let read =
        bytes_read_by(|| assert_eq!(view.keys(key(0), key(20)).filter(Result::is_ok).count(), 20));
    assert!(read < 3 * BLOCK, "{read} bytes");
}

#[test]
fn snapshot_reads_many_values_at_once_and_leaves_them_out_of_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = LsmStore::open(dir.path(), 64 << 20).unwrap();
    let entry = |n: u16| {
        let len = if n % 499 == 1 { 20_000 } else { 200 + n % 700 };
        (Bytes::from([&[1], &n.to_be_bytes()[..]].concat()), Bytes::from(vec![n as u8; len.into()]))
    };
    // Each file has keys from the whole range.
    for part in 0..8 {
        let entries = (0..1000).map(|n| entry(8 * n + part));
        store
            .apply(&entries.map(|(key, value)| (StoreKey::new(&key), Some(value))).collect())
            .unwrap();
    }
    let content = StateView::new(store.view(), 1).content();
    let reads =
        count_io("syscr: ", || assert!(content.map(Result::unwrap).eq((0..8000).map(entry))));
    let cached = store.database.cache_size();
    assert!(reads < 1500 && cached < 1 << 20, "{reads} reads, and {cached} bytes in the cache");
}

#[test]
fn snapshot_reads_longer_values_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    let value = Some(Bytes::from(vec![7; 4096]));
    store.apply(&(0..100).map(|n| (key(n), value.clone())).collect()).unwrap();
    let content = StateView::new(store.view(), 1).content();
    let read = bytes_read_by(|| assert_eq!(content.filter(Result::is_ok).count(), 100));
    assert!(read < 100 * 5000, "{read} bytes");
}

#[test]
fn collector_reads_each_file_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    let value = Bytes::from(vec![7; 300]);
    // Each file has keys from the whole range.
    for part in 0..8 {
        store
            .apply(&(0..1000).map(|n| (key(8 * n + part), Some(value.clone()))).collect())
            .unwrap();
    }
    store.compactor.join().unwrap();
    store.keyspace.tree.major_compact(64 << 20, SeqNo::MAX).unwrap();
    let files = [TABLES_FOLDER, BLOBS_FOLDER]
        .map(|name| RealVfs.read_dir(&store.keyspace.path().join(name)));
    let size: u64 = files.into_iter().flat_map(Result::unwrap).map(|file| file.metadata.len).sum();
    let tables = table_bytes(&store.keyspace.tree);
    let read = bytes_read_by(|| store.collect_garbage(u64::MAX, 0, 0).unwrap());
    // The new table is read too, for its heads.
    let size = size + table_bytes(&store.keyspace.tree) - tables;
    assert!(size / 2 < read && read < size + size / 20, "{read} bytes for a store of {size}");
    assert!(
        store.view().range(key(0), key(8000)).map(|entry| entry.unwrap().1).eq(vec![value; 8000])
    );
}
