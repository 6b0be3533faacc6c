//! Tests the commit queue under many thread schedules. Run it with `just shuttle`.
//!
//! If a waiter is never woken, the scheduler reports a deadlock. The test then fails with the
//! schedule that caused it.

use std::future::Future;
use std::io;
use std::task::{Context, Poll, Waker};

use octopii_vfs::sim::{Fault, SimDisk as Disk, Survivors};
use shuttle::future::block_on;

use crate::sync::thread;
use crate::{Committer, Durability, Error, Options, Ticket, Topic, WriteAheadLog};

/// Runs `test` under many schedules: uniformly random ones, and ones with few context switches at
/// unlikely points.
fn explore(test: impl Fn() + Send + Sync + Copy + 'static) {
    let times = std::env::var("OCTOPII_SCHEDULES").map_or(2000, |n| n.parse().unwrap());
    shuttle::check_random(test, times);
    shuttle::check_pct(test, times, 3);
}

fn options(disk: &Disk) -> Options {
    Options {
        vfs: disk.vfs(),
        segment_size: 64 << 10,
        committer: Committer::Thread,
        seed: Some(7),
        ..Options::default()
    }
}

fn open(disk: &Disk) -> WriteAheadLog {
    WriteAheadLog::open("/wal", options(disk)).unwrap()
}

/// Returns the entries of a topic that survive a power cut at this moment.
fn durable(disk: &Disk, topic: &str) -> Vec<String> {
    let disk = disk.after_crash(Survivors::Nothing);
    let options = Options { committer: Committer::Caller, ..options(&disk) };
    let log = WriteAheadLog::open("/wal", options).unwrap();
    let entries = log.topic(topic).unwrap().read_range(0..u64::MAX, usize::MAX).unwrap();
    entries.into_iter().map(|(_, entry)| String::from_utf8(entry.to_vec()).unwrap()).collect()
}

/// Waits for an entry in one of three ways, and checks that it is durable afterwards.
fn acknowledge(disk: &Disk, topic: &Topic, entry: &str, way: usize) -> Result<(), Error> {
    let ticket = topic.append(entry.to_owned())?;
    match way % 3 {
        0 => ticket.wait()?,
        1 => block_on(ticket.durable())?,
        _ => give_up_and_wait(ticket, topic)?,
    }
    assert!(
        durable(disk, topic.name()).iter().any(|e| e == entry),
        "{entry} was acknowledged and is not durable"
    );
    Ok(())
}

/// Polls a future and drops it, then waits for a later operation.
fn give_up_and_wait(ticket: Ticket, topic: &Topic) -> Result<(), Error> {
    let mut future = Box::pin(ticket.durable());
    let polled = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    drop(future);
    match polled {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => topic.set_metadata("later", "x")?.wait(),
    }
}

/// Runs `work` in `writers` threads. Each thread has its own topic.
fn writers(
    log: &WriteAheadLog,
    writers: usize,
    work: impl Fn(usize, &Topic) + Copy + Send + Sync + 'static,
) {
    let topics: Vec<_> = (0..writers).map(|i| log.topic(&format!("t{i}")).unwrap()).collect();
    let threads: Vec<_> = topics
        .into_iter()
        .enumerate()
        .map(|(i, topic)| thread::spawn(move || work(i, &topic)))
        .collect();
    threads.into_iter().for_each(|t| t.join().unwrap());
}

#[test]
fn writers_wake_when_their_entries_are_durable() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk);
        let topics: Vec<_> = (0..3).map(|i| log.topic(&format!("t{i}")).unwrap()).collect();
        thread::scope(|scope| {
            for (i, topic) in topics.iter().enumerate() {
                let disk = &disk;
                scope.spawn(move || {
                    for n in 0..2 {
                        acknowledge(disk, topic, &n.to_string(), i + n).unwrap();
                    }
                });
            }
        });
        log.close().unwrap();
        assert!(topics.iter().all(|t| t.next_index() == 2));
    });
}

#[test]
fn tickets_complete_in_call_order() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk);
        writers(&log, 2, |_, topic| {
            let first = topic.append("first").unwrap();
            let second = topic.append("second").unwrap();
            second.wait().unwrap();
            assert!(first.is_done());
            first.wait().unwrap();
        });
    });
}

#[test]
fn unawaited_entry_reaches_its_consumer() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk);
        let topic = log.topic("t").unwrap();
        let cursor = topic.cursor("c").unwrap();
        let consumer = thread::spawn(move || cursor.wait().unwrap());
        drop(topic.append("dropped").unwrap());
        consumer.join().unwrap();
        assert_eq!(durable(&disk, "t"), ["dropped"]);
        log.close().unwrap();
    });
}

#[test]
fn close_wakes_all_waiters() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk);
        let topics: Vec<_> = (0..2).map(|i| log.topic(&format!("t{i}")).unwrap()).collect();
        thread::scope(|scope| {
            for (i, topic) in topics.iter().enumerate() {
                let disk = &disk;
                scope.spawn(move || {
                    for n in 0..2 {
                        match acknowledge(disk, topic, &n.to_string(), i + n) {
                            Ok(()) | Err(Error::Closed) => {}
                            Err(other) => panic!("{other}"),
                        }
                    }
                });
            }
            scope.spawn(|| log.close().unwrap());
        });
        // An operation called before closing is durable, even if its waiter received
        // `Error::Closed`.
        for topic in &topics {
            assert_eq!(durable(&disk, topic.name()).len() as u64, topic.next_index());
        }
    });
}

#[test]
fn every_waiter_receives_a_disk_error() {
    for call in 1..8 {
        explore(move || fail(call));
    }
}

fn fail(call: u64) {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topics: Vec<_> = (0..3).map(|i| log.topic(&format!("t{i}")).unwrap()).collect();
    disk.set_fault(disk.calls() + call, Fault::Fail(io::ErrorKind::Other));
    thread::scope(|scope| {
        for (i, topic) in topics.iter().enumerate() {
            let disk = &disk;
            scope.spawn(move || {
                let mut failed = false;
                for n in 0..3 {
                    match acknowledge(disk, topic, &n.to_string(), i + n) {
                        Ok(()) => assert!(!failed, "the log goes on after a failed write or sync"),
                        Err(Error::Poisoned { .. }) => failed = true,
                        Err(other) => panic!("{other}"),
                    }
                }
            });
        }
    });
    assert_eq!(log.close().is_err(), log.topic("late").is_err_and(|e| !matches!(e, Error::Closed)));
}

#[test]
fn blocked_writers_continue() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let options = Options { max_pending_bytes: 100, ..options(&disk) };
        let log = WriteAheadLog::open("/wal", options).unwrap();
        writers(&log, 3, |_, topic| {
            for _ in 0..3 {
                drop(topic.append(vec![0; 40]).unwrap());
            }
            topic.append("last").unwrap().wait().unwrap();
        });
        log.close().unwrap();
    });
}

#[test]
fn requested_sync_runs_without_durability() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let options = Options { durability: Durability::None, ..options(&disk) };
        let log = WriteAheadLog::open("/wal", options).unwrap();
        let topics: Vec<_> = (0..2).map(|i| log.topic(&format!("t{i}")).unwrap()).collect();
        thread::scope(|scope| {
            for topic in &topics {
                let log = &log;
                let disk = &disk;
                scope.spawn(move || {
                    drop(topic.append("x").unwrap());
                    log.sync().unwrap().wait().unwrap();
                    assert_eq!(durable(disk, topic.name()), ["x"]);
                });
            }
        });
    });
}

#[test]
fn consumer_wakes_for_an_entry_or_the_close() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk);
        let topic = log.topic("t").unwrap();
        let consume = |way: usize| {
            let mut cursor = topic.cursor("c").unwrap();
            thread::spawn(move || {
                let mut seen = 0;
                loop {
                    let ready = if way == 0 { cursor.wait() } else { block_on(cursor.ready()) };
                    match ready {
                        Ok(()) => seen += cursor.next_batch(usize::MAX).unwrap().len(),
                        Err(Error::Closed) => return seen,
                        Err(other) => panic!("{other}"),
                    }
                }
            })
        };
        let consumers = [consume(0), consume(1)];
        topic.append("a").unwrap().wait().unwrap();
        topic.append("b").unwrap().wait().unwrap();
        log.close().unwrap();
        for consumer in consumers {
            assert_eq!(consumer.join().unwrap(), 2);
        }
    });
}

#[test]
fn removal_ends_producers_and_consumers() {
    explore(|| {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk);
        let topic = log.topic("t").unwrap();
        let mut cursor = topic.cursor("c").unwrap();
        let consumer = thread::spawn(move || {
            loop {
                if let Err(error) = cursor.wait().and_then(|()| cursor.next_batch(usize::MAX)) {
                    return error;
                }
            }
        });
        let producer = thread::spawn(move || topic.append("old")?.wait());
        log.remove_topic("t").unwrap().wait().unwrap();
        log.topic("t").unwrap().append("new").unwrap().wait().unwrap();

        assert!(matches!(consumer.join().unwrap(), Error::TopicRemoved { .. }));
        assert!(matches!(producer.join().unwrap(), Ok(()) | Err(Error::TopicRemoved { .. })));
        assert_eq!(durable(&disk, "t"), ["new"]);
    });
}
