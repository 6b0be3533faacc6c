//! Flips every bit of a small log, and truncates, removes, swaps and duplicates its files. The log
//! must return an error or the correct data.

use std::path::PathBuf;

use octopii_vfs::sim::SimDisk as Disk;
use octopii_wal::{Error, OpenError, Options, WriteAheadLog};

use crate::crash::options;
use crate::model::{self, Model, TopicModel, content};
use crate::seeds::{for_each_seed, is_soak};
use crate::session::DIR;

/// Result of opening a damaged log.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The log opened, and its content equals the allowed state with this index.
    Right(usize),
    /// The log did not open.
    Refused,
    /// The log opened with the bounds of this allowed state. Some entries cannot be read; all
    /// others are correct.
    Unreadable(usize),
}

fn small(disk: &Disk) -> Options {
    Options { segment_size: 32 << 10, ..options(disk) }
}

/// Opens a damaged log and compares it with the `allowed` states.
fn judge(disk: &Disk, allowed: &[Model], what: &str) -> Verdict {
    let log = match WriteAheadLog::open(DIR, small(disk)) {
        Ok(log) => log,
        Err(OpenError::Damaged(_) | OpenError::UnsupportedVersion { .. }) => {
            return Verdict::Refused;
        }
        Err(other) => panic!("{what}: {other}"),
    };
    let shown = |name: &String| {
        let topic = log.topic(name).unwrap();
        (topic.first_index(), topic.next_index(), model::metadata(&topic), model::cursors(&topic))
    };
    let expected = |t: &TopicModel| (t.first, t.next(), t.metadata.clone(), t.cursors.clone());
    let fits = |model: &Model| {
        log.topics()
            .iter()
            .all(|name| shown(name) == expected(&model.get(name).cloned().unwrap_or_default()))
            && model.keys().all(|name| log.topics().contains(name))
    };
    let at = allowed.iter().position(fits);
    let at = at.unwrap_or_else(|| {
        panic!("{what}: shows {:?}", log.topics().iter().map(shown).collect::<Vec<_>>())
    });
    let mut unreadable = false;
    for (name, model) in &allowed[at] {
        let topic = log.topic(name).unwrap();
        for (index, entry) in (model.first..).zip(&model.entries) {
            match topic.read(index) {
                Ok(found) => {
                    assert_eq!(found.as_ref(), Some(entry), "{what}: entry {index} of {name}");
                }
                Err(Error::Damaged(damage)) => {
                    let named =
                        damage.topics.iter().any(|(t, range)| t == name && range.contains(&index));
                    assert!(
                        named,
                        "{what}: entry {index} of {name} is lost, but the error names {damage}"
                    );
                    unreadable = true;
                }
                Err(other) => panic!("{what}: {other}"),
            }
        }
    }
    if unreadable { Verdict::Unreadable(at) } else { Verdict::Right(at) }
}

/// Creates a log with one segment. Returns the states in which it may be found: the last one, and
/// after a crash also the previous one.
fn image(close: bool) -> (Disk, Vec<Model>) {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open(DIR, small(&disk)).unwrap();
    let (a, b) = (log.topic("a").unwrap(), log.topic("b").unwrap());
    let mut batch = log.batch();
    for i in 0..4 {
        batch.append(&a, content(i << 32, 40));
    }
    log.commit(batch).unwrap().wait().unwrap();
    let mut models = vec![model::observe(&log).unwrap()];
    let mut batch = log.batch();
    batch
        .append(&b, content(9 << 32, 20))
        .purge(&a, 1)
        .truncate(&a, 3)
        .set_metadata(&b, "key", "value");
    log.commit(batch).unwrap().wait().unwrap();
    models.insert(0, model::observe(&log).unwrap());
    let crashed = disk.image();
    if close {
        log.close().unwrap();
        models.truncate(1);
        return (disk.image(), models);
    }
    (crashed, models)
}

/// Creates a closed log with several segments and topics, including purged and truncated entries.
fn long_image() -> (Disk, Model) {
    let disk = Disk::with_dir("/wal");
    let log = WriteAheadLog::open(DIR, small(&disk)).unwrap();
    let topics = ["a", "b"].map(|name| log.topic(name).unwrap());
    for i in 0..14u64 {
        let topic = &topics[i as usize % 2];
        topic.append(content(i << 32, 10 + i as usize * 30)).unwrap().wait().unwrap();
    }
    topics[0].set_metadata("key", "value").unwrap().wait().unwrap();
    let mut cursor = topics[1].cursor("cursor").unwrap();
    assert_eq!(cursor.next_batch(200).unwrap().len(), 2);
    cursor.ack(2).unwrap().wait().unwrap();
    topics[0].purge(1).unwrap().wait().unwrap();
    topics[1].truncate(5).unwrap().wait().unwrap();
    let model = model::observe(&log).unwrap();
    log.close().unwrap();
    (disk.image(), model)
}

fn segments(disk: &Disk) -> Vec<(PathBuf, Vec<u8>)> {
    disk.contents().into_iter().filter(|(path, _)| path.extension().is_some()).collect()
}

/// Flips every bit and inverts every byte of every segment. In long ranges of zeroes it tests one
/// byte in 61, unless `everywhere` is set. Without `just soak`, each byte gets one of its nine
/// changes.
fn flip(disk: &Disk, allowed: &[Model], everywhere: bool, test: &str) {
    let segments = segments(disk);
    let chunks: Vec<_> = segments
        .iter()
        .flat_map(|(path, data)| (0..data.len() / 512).map(move |n| (path, data, n * 512)))
        .collect();
    let step = if is_soak() { 1 } else { 9 };
    for_each_seed(test, 0..chunks.len() as u64, |seed, place| {
        let Some((path, data, from)) = chunks.get(seed as usize) else { return };
        for at in *from..from + 512 {
            let around = &data[at.saturating_sub(40)..(at + 40).min(data.len())];
            if !everywhere && at % 61 > 0 && around.iter().all(|b| *b == 0) {
                continue;
            }
            let changes = (0..8).map(|bit| 1 << bit).chain([0xff]);
            for bit in changes.skip(at % step).step_by(step) {
                if place.enter(at, bit as usize) {
                    let copy = disk.image();
                    copy.flip(path, at, bit);
                    judge(
                        &copy,
                        allowed,
                        &format!("{} byte {at} flipped by {bit:#x}", path.display()),
                    );
                }
            }
        }
    });
}

#[test]
fn every_bit_of_a_closed_log() {
    let (disk, allowed) = image(true);
    flip(&disk, &allowed, is_soak(), "every_bit_of_a_closed_log");
}

#[test]
fn every_bit_of_a_log_that_crashed() {
    let (disk, allowed) = image(false);
    flip(&disk, &allowed, is_soak(), "every_bit_of_a_log_that_crashed");
}

#[test]
fn every_bit_of_a_log_of_several_segments() {
    let (disk, model) = long_image();
    assert!(segments(&disk).len() >= 3);
    flip(&disk, &[model], false, "every_bit_of_a_log_of_several_segments");
}

#[test]
fn most_flipped_bytes_are_detected() {
    let (disk, allowed) = image(true);
    let (path, data) = segments(&disk).remove(0);
    let mut silent = 0;
    let mut noticed = 0;
    // The first page contains the header twice, so a change to one copy has no effect.
    for at in (4096..data.len()).filter(|at| data[*at] != 0) {
        let copy = disk.image();
        copy.flip(&path, at, 0x10);
        match judge(&copy, &allowed, &format!("byte {at}")) {
            Verdict::Right(_) => silent += 1,
            _ => noticed += 1,
        }
    }
    // Checksums cover nearly all written bytes.
    assert!(noticed > 20 * silent, "{noticed} noticed, {silent} not");
}

#[test]
fn truncated_zeroed_missing_swapped_and_copied_files() {
    let (disk, model) = long_image();
    let segments = segments(&disk);
    let allowed = [model];
    let last = segments.len() - 1;
    let (mut used, mut noticed) = (0, 0);
    for (i, (path, data)) in segments.iter().enumerate() {
        let name = path.display();
        for page in 0..data.len() / 4096 {
            let zeroed = disk.image();
            zeroed.edit(path, |data| data[page * 4096..(page + 1) * 4096].fill(0));
            let verdict = judge(&zeroed, &allowed, &format!("{name} page {page} zeroed"));
            used += u64::from(data[page * 4096..(page + 1) * 4096].iter().any(|b| *b != 0));
            noticed += u64::from(verdict != Verdict::Right(0));
            for within in [0, 1, 511, 2048] {
                let cut = disk.image();
                cut.edit(path, |data| data.truncate(page * 4096 + within));
                // The last frame proves that all earlier ones were synced. Nothing proves that the
                // last frame itself was complete.
                if i < last || data[page * 4096 + within..].iter().all(|b| *b == 0) {
                    judge(&cut, &allowed, &format!("{name} cut to page {page} and {within}"));
                } else {
                    judge_cut_tail(
                        &cut,
                        &allowed[0],
                        &format!("{name} cut to page {page} and {within}"),
                    );
                }
            }
        }
        let lost = disk.image();
        lost.vfs().remove_file(path).unwrap();
        if i < last {
            assert_ne!(judge(&lost, &allowed, &format!("{name} lost")), Verdict::Right(0));
        }
        for (other, bytes) in segments.iter().filter(|(other, _)| other != path) {
            let swapped = disk.image();
            swapped.edit(path, |now| *now = bytes.clone());
            swapped.edit(other, |now| *now = data.clone());
            let what = format!("{name} and {} swapped", other.display());
            assert_eq!(judge(&swapped, &allowed, &what), Verdict::Refused, "{what}");
            let replaced = disk.image();
            replaced.edit(path, |now| *now = bytes.clone());
            let what = format!("{name} replaced by {}", other.display());
            assert_eq!(judge(&replaced, &allowed, &what), Verdict::Refused, "{what}");
        }
        // A copy with the next free name is not a valid successor.
        let next = PathBuf::from(DIR).join(format!("{:016x}.wal", segments.len() + 1));
        let doubled = disk.image();
        doubled.add(&next, data);
        judge(&doubled, &allowed, &format!("{name} doubled"));
    }
    // Some pages contain only redundant data.
    assert!(noticed * 3 > used, "{noticed} of {used} pages zeroed were noticed");
}

/// Checks that a log with a truncated end contains one of its earlier states.
fn judge_cut_tail(disk: &Disk, last: &Model, what: &str) {
    let log = match WriteAheadLog::open(DIR, small(disk)) {
        Ok(log) => log,
        Err(OpenError::Damaged(_)) => return,
        Err(other) => panic!("{what}: {other}"),
    };
    for name in log.topics() {
        let topic = log.topic(&name).unwrap();
        let of =
            |index: u64| last[&name].entries.get((index - last[&name].first) as usize).cloned();
        for index in topic.first_index().max(last[&name].first)..topic.next_index() {
            match topic.read(index) {
                // Entries that were truncated later may exist again.
                Ok(found) => assert!(found == of(index) || of(index).is_none(), "{what}"),
                Err(Error::Damaged(_)) => {}
                Err(other) => panic!("{what}: {other}"),
            }
        }
    }
}

/// Runs the same script in two logs with different entries. A frame of one log must never be valid
/// in the other.
#[test]
fn frames_of_other_logs_are_invalid() {
    let log = |seed: u64| {
        let disk = Disk::with_dir("/wal");
        let log = WriteAheadLog::open(DIR, Options { seed: Some(seed), ..small(&disk) }).unwrap();
        let topic = log.topic("a").unwrap();
        for i in 0..4 {
            topic.append(content(seed << 48 | i << 32, 100)).unwrap().wait().unwrap();
        }
        let model = model::observe(&log).unwrap();
        (disk.image(), model)
    };
    let ((mine, model), (other, _)) = (log(1), log(2));
    let (path, foreign) = segments(&other).remove(0);
    for page in 1..foreign.len() / 4096 {
        let mixed = mine.image();
        let range = page * 4096..(page + 1) * 4096;
        mixed.edit(&path, |data| data[range.clone()].copy_from_slice(&foreign[range.clone()]));
        judge_cut_tail(&mixed, &model, &format!("page {page} of another log"));
    }
}
