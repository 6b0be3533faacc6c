//! Tests of waiting for new entries.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use octopii_vfs::sim::{Fault, Operation, Rng, SimDisk as Disk};
use octopii_wal::{CommitDelay, Committer, Cursor, Durability, Error, Options, WriteAheadLog};

use crate::crash::options;

/// Timeout that is longer than every step of these tests. A thread that waits this long was not
/// woken.
const NEVER: Duration = Duration::from_secs(60);

fn open(disk: &Disk, committer: Committer, durability: Durability) -> WriteAheadLog {
    let options = Options { committer, durability, segment_size: 16 << 20, ..options(disk) };
    WriteAheadLog::open("/wal", options).unwrap()
}

fn threaded(disk: &Disk) -> WriteAheadLog {
    open(disk, Committer::Thread, Durability::Synced)
}

/// Waits until another thread has made `condition` true. `octopii-testkit` has such a function too,
/// but depends on tokio and quinn.
#[track_caller]
#[expect(clippy::disallowed_methods, reason = "the log has real threads, and no runtime")]
pub(crate) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < NEVER, "waited {NEVER:?} for \"{what}\"");
        thread::sleep(Duration::from_micros(100));
    }
}

/// Counts wakeups.
#[derive(Default)]
pub(crate) struct Count(AtomicUsize);

impl Count {
    pub(crate) fn get(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Runs a future on this thread. Polls it again only after a wakeup.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(thread::Thread, AtomicBool);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.1.store(true, Ordering::SeqCst);
            self.0.unpark();
        }
    }
    let unpark = Arc::new(Unpark(thread::current(), AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&unpark));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(out) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return out;
        }
        // Tolerate a few unrelated wakeups of the thread.
        let mut parked = 0;
        while !unpark.1.swap(false, Ordering::SeqCst) {
            assert!(parked < 30, "not woken");
            thread::park_timeout(NEVER / 30);
            parked += 1;
        }
    }
}

fn all(cursor: &mut Cursor) -> Vec<u64> {
    cursor.next_batch(usize::MAX).unwrap().into_iter().map(|(index, _)| index).collect()
}

#[test]
fn wait_ends_only_after_the_sync() {
    let disk = Disk::with_dir("/wal");
    let log = threaded(&disk);
    let topic = log.topic("t").unwrap();
    topic.append("begin a segment").unwrap().wait().unwrap();
    let mut cursors: Vec<_> = (0..4).map(|i| topic.cursor(&format!("c{i}")).unwrap()).collect();
    log.sync().unwrap().wait().unwrap();
    cursors.iter_mut().for_each(|c| assert_eq!(all(c), [0]));
    let woken = AtomicUsize::new(0);
    disk.set_gate_closed(true);
    thread::scope(|scope| {
        for (i, mut cursor) in cursors.into_iter().enumerate() {
            let woken = &woken;
            scope.spawn(move || {
                match i {
                    0 => cursor.wait().unwrap(),
                    1 => assert!(cursor.wait_timeout(NEVER).unwrap()),
                    _ => block_on(cursor.ready()).unwrap(),
                }
                woken.fetch_add(1, Ordering::SeqCst);
                assert_eq!(all(&mut cursor), [1]);
            });
        }
        // Only the cursors wait for this entry, not the ticket.
        let ticket = topic.append("awaited").unwrap();
        disk.wait_for_sync_at_gate();
        assert_eq!(woken.load(Ordering::SeqCst), 0);
        disk.set_gate_closed(false);
        drop(ticket);
    });
    assert_eq!(woken.load(Ordering::SeqCst), 4);
}

#[test]
fn waiting_cursor_triggers_the_commit() {
    for committer in [Committer::Thread, Committer::Caller] {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk, committer, Durability::Synced);
        let topic = log.topic("t").unwrap();
        let mut cursor = topic.cursor("c").unwrap();
        log.sync().unwrap().wait().unwrap();
        // Repeat this, because the commit thread may be awake for another reason.
        for i in 0..10 {
            let count = Arc::new(Count::default());
            let waker = Waker::from(Arc::clone(&count));
            let mut ready = Box::pin(cursor.ready());
            assert!(ready.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            let kept = topic.append("x").unwrap();
            eventually("a wakeup", || count.get() > 0);
            assert_eq!((count.get(), kept.is_done()), (1, committer == Committer::Thread));
            assert!(ready.as_mut().poll(&mut Context::from_waker(&waker)).is_ready());
            assert!(kept.is_done());
            drop(ready);
            assert_eq!(all(&mut cursor), [i]);
        }
    }
}

#[test]
fn only_cursors_of_changed_topics_are_woken() {
    for durability in [Durability::Synced, Durability::None] {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk, Committer::Thread, durability);
        let (a, b) = (log.topic("a").unwrap(), log.topic("b").unwrap());
        let (of_a, of_b) = (a.cursor("c").unwrap(), b.cursor("c").unwrap());
        log.sync().unwrap().wait().unwrap();
        let counts: [Arc<Count>; 3] = Default::default();
        let wakers: Vec<_> = counts.iter().map(|c| Waker::from(Arc::clone(c))).collect();
        let mut ready = [Box::pin(of_a.ready()), Box::pin(of_b.ready())];
        let mut dropped = Box::pin(of_a.ready());
        for _ in 0..2 {
            assert!(ready[0].as_mut().poll(&mut Context::from_waker(&wakers[0])).is_pending());
            assert!(ready[1].as_mut().poll(&mut Context::from_waker(&wakers[1])).is_pending());
            assert!(dropped.as_mut().poll(&mut Context::from_waker(&wakers[2])).is_pending());
        }
        drop(dropped);
        assert_eq!(
            Arc::strong_count(&counts[2]),
            2,
            "a dropped future leaves its waker registered"
        );
        b.set_metadata("k", "v").unwrap().wait().unwrap();
        a.append("x").unwrap().wait().unwrap();
        assert_eq!(
            ready[0].as_mut().poll(&mut Context::from_waker(&wakers[0])).map(|r| r.is_ok()),
            Poll::Ready(true)
        );
        assert!(ready[1].as_mut().poll(&mut Context::from_waker(&wakers[1])).is_pending());
        // The commit thread may call the waker shortly after the ticket completes.
        eventually("a wakeup", || counts[0].get() > 0);
        assert_eq!(counts.each_ref().map(|c| c.get()), [1, 0, 0], "{durability:?}");
    }
}

#[test]
fn wait_fails_after_the_last_entry_of_a_stopped_log() {
    let poison = |disk: &Disk, log: &WriteAheadLog| {
        disk.set_fault(disk.calls() + 1, Fault::Fail(io::ErrorKind::Other));
        log.topic("t").unwrap().append("lost").unwrap().wait().unwrap_err();
    };
    let close = |_: &Disk, log: &WriteAheadLog| log.close().unwrap();
    for committer in [Committer::Thread, Committer::Caller] {
        for (stop, is_close) in [(&poison as &dyn Fn(&Disk, &WriteAheadLog), false), (&close, true)]
        {
            let disk = Disk::with_dir("/wal");
            let log = open(&disk, committer, Durability::Synced);
            let topic = log.topic("t").unwrap();
            topic.append("0").unwrap().wait().unwrap();
            let mut behind = topic.cursor("behind").unwrap();
            let mut cursors: Vec<_> =
                (0..3).map(|i| topic.cursor(&format!("c{i}")).unwrap()).collect();
            cursors.iter_mut().for_each(|c| assert_eq!(all(c), [0]));
            log.sync().unwrap().wait().unwrap();
            thread::scope(|scope| {
                let waiting: Vec<_> = cursors
                    .into_iter()
                    .enumerate()
                    .map(|(i, cursor)| {
                        scope.spawn(move || match i {
                            0 => cursor.wait(),
                            1 => cursor.wait_timeout(NEVER).map(|_| ()),
                            _ => block_on(cursor.ready()),
                        })
                    })
                    .collect();
                stop(&disk, &log);
                for waiter in waiting {
                    let error = waiter.join().unwrap().unwrap_err();
                    assert_eq!(matches!(error, Error::Closed), is_close, "{error}");
                    assert_eq!(matches!(error, Error::Poisoned { .. }), !is_close, "{error}");
                }
            });
            behind.wait().unwrap();
            assert_eq!(all(&mut behind), [0]);
            assert!(behind.wait().is_err() && behind.wait_timeout(NEVER).is_err());
            assert!(block_on(behind.ready()).is_err() && behind.next_batch(1).is_err());
        }
    }
}

#[test]
fn wait_timeout_ends() {
    for committer in [Committer::Thread, Committer::Caller] {
        let log = open(&Disk::with_dir("/wal"), committer, Durability::Synced);
        let topic = log.topic("t").unwrap();
        let mut cursor = topic.cursor("c").unwrap();
        assert!(!cursor.wait_timeout(Duration::from_millis(20)).unwrap());
        assert!(!cursor.wait_timeout(Duration::ZERO).unwrap());
        topic.append("x").unwrap().wait().unwrap();
        assert!(cursor.wait_timeout(Duration::ZERO).unwrap());
        assert_eq!(all(&mut cursor), [0]);
    }
}

#[test]
fn waiting_cursor_commits_without_a_thread() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk, Committer::Caller, Durability::Synced);
    let topic = log.topic("t").unwrap();
    let mut cursor = topic.cursor("c").unwrap();
    let _kept = topic.append("0").unwrap();
    cursor.wait().unwrap();
    assert_eq!(all(&mut cursor), [0]);
    let _kept = topic.append("1").unwrap();
    block_on(cursor.ready()).unwrap();
    assert_eq!(all(&mut cursor), [1]);
    // The append wakes a waiting cursor, which then commits the entry.
    for i in 2..20 {
        thread::scope(|scope| {
            let cursor = &cursor;
            let waiter = scope
                .spawn(move || if i % 2 == 0 { cursor.wait() } else { block_on(cursor.ready()) });
            let kept = topic.append("x").unwrap();
            waiter.join().unwrap().unwrap();
            assert!(kept.is_done());
        });
        assert_eq!(all(&mut cursor), [i]);
    }
    // A commit that fails on a full disk does not end the wait.
    disk.set_capacity(disk.used());
    let failing = topic.append(vec![0; 15 << 20]).unwrap();
    assert!(!cursor.wait_timeout(Duration::from_millis(1)).unwrap());
    assert!(matches!(failing.wait(), Err(Error::StorageFull { .. })));
}

#[test]
fn waiting_cursors_keep_group_commit() {
    let disk = Disk::with_dir("/wal");
    let log = threaded(&disk);
    let topic = log.topic("t").unwrap();
    topic.append("first").unwrap().wait().unwrap();
    let mut cursor = topic.cursor("c").unwrap();
    log.sync().unwrap().wait().unwrap();
    assert_eq!(all(&mut cursor), [0]);
    let before = disk.calls_of(Operation::SyncData);
    disk.set_gate_closed(true);
    let waiting = AtomicUsize::new(0);
    thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            let mut seen = 1;
            while seen < 66 {
                cursor.wait().unwrap();
                seen += all(&mut cursor).len();
            }
        });
        scope.spawn(|| topic.append("held up").unwrap().wait().unwrap());
        disk.wait_for_sync_at_gate();
        for _ in 0..64 {
            scope.spawn(|| {
                let ticket = topic.append("x").unwrap();
                waiting.fetch_add(1, Ordering::SeqCst);
                ticket.wait().unwrap();
            });
        }
        eventually("all writers have appended", || waiting.load(Ordering::SeqCst) == 64);
        disk.set_gate_closed(false);
        waiter.join().unwrap();
    });
    assert_eq!(disk.calls_of(Operation::SyncData) - before, 2);
}

#[test]
fn no_wakeup_is_lost() {
    const ENTRIES: u64 = 1000;
    for durability in [Durability::Synced, Durability::None] {
        for committer in [Committer::Thread, Committer::Caller] {
            let disk = Disk::with_dir("/wal");
            let log = open(&disk, committer, durability);
            let topics: Vec<_> = (0..2).map(|i| log.topic(&format!("t{i}")).unwrap()).collect();
            thread::scope(|scope| {
                for (t, topic) in topics.iter().enumerate() {
                    scope.spawn(move || {
                        let mut rng = Rng::new(t as u64);
                        for _ in 0..ENTRIES {
                            let ticket = topic.append("x").unwrap();
                            match rng.below(4) {
                                0 => ticket.wait().unwrap(),
                                1 => thread::yield_now(),
                                _ => {}
                            }
                        }
                    });
                    for kind in 0..3 {
                        let mut cursor = topic.cursor(&format!("c{kind}")).unwrap();
                        scope.spawn(move || {
                            let mut next = 0;
                            while next < ENTRIES {
                                match kind {
                                    0 => assert!(cursor.wait_timeout(NEVER).unwrap(), "not woken"),
                                    1 => block_on(cursor.ready()).unwrap(),
                                    _ => {
                                        // Poll a future once and drop it, repeatedly.
                                        let waker = Waker::noop();
                                        drop(
                                            Box::pin(cursor.ready())
                                                .as_mut()
                                                .poll(&mut Context::from_waker(waker)),
                                        );
                                        block_on(cursor.ready()).unwrap();
                                    }
                                }
                                let batch = all(&mut cursor);
                                assert!(!batch.is_empty() && batch[0] == next);
                                next += batch.len() as u64;
                            }
                        });
                    }
                }
            });
        }
    }
}

#[test]
fn commit_delay_is_applied() {
    let begun = Arc::new(AtomicUsize::new(0));
    let open_gate = Arc::new(AtomicBool::new(false));
    let delay = {
        let (begun, open_gate) = (Arc::clone(&begun), Arc::clone(&open_gate));
        CommitDelay::new(move || {
            begun.fetch_add(1, Ordering::SeqCst);
            let open_gate = Arc::clone(&open_gate);
            std::future::poll_fn(move |_| match open_gate.load(Ordering::SeqCst) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            })
        })
    };
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open("/wal", Options { commit_delay: Some(delay), ..options(&disk) })
        .unwrap();
    let topic = log.topic("t").unwrap();
    let opened = disk.calls();
    let mut cx = Context::from_waker(Waker::noop());
    let (mut first, mut second) =
        (pin!(topic.append("0").unwrap().durable()), pin!(topic.append("1").unwrap().durable()));
    for _ in 0..3 {
        assert!(
            first.as_mut().poll(&mut cx).is_pending() && second.as_mut().poll(&mut cx).is_pending()
        );
    }
    assert_eq!(
        (begun.load(Ordering::SeqCst), disk.calls() - opened),
        (2, 0),
        "one delay each, and no earlier write"
    );
    open_gate.store(true, Ordering::SeqCst);
    assert!(matches!(first.as_mut().poll(&mut cx), Poll::Ready(Ok(()))));
    // The first commit included this entry, so its future does not wait.
    open_gate.store(false, Ordering::SeqCst);
    assert!(matches!(second.as_mut().poll(&mut cx), Poll::Ready(Ok(()))));
    // The delay does not apply to blocking waits, which simulated tasks never use.
    topic.append("2").unwrap().wait().unwrap();
    assert_eq!(begun.load(Ordering::SeqCst), 2);
}
