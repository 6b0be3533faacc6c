#[cfg(target_os = "linux")]
mod commands;

use std::collections::BTreeMap;
use std::fs::File;
use std::iter::once;
use std::os::unix::fs::FileExt;

use fjall::KeyspaceCreateOptions;
use lsm_tree::compaction::MoveDown;
use octopii_testkit::eventually_blocking;

use super::*;
use crate::store::REPLACED;

fn open(dir: &Path) -> LsmStore {
    LsmStore::open(dir, 1 << 20).unwrap()
}

fn content(store: &LsmStore) -> BTreeMap<Bytes, Bytes> {
    let [cached, once] = readers(store).map(|reader| reader.map(Result::unwrap).collect());
    assert!(cached == once);
    once
}

const SCANS: [fn(&dyn StoreView) -> Entries<'static>; 2] =
    [|view| view.range([1].into(), [255].into()), |view| view.range_once([1].into(), [255].into())];

fn readers(store: &LsmStore) -> [Entries<'static>; 2] {
    SCANS.map(|scan| scan(&*store.view()))
}

fn one_entry(key: &'static str) -> Entries<'static> {
    Box::new(once(Ok((key.into(), Bytes::new()))))
}

/// Makes 160 writes. Each adds a key that stays, and overwrites `hot` others. Returns the sizes of
/// the blob files.
fn churn(hot: usize, key_len: usize, value_len: usize) -> Vec<u64> {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, mut model) = (open(dir.path()), BTreeMap::new());
    // `format!` would pad one character at a time.
    let key = |n: usize| format!("{n:<4}") + &" ".repeat(key_len - 4);
    for round in 0..160 {
        let (mut changes, value) = (StoreChanges::new(), Bytes::from(vec![round as u8; value_len]));
        for key in (0..hot).chain([hot + round]).map(key) {
            changes.insert(key.as_str().into(), Some(value.clone()));
            model.insert(Bytes::from(key), value.clone());
        }
        // The collector must not bring a removed key back.
        if round % 5 == 4 {
            let key = key(hot + round / 2);
            changes.insert(key.as_str().into(), None);
            model.remove(key.as_bytes());
        }
        store.apply(&changes).unwrap();
        store.compactor.join().unwrap();
        if round == 50 {
            drop(store);
            store = open(dir.path());
        }
    }
    assert!(content(&store) == model);
    let files = RealVfs.read_dir(&store.keyspace.path().join("blobs")).unwrap();
    files.iter().map(|file| file.metadata.len).collect()
}

/// Without a collector, one live value would keep each file.
#[test]
fn overwritten_values_free_their_space() {
    for (key_len, value_len) in [(10, 10_000), (9000, 1000)] {
        let (written, used) =
            (160 * 60 * 10_000, churn(59, key_len, value_len).iter().sum::<u64>());
        assert!(used < written / 3, "{used} of {written} bytes, with keys of {key_len}");
    }
}

/// Without a full compaction, the deletions and the moved values would stay one level above the old
/// entries.
#[test]
fn deleted_values_in_lower_levels_free_their_space() {
    for (count, value_len, restarts) in
        [(6000_u32, 10_000, false), (6000, 10_000, true), (100_000, 250, false)]
    {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, value) = (open(dir.path()), Bytes::from(vec![7; value_len]));
        let key = |n: u32| StoreKey::from((n | 1 << 24).to_be_bytes());
        let write_to_level = |store: &LsmStore, level, keys: std::ops::Range<u32>| {
            ingest(&store.database, &store.keyspace, keys.map(|n| Ok((key(n), Some(&value[..])))))
                .unwrap();
            store.keyspace.tree.compact(Arc::new(MoveDown(0, level)), 0).unwrap();
        };
        write_to_level(&store, 6, 0..count);
        write_to_level(&store, 5, 0..1);
        let mut changes: StoreChanges =
            (0..count).filter(|n| n % 10 != 0).map(|n| (key(n), None::<Bytes>)).collect();
        if restarts {
            ingest(
                &store.database,
                &store.keyspace,
                std::mem::take(&mut changes).keys().map(|key| Ok((key.clone(), None::<Slice>))),
            )
            .unwrap();
            drop(store);
            store = open(dir.path());
        }
        for _ in 0..8 {
            store.apply(&changes).unwrap();
            store.compactor.join().unwrap();
            changes = StoreChanges::unit(key(0), Some(value.clone()));
        }
        let folders = [TABLES_FOLDER, BLOBS_FOLDER]
            .map(|name| RealVfs.read_dir(&store.keyspace.path().join(name)));
        let used: u64 =
            folders.into_iter().flat_map(Result::unwrap).map(|file| file.metadata.len).sum();
        assert!(
            used < u64::from(count) * value_len as u64 / 2,
            "{used} bytes with values of {value_len}"
        );
        assert!(
            content(&store)
                .into_iter()
                .eq((0..count).step_by(10).map(|n| (Bytes::from_owner(key(n)), value.clone())))
        );
    }
}

#[test]
fn replacement_under_a_reader_is_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.apply(&StoreChanges::unit([7].into(), Some(vec![7; 300].into()))).unwrap();
    let (readers, old) = (readers(&store), store.keyspace.path().to_owned());
    store.commit_staged("header".into()).unwrap();
    // The thread of fjall can hold the old content for a moment.
    eventually_blocking("the old content is gone", || !old.exists());
    for mut reader in readers {
        let error = reader.next().unwrap().unwrap_err();
        assert!(error.kind() == REPLACED && error.to_string().contains("snapshot"), "{error}");
    }
    assert!(!dir.path().join("needs-verification").exists());
}

#[test]
fn failed_read_after_a_shutdown_names_the_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.apply(&StoreChanges::unit([7].into(), Some(vec![7; 300].into()))).unwrap();
    let readers = readers(&store);
    drop((store, dir));
    for mut reader in readers {
        let error = reader.next().unwrap().unwrap_err();
        assert!(error.kind() == REPLACED && error.to_string().contains("shut down"), "{error}");
    }
}

#[test]
fn full_compaction_waits_for_an_old_view() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, value) = (open(dir.path()), Bytes::from(vec![7; 100_000]));
    let write = |store: &mut LsmStore, keys: std::ops::Range<u8>, value: Option<&Bytes>| {
        store.apply(&keys.map(|n| (StoreKey::from([1, n]), value.cloned())).collect()).unwrap();
        store.compactor.join().unwrap();
    };
    write(&mut store, 0..1, Some(&Bytes::new()));
    let old = store.view();
    // A regular compaction does not reach these values.
    for (level, keys) in [(6, 1..250), (5, 250..251)] {
        ingest(
            &store.database,
            &store.keyspace,
            keys.map(|n| Ok((StoreKey::from([1, n]), Some(&value[..])))),
        )
        .unwrap();
        store.keyspace.tree.compact(Arc::new(MoveDown(0, level)), 0).unwrap();
    }
    write(&mut store, 251..252, Some(&value));
    for _ in 0..3 {
        write(&mut store, 0..250, None);
        assert_ne!(store.keyspace.tree.level_table_count(5), Some(0));
    }
    assert_eq!(store.reclaim(true).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    assert_eq!(old.get(&[1, 0]).unwrap(), Some(Bytes::new()));

    // Overlapping reads must not delay it for ever.
    let newer = store.view();
    for _ in 0..2 {
        write(&mut store, 0..1, None);
    }
    drop(old);
    write(&mut store, 0..1, None);
    assert!(store.keyspace.disk_space() < 1 << 20, "{} bytes", store.keyspace.disk_space());
    assert_eq!(newer.get(&[1, 250]).unwrap(), Some(value));
}

#[test]
fn collector_moves_only_current_values() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, value) = (open(dir.path()), |n| Bytes::from(vec![n; 300]));
    // Only the first file has garbage.
    store.apply(&(1..5).map(|n| (StoreKey::from([n]), Some(value(0)))).collect()).unwrap();
    store.apply(&StoreChanges::unit([1].into(), Some(value(1))).update([2].into(), None)).unwrap();
    store.compactor.join().unwrap();
    store.keyspace.tree.major_compact(1 << 20, SeqNo::MAX).unwrap();
    store.collect_garbage(u64::MAX, 0, 1).unwrap();
    assert_ne!(store.collector.emptied_bytes(&store.keyspace.tree), 0);
    assert_eq!(Vec::from_iter(content(&store).into_values()), [value(1), value(0), value(0)]);
}

#[test]
fn damaged_value_is_neither_moved_nor_returned() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, value) = (open(dir.path()), Some(Bytes::from(vec![7; 300])));
    store.apply(&(1..4).map(|n| (StoreKey::from([n]), value.clone())).collect()).unwrap();
    let file = File::options().write(true).open(store.keyspace.path().join("blobs/0")).unwrap();
    file.write_all_at(&[8], 500).unwrap();
    assert_eq!(
        store.collect_garbage(u64::MAX, 0, 0).unwrap_err().kind(),
        io::ErrorKind::InvalidData
    );
    assert_eq!(store.collector.emptied_bytes(&store.keyspace.tree), 0);
    assert_eq!(store.view().get_once(&[1]).unwrap(), value);
    assert_eq!(store.view().get_once(&[2]).unwrap_err().kind(), io::ErrorKind::InvalidData);
}

#[test]
fn scan_reports_a_damaged_misplaced_or_missing_value() {
    const RECORD: usize = blobs::RECORD_HEADER + 1 + 300;
    let damages: [fn(&mut Vec<u8>); 3] = [
        |file| file[RECORD + 100] ^= 1,
        |file| file.copy_within(..RECORD, RECORD),
        |file| file.truncate(RECORD + 100),
    ];
    for damage in damages {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(dir.path());
        store
            .apply(
                &(1..100).map(|n| (StoreKey::from([n]), Some(Bytes::from(vec![n; 300])))).collect(),
            )
            .unwrap();
        let file = File::options()
            .read(true)
            .write(true)
            .open(store.keyspace.path().join("blobs/0"))
            .unwrap();
        let mut bytes = vec![0; 99 * RECORD];
        file.read_exact_at(&mut bytes, 0).unwrap();
        damage(&mut bytes);
        file.set_len(0).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
        let mut reader = store.view().range_once([1].into(), [255].into());
        assert_eq!(reader.next().unwrap().unwrap().1, vec![1; 300]);
        assert_eq!(reader.next().unwrap().unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(dir.path().join("needs-verification").exists());
    }
}

#[test]
fn small_blob_files_are_merged() {
    let files = churn(0, 10, 300).len();
    assert!(files < 80, "{files} files");
}

#[test]
fn reader_keeps_the_blob_files_that_it_needs() {
    for scan in SCANS {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, value) = (open(dir.path()), |n| Bytes::from(vec![n; 300]));
        let changes = |n| StoreChanges::unit([7].into(), Some(value(n)));
        store.apply(&changes(0)).unwrap();
        let (mut reader, first) = (scan(&*store.view()), store.keyspace.path().join("blobs/0"));
        for n in 1..60 {
            store.apply(&changes(n)).unwrap();
            store.compactor.join().unwrap();
        }
        assert!(first.exists());
        assert_eq!(reader.next().unwrap().unwrap().1, value(0));
        drop(reader);
        assert!(!first.exists());
    }
}

#[test]
fn failed_compaction_fails_a_later_write() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, changes) =
        (open(dir.path()), StoreChanges::unit([7].into(), Some(Bytes::new())));
    store.apply(&changes).unwrap();
    RealVfs.remove_file(&store.keyspace.path().join("tables/0")).unwrap();
    let error = (0..50).try_for_each(|_| store.apply(&changes)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    assert!(dir.path().join("needs-verification").exists());
}

#[test]
fn header_decides_about_an_interrupted_replacement() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).apply(&StoreChanges::unit("old".into(), Some(Bytes::new()))).unwrap();
    for (staged, has_header, expected) in
        [("lost", false, "old"), ("new", true, "new"), ("lost", false, "new")]
    {
        let mut store = open(dir.path());
        store.stage(one_entry(staged)).unwrap();
        if has_header {
            let spare = store.spare().unwrap();
            ingest(&store.database, &spare, once(Ok((HEADER_KEY.into(), Some("header"))))).unwrap();
        }
        drop(store);
        assert_eq!(Vec::from_iter(content(&open(dir.path())).into_keys()), [expected]);
    }
}

/// On a full disk, the process can end between the removal of the files and that of their keyspace.
#[test]
fn store_opens_without_the_content_of_its_spare() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.apply(&StoreChanges::unit("old".into(), Some(Bytes::new()))).unwrap();
    store.stage(one_entry("staged")).unwrap();
    remove_content(&store.spare().unwrap()).unwrap();
    drop(store);

    let mut store = open(dir.path());
    assert_eq!(Vec::from_iter(content(&store).into_keys()), ["old"]);
    store.stage(one_entry("new")).unwrap();
    store.commit_staged("header".into()).unwrap();
    drop(store);
    assert_eq!(Vec::from_iter(content(&open(dir.path())).into_keys()), ["new"]);
}

#[test]
fn discarded_files_are_closed() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    store.stage(Box::new(once(Ok(("key".into(), vec![7; 300].into()))))).unwrap();
    let blobs = store.spare().unwrap().path().join("blobs").canonicalize().unwrap();
    let is_open = || {
        let mut files = std::fs::read_dir("/proc/self/fd").unwrap();
        files.any(|file| {
            file.unwrap().path().read_link().is_ok_and(|path| path.parent() == Some(&blobs))
        })
    };
    assert!(is_open());
    store.discard_staged().unwrap();
    assert!(!is_open());
}

#[test]
fn staged_keys_must_ascend() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    let accepted = ["\0", "b", "b", "a"].map(|key| store.stage(one_entry(key)).is_ok());
    assert_eq!(accepted, [false, true, false, false]);
}

/// Earlier versions have kept all values in the tables.
#[test]
fn store_without_blob_files_still_works() {
    let (dir, value) = (tempfile::tempdir().unwrap(), Bytes::from(vec![7; 300]));
    Database::builder(&dir).open().unwrap().keyspace("0", KeyspaceCreateOptions::default).unwrap();
    for key in 1..=20 {
        open(dir.path()).apply(&StoreChanges::unit([key].into(), Some(value.clone()))).unwrap();
    }
    assert_eq!(Vec::from_iter(content(&open(dir.path())).into_values()), vec![value; 20]);
}
