//! Tests of copying the readable content of damaged logs.

use std::path::{Path, PathBuf};

use octopii_vfs::sim::{Fault, Rng, SimDisk as Disk};
use octopii_wal::{OpenError, Salvage, SalvageError, SalvagedTopic, Topic, WriteAheadLog, salvage};

use crate::crash::options;
use crate::model::{self, Model};

const OUT: &str = "/out";

fn entry(i: u64) -> Vec<u8> {
    let mut entry = i.to_le_bytes().to_vec();
    entry.resize(600, i as u8);
    entry
}

fn segment(n: u64) -> PathBuf {
    PathBuf::from(format!("/wal/{n:016x}.wal"))
}

/// Creates a closed log with two topics, a cursor and a metadata key. The topics have 40 entries
/// each, appended alternately.
///
/// All of it is in one segment of 512 KiB. The pages are the header, the checkpoint, one for both
/// topics, then one for each entry, starting with `a`.
fn image() -> (Disk, Model) {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open(
        "/wal",
        octopii_wal::Options { segment_size: 512 << 10, ..options(&disk) },
    );
    let log = log.unwrap();
    let [a, b] = ["a", "b"].map(|name| log.topic(name).unwrap());
    log.sync().unwrap().wait().unwrap();
    for i in 0..40 {
        a.append(entry(i)).unwrap().wait().unwrap();
        b.append(entry(i)).unwrap().wait().unwrap();
    }
    for topic in [&a, &b] {
        topic.set_metadata("key", "value").unwrap().wait().unwrap();
        let mut cursor = topic.cursor("cursor").unwrap();
        cursor.next_batch(20 * 600).unwrap();
        cursor.ack(20).unwrap().wait().unwrap();
    }
    let model = model::observe(&log).unwrap();
    log.close().unwrap();
    (disk.image(), model)
}

/// Returns the offset of entry `i` of topic 0 (`a`) or 1 (`b`) in the segment.
fn place(disk: &Disk, topic: usize, i: u64) -> usize {
    let (_, data) = disk.contents().into_iter().find(|(path, _)| *path == segment(1)).unwrap();
    let entry = entry(i);
    let mut places = data.windows(600).enumerate().filter(|(_, window)| *window == entry);
    places.nth(topic).unwrap().0
}

fn run(disk: &Disk) -> (Salvage, Model, WriteAheadLog) {
    let before = disk.contents();
    let found = salvage("/wal", OUT, options(disk)).unwrap();
    let after: Vec<_> =
        disk.contents().into_iter().filter(|(path, _)| !path.starts_with(OUT)).collect();
    assert!(before == after, "the damaged log was changed");
    let log = WriteAheadLog::open(OUT, options(disk)).unwrap();
    let model = model::observe(&log).unwrap();
    (found, model, log)
}

/// Salvages a log that crashed but is not damaged. Returns its content.
pub(crate) fn salvage_sound(disk: &Disk) -> Model {
    let found = match salvage("/wal", OUT, options(disk)) {
        Err(SalvageError::NoLog { .. }) => return Model::new(),
        found => found.unwrap_or_else(|e| panic!("{e}")),
    };
    assert!(found.is_complete(), "{found:?}");
    model::observe(&WriteAheadLog::open(OUT, options(disk)).unwrap()).unwrap()
}

fn topic<'a>(found: &'a Salvage, name: &str) -> &'a SalvagedTopic {
    found.topics.iter().find(|topic| topic.name == name).unwrap()
}

fn check(topic: &Topic, range: std::ops::Range<u64>) {
    let entries = topic.read_range(0..u64::MAX, usize::MAX).unwrap();
    assert_eq!(entries, range.map(|i| (i, entry(i).into())).collect::<Vec<_>>());
}

#[test]
fn damage_affects_only_its_topic() {
    let (disk, model) = image();
    disk.flip(&segment(1), place(&disk, 0, 25) + 100, 4);
    let opened = WriteAheadLog::open("/wal", options(&disk));
    assert!(matches!(opened, Err(OpenError::Damaged(_))), "{opened:?}");
    let (found, salvaged, log) = run(&disk);
    assert!(!found.is_complete() && found.damage.len() == 1);
    assert!(topic(&found, "b").is_complete());
    assert_eq!(salvaged["b"], model["b"]);
    let a = topic(&found, "a");
    assert_eq!((a.kept.clone(), a.may_be_incomplete), (0..25, false));
    assert_eq!(a.lost, std::slice::from_ref(&(25..26)));
    assert_eq!(a.omitted, std::slice::from_ref(&(26..40)));
    let a = log.topic("a").unwrap();
    check(&a, 0..25);
    assert_eq!((a.metadata("key"), a.cursors()), (None, vec![("cursor".to_owned(), 20)]));
    assert_eq!(a.append("next").unwrap().index(), Some(25));
}

#[test]
fn longest_range_is_kept_and_cursors_move_to_it() {
    let (disk, _) = image();
    for i in [3, 30] {
        disk.flip(&segment(1), place(&disk, 0, i) + 100, 4);
    }
    let (found, _, log) = run(&disk);
    let a = topic(&found, "a");
    assert_eq!((a.kept.clone(), a.lost.as_slice()), (4..30, &[3..4, 30..31][..]));
    assert_eq!(a.omitted, [0..3, 31..40]);
    check(&log.topic("a").unwrap(), 4..30);
    drop(log);
    let (disk, _) = image();
    disk.flip(&segment(1), place(&disk, 0, 19) + 100, 4);
    disk.flip(&segment(1), place(&disk, 0, 21) + 100, 4);
    disk.flip(&segment(1), place(&disk, 0, 10) + 100, 4);
    let (found, _, log) = run(&disk);
    assert_eq!(topic(&found, "a").kept, 22..40);
    assert_eq!(log.topic("a").unwrap().cursors(), [("cursor".to_owned(), 22)]);
}

/// Damages single bytes. Topics reported as complete must be complete, and all copied entries must
/// be correct.
#[test]
fn salvaged_entries_are_correct() {
    let (disk, model) = image();
    let (_, data) = disk.contents().into_iter().find(|(path, _)| *path == segment(1)).unwrap();
    let end = data.iter().rposition(|byte| *byte != 0).unwrap() / 4096 * 4096;
    let mut rng = Rng::new(1);
    let mut costly = 0;
    for page in (0..end).step_by(4096) {
        // The header of the frame, the header of its first record, and the payload.
        for at in [rng.below(32), 32 + rng.below(24), 56 + rng.below(8)] {
            let disk = disk.image();
            disk.flip(&segment(1), page + at as usize, 1 << rng.below(8));
            let (found, salvaged, _) = run(&disk);
            costly += usize::from(!found.is_complete());
            for topic in &found.topics {
                let is = salvaged.get(&topic.name).cloned().unwrap_or_default();
                let Some(was) = model.get(&topic.name) else {
                    assert!(topic.name.is_empty() && is.entries.is_empty(), "{topic:?}");
                    continue;
                };
                if topic.is_complete() {
                    assert_eq!(*was, is, "page {page} byte {at}");
                    continue;
                }
                assert!(is.metadata.is_empty());
                let kept = topic.kept.start as usize..topic.kept.end as usize;
                assert_eq!(is.entries, was.entries[kept], "page {page} byte {at}");
                let missing: u64 =
                    topic.lost.iter().chain(&topic.omitted).map(|r| r.end - r.start).sum();
                assert!(topic.may_be_incomplete || missing + is.entries.len() as u64 == 40);
            }
        }
    }
    assert!(costly > 50, "{costly}");
}

#[test]
fn missing_segment_loses_only_its_entries() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let [old, new] = ["old", "new"].map(|name| log.topic(name).unwrap());
    for i in 0..60 {
        old.append(entry(i)).unwrap().wait().unwrap();
    }
    let last = log.stats().segments;
    while log.stats().segments == last {
        new.append(entry(new.next_index())).unwrap().wait().unwrap();
    }
    new.purge(new.next_index() - 1).unwrap().wait().unwrap();
    new.set_metadata("key", "value").unwrap().wait().unwrap();
    let (first, next) = (new.first_index(), new.next_index());
    log.close().unwrap();
    disk.vfs().remove_file(&segment(2)).unwrap();
    // The footer of the first segment locates its entries. One of them is damaged.
    disk.flip(&segment(1), 5 * 4096 + 200, 1);
    let (found, salvaged, _) = run(&disk);
    let old = topic(&found, "old");
    assert!(old.may_be_incomplete && old.lost.len() == 2, "{old:?}");
    let (lost, left): (u64, usize) =
        (old.lost.iter().map(|r| r.end - r.start).sum(), salvaged["old"].entries.len());
    assert!(lost < 20 && left > 20, "{old:?}");
    // The later segments contain everything of this topic.
    assert!(topic(&found, "new").is_complete(), "{found:?}");
    assert_eq!((salvaged["new"].first, salvaged["new"].next()), (first, next));
}

#[test]
fn undamaged_log_is_salvaged_completely() {
    let (disk, model) = image();
    let (found, salvaged, _) = run(&disk);
    assert!(found.is_complete() && found.damage.is_empty() && salvaged == model);

    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let topic = log.topic("a").unwrap();
    topic.append(entry(0)).unwrap().wait().unwrap();
    disk.set_fault(disk.calls() + 1, Fault::Kill);
    drop(topic.append(entry(1)).unwrap());
    drop((topic, log));
    let (found, salvaged, _) = run(&disk.after_kill());
    assert!(found.is_complete() && found.damage.is_empty(), "{found:?}");
    assert!((1..=2).contains(&salvaged["a"].entries.len()));
}

/// Regression: a result without topics counted as complete, because none of its topics had a loss.
#[test]
fn unreadable_log_is_never_complete() {
    let (disk, _) = image();
    // Both copies of the header.
    for at in [20, 2048 + 20] {
        disk.flip(&segment(1), at, 1);
    }
    let (found, salvaged, _) = run(&disk);
    assert!(salvaged.is_empty() && !found.is_complete(), "{found:?}");

    let disk = Disk::with_dir("/wal");
    disk.add(&segment(1), &[0; 16 << 10]);
    assert!(matches!(salvage("/wal", OUT, options(&disk)), Err(SalvageError::NoLog { .. })));
}

#[test]
fn used_directories_are_left_unchanged() {
    let (disk, _) = image();
    disk.add(Path::new("/out/file"), b"mine");
    assert!(matches!(salvage("/wal", OUT, options(&disk)), Err(SalvageError::NotEmpty { .. })));
    assert!(matches!(salvage("/none", "/new", options(&disk)), Err(SalvageError::Unreadable(_))));
    disk.add(Path::new("/none/file"), b"no segment");
    assert!(matches!(salvage("/none", "/new", options(&disk)), Err(SalvageError::NoLog { .. })));
}
