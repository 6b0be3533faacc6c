//! Power cuts on a real file system: ext4 on a loop device, shut down without flushing its journal.
//!
//! The tests need root, `mkfs.ext4` and a kernel with loop devices. `just power-cuts` runs them in
//! their own mount namespace, so that nothing stays mounted if a test is killed.

use octopii_vfs::sim::Rng;
use octopii_wal::WriteAheadLog;
use octopii_wal::internal::inspect;
use octopii_wal::vfs::RealVfs;

use crate::image::{Image, assert_that_cuts_forget};
use crate::strace::{self, Fault};
use crate::writers::{self, ExpectedEntries, Report, Task};

const WRITERS: usize = 64;

/// Runs writers until they have sent `enough` reports. Then cuts the power, or kills writers that
/// do not sync.
fn work(image: &Image, expected: &mut ExpectedEntries, round: u64, enough: u64, cut: bool) {
    let task = Task { writers: WRITERS, round, steps: None, unsynced: !cut };
    let mut child = task.command(&image.dir(), &[]).spawn().unwrap();
    let mut seen = 0;
    for report in writers::reports(child.stdout.take().unwrap()) {
        let is_expected = match report {
            Report::Acknowledged { .. } | Report::Purged { .. } => true,
            // Operations that were pending when the power failed.
            Report::Failed { .. } | Report::Refused => cut && seen >= enough,
            _ => false,
        };
        assert!(is_expected, "round {round}: {report:?} after {seen} reports");
        if cut {
            expected.note(report);
        } else {
            expected.note_called(report);
        }
        seen += 1;
        if seen == enough {
            if cut {
                image.cut();
            }
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    assert!(seen >= enough, "round {round}: the writers ended early, after {seen} reports");
    println!("round {round}: {} after {seen} reports", if cut { "cut" } else { "killed" });
}

/// Opens the log and compares it with the account.
fn check_recovered(image: &Image, expected: &mut ExpectedEntries, round: u64) {
    let before = inspect(image.dir(), &RealVfs::shared()).unwrap();
    let log = WriteAheadLog::open(image.dir(), writers::options()).unwrap();
    expected.check_recovered(&log, round);
    let bounds: Vec<_> = before.topics.iter().map(|t| (t.first_index, t.next_index)).collect();
    let opened: Vec<_> = before.topics.iter().map(|t| log.topic(&t.name).unwrap()).collect();
    assert_eq!(
        bounds,
        opened.iter().map(|t| (t.first_index(), t.next_index())).collect::<Vec<_>>()
    );
}

/// The failed sync writes nothing, so the power cut removes its data. If an entry was acknowledged
/// by mistake, the test finds it missing.
#[test]
#[ignore = "needs root, mkfs.ext4 and strace: just power-cuts"]
fn entries_are_not_acknowledged_after_a_failed_sync() {
    let mut image = Image::new();
    let mut expected = ExpectedEntries::new(8);
    for round in 0..6 {
        let task = Task { writers: 8, round, steps: Some(60), unsynced: false };
        let fault = Fault { call: "fdatasync", error: "EIO", when: 1 + 5 * round, for_good: false };
        let run = strace::run(&task, &image.dir(), fault);
        assert!(run.injected.is_some(), "round {round}: no sync failed");
        run.reports.iter().for_each(|report| expected.note(*report));
        image.cut();
        image.restart();
        check_recovered(&image, &mut expected, round);
    }
    image.unmount();
}

#[test]
#[ignore = "needs root and mkfs.ext4: just power-cuts"]
fn acknowledged_entries_survive_power_cuts_on_ext4() {
    let cuts: u64 = std::env::var("OCTOPII_CUTS").map_or(15, |n| n.parse().unwrap());
    let mut rng = Rng::new(u64::from(std::process::id()));
    let mut image = Image::new();
    assert_that_cuts_forget(&mut image);
    let mut expected = ExpectedEntries::new(WRITERS);
    let mut acknowledged = 0;
    for round in 0..cuts {
        // Some cuts happen while the first segment is created, others after many segments.
        let killed = round % 4 == 3;
        let enough = match round % 3 {
            _ if killed => 10_000 + rng.below(20_000),
            0 => 1 + rng.below(200),
            1 => 1 + rng.below(20_000),
            _ => 1 + rng.below(60_000),
        };
        work(&image, &mut expected, round, enough, !killed);
        if killed {
            // Much of the log exists only in the page cache. After recovery has returned it, it
            // must survive a power cut.
            check_recovered(&image, &mut expected, round);
            image.cut();
        }
        image.restart();
        acknowledged = acknowledged.max(expected.len());
        check_recovered(&image, &mut expected, round);
        image.check();
    }
    println!("{cuts} cuts, up to {acknowledged} acknowledged entries compared at once");
    image.unmount();
}
