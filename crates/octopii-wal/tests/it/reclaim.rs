//! Tests that slow topics do not keep old segments, and that their moved entries survive.

use octopii_vfs::sim::{SimDisk as Disk, Survivors};
use octopii_wal::{Committer, Durability, Error, Options, Topic, WriteAheadLog};

use crate::crash::options;

fn entry(i: u64) -> Vec<u8> {
    let mut entry = i.to_le_bytes().to_vec();
    entry.resize(2000, i as u8);
    entry
}

/// Appends to `topic` and keeps only the last ten entries.
fn churn(topic: &Topic, rounds: u64) -> Result<(), Error> {
    for _ in 0..rounds {
        for _ in 0..10 {
            topic.append(entry(topic.next_index()))?.wait()?;
        }
        topic.purge(topic.next_index() - 10)?.wait()?;
    }
    Ok(())
}

fn check(topic: &Topic, first: u64) {
    let found = topic.read_range(0..u64::MAX, usize::MAX).unwrap();
    assert_eq!((topic.first_index(), found.len() as u64), (first, topic.next_index() - first));
    assert!(found.iter().all(|(i, data)| *data == entry(*i)));
}

#[test]
fn entries_of_a_slow_topic_are_moved() {
    for (committer, durability) in [
        (Committer::Caller, Durability::Synced),
        (Committer::Thread, Durability::Synced),
        (Committer::Caller, Durability::None),
    ] {
        let disk = Disk::with_dir("/wal");
        let options =
            Options { committer, durability, max_pending_bytes: 64 << 10, ..options(&disk) };
        let log = WriteAheadLog::open("/wal", options.clone()).unwrap();
        let [slow, slower, fast] = ["slow", "slower", "fast"].map(|name| log.topic(name).unwrap());
        for i in 0..15 {
            slow.append(entry(i)).unwrap().wait().unwrap();
            slower.append(entry(i)).unwrap().wait().unwrap();
        }
        let mut most = 0;
        let mut lagging = std::collections::BTreeSet::new();
        for round in 0..20 {
            churn(&fast, 5).unwrap();
            most = most.max(log.stats().segments);
            // A topic stops lagging whenever its entries have been moved.
            for topic in log.lagging_topics().into_iter().filter(|topic| topic.topic != "fast") {
                let first = if topic.topic == "slower" && round > 10 { 3 } else { 0 };
                assert_eq!(topic.first_index, first, "{} in round {round}", topic.topic);
                lagging.insert(topic.topic);
            }
            if round == 10 {
                slow.truncate(8).unwrap().wait().unwrap();
                (8..10).for_each(|i| slow.append(entry(i)).unwrap().wait().unwrap());
                slower.purge(3).unwrap().wait().unwrap();
            }
        }
        // 2 MB were written to segments of 64 KiB, and 80 kB are alive.
        assert!(most < 16, "{committer:?} {durability:?}: {most} segments");
        assert!(lagging.contains("slow") && lagging.contains("slower"), "{lagging:?}");
        log.sync().unwrap().wait().unwrap();
        for survivors in [Survivors::Nothing, Survivors::Everything] {
            let disk = disk.after_crash(survivors);
            let log = WriteAheadLog::open("/wal", Options { vfs: disk.vfs(), ..options.clone() })
                .unwrap();
            check(&log.topic("slow").unwrap(), 0);
            check(&log.topic("slower").unwrap(), 3);
            assert_eq!(log.topic("slow").unwrap().next_index(), 10);
            assert!(log.stats().segments < 16);
        }
    }
}

/// Each slow topic has one of the oldest entries. The fast topic fills a segment with every second
/// commit.
#[test]
fn entries_of_many_slow_topics_are_moved() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let slow: Vec<_> = (0..100).map(|i| log.topic(&format!("slow {i}")).unwrap()).collect();
    for (i, topic) in slow.iter().enumerate() {
        topic.append(format!("entry of topic {i}")).unwrap().wait().unwrap();
    }
    let fast = log.topic("fast").unwrap();
    let mut most = 0;
    for i in 0..100 {
        fast.append(vec![i; 30_000]).unwrap().wait().unwrap();
        fast.purge(u64::from(i)).unwrap().wait().unwrap();
        most = most.max(log.stats().segments);
    }
    assert!(most <= 7, "{most} segments for one large entry and 100 small ones");
    log.close().unwrap();
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    for i in 0..100 {
        let topic = log.topic(&format!("slow {i}")).unwrap();
        assert_eq!(topic.read(0).unwrap().unwrap(), format!("entry of topic {i}"));
    }
}

/// Each segment starts with all metadata. Moving entries cannot free this space.
#[test]
fn moving_ends_with_metadata_larger_than_a_segment() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let topic = log.topic("t").unwrap();
    for key in ["a", "b"] {
        topic.set_metadata(key, vec![7; 40 << 10]).unwrap().wait().unwrap();
    }
    for i in 0..50 {
        topic.append(entry(i)).unwrap().wait().unwrap();
    }
    // Each sync writes a piece of the entries that are to be moved, if there are any.
    let mut written = 0;
    let has_ended = (0..200).any(|_| {
        log.sync().unwrap().wait().unwrap();
        std::mem::replace(&mut written, log.stats().bytes_written) == written
    });
    assert!(has_ended, "{written} bytes written for 50 entries");
    check(&topic, 0);
}

#[test]
fn entries_removed_during_a_move_stay_removed() {
    // Truncations and purges race with the commit thread, which moves the same entries.
    let dir = tempfile::tempdir().unwrap();
    let options = Options { segment_size: 64 << 10, ..Options::default() };
    for round in 0..20 {
        let log = WriteAheadLog::open(dir.path(), options.clone()).unwrap();
        let [slow, fast] = ["slow", "fast"].map(|name| log.topic(name).unwrap());
        let first = slow.first_index();
        while slow.next_index() < first + 40 {
            slow.append(entry(slow.next_index())).unwrap().wait().unwrap();
        }
        std::thread::scope(|scope| {
            scope.spawn(|| churn(&fast, 40).unwrap());
            for i in 0..20 {
                let from = slow.next_index() - 3;
                drop(slow.truncate(from).unwrap());
                drop(slow.append(entry(from)).unwrap());
                drop(slow.append(entry(from + 1)).unwrap());
                if (i + round) % 7 == 0 {
                    slow.purge(slow.first_index() + 1).unwrap().wait().unwrap();
                }
            }
        });
        let (first, next) = (slow.first_index(), slow.next_index());
        check(&slow, first);
        drop((slow, fast, log));
        let log = WriteAheadLog::open(dir.path(), options.clone()).unwrap();
        check(&log.topic("slow").unwrap(), first);
        assert_eq!(log.topic("slow").unwrap().next_index(), next);
    }
}

#[test]
fn damaged_entry_is_not_moved() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let [slow, fast] = ["slow", "fast"].map(|name| log.topic(name).unwrap());
    slow.append(entry(0xff)).unwrap().wait().unwrap();
    let place = disk.contents().into_iter().find_map(|(path, data)| {
        let at = data.windows(2000).position(|window| window == entry(0xff))?;
        Some((path, at))
    });
    let (path, at) = place.unwrap();
    disk.edit(&path, |data| data[at + 100] ^= 1);
    churn(&fast, 100).unwrap();
    assert!(log.stats().segments > 20, "an unreadable entry must not be removed");
    assert!(matches!(slow.read(0), Err(Error::Damaged(_))));
    assert_eq!(log.lagging_topics()[0].topic, "slow");
    assert!(log.lagging_topics()[0].held_bytes > 20 * (32 << 10));
    // Purging the damaged topic lets the log remove its segments.
    slow.purge(1).unwrap().wait().unwrap();
    assert!(log.stats().segments < 5);
    let first = fast.first_index();
    check(&fast, first);
}

#[test]
fn segment_removal_waits_for_durable_copies() {
    let disk = Disk::with_dir("/wal");
    let options =
        Options { durability: Durability::None, max_pending_bytes: 8 << 10, ..options(&disk) };
    let log = WriteAheadLog::open("/wal", options.clone()).unwrap();
    let [slow, fast] = ["slow", "fast"].map(|name| log.topic(name).unwrap());
    for i in 0..3 {
        slow.append(entry(i)).unwrap().wait().unwrap();
    }
    log.sync().unwrap().wait().unwrap();
    let mut before = 0;
    let mut freed = 0;
    for i in 0..1000 {
        fast.append(entry(i)).unwrap().wait().unwrap();
        if i % 50 == 49 {
            fast.purge(i - 5).unwrap().wait().unwrap();
        }
        let segments = log.stats().segments;
        if segments < before {
            freed += 1;
            let disk = disk.after_crash(Survivors::Nothing);
            let log = WriteAheadLog::open("/wal", Options { vfs: disk.vfs(), ..options.clone() })
                .unwrap();
            check(&log.topic("slow").unwrap(), 0);
            assert_eq!(log.topic("slow").unwrap().next_index(), 3);
        }
        before = segments;
    }
    assert!(freed > 3, "{freed}");
}

#[test]
fn entry_removed_while_it_is_read_is_not_moved() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let [slow, fast] = ["slow", "fast"].map(|name| log.topic(name).unwrap());
    for i in 0..5 {
        slow.append(entry(i)).unwrap().wait().unwrap();
    }
    // The first read is that of the entries to move.
    let other = slow.clone();
    disk.on_next_read(move || {
        drop(other.truncate(2).unwrap());
        drop(other.append("in its place").unwrap());
        drop(other.purge(1).unwrap());
    });
    for _ in 0..100 {
        churn(&fast, 1).unwrap();
        if slow.next_index() == 3 {
            break;
        }
    }
    assert_eq!((slow.first_index(), slow.next_index()), (1, 3), "nothing was read");
    fast.append("with the entries to move").unwrap().wait().unwrap();
    log.close().unwrap();
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let slow = log.topic("slow").unwrap();
    let found = slow.read_range(0..9, usize::MAX).unwrap();
    assert_eq!(found, [(1, entry(1).into()), (2, "in its place".into())]);
}
