//! Kills a writing process repeatedly.

use octopii_vfs::sim::Rng;
use octopii_wal::WriteAheadLog;

use crate::writers::{self, ExpectedEntries, Report, Task};

const WRITERS: usize = 16;
const ROUNDS: u64 = 12;

#[test]
fn acknowledged_entries_survive_sigkill() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut expected = ExpectedEntries::new(WRITERS);
    let mut rng = Rng::new(u64::from(std::process::id()));
    for round in 0..ROUNDS {
        let task = Task { writers: WRITERS, round, steps: None, unsynced: false };
        let mut child = task.command(dir.path(), &[]).spawn().unwrap();
        // Some processes are killed while they create the first segment, others after several
        // segments.
        let enough = if round % 3 == 0 { 1 + rng.below(40) } else { 1 + rng.below(3000) };
        let mut seen = 0;
        for report in writers::reports(child.stdout.take().unwrap()) {
            assert!(
                matches!(report, Report::Acknowledged { .. } | Report::Purged { .. }),
                "{report:?}"
            );
            expected.note(report);
            seen += 1;
            if seen == enough {
                child.kill().unwrap();
            }
        }
        let status = child.wait().unwrap();
        assert_eq!(status.code(), None, "the child ended early, after {seen} reports");

        let log = WriteAheadLog::open(dir.path(), writers::options()).unwrap();
        expected.check_recovered(&log, round);
    }
    assert!(expected.len() > 0);
}
