//! Tests of full disks and of arguments that are too large.

use octopii_vfs::sim::{Fault, Operation, Rng, SimDisk as Disk, Survivors};
use octopii_wal::{Committer, Error, MAX_ENTRY, Options, Topic, WriteAheadLog};
use rustix::io::Errno;

use crate::crash::options;

#[test]
fn new_segment_waits_for_a_file_descriptor() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let topic = log.topic("t").unwrap();
    topic.append(vec![0; 40_000]).unwrap().wait().unwrap();

    for operation in [Operation::Create, Operation::SyncDir] {
        disk.fail_nth_with(operation, 1, Fault::Errno(Errno::MFILE.raw_os_error()));
        disk.fail_nth_with(operation, 2, Fault::Errno(Errno::NFILE.raw_os_error()));
    }
    topic.append(vec![1; 40_000]).unwrap().wait().unwrap();
    assert_eq!(disk.failures(), 4);

    let vfs = disk.after_crash(Survivors::Nothing).vfs();
    let reopened = WriteAheadLog::open("/wal", Options { vfs, ..options(&disk) }).unwrap();
    assert_eq!(reopened.topic("t").unwrap().read(1).unwrap().unwrap(), vec![1; 40_000]);
}

#[test]
fn purging_frees_a_full_disk() {
    for committer in [Committer::Caller, Committer::Thread] {
        let disk = Disk::with_dir("/wal");
        let log = WriteAheadLog::open("/wal", Options { committer, ..options(&disk) }).unwrap();
        let topic = log.topic("t").unwrap();
        disk.set_capacity(300 << 10);
        let mut acknowledged = 0;
        let error = loop {
            match topic.append(vec![acknowledged as u8; 5000]).and_then(|ticket| ticket.wait()) {
                Ok(()) => acknowledged += 1,
                Err(error) => break error,
            }
        };
        assert!(matches!(error, Error::StorageFull { .. }), "{error}");
        assert!(acknowledged > 20);
        // The failed entry is not in the log, all others are. Further appends fail in the same way.
        assert_eq!(topic.next_index(), acknowledged);
        assert_eq!(
            topic.read(acknowledged - 1).unwrap().unwrap(),
            vec![(acknowledged - 1) as u8; 5000]
        );
        assert!(matches!(topic.append(vec![0; 5000]), Err(Error::StorageFull { .. })));
        // Metadata and purges use the reserved space.
        topic.set_metadata("key", "value").unwrap().wait().unwrap();
        let used = disk.used();
        topic.purge(acknowledged - 2).unwrap().wait().unwrap();
        assert!(disk.used() < used);
        for i in 0..10 {
            let ticket = topic.append("again").unwrap();
            assert_eq!(ticket.index(), Some(acknowledged + i));
            ticket.wait().unwrap();
        }
        drop((topic, log));
        let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
        let topic = log.topic("t").unwrap();
        assert_eq!(
            (topic.first_index(), topic.next_index()),
            (acknowledged - 2, acknowledged + 10)
        );
        assert_eq!(topic.metadata("key").unwrap(), "value");
    }
}

/// Appends until the disk is full, then sets metadata until the reserve is used up too. Returns the
/// next index.
fn fill(log: &WriteAheadLog, topic: &Topic) -> u64 {
    let is_full = |result: Result<(), Error>| match result {
        Ok(()) => false,
        Err(Error::StorageFull { .. }) => true,
        Err(error) => panic!("{error}"),
    };
    while !is_full(topic.append(vec![1; 5000]).and_then(|ticket| ticket.wait())) {}
    let notes = log.topic("notes").unwrap();
    while !is_full(notes.set_metadata("key", "value").and_then(|ticket| ticket.wait())) {}
    topic.next_index()
}

/// Opens a log after a kill or a power cut, on a disk without free space.
fn without_space(disk: &Disk) -> (Disk, WriteAheadLog, Topic) {
    disk.set_capacity(disk.used());
    let log = WriteAheadLog::open("/wal", options(disk)).unwrap();
    let topic = log.topic("t").unwrap();
    (disk.clone(), log, topic)
}

#[test]
fn purging_frees_a_full_disk_after_power_cuts() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    disk.set_capacity(700 << 10);
    let next = fill(&log, &log.topic("t").unwrap());
    assert!(log.stats().segments >= 10);
    for disk in [disk.after_kill(), disk.after_crash(Survivors::Nothing)] {
        // Opening and closing do not use the reserved space.
        for _ in 0..20 {
            without_space(&disk).1.close().unwrap();
        }
        let (disk, log, topic) = without_space(&disk);
        disk.record();
        topic.purge(next).unwrap().wait().unwrap();
        assert_eq!(log.stats().segments, 1, "ten could go");
        topic.append("after").unwrap().wait().unwrap();
        for moment in disk.take_moments() {
            let units = moment.units();
            let states = [units.nothing(), units.everything(), units.random(&mut Rng::new(7))];
            let crashed = states.map(|picks| moment.after_crash(&units, &picks));
            for disk in crashed.into_iter().chain([moment.after_kill()]) {
                let (_disk, _log, topic) = without_space(&disk);
                topic
                    .purge(next)
                    .unwrap_or_else(|e| panic!("{:?}: {e}", moment.call))
                    .wait()
                    .unwrap();
                topic.append("again").and_then(|ticket| ticket.wait()).unwrap();
            }
        }
    }
}

#[test]
fn full_disk_is_freed_despite_a_slow_topic() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let [slow, fast] = ["slow", "t"].map(|name| log.topic(name).unwrap());
    slow.append("old").unwrap().wait().unwrap();
    disk.set_capacity(300 << 10);
    let next = fill(&log, &fast);
    // The purge alone frees nothing, because the oldest segment contains the entry of the slow
    // topic.
    let (disk, log, fast) = without_space(&disk.after_kill());
    fast.purge(next).and_then(|ticket| ticket.wait()).unwrap();
    fast.append("after").and_then(|ticket| ticket.wait()).unwrap();
    assert!(log.stats().segments < 4);
    drop((fast, log));
    let (_disk, log, fast) = without_space(&disk);
    assert_eq!(log.topic("slow").unwrap().read(0).unwrap().unwrap(), "old");
    assert_eq!(fast.read(next).unwrap().unwrap(), "after");
}

#[test]
fn appending_continues_when_space_is_freed() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    disk.set_capacity(10 << 10);
    let topic = log.topic("t").unwrap();
    assert!(matches!(topic.append("x").unwrap().wait(), Err(Error::StorageFull { .. })));
    disk.set_capacity(u64::MAX);
    assert_eq!(topic.append("y").unwrap().index(), Some(0));
    log.close().unwrap();
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    assert_eq!(log.topic("t").unwrap().read(0).unwrap().unwrap(), "y");
}

#[test]
fn entries_up_to_the_limit_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let log = WriteAheadLog::open(dir.path(), Options::default()).unwrap();
    let topic = log.topic("t").unwrap();
    let refused = topic.append(vec![0; MAX_ENTRY + 1]);
    assert!(
        matches!(refused, Err(Error::EntryTooLarge { len, limit: MAX_ENTRY }) if len == MAX_ENTRY + 1)
    );
    let mut batch = log.batch();
    batch.append(&topic, "fits").append(&topic, vec![0; MAX_ENTRY + 1]);
    assert!(matches!(log.commit(batch), Err(Error::EntryTooLarge { .. })));
    assert_eq!(topic.next_index(), 0);
    topic.append("small").unwrap().wait().unwrap();
    topic.append(vec![3; MAX_ENTRY]).unwrap().wait().unwrap();
    topic.append("after").unwrap().wait().unwrap();
    drop((topic, log));
    let log = WriteAheadLog::open(dir.path(), Options::default()).unwrap();
    let topic = log.topic("t").unwrap();
    assert!(topic.read(1).unwrap().unwrap() == vec![3; MAX_ENTRY]);
    assert_eq!(topic.read(2).unwrap().unwrap(), "after");
}

#[test]
fn invalid_arguments_are_refused() {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", options(&disk)).unwrap();
    let topic = log.topic("t").unwrap();
    assert!(matches!(log.topic(""), Err(Error::InvalidLength { .. })));
    assert!(matches!(log.topic(&"x".repeat(256)), Err(Error::InvalidLength { .. })));
    assert!(matches!(topic.set_metadata("", "v"), Err(Error::InvalidLength { .. })));
    assert!(matches!(
        topic.set_metadata("k", vec![0; (64 << 10) + 1]),
        Err(Error::InvalidLength { .. })
    ));
    assert!(matches!(topic.purge(u64::MAX), Err(Error::IndexTooLarge { .. })));
    topic.truncate(u64::MAX).unwrap().wait().unwrap();
    let other = WriteAheadLog::open("/other", options(&Disk::with_dir("/wal"))).unwrap();
    let mut batch = other.batch();
    batch.append(&topic, "stray");
    assert!(matches!(other.commit(batch), Err(Error::ForeignTopic { .. })));
    let small = Options { segment_size: 1, ..options(&disk) };
    assert!(WriteAheadLog::open("/small", small).is_err());
}
