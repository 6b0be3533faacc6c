//! Lets every file system call fail once. The log must not acknowledge operations that are not
//! durable, and must not lose durable ones.

use std::io;

use octopii_vfs::sim::{Fault, Operation, Rng, SimDisk as Disk, Survivors};
use octopii_wal::{Committer, Durability, Error, OpenError, Options, WriteAheadLog};

use crate::crash::{any_options, options};
use crate::model::{self, Action};
use crate::seeds::{RunPosition, for_each_seed, mix, sweep};
use crate::session::{DIR, Failure, History, Session};

const KINDS: [io::ErrorKind; 3] =
    [io::ErrorKind::Other, io::ErrorKind::StorageFull, io::ErrorKind::Interrupted];

/// Creates a log that was used before, with its history.
fn used(seed: u64) -> (Disk, History) {
    let mut rng = Rng::new(mix(seed, 0));
    let (disk, mut history) = (Disk::with_dir("/wal"), History::new());
    let mut session = Session::open(&disk, any_options(&mut rng), &mut history).unwrap();
    session.run(&model::script(&mut rng, 15)).unwrap();
    session.sync().unwrap();
    drop(session);
    (disk.after_crash(Survivors::Random(seed)), history)
}

/// Runs a script on `disk` with a fault, and checks the result.
fn run(seed: u64, disk: &Disk, mut history: History) {
    let mut rng = Rng::new(mix(seed, 1));
    let options = any_options(&mut rng);
    let mut actions = model::script(&mut rng, 20);
    actions.push(Action::Sync);
    let mut session = match Session::open(disk, options.clone(), &mut history) {
        Ok(session) => session,
        // The fault occurs only once, so the second attempt succeeds.
        Err(Failure::Open(OpenError::Io { .. }) | Failure::Log(Error::Io { .. })) => {
            Session::open(disk, options, &mut history)
                .unwrap_or_else(|e| panic!("opening again: {e}"))
        }
        Err(e) => panic!("{e}"),
    };
    let mut goes_on = true;
    for action in &actions {
        match session.step(action) {
            Ok(()) => continue,
            Err(Failure::Log(Error::StorageFull { .. })) => {
                goes_on = session.revert_after_full_disk().unwrap_or_else(|e| panic!("{e}"));
            }
            Err(Failure::Log(Error::Poisoned { .. })) => {
                assert_stopped(session.log());
                goes_on = false;
            }
            // The next read succeeds.
            Err(Failure::Log(Error::Io { .. })) => {}
            // The log was closed and could not be opened again.
            Err(Failure::Open(OpenError::Io { .. })) => goes_on = false,
            Err(e) => panic!("{e}"),
        }
        if !goes_on {
            break;
        }
        match session.check() {
            Ok(()) | Err(Failure::Log(Error::Io { .. })) => {}
            Err(e) => panic!("going on: {e}"),
        }
    }
    drop(session);
    let random = Survivors::Random(mix(seed, 2));
    let crashes = [Survivors::Nothing, Survivors::Everything, random].map(|s| disk.after_crash(s));
    for disk in crashes.into_iter().chain([disk.after_kill()]) {
        let mut history = history.clone();
        let mut session = Session::open(&disk, any_options(&mut rng), &mut history)
            .unwrap_or_else(|e| panic!("after a crash: {e}"));
        session.run(&model::script(&mut rng, 3)).unwrap_or_else(|e| panic!("after a crash: {e}"));
        let again = disk.after_crash(rng.pick(&[Survivors::Nothing, random]));
        drop(session);
        Session::open(&again, any_options(&mut rng), &mut history)
            .unwrap_or_else(|e| panic!("after another crash: {e}"));
    }
}

/// Checks that all operations fail on a stopped log.
fn assert_stopped(log: &WriteAheadLog) {
    assert!(matches!(log.topic("late"), Err(Error::Poisoned { .. })));
    assert!(matches!(log.sync(), Err(Error::Poisoned { .. })));
    for name in log.topics() {
        let topic = log.topic(&name).unwrap();
        assert!(matches!(topic.append("late"), Err(Error::Poisoned { .. })));
        assert!(matches!(topic.truncate(0), Err(Error::Poisoned { .. })));
        assert!(matches!(topic.purge(0), Err(Error::Poisoned { .. })));
        assert!(matches!(topic.set_metadata("k", "v"), Err(Error::Poisoned { .. })));
    }
    assert!(matches!(log.commit(log.batch()), Err(Error::Poisoned { .. })));
    assert!(matches!(log.close(), Err(Error::Poisoned { .. })));
}

fn fail_every_change(seed: u64, place: &RunPosition) {
    let (disk, history) = used(seed);
    let total = {
        let disk = disk.after_kill();
        run(seed, &disk, history.clone());
        disk.calls()
    };
    for call in 1..=total {
        let faults = KINDS.iter().flat_map(|kind| [Fault::Fail(*kind), Fault::FailLate(*kind)]);
        for (i, fault) in faults.enumerate() {
            if place.enter(call as usize, i) {
                let disk = disk.after_kill();
                disk.set_fault(call, fault);
                run(seed, &disk, history.clone());
            }
        }
    }
}

#[test]
fn every_write_call_fails_once() {
    for_each_seed("every_write_call_fails_once", sweep(1, 40), fail_every_change);
    // In seed 16, recovery must write a file's length again, because a failed sync has lost it.
    fail_every_change(16, &RunPosition::default());
}

fn fail_every_look(seed: u64, place: &RunPosition) {
    let (disk, history) = used(seed);
    let total = {
        let disk = disk.after_kill();
        run(seed, &disk, history.clone());
        disk.calls_of(Operation::Read)
    };
    for look in 1..=total {
        for (i, kind) in KINDS.iter().enumerate() {
            if place.enter(look as usize, i) {
                let disk = disk.after_kill();
                disk.fail_nth_with(Operation::Read, look, Fault::Fail(*kind));
                run(seed, &disk, history.clone());
            }
        }
    }
}

#[test]
fn every_read_call_fails_once() {
    for_each_seed("every_read_call_fails_once", sweep(1, 10), fail_every_look);
}

/// After a failed sync, the system considers the cached pages clean, and no later sync writes them.
/// Programs can still read them, including the next process that opens the log.
#[test]
fn recovered_entries_survive_after_a_failed_sync() {
    for (durability, goes_on) in
        [Durability::Synced, Durability::None].into_iter().flat_map(|d| [(d, false), (d, true)])
    {
        let disk = Disk::with_dir("/wal");
        let options = Options { durability, max_pending_bytes: 8 << 10, ..options(&disk) };
        let log = WriteAheadLog::open(DIR, options.clone()).unwrap();
        let topic = log.topic("t").unwrap();
        topic.append("safe").unwrap().wait().unwrap();
        log.sync().unwrap().wait().unwrap();
        disk.fail_nth(Operation::SyncData, 1);
        let failed = (0..4).try_for_each(|_| topic.append(vec![1; 5000])?.wait());
        let failed = failed.and_then(|()| log.sync()?.wait());
        assert!(matches!(failed, Err(Error::Poisoned { operation: "sync", .. })), "{failed:?}");
        drop((topic, log));

        let log = WriteAheadLog::open(DIR, options.clone()).unwrap();
        let topic = log.topic("t").unwrap();
        assert!(topic.next_index() > 1, "unsynced data is still in memory");
        if goes_on {
            topic.append("later").unwrap().wait().unwrap();
            log.sync().unwrap().wait().unwrap();
        }
        let shown = model::observe(&log).unwrap();
        let disk = disk.after_crash(Survivors::Nothing);
        drop((topic, log));
        let log = WriteAheadLog::open(DIR, Options { vfs: disk.vfs(), ..options }).unwrap();
        assert!(
            model::observe(&log).unwrap() == shown,
            "{durability:?}: returned entries are missing"
        );
    }
}

/// Tests a disk that is full temporarily, with a random size.
fn fill(seed: u64, _: &RunPosition) {
    let mut rng = Rng::new(mix(seed, 0));
    let (disk, mut history) = (Disk::with_dir("/wal"), History::new());
    let options = Options { committer: Committer::Caller, ..any_options(&mut rng) };
    let mut session = Session::open(&disk, options, &mut history).unwrap_or_else(|e| panic!("{e}"));
    disk.set_capacity(rng.below(200 << 10));
    let mut open = true;
    let script = if seed % 3 == 2 { model::removing_script } else { model::script };
    for action in &script(&mut rng, 60) {
        match session.step(action) {
            Ok(()) => {}
            Err(Failure::Log(Error::StorageFull { .. })) => {
                open = session.revert_after_full_disk().unwrap_or_else(|e| panic!("{e}"));
            }
            // Opening may have to write a footer, for which there is no space.
            Err(Failure::Open(OpenError::Io { .. })) => open = false,
            Err(e) => panic!("{e}"),
        }
        if !open {
            break;
        }
        session.check().unwrap_or_else(|e| panic!("{e}"));
    }
    disk.set_capacity(u64::MAX);
    if open {
        session
            .run(&model::script(&mut rng, 10))
            .unwrap_or_else(|e| panic!("with space again: {e}"));
        session
            .sync()
            .and_then(|()| session.check())
            .unwrap_or_else(|e| panic!("with space again: {e}"));
    }
    drop(session);
    let disk = disk.after_crash(Survivors::Random(seed));
    Session::open(&disk, any_options(&mut rng), &mut history).unwrap_or_else(|e| panic!("{e}"));
}

#[test]
fn full_disk_loses_no_acknowledged_entries() {
    for_each_seed("full_disk_loses_no_acknowledged_entries", sweep(100, 2000), fill);
}

#[test]
fn segment_removal_waits_for_the_durable_purge() {
    let disk = Disk::with_dir("/wal");
    let options =
        Options { durability: Durability::None, max_pending_bytes: 8 << 10, ..options(&disk) };
    let log = WriteAheadLog::open(DIR, options.clone()).unwrap();
    let topic = log.topic("t").unwrap();
    for i in 0..30 {
        topic.append(vec![i; 5000]).unwrap().wait().unwrap();
    }
    log.sync().unwrap().wait().unwrap();
    let segments = log.stats().segments;
    topic.purge(29).unwrap().wait().unwrap();
    // This entry causes the purge to be written, but requests no sync.
    topic.append(vec![30; 5000]).unwrap().wait().unwrap();
    assert!(log.stats().segments < segments);
    for survivors in [Survivors::Nothing, Survivors::Everything] {
        let disk = disk.after_crash(survivors);
        let log = WriteAheadLog::open(DIR, Options { vfs: disk.vfs(), ..options.clone() }).unwrap();
        assert_eq!(log.topic("t").unwrap().read(29).unwrap().unwrap(), vec![29; 5000]);
    }
}

/// The second start finds directories that the first one has created, but not synced.
#[test]
fn directories_of_a_killed_first_start_survive_a_power_cut() {
    let dir = "/data/node/wal";
    let whole = Disk::new(0);
    let _log = WriteAheadLog::open(dir, options(&whole)).unwrap();
    for calls in 0..whole.calls() {
        let disk = Disk::new(0);
        disk.kill_after(calls);
        drop(WriteAheadLog::open(dir, options(&disk)));
        let disk = disk.after_kill();
        let log = WriteAheadLog::open(dir, options(&disk)).unwrap();
        log.topic("t").unwrap().append("kept").unwrap().wait().unwrap();
        let log = WriteAheadLog::open(dir, options(&disk.after_crash(Survivors::Nothing))).unwrap();
        assert_eq!(log.topics(), ["t"], "killed after {calls} calls");
        assert_eq!(log.topic("t").unwrap().read(0).unwrap().unwrap(), "kept");
    }
}

/// A data directory can be a mount point in a read-only image, or lie in a parent that only its
/// owner can read.
#[test]
fn only_the_parent_may_lack_a_sync() {
    use io::ErrorKind::{InvalidInput, Other, PermissionDenied};
    let open = |sync, kind| {
        let disk = Disk::with_dir(DIR);
        disk.fail_nth_with(Operation::SyncDir, sync, Fault::Fail(kind));
        WriteAheadLog::open(DIR, options(&disk)).is_ok()
    };
    assert_eq!(
        [InvalidInput, PermissionDenied, Other].map(|kind| open(1, kind)),
        [true, true, false]
    );
    assert!(!open(2, InvalidInput));
}
