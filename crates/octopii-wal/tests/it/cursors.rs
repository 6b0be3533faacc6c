//! Tests of cursors: the returned entries, the effect of crashes, and exactly-once processing.

use std::collections::BTreeMap;
use std::io;

use octopii_vfs::sim::{Fault, Rng, SimDisk as Disk, Survivors};
use octopii_wal::internal::inspect;
use octopii_wal::{Cursor, Durability, Error, Options, Topic, WriteAheadLog};

use crate::crash::options;

fn open(disk: &Disk) -> WriteAheadLog {
    WriteAheadLog::open("/wal", options(disk)).unwrap()
}

fn indexes(cursor: &mut Cursor, max_bytes: usize) -> Vec<u64> {
    cursor.next_batch(max_bytes).unwrap().into_iter().map(|(index, _)| index).collect()
}

/// Appends numbered entries of 100 bytes and waits for each.
fn fill(topic: &Topic, range: std::ops::Range<u64>) {
    for i in range {
        topic.append(vec![i as u8; 100]).unwrap().wait().unwrap();
    }
}

#[test]
fn cursor_continues_at_the_acknowledged_position() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..10);
    let mut cursor = topic.cursor("c").unwrap();
    assert_eq!(
        (cursor.name(), cursor.position(), cursor.acknowledged(), cursor.lag()),
        ("c", 0, 0, 10)
    );
    assert_eq!(
        cursor.next_batch(250).unwrap(),
        [(0, vec![0; 100].into()), (1, vec![1; 100].into())]
    );
    assert_eq!(indexes(&mut cursor, 0), [2], "one at least");
    assert_eq!(indexes(&mut cursor, usize::MAX), [3, 4, 5, 6, 7, 8, 9]);
    assert!(indexes(&mut cursor, usize::MAX).is_empty());
    cursor.ack(4).unwrap().wait().unwrap();
    // An acknowledgement never moves a cursor back.
    cursor.ack(2).unwrap().wait().unwrap();
    assert_eq!((cursor.position(), cursor.acknowledged(), cursor.lag()), (10, 4, 6));
    cursor.seek(6);
    assert_eq!(indexes(&mut cursor, 0), [6]);
    // An acknowledgement never exceeds the returned entries.
    cursor.ack(u64::MAX).unwrap().wait().unwrap();
    assert_eq!(topic.cursors(), [("c".to_owned(), 7)]);
    // A cursor with the same name starts there. A new name starts at the first entry.
    assert_eq!(indexes(&mut topic.cursor("c").unwrap(), 0), [7]);
    topic.cursor("d").unwrap().seek(100);
    drop((cursor, topic));
    log.close().unwrap();

    for disk in [disk.after_crash(Survivors::Nothing), disk] {
        let found = inspect("/wal", &disk.vfs()).unwrap();
        let expected = [("c".to_owned(), 7), ("d".to_owned(), 0)];
        assert_eq!(found.topics[0].cursors, expected);
        let log = open(&disk);
        let topic = log.topic("t").unwrap();
        assert_eq!(topic.cursors(), expected);
        assert_eq!(indexes(&mut topic.cursor("c").unwrap(), 150), [7]);
    }
}

#[test]
fn cursor_returns_only_synced_entries() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    let mut cursor = topic.cursor("c").unwrap();
    let _first = topic.append("0").unwrap();
    let second = topic.append("1").unwrap();
    assert_eq!(topic.next_index(), 2);
    assert!(indexes(&mut cursor, usize::MAX).is_empty(), "the entry may be lost in a crash");
    second.wait().unwrap();
    assert_eq!(indexes(&mut cursor, usize::MAX), [0, 1]);
    drop((cursor, topic, log));

    for durability in [Durability::None, Durability::Interval(std::time::Duration::from_secs(3600))]
    {
        let disk = Disk::with_dir("/wal");
        let log = WriteAheadLog::open("/wal", Options { durability, ..options(&disk) }).unwrap();
        let topic = log.topic("t").unwrap();
        let _ticket = topic.append("0").unwrap();
        assert_eq!(indexes(&mut topic.cursor("c").unwrap(), usize::MAX), [0]);
    }
}

#[test]
fn cursor_skips_purged_entries() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..10);
    let mut cursor = topic.cursor("c").unwrap();
    assert_eq!(indexes(&mut cursor, 250), [0, 1]);
    topic.purge(5).unwrap().wait().unwrap();
    assert_eq!((cursor.acknowledged(), cursor.position(), cursor.lag()), (5, 5, 5));
    assert_eq!(indexes(&mut cursor, 250), [5, 6]);
    assert_eq!(cursor.skipped(), 3);
    topic.purge(100).unwrap().wait().unwrap();
    assert!(indexes(&mut cursor, 250).is_empty());
    topic.append("100").unwrap().wait().unwrap();
    assert_eq!(indexes(&mut cursor, 250), [100]);
    assert_eq!(topic.cursors(), [("c".to_owned(), 100)]);
    drop((cursor, topic));
    log.close().unwrap();
    assert_eq!(open(&disk).topic("t").unwrap().cursors(), [("c".to_owned(), 100)]);
}

#[test]
fn replacements_of_truncated_entries_are_returned() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..10);
    let mut cursor = topic.cursor("c").unwrap();
    assert_eq!(indexes(&mut cursor, usize::MAX).len(), 10);
    cursor.ack(8).unwrap().wait().unwrap();
    topic.truncate(6).unwrap().wait().unwrap();
    for i in 6..20 {
        topic.append(format!("new {i}")).unwrap().wait().unwrap();
    }
    // Of the returned entries, only those before index 6 still exist.
    cursor.ack(10).unwrap().wait().unwrap();
    assert_eq!((cursor.acknowledged(), cursor.position(), cursor.skipped()), (6, 6, 0));
    assert_eq!(cursor.next_batch(0).unwrap(), [(6, "new 6".into())]);
    drop((cursor, topic));
    log.close().unwrap();
    assert_eq!(open(&disk).topic("t").unwrap().cursors(), [("c".to_owned(), 6)]);
}

#[test]
fn purge_acknowledged_waits_for_the_slowest_cursor() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..10);
    topic.purge_acknowledged().unwrap().wait().unwrap();
    assert_eq!(topic.first_index(), 0, "there are no cursors");
    let (mut fast, mut slow) = (topic.cursor("fast").unwrap(), topic.cursor("slow").unwrap());
    let _unused = topic.cursor("unused").unwrap();
    indexes(&mut fast, usize::MAX);
    indexes(&mut slow, 350);
    drop((fast.ack(10).unwrap(), slow.ack(3).unwrap()));
    topic.purge_acknowledged().unwrap().wait().unwrap();
    assert_eq!(topic.first_index(), 0, "a cursor counts from when it was opened first");
    topic.remove_cursor("unused").unwrap().wait().unwrap();
    topic.purge_acknowledged().unwrap().wait().unwrap();
    assert_eq!((topic.first_index(), topic.next_index()), (3, 10));
}

/// A restarted task runs beside its predecessor.
#[test]
fn only_one_cursor_of_a_name_commits_an_entry() {
    let dir = tempfile::tempdir().unwrap();
    let log = WriteAheadLog::open(dir.path(), Options::default()).unwrap();
    let (orders, payments) = (log.topic("orders").unwrap(), log.topic("payments").unwrap());
    let pay = |cursor: &mut Cursor| {
        let (index, order) = cursor.next_batch(0).unwrap().remove(0);
        let mut batch = log.batch();
        batch.append(&payments, order).ack(cursor, index + 1);
        log.commit(batch).map(|_| index)
    };
    let is_overtaken = |error| matches!(error, Error::CursorOvertaken { .. });
    fill(&orders, 0..6);
    log.sync().unwrap().wait().unwrap();
    let [mut old, mut new, mut idle] = ["payer"; 3].map(|name| orders.cursor(name).unwrap());
    assert_eq!(pay(&mut new).unwrap(), 0);
    assert!(is_overtaken(pay(&mut old).unwrap_err()));
    assert!(is_overtaken(pay(&mut old).unwrap_err()), "this would also acknowledge entry 0");
    assert!(is_overtaken(old.ack(u64::MAX).unwrap_err()));
    old.seek(old.acknowledged());
    assert_eq!(pay(&mut old).unwrap(), 1);
    assert!(is_overtaken(pay(&mut new).unwrap_err()));
    assert_eq!(pay(&mut old).unwrap(), 2);
    orders.purge_acknowledged().unwrap().wait().unwrap();
    assert_eq!(pay(&mut idle).unwrap(), 3, "it has never received the entries of the others");

    drop((old, new, idle));
    let mut alone = orders.cursor("payer").unwrap();
    assert_eq!(pay(&mut alone).unwrap(), 4);
    assert_eq!(payments.next_index(), 5);
    alone.seek(3);
    assert_eq!(pay(&mut alone).unwrap(), 3, "a single consumer may repeat entries on purpose");
}

#[test]
fn cursors_can_be_removed_and_are_limited() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..3);
    let mut cursor = topic.cursor("c").unwrap();
    topic.remove_cursor("never was").unwrap().wait().unwrap();
    topic.remove_cursor("c").unwrap().wait().unwrap();
    assert_eq!(indexes(&mut cursor, usize::MAX), [0, 1, 2]);
    let refused = cursor.ack(3).unwrap_err();
    assert!(matches!(&refused, Error::CursorRemoved { cursor, .. } if cursor == "c"), "{refused}");
    // If one acknowledgement of a batch is refused, the whole batch has no effect.
    let mut batch = log.batch();
    batch.append(&topic, "effect").ack(&cursor, 3);
    assert!(matches!(log.commit(batch), Err(Error::CursorRemoved { .. })));
    assert_eq!((topic.next_index(), topic.cursors()), (3, vec![]));

    for i in 0..1024 {
        topic.cursor(&format!("{i:04}")).unwrap();
    }
    let refused = topic.cursor("one more").unwrap_err();
    assert!(matches!(refused, Error::TooManyCursors { limit: 1024, .. }), "{refused}");
    topic.cursor("0007").unwrap();
    topic.remove_cursor("0007").unwrap().wait().unwrap();
    topic.cursor("one more").unwrap();
    assert!(matches!(topic.cursor(""), Err(Error::InvalidLength { .. })));
    assert!(matches!(topic.cursor(&"x".repeat(256)), Err(Error::InvalidLength { .. })));
    let names = topic.cursors();
    drop((cursor, topic));
    log.close().unwrap();
    let log = open(&disk);
    assert_eq!(log.topic("t").unwrap().cursors(), names);
    assert_eq!(names.len(), 1024);
}

#[test]
fn stopped_log_returns_remaining_entries_then_the_error() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..3);
    let mut cursor = topic.cursor("c").unwrap();
    disk.set_fault(disk.calls() + 1, Fault::Fail(io::ErrorKind::Other));
    topic.append("lost").unwrap().wait().unwrap_err();
    assert_eq!(indexes(&mut cursor, usize::MAX), [0, 1, 2]);
    assert!(matches!(cursor.next_batch(usize::MAX), Err(Error::Poisoned { .. })));
    assert!(matches!(cursor.ack(3), Err(Error::Poisoned { .. })));
}

#[test]
fn full_disk_reverts_acknowledgements() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..10);
    let mut cursor = topic.cursor("c").unwrap();
    assert_eq!(indexes(&mut cursor, 550), [0, 1, 2, 3, 4]);
    cursor.ack(2).unwrap().wait().unwrap();
    disk.set_capacity(disk.used());
    // This fails because it needs a new segment. The pending truncation and acknowledgement fail
    // with it.
    let truncated = topic.truncate(3).unwrap();
    assert_eq!((cursor.position(), cursor.acknowledged()), (3, 2));
    let acknowledged = cursor.ack(5).unwrap();
    assert_eq!(cursor.acknowledged(), 3);
    let failed = topic.append(vec![0; 60_000]).unwrap().wait();
    assert!(matches!(failed, Err(Error::StorageFull { .. })), "{failed:?}");
    assert!(truncated.wait().is_err() && acknowledged.wait().is_err());
    assert_eq!((cursor.acknowledged(), cursor.position()), (2, 2));
    assert_eq!(indexes(&mut cursor, 550), [2, 3, 4, 5, 6]);
    cursor.ack(7).unwrap().wait().unwrap();
    assert_eq!(topic.cursors(), [("c".to_owned(), 7)]);
}

#[test]
fn entries_of_a_failed_batch_are_not_skipped() {
    let commit = |log: &WriteAheadLog, cursor: &Cursor, upto| {
        let mut batch = log.batch();
        batch.append(&log.topic("results").unwrap(), vec![0; 60_000]).ack(cursor, upto);
        log.commit(batch)?.wait()
    };
    let read_two_and_fail = |upto| {
        let disk = Disk::with_dir("/wal");
        let log = open(&disk);
        let topic = log.topic("t").unwrap();
        log.topic("results").unwrap();
        fill(&topic, 0..10);
        let mut cursor = topic.cursor("c").unwrap();
        assert_eq!(indexes(&mut cursor, 250), [0, 1]);
        disk.set_capacity(disk.used());
        assert!(matches!(commit(&log, &cursor, upto), Err(Error::StorageFull { .. })));
        disk.set_capacity(u64::MAX);
        (log, cursor)
    };

    // A consumer has read ahead, and then reads on.
    let (log, mut cursor) = read_two_and_fail(1);
    assert!(matches!(cursor.next_batch(250), Err(Error::CursorReset { .. })));
    assert!(matches!(commit(&log, &cursor, 2), Err(Error::CursorReset { .. })));
    assert_eq!(indexes(&mut cursor, 250), [0, 1]);

    // It repeats the batch instead.
    let (log, mut cursor) = read_two_and_fail(2);
    commit(&log, &cursor, 2).unwrap();
    assert_eq!(indexes(&mut cursor, 250), [2, 3]);

    // A batch never reaches the log.
    log.batch().ack(&cursor, 4);
    assert_eq!(indexes(&mut cursor, 250), [2, 3]);
    let mut skipped = log.batch();
    skipped.ack(&cursor, 4);
    cursor.seek(4);
    drop(skipped);
    assert_eq!(indexes(&mut cursor, 250), [4, 5]);
}

#[test]
fn a_late_acknowledgement_covers_no_replayed_entry() {
    let log = open(&Disk::with_dir("/wal"));
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..10);
    let mut cursor = topic.cursor("c").unwrap();
    assert_eq!(indexes(&mut cursor, 550), [0, 1, 2, 3, 4]);
    cursor.ack(2).unwrap().wait().unwrap();
    topic.cursor("c").unwrap().reset(0).unwrap().wait().unwrap();

    for at_a_worker in [3, 5] {
        assert!(matches!(cursor.next_batch(1000), Err(Error::CursorReset { .. })));
        assert!(matches!(cursor.ack(at_a_worker), Err(Error::CursorReset { .. })));
    }
    assert_eq!((cursor.acknowledged(), indexes(&mut cursor, 250)), (0, vec![0, 1]));
}

#[test]
fn failed_purge_lets_no_old_batch_acknowledge_replacements() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..10);
    let mut cursor = topic.cursor("c").unwrap();
    indexes(&mut cursor, usize::MAX);
    let mut batch = log.batch();
    batch.ack(&cursor, 10);
    for end in [5, 7] {
        topic.truncate(end).unwrap().wait().unwrap();
        fill(&topic, end..10);
        indexes(&mut cursor, usize::MAX);
    }

    disk.set_capacity(disk.used());
    let purged = topic.purge(8).unwrap();
    let truncated = topic.truncate(9).unwrap();
    assert!(topic.append(vec![0; 60_000]).unwrap().wait().is_err());
    assert!(purged.wait().is_err() && truncated.wait().is_err());

    log.commit(batch).unwrap().wait().unwrap();
    assert_eq!(cursor.acknowledged(), 5);
}

#[test]
fn entries_truncated_during_a_read_are_not_returned() {
    let disk = Disk::with_dir("/wal");
    let log = open(&disk);
    let topic = log.topic("t").unwrap();
    fill(&topic, 0..6);
    let mut cursor = topic.cursor("c").unwrap();
    let other = topic.clone();
    disk.on_next_read(move || {
        other.truncate(2).unwrap().wait().unwrap();
        other.append("new 2").unwrap().wait().unwrap();
        other.append("new 3").unwrap().wait().unwrap();
    });
    let old = |i: u64| (i, vec![i as u8; 100].into());
    let batch = cursor.next_batch(usize::MAX).unwrap();
    assert_eq!(batch, [old(0), old(1), (2, "new 2".into()), (3, "new 3".into())]);
    assert_eq!((cursor.position(), cursor.skipped()), (4, 0));
}

/// Expected content of a topic with cursors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Model {
    first: u64,
    entries: Vec<u64>,
    cursors: BTreeMap<String, u64>,
}

impl Model {
    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn observe(topic: &Topic) -> Result<Self, Error> {
        let entries = topic.read_range(0..u64::MAX, usize::MAX)?;
        let number = |e: &[u8]| u64::from_le_bytes(e[..8].try_into().unwrap());
        Ok(Self {
            first: topic.first_index(),
            entries: entries.iter().map(|(_, e)| number(e)).collect(),
            cursors: topic.cursors().into_iter().collect(),
        })
    }
}

/// Runs a random sequence of operations that `seed` determines. Records the expected state after
/// each call in `states`, and the index of the last state that must be durable in `durable`.
fn drive(
    log: &WriteAheadLog,
    seed: u64,
    states: &mut Vec<Model>,
    durable: &mut usize,
) -> Result<(), Error> {
    let mut rng = Rng::new(seed);
    let topic = log.topic("t")?;
    let mut cursors: Vec<Cursor> = Vec::new();
    for step in 0..70u64 {
        let mut model = states.last().unwrap().clone();
        let which = rng.below(3) as usize;
        let name = ["x", "y", "z"][which];
        let ticket = match rng.below(12) {
            0..=3 => {
                let mut entry = step.to_le_bytes().to_vec();
                entry.resize([8, 100, 3000, 9000][rng.below(4) as usize], 0);
                model.entries.push(step);
                topic.append(entry)?
            }
            4 | 5 => {
                model.cursors.entry(name.to_owned()).or_insert(model.first);
                cursors.push(topic.cursor(name)?);
                log.sync()?
            }
            6..=8 if !cursors.is_empty() => {
                let at = rng.below(cursors.len() as u64) as usize;
                let cursor = &mut cursors[at];
                log.sync()?.wait()?;
                let read = cursor.next_batch(4000)?;
                let upto =
                    read.last().map_or(0, |(i, _)| i + 1) - rng.below(2).min(read.len() as u64);
                let mut batch = log.batch();
                batch.append(&topic, step.to_le_bytes().to_vec()).ack(cursor, upto);
                let position = cursor.position();
                let name = cursor.name().to_owned();
                if !model.cursors.contains_key(&name) {
                    // The cursor was removed, which invalidates its old handles.
                    assert!(matches!(log.commit(batch), Err(Error::CursorRemoved { .. })));
                    cursors.remove(at);
                    continue;
                }
                let outcome = match log.commit(batch) {
                    // The cursor was removed and created again after this one was opened.
                    Err(Error::CursorRemoved { .. }) => {
                        cursors.remove(at);
                        continue;
                    }
                    Err(Error::CursorOvertaken { .. }) => {
                        assert_eq!(Model::observe(&topic)?, model);
                        cursors.remove(at);
                        continue;
                    }
                    outcome => outcome?,
                };
                model.entries.push(step);
                let stored = model.cursors.get_mut(&name).unwrap();
                *stored = (*stored).max(upto.min(position));
                outcome
            }
            9 => {
                let from = model.first + rng.below(model.entries.len() as u64 + 2);
                model.entries.truncate((from - model.first) as usize);
                let next = model.next();
                model.cursors.values_mut().for_each(|c| *c = (*c).min(next));
                topic.truncate(from)?
            }
            10 => {
                let to = model.cursors.values().min().copied().unwrap_or(0).max(model.first);
                model.entries.drain(..(to - model.first) as usize);
                model.first = to;
                topic.purge_acknowledged()?
            }
            11 if rng.below(3) == 0 => {
                model.cursors.remove(name);
                topic.remove_cursor(name)?
            }
            _ => {
                let to = model.first + rng.below(3);
                model.entries.drain(..((to - model.first) as usize).min(model.entries.len()));
                model.first = to;
                model.cursors.values_mut().for_each(|c| *c = (*c).max(to));
                topic.purge(to)?
            }
        };
        states.push(model);
        let called = states.len() - 1;
        if rng.below(3) == 0 {
            ticket.wait()?;
            *durable = called;
        }
        assert_eq!(Model::observe(&topic)?, states[called]);
    }
    Ok(())
}

#[test]
fn acknowledgements_survive_crashes_with_their_batches() {
    for seed in 1..=4 {
        let total = {
            let disk = Disk::with_dir("/wal");
            drive(&open(&disk), seed, &mut vec![Model::default()], &mut 0).unwrap();
            disk.calls()
        };
        for crash_at in 1..=total {
            let disk = Disk::with_dir("/wal");
            disk.set_fault(crash_at, Fault::Kill);
            let (mut states, mut durable) = (vec![Model::default()], 0);
            if let Ok(log) = WriteAheadLog::open("/wal", options(&disk)) {
                let _ = drive(&log, seed, &mut states, &mut durable);
            }
            for survivors in
                [Survivors::Nothing, Survivors::Everything, Survivors::Random(crash_at)]
            {
                let disk = disk.after_crash(survivors);
                let log = open(&disk);
                let found = Model::observe(&log.topic("t").unwrap()).unwrap();
                assert!(
                    states[durable..].contains(&found),
                    "seed {seed}, crash at {crash_at}, {survivors:?}: {found:?} is not among {:?}",
                    &states[durable..]
                );
                // The state stays the same after the checkpoint of another segment.
                log.topic("u").unwrap().append("x").unwrap().wait().unwrap();
                disk.set_fault(disk.calls() + 1, Fault::Kill);
                drop(log);
                let log = open(&disk.after_crash(Survivors::Nothing));
                assert_eq!(Model::observe(&log.topic("t").unwrap()).unwrap(), found);
            }
        }
    }
}

const INPUTS: u64 = 40;

/// Copies every input to the output and acknowledges it in the same batch. Models a consumer that
/// can crash at any moment.
fn consume(log: &WriteAheadLog, wait: bool) -> Result<(), Error> {
    let (input, output) = (log.topic("input")?, log.topic("output")?);
    let mut cursor = input.cursor("mover")?;
    loop {
        let entries = cursor.next_batch(3000)?;
        let Some((last, _)) = entries.last() else { return Ok(()) };
        let upto = last + 1;
        let mut batch = log.batch();
        for (_, entry) in &entries {
            batch.append(&output, entry.clone());
        }
        batch.ack(&cursor, upto);
        let ticket = log.commit(batch)?;
        if wait {
            ticket.wait()?;
            input.purge_acknowledged()?.wait()?;
        }
    }
}

#[test]
fn processing_is_exactly_once_despite_crashes() {
    for wait in [false, true] {
        for kind in [Fault::Kill, Fault::Fail(io::ErrorKind::StorageFull)] {
            for fault_at in 1.. {
                let disk = Disk::with_dir("/wal");
                let log = open(&disk);
                let input = log.topic("input").unwrap();
                for i in 0..INPUTS {
                    let mut entry = i.to_le_bytes().to_vec();
                    entry.resize(1 + (i as usize * 37) % 1500 + 8, 0);
                    drop(input.append(entry).unwrap());
                }
                log.sync().unwrap().wait().unwrap();
                let before = disk.calls();
                disk.set_fault(before + fault_at, kind);
                let outcome = consume(&log, wait);
                drop((input, log));
                let is_over = disk.calls() < before + fault_at;
                for survivors in
                    [Survivors::Nothing, Survivors::Everything, Survivors::Random(fault_at)]
                {
                    let log = open(&disk.after_crash(survivors));
                    consume(&log, wait).unwrap();
                    let output =
                        log.topic("output").unwrap().read_range(0..u64::MAX, usize::MAX).unwrap();
                    let sum: Vec<_> = output
                        .iter()
                        .map(|(_, e)| u64::from_le_bytes(e[..8].try_into().unwrap()))
                        .collect();
                    assert!(
                        sum.into_iter().eq(0..INPUTS),
                        "{kind:?} at {fault_at}, wait {wait}, {survivors:?}, {outcome:?}"
                    );
                }
                if is_over {
                    assert!(fault_at > 5 && outcome.is_ok());
                    break;
                }
            }
        }
    }
}

#[test]
fn a_seek_does_not_hide_a_refused_batch() {
    let log = open(&Disk::with_dir("/wal"));
    let topic = log.topic("input").unwrap();
    for n in 0..10u8 {
        topic.append(vec![n]).unwrap().wait().unwrap();
    }
    let mut cursor = topic.cursor("c").unwrap();
    assert_eq!(cursor.next_batch(1000).unwrap().len(), 10);

    let mut batch = log.batch();
    batch.append(&topic, vec![0; 65 << 20]).ack(&cursor, 4);
    cursor.seek(4);
    assert!(matches!(log.commit(batch), Err(Error::EntryTooLarge { .. })));
    assert_eq!(cursor.next_batch(1000).unwrap()[0].0, 0);
}
