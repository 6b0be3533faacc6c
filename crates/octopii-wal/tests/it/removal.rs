//! Tests of removing topics, and of resetting cursors.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use octopii_vfs::sim::{SimDisk as Disk, Survivors};
use octopii_wal::{Cursor, DumpItem, Error, Topic, WriteAheadLog, dump, salvage};

use crate::crash::options;

fn open(disk: &Disk) -> WriteAheadLog {
    WriteAheadLog::open("/wal", options(disk)).unwrap()
}

/// Appends entries of 5,000 bytes. About seven fill a segment.
fn fill(log: &WriteAheadLog, name: &str, count: usize) -> Topic {
    let topic = log.topic(name).unwrap();
    for _ in 0..count {
        topic.append(vec![1; 5000]).unwrap().wait().unwrap();
    }
    topic
}

fn remove(log: &WriteAheadLog, name: &str) {
    log.remove_topic(name).unwrap().wait().unwrap();
}

fn entries(log: &WriteAheadLog, name: &str) -> Vec<Bytes> {
    let entries = log.topic(name).unwrap().read_range(0..u64::MAX, usize::MAX).unwrap();
    entries.into_iter().map(|(_, entry)| entry).collect()
}

/// Returns the format version of the last segment.
fn version(disk: &Disk) -> u8 {
    let files = disk.contents().into_iter();
    let segments = files.filter(|(path, _)| path.extension().is_some_and(|it| it == "wal"));
    segments.max().unwrap().1[8]
}

#[track_caller]
fn assert_removed<T: std::fmt::Debug>(result: Result<T, Error>) {
    assert!(matches!(result, Err(Error::TopicRemoved { .. })), "{result:?}");
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the result of a future that waits until `event` wakes it.
fn woken_by<F: Future>(future: F, event: impl FnOnce()) -> F::Output {
    let flag = Arc::new(WakeFlag::default());
    let waker = Waker::from(Arc::clone(&flag));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    assert!(future.as_mut().poll(&mut context).is_pending());
    event();
    assert!(flag.0.load(Ordering::Relaxed));
    let Poll::Ready(output) = future.poll(&mut context) else { panic!("it still waits") };
    output
}

#[test]
fn old_handles_fail_and_leave_the_new_topic_alone() {
    let log = open(&Disk::with_dir("/wal"));
    let old = fill(&log, "t", 2);
    let mut cursor = old.cursor("c").unwrap();
    let _pending = log.remove_topic("t").unwrap();
    let new = log.topic("t").unwrap();

    // The removal is written between the rounds.
    for _ in 0..2 {
        assert_removed(old.append("x"));
        let appending = pin!(old.append_async("x")).poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(appending, Poll::Ready(Err(Error::TopicRemoved { .. }))));
        assert_removed(old.read(0));
        assert_removed(old.purge(1));
        assert_removed(old.purge_acknowledged());
        assert_removed(old.cursor("c"));
        assert_removed(old.remove_cursor("c"));
        assert_removed(cursor.next_batch(1));
        assert_removed(cursor.ack(1));
        assert_removed(cursor.reset(0));
        assert_removed(cursor.wait());
        cursor.seek(1);
        assert_eq!([old.next_index(), cursor.position(), cursor.lag()], [0; 3]);

        let mut batch = log.batch();
        batch.append(&new, "x").append(&old, "x");
        assert_removed(log.commit(batch));
        assert_eq!(new.next_index(), 0);
        assert!(new.cursors().is_empty());
        log.sync().unwrap().wait().unwrap();
    }
}

#[test]
fn removal_wakes_a_waiting_consumer() {
    let log = open(&Disk::with_dir("/wal"));
    let cursor = log.topic("t").unwrap().cursor("c").unwrap();
    assert_removed(woken_by(cursor.ready(), || remove(&log, "t")));
}

#[test]
fn only_a_removal_changes_the_format_and_for_good() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    fill(&log, "t", 20).cursor("c").unwrap().reset(3).unwrap().wait().unwrap();
    remove(&log, "missing");
    assert_eq!(version(&disk), 1);

    remove(&log, "t");
    assert_eq!(version(&disk), 2);
    assert_eq!(log.stats().segments, 1);
    assert_eq!(log.stats().spares, 0);
    drop(log);
    fill(&open(&disk), "t", 20);
    assert_eq!(version(&disk), 2);
}

#[test]
fn segment_is_freed_with_the_last_of_its_topics_in_any_order() {
    let log = open(&Disk::with_dir("/wal"));
    for order in [["a", "b", "c"], ["c", "b", "a"], ["b", "a", "c"]] {
        for name in ["a", "b", "c"] {
            fill(&log, name, 1);
        }
        let other = fill(&log, "other", 10);
        other.purge(other.next_index()).unwrap().wait().unwrap();
        for name in order {
            assert!(log.stats().segments > 1);
            let topic = log.topic(name).unwrap();
            topic.purge(topic.next_index()).unwrap().wait().unwrap();
        }
        assert_eq!(log.stats().segments, 1);
    }
}

#[test]
fn failed_removal_restores_the_topic_and_keeps_the_format() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let old = fill(&log, "t", 20);
    disk.set_capacity(disk.used());
    let removal = log.remove_topic("t").unwrap();
    let new = log.topic("t").unwrap();
    assert!(matches!(removal.wait(), Err(Error::StorageFull { .. })));
    assert_removed(new.read(0));
    assert_eq!(entries(&log, "t").len(), 20);

    old.purge(20).unwrap().wait().unwrap();
    assert_eq!(version(&disk), 1);
    remove(&log, "t");
    assert!(log.topics().is_empty());
}

#[test]
fn later_removal_frees_a_full_disk() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    fill(&log, "first", 1);
    remove(&log, "first");
    disk.set_capacity(300 << 10);
    let topic = log.topic("t").unwrap();
    while topic.append(vec![1; 5000]).and_then(|ticket| ticket.wait()).is_ok() {}

    remove(&log, "t");
    assert_eq!(fill(&log, "t", 10).next_index(), 10);
}

#[test]
fn salvage_fills_no_gap_with_entries_of_a_removed_topic() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    fill(&log, "keeps the segment", 1);
    fill(&log, "t", 2);
    remove(&log, "t");
    drop(log);

    let log = open(&disk);
    for entry in ["damaged", "intact"] {
        log.topic("t").unwrap().append(entry).unwrap().wait().unwrap();
    }
    drop(log);
    disk.edit("/wal/0000000000000002.wal".as_ref(), |data| {
        let at = data.windows(7).position(|window| window == b"damaged").unwrap();
        data[at] ^= 1;
    });

    assert_eq!(salvage("/wal", "/out", options(&disk)).unwrap().topics.len(), 2);
    assert_eq!(entries(&WriteAheadLog::open("/out", options(&disk)).unwrap(), "t"), ["intact"]);
}

#[test]
fn protected_topic_cannot_be_removed() {
    let log = open(&Disk::with_dir("/wal"));
    fill(&log, "raft", 1);
    let refused = log.protecting("raft").remove_topic("raft");
    assert!(matches!(refused, Err(Error::ProtectedTopic { .. })));
    assert_eq!(log.topics(), ["raft"]);
}

#[test]
fn reset_rewinds_a_running_consumer_durably() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = fill(&log, "t", 5);
    topic.purge(1).unwrap().wait().unwrap();
    let mut consumer = topic.cursor("c").unwrap();
    consumer.next_batch(usize::MAX).unwrap();
    consumer.ack(4).unwrap().wait().unwrap();

    let operator = topic.cursor("c").unwrap();
    for index in [0, 6, u64::MAX] {
        let refused = operator.reset(index);
        assert!(matches!(refused, Err(Error::IndexOutOfRange { first: 1, next: 5, .. })));
    }
    woken_by(consumer.ready(), || operator.reset(2).unwrap().wait().unwrap()).unwrap();
    let mut batch = log.batch();
    batch.append(&topic, "effect").ack(&consumer, 5);
    assert!(matches!(log.commit(batch), Err(Error::CursorReset { .. })));
    assert_eq!(topic.next_index(), 5);
    assert_eq!(consumer.next_batch(1).unwrap()[0].0, 2);
    consumer.ack(2).unwrap().wait().unwrap();

    let recovered = open(&disk.after_crash(Survivors::Nothing));
    assert_eq!(recovered.topic("t").unwrap().cursors(), [("c".to_owned(), 2)]);
}

#[test]
fn nothing_from_before_a_reset_acknowledges_the_replay() {
    let log = open(&Disk::with_dir("/wal"));
    let topic = fill(&log, "t", 10);
    let effects = log.topic("effects").unwrap();
    let mut consumer = topic.cursor("c").unwrap();
    let batch_with = |consumer: &Cursor, upto| {
        let mut batch = log.batch();
        batch.append(&effects, "effect").ack(consumer, upto);
        batch
    };
    let is_refused = |result| matches!(result, Err(Error::CursorReset { .. }));

    consumer.next_batch(usize::MAX).unwrap();
    let before = [batch_with(&consumer, 10), batch_with(&consumer, u64::MAX)];
    topic.cursor("c").unwrap().reset(0).unwrap().wait().unwrap();
    let unaware = batch_with(&consumer, 10);
    assert!(is_refused(consumer.ack(10)));
    assert_eq!(consumer.next_batch(1).unwrap()[0].0, 0);
    consumer.ack(10).unwrap().wait().unwrap();

    consumer.next_batch(usize::MAX).unwrap();
    for batch in before.into_iter().chain([unaware]) {
        assert!(is_refused(log.commit(batch)));
    }
    assert_eq!((consumer.acknowledged(), effects.next_index()), (0, 0));

    log.commit(batch_with(&consumer, 10)).unwrap().wait().unwrap();
    assert_eq!((consumer.acknowledged(), effects.next_index()), (10, 1));
}

#[test]
fn batch_from_before_a_truncation_acknowledges_no_replacement() {
    let log = open(&Disk::with_dir("/wal"));
    let topic = fill(&log, "t", 10);
    let mut consumer = topic.cursor("c").unwrap();
    consumer.next_batch(usize::MAX).unwrap();
    let effects = log.topic("effects").unwrap();
    let mut batch = log.batch();
    batch.append(&effects, "effect").ack(&consumer, 10);

    for (end, replacements) in [(8, 1), (5, 3), (7, 1)] {
        topic.truncate(end).unwrap().wait().unwrap();
        for _ in 0..replacements {
            topic.append("replacement").unwrap().wait().unwrap();
        }
        assert_eq!(consumer.next_batch(usize::MAX).unwrap().len(), replacements);
    }
    log.commit(batch).unwrap().wait().unwrap();
    assert_eq!((consumer.acknowledged(), effects.next_index()), (5, 1));

    consumer.ack(u64::MAX).unwrap().wait().unwrap();
    assert_eq!(consumer.acknowledged(), 8);
}

#[test]
fn failed_reset_skips_nothing() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = fill(&log, "t", 5);
    let mut consumer = topic.cursor("c").unwrap();
    consumer.reset(1).unwrap().wait().unwrap();

    disk.set_capacity(disk.used());
    let reset = consumer.reset(4).unwrap();
    let _too_large = topic.append(vec![0; 100_000]).unwrap();
    assert_eq!(consumer.next_batch(1).unwrap()[0].0, 4);
    assert!(matches!(reset.wait(), Err(Error::StorageFull { .. })));
    assert!(matches!(consumer.ack(5), Err(Error::CursorReset { .. })));
    assert_eq!(consumer.next_batch(1).unwrap()[0].0, 1);
}

#[test]
fn removed_topics_leave_nothing_in_memory_or_in_a_checkpoint() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    for number in 0..100 {
        let name = format!("reply-{number}");
        fill(&log, &name, 1).cursor("c").unwrap();
        remove(&log, &name);
    }
    assert!(!format!("{log:?}").contains("reply-"));

    fill(&log, "t", 10).purge(10).unwrap().wait().unwrap();
    let only_t = |item| {
        assert!(matches!(item, DumpItem::Record(record) if &*record.topic == "t"));
        ControlFlow::Continue(())
    };
    dump("/wal", &disk.vfs(), only_t).unwrap();
}
