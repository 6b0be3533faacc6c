//! Tests of verifying and dumping undamaged and damaged logs.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::sim::SimDisk as Disk;
use octopii_wal::internal::inspect;
use octopii_wal::vfs::{OpenMode, Vfs};
use octopii_wal::{
    Damage, DumpItem, DumpedChange, DumpedRecord, OpenError, Options, Tail, WriteAheadLog, dump,
    verify,
};

use crate::crash::options;

fn entry(i: u64) -> Vec<u8> {
    let mut entry = i.to_le_bytes().to_vec();
    entry.resize(2000, i as u8);
    entry
}

/// Creates a closed log with several segments and all kinds of records.
fn image() -> Disk {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let topic = log.topic("t").unwrap();
    topic.set_metadata("key", "value").unwrap().wait().unwrap();
    for i in 0..60 {
        topic.append(entry(i)).unwrap().wait().unwrap();
    }
    topic.purge(1).unwrap().wait().unwrap();
    topic.truncate(59).unwrap().wait().unwrap();
    let mut cursor = topic.cursor("reader").unwrap();
    cursor.next_batch(1).unwrap();
    cursor.ack(2).unwrap().wait().unwrap();
    topic.remove_cursor("reader").unwrap().wait().unwrap();
    log.close().unwrap();
    disk
}

fn segment(n: u64) -> PathBuf {
    PathBuf::from(format!("/wal/{n:016x}.wal"))
}

fn dumped(disk: &Disk) -> (Vec<DumpedRecord>, Vec<Damage>) {
    let (mut records, mut damage) = (Vec::new(), Vec::new());
    dump("/wal", &disk.vfs(), |item| {
        match item {
            DumpItem::Record(record) => records.push(record),
            DumpItem::Damaged(found) => damage.push(found),
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    (records, damage)
}

fn entries(records: &[DumpedRecord]) -> Vec<u64> {
    let entries = records.iter().filter_map(|record| match &record.change {
        DumpedChange::Entry { index, entry: data, .. } => {
            assert_eq!((&*record.topic, &data[..]), ("t", &entry(*index)[..]));
            Some(*index)
        }
        _ => None,
    });
    entries.collect()
}

#[test]
fn undamaged_log_passes() {
    let disk = image();
    let before = disk.contents();
    let found = verify("/wal", &disk.vfs()).unwrap();
    assert_eq!(
        (found.damage.as_slice(), found.without_footer, found.tail),
        (&[][..], 0, Tail::Clean)
    );
    assert!(found.segments > 2 && found.frames > 60 && found.bytes > 60 * 4096);
    assert_eq!(
        found.entries, 59,
        "entry 0 was purged in a later segment, 59 was truncated in its own"
    );
    assert_eq!(disk.contents(), before);
}

#[test]
fn every_damaged_segment_is_reported() {
    let disk = image();
    for n in [1, 2] {
        disk.edit(&segment(n), |data| data[6 * 4096 + 500] ^= 1);
    }
    drop(WriteAheadLog::open("/wal", options(&disk)).unwrap());
    let found = verify("/wal", &disk.vfs()).unwrap();
    let places: Vec<_> = found.damage.iter().map(|d| (d.segment.clone(), d.offset)).collect();
    assert_eq!(places, [1, 2].map(|n| (segment(n), 6 * 4096)));
    assert!(found.damage.iter().all(|d| d.topics.len() == 1 && d.topics[0].0 == "t"), "{found:?}");
}

#[test]
fn missing_segment_is_damage_missing_footer_is_not() {
    let disk = image();
    let without_footer = disk.image();
    without_footer.edit(&segment(1), |data| data[60 << 10..].fill(0));
    let found = verify("/wal", &without_footer.vfs()).unwrap();
    assert_eq!((found.damage.len(), found.without_footer), (0, 1));
    disk.vfs().remove_file(&segment(2)).unwrap();
    let found = verify("/wal", &disk.vfs()).unwrap();
    assert_eq!(found.damage.len(), 1, "{found:?}");
}

#[test]
fn dump_returns_all_records_in_order() {
    let (records, damage) = dumped(&image());
    assert_eq!(damage, []);
    assert_eq!(entries(&records), (0..60).collect::<Vec<_>>());
    let has = |change: DumpedChange| records.iter().any(|r| r.change == change && &*r.topic == "t");
    assert!(has(DumpedChange::Define));
    assert!(has(DumpedChange::Metadata { key: "key".into(), value: "value".into() }));
    assert!(has(DumpedChange::Purge(1)) && has(DumpedChange::Truncate(59)));
    assert!(has(DumpedChange::Cursor { name: "reader".into(), position: Some(2) }));
    assert!(has(DumpedChange::Cursor { name: "reader".into(), position: None }));
    assert!(records.iter().any(|r| matches!(r.change, DumpedChange::Bounds { first: 0, .. })));
}

#[test]
fn dump_of_a_damaged_log_returns_valid_records() {
    let disk = image();
    // Damages a payload, a frame header, both copies of a segment header, and the last frame.
    let (before, _) = dumped(&disk);
    let in_segment = |n: u64| before.iter().filter(move |r| r.segment == n);
    let in_three = in_segment(3).filter(|r| matches!(r.change, DumpedChange::Entry { .. })).count();
    disk.edit(&segment(1), |data| data[6 * 4096 + 500] ^= 1);
    disk.edit(&segment(2), |data| data[6 * 4096 + 5] ^= 1);
    disk.edit(&segment(3), |data| [20, 2048 + 20].into_iter().for_each(|at| data[at] ^= 1));
    let opened = WriteAheadLog::open("/wal", options(&disk));
    assert!(matches!(opened, Err(OpenError::Damaged(_))), "{opened:?}");
    let (records, damage) = dumped(&disk);
    assert_eq!(entries(&records).len(), 60 - 2 - in_three);
    let places: Vec<_> = damage.iter().map(|d| (d.segment.clone(), d.offset)).collect();
    assert_eq!(places, [(segment(1), 6 * 4096 + 32), (segment(2), 6 * 4096), (segment(3), 0)]);
}

#[test]
fn dump_stops_on_break() {
    let mut seen = 0;
    dump("/wal", &image().vfs(), |_| {
        seen += 1;
        if seen == 3 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })
    .unwrap();
    assert_eq!(seen, 3);
}

#[test]
fn header_copy_replaces_a_damaged_header() {
    let disk = image();
    for at in [20, 2048 + 20] {
        let disk = disk.image();
        disk.edit(&segment(2), |data| data[at] ^= 1);
        let log = WriteAheadLog::open("/wal", Options { ..options(&disk) }).unwrap();
        assert_eq!(log.topic("t").unwrap().read_range(0..100, usize::MAX).unwrap().len(), 58);
    }
}

/// Calls `look` repeatedly while another thread appends and purges.
fn beside_a_writer(mut look: impl FnMut(&Path, &Arc<dyn Vfs>)) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { segment_size: 64 << 10, ..Options::default() };
    let vfs = options.vfs.clone();
    let log = WriteAheadLog::open(dir.path(), options).unwrap();
    let topic = log.topic("t").unwrap();
    topic.append("0").unwrap().wait().unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for i in 1..400u64 {
                topic.append(vec![1; 3000]).unwrap().wait().unwrap();
                if i % 10 == 0 {
                    topic.purge(i).unwrap().wait().unwrap();
                }
            }
        });
        // On a busy machine, the writer can finish before this thread continues.
        look(dir.path(), &vfs);
        while !writer.is_finished() {
            look(dir.path(), &vfs);
        }
    });
}

#[test]
fn open_log_can_be_inspected() {
    let mut seen = 0;
    beside_a_writer(|dir, vfs| {
        let found = inspect(dir, vfs).unwrap();
        assert_eq!(found.topics.len(), 1);
        assert!(found.topics[0].next_index >= seen);
        seen = found.topics[0].next_index;
    });
    assert!(seen > 0);
}

#[test]
fn open_log_can_be_verified() {
    beside_a_writer(|dir, vfs| assert_eq!(verify(dir, vfs).unwrap().damage, []));
}

/// Dumps an open log, and calls `meanwhile` at the first record. Returns the indexes of the entries
/// by topic.
fn slow_dump(dir: &Path, meanwhile: impl FnOnce()) -> BTreeSet<(String, u64)> {
    let (mut meanwhile, mut entries) = (Some(meanwhile), BTreeSet::new());
    dump(dir, &Options::default().vfs, |item| {
        if let Some(work) = meanwhile.take() {
            work();
        }
        match item {
            DumpItem::Record(DumpedRecord {
                topic,
                change: DumpedChange::Entry { index, .. },
                ..
            }) => {
                entries.insert((topic.to_string(), index));
            }
            DumpItem::Record(_) => {}
            DumpItem::Damaged(damage) => panic!("the log is healthy: {damage:?}"),
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    entries
}

#[test]
fn open_log_can_be_dumped() {
    beside_a_writer(|dir, _| drop(slow_dump(dir, || {})));
}

/// The log moves the entries of a quiet topic out of the files that it reuses.
#[test]
fn dump_of_reused_files_has_no_damage_and_all_remaining_entries() {
    let dir = tempfile::tempdir().unwrap();
    let log =
        WriteAheadLog::open(dir.path(), Options { segment_size: 64 << 10, ..Options::default() })
            .unwrap();
    let (busy, quiet) = (log.topic("busy").unwrap(), log.topic("quiet").unwrap());
    for _ in 0..5 {
        quiet.append("kept").unwrap().wait().unwrap();
        for _ in 0..3 {
            busy.append(vec![7; 15_000]).unwrap().wait().unwrap();
        }
    }
    let entries = slow_dump(dir.path(), || {
        for _ in 0..150 {
            busy.purge(busy.next_index()).unwrap().wait().unwrap();
            busy.append(vec![7; 15_000]).unwrap().wait().unwrap();
        }
    });
    assert!(!dir.path().join("0000000000000003.wal").exists(), "the segments were not purged");
    assert!((0..5).all(|index| entries.contains(&("quiet".to_owned(), index))), "{entries:?}");
}

/// The dump has read zeroes where the log writes next, and later finds frames behind them.
#[test]
fn dump_of_a_growing_segment_has_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let log = WriteAheadLog::open(dir.path(), Options::default()).unwrap();
    let topic = log.topic("t").unwrap();
    topic.append("first").unwrap().wait().unwrap();
    let segment =
        std::fs::File::options().write(true).open(dir.path().join("0000000000000001.wal")).unwrap();
    segment.set_len(segment.metadata().unwrap().len().max(4 << 20)).unwrap();
    let entries = slow_dump(dir.path(), || {
        for _ in 0..4 {
            topic.append(vec![7; 500_000]).unwrap().wait().unwrap();
        }
    });
    assert!(entries.contains(&("t".to_owned(), 0)));
}

#[test]
fn dump_reports_a_damaged_last_frame_but_not_a_new_file() {
    let disk = image();
    let last = dumped(&disk).0.pop().unwrap();
    let new = disk.vfs().open(&segment(last.segment + 1), OpenMode::CreateNew).unwrap();
    new.set_len(8 * 4096).unwrap();
    assert_eq!(dumped(&disk).1, []);
    disk.edit(&segment(last.segment), |data| data[last.offset as usize] ^= 1);
    let places: Vec<_> = dumped(&disk).1.into_iter().map(|damage| damage.segment).collect();
    assert_eq!(places, [segment(last.segment)]);
}
