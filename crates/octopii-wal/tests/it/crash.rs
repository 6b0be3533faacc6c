//! Simulates a power cut at every file system call, with all kinds of unsynced data. Recovery must
//! always find everything that was acknowledged.

use std::time::Duration;

use octopii_vfs::sim::{Moment, Operation, Rng, SimDisk as Disk, Survivors};
use octopii_wal::internal::inspect;
use octopii_wal::{Committer, Durability, OpenError, Options, Topic, WriteAheadLog};

use crate::model::{self, Script};
use crate::salvage;
use crate::seeds::{RunPosition, for_each_seed, mix, sweep};
use crate::session::{DIR, History, Session, check_inspection};

pub(crate) fn options(disk: &Disk) -> Options {
    Options {
        vfs: disk.vfs(),
        segment_size: 64 << 10,
        committer: Committer::Caller,
        seed: Some(7),
        ..Options::default()
    }
}

/// Random options for a session.
pub(crate) fn any_options(rng: &mut Rng) -> Options {
    let durability = match rng.below(8) {
        0 => Durability::None,
        1 => Durability::Interval(Duration::from_millis(5)),
        _ => Durability::Synced,
    };
    // The low limit makes a log without syncs write many unsynced frames.
    let max_pending_bytes = rng.pick(&[8 << 10, 8 << 10, 64 << 20]);
    let segment_size = rng.pick(&[32 << 10, 32 << 10, 32 << 10, 64 << 10]);
    let seed = Some(rng.next());
    Options {
        durability,
        max_pending_bytes,
        segment_size,
        seed,
        committer: Committer::Caller,
        ..Options::default()
    }
}

/// Options of a log that writes each entry of 3,000 bytes with the next append, and syncs only on
/// request.
fn without_syncs(disk: &Disk) -> Options {
    Options { durability: Durability::None, max_pending_bytes: 8 << 10, ..options(disk) }
}

fn append(topic: &Topic, entries: std::ops::Range<u8>) {
    entries.for_each(|i| drop(topic.append(vec![i; 3000]).unwrap()));
}

/// Returns a disk on which a power cut has kept the entries 0 to 4, except entry 2. Without syncs,
/// a crash can keep a later write and lose an earlier one.
fn with_a_lost_write() -> Disk {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open(DIR, without_syncs(&disk)).unwrap();
    append(&log.topic("t").unwrap(), 0..6);
    let disk = disk.image();
    let (path, data) =
        disk.contents().into_iter().find(|(path, _)| path.extension().is_some()).unwrap();
    let lost = data.windows(3000).position(|window| window == vec![2; 3000]).unwrap() / 4096 * 4096;
    disk.edit(&path, |data| data[lost..lost + 4096].fill(0));
    disk
}

/// Appends an entry in the place of the lost one. Returns the entries after another power cut.
fn after_another_entry(disk: &Disk) -> Vec<u8> {
    let log = WriteAheadLog::open(DIR, without_syncs(disk)).unwrap();
    let topic = log.topic("t").unwrap();
    assert_eq!(topic.next_index(), 2);
    append(&topic, 10..11);
    log.sync().unwrap().wait().unwrap();
    let disk = disk.after_crash(Survivors::Nothing);
    let log = WriteAheadLog::open(DIR, without_syncs(&disk)).unwrap();
    let found = log.topic("t").unwrap().read_range(0..9, usize::MAX).unwrap();
    found.into_iter().map(|(_, entry)| entry[0]).collect()
}

/// Entries 3 and 4 are in the place of the successors of a new entry 2.
#[test]
fn later_writes_do_not_return_after_a_lost_one() {
    assert_eq!(after_another_entry(&with_a_lost_write()), [0, 1, 10]);
}

/// After a failed sync, the system reads bytes that are not on disk. The second opening must not
/// rely on the changes of the first.
/// Recovery must not continue a segment that has frames behind a lost one.
#[test]
fn later_writes_do_not_return_after_a_failed_open() {
    let disk = with_a_lost_write();
    disk.fail_nth(Operation::SyncData, 1);
    let failed = WriteAheadLog::open(DIR, without_syncs(&disk));
    assert!(matches!(failed, Err(OpenError::Io { operation: "sync", .. })), "{failed:?}");
    assert_eq!(after_another_entry(&disk), [0, 1, 10]);
}

/// Runs a session of `n` actions and returns all moments at which the power could fail.
fn session(
    disk: &Disk,
    history: &mut History,
    rng: &mut Rng,
    script: Script,
    n: usize,
) -> Vec<Moment> {
    disk.record();
    let options = any_options(rng);
    let mut session = Session::open(disk, options, history).unwrap_or_else(|e| panic!("{e}"));
    session.run(&script(rng, n)).unwrap_or_else(|e| panic!("{e}"));
    if rng.one_in(4) {
        session.sync().unwrap_or_else(|e| panic!("{e}"));
    }
    let mut moments = disk.take_moments();
    moments.push(disk.moment());
    moments
}

/// Returns the disk after a random kind of crash at `moment`.
fn any_crash(moment: &Moment, rng: &mut Rng) -> Disk {
    if rng.one_in(6) {
        return moment.after_kill();
    }
    let units = moment.units();
    let picks = units.random(rng);
    moment.after_crash(&units, &picks)
}

/// Recovers the log on `disk`, uses it, crashes again, possibly during recovery, and recovers
/// again.
fn aftermath(disk: &Disk, mut history: History, rng: &mut Rng) {
    let before = history.note();
    let actions = rng.below(5) as usize;
    let moments = session(disk, &mut history, rng, model::script, actions);
    let mut chosen = vec![rng.below(moments.len() as u64) as usize];
    if rng.one_in(4) {
        chosen.extend((0..moments.len()).take_while(|i| moments[*i].note == before));
    }
    for i in chosen {
        let disk = any_crash(&moments[i], rng);
        let mut history = history.at(moments[i].note);
        let salvaged = rng.one_in(128).then(|| salvage::salvage_sound(&disk.after_kill()));
        let inspected =
            rng.one_in(16).then(|| inspect(DIR, &disk.vfs()).unwrap_or_else(|e| panic!("{e}")));
        Session::open(&disk, any_options(rng), &mut history).unwrap_or_else(|e| panic!("{e}"));
        if let Some(inspected) = inspected {
            check_inspection(&inspected, history.last()).unwrap_or_else(|e| panic!("{e}"));
        }
        if let Some(salvaged) = salvaged {
            assert!(salvaged == *history.last(), "the salvaged content differs from the open log");
        }
    }
}

fn crash_at_every_call(script: Script, n: usize, seed: u64, place: &RunPosition) {
    let mut rng = Rng::new(mix(seed, 0));
    let (mut disk, mut history) = (Disk::with_dir("/wal"), History::new());
    // Half of the logs start with a history of crashes.
    for _ in 0..(seed % 2) * 2 {
        let moments = session(&disk, &mut history, &mut rng, script, 40);
        let at = &moments[rng.below(moments.len() as u64) as usize];
        disk = any_crash(at, &mut rng);
        history = history.at(at.note);
    }
    let moments = session(&disk, &mut history, &mut rng, script, n);
    for (i, moment) in moments.iter().enumerate() {
        let mut rng = Rng::new(mix(seed, 1 + i as u64));
        let units = moment.units();
        place.during(moment.call);
        let kill = std::iter::once(None);
        for (j, picks) in kill.chain(units.states(2, &mut rng).into_iter().map(Some)).enumerate() {
            if !place.enter(i, j) {
                continue;
            }
            let disk = match picks {
                Some(picks) => moment.after_crash(&units, &picks),
                None => moment.after_kill(),
            };
            aftermath(
                &disk,
                history.at(moment.note),
                &mut Rng::new(mix(seed, (1 + i as u64) << 20 | j as u64)),
            );
        }
    }
}

#[test]
fn power_cut_at_every_call() {
    for_each_seed("power_cut_at_every_call", sweep(1, 60), |seed, place| {
        if seed.is_multiple_of(3) {
            crash_at_every_call(model::slow_script, 75, seed, place);
        } else {
            crash_at_every_call(model::script, 50, seed, place);
        }
    });
}

#[test]
fn power_cut_around_removals() {
    for_each_seed("power_cut_around_removals", sweep(1, 40), |seed, place| {
        crash_at_every_call(model::removing_script, 40, seed, place);
    });
}

/// Crashes one log ten times in a row.
fn cycles(script: Script, seed: u64, place: &RunPosition) {
    let mut rng = Rng::new(mix(!seed, 0));
    let (mut disk, mut history) = (Disk::with_dir("/wal"), History::new());
    for cycle in 0..10 {
        place.enter(cycle, 0);
        let before = history.note();
        let actions = 3 + rng.below(20) as usize;
        let moments = session(&disk, &mut history, &mut rng, script, actions);
        let opening = moments.iter().filter(|m| m.note == before).count() as u64;
        let at = match rng.below(4) {
            0 if opening > 0 => rng.below(opening),
            1 => moments.len() as u64 - 1,
            _ => rng.below(moments.len() as u64),
        };
        let at = &moments[at as usize];
        place.during(at.call);
        disk = any_crash(at, &mut rng);
        history = history.at(at.note);
    }
}

#[test]
fn random_crash_cycles() {
    // Seed 6 catches the mutant `sync-predecessor`, and seed 45 `spare-renamed`.
    for_each_seed("random_crash_cycles", sweep(100, 5000), |seed, place| {
        let script = if seed.is_multiple_of(3) { model::slow_script } else { model::script };
        cycles(script, seed, place);
    });
}

#[test]
fn crash_cycles_with_removals() {
    for_each_seed("crash_cycles_with_removals", sweep(60, 5000), |seed, place| {
        cycles(model::removing_script, seed, place);
    });
}
