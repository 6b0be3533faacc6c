//! Checks that a seed gives the same run in another process.
//!
//! Each run needs its own process. The test starts its own binary again, with one scenario and one
//! seed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::thread;

use octopii_testkit::seeds::{self, VARIABLE as SEEDS};

use crate::scenarios;

/// Environment variable with the run for this process: `scenario seed`.
const RUN: &str = "OCTOPII_SIM_RUN";

/// Environment variable with a file path. Each run writes its last events there, with the process
/// id appended.
const TRACE: &str = "OCTOPII_SIM_TRACE";

/// Result of a run in another process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    /// Digest and number of the events.
    pub(crate) trace: String,
}

/// Runs a scenario in a new process.
///
/// # Panics
///
/// Panics if the scenario fails.
pub(crate) fn run(scenario: &str, seed: u64) -> Run {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "replay::one_run", "--ignored", "--nocapture", "--test-threads=1"])
        .env(RUN, format!("{scenario} {seed}"))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let (stdout, stderr) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let trace = stdout.lines().find_map(|line| line.strip_prefix("trace ")).map(str::to_owned);
    match trace {
        Some(trace) if output.status.success() => Run { trace },
        _ => panic!(
            "{scenario} fails with seed {seed}; to see it again:\n  {SEEDS}={seed} cargo test -p octopii-sim --test it \
             {scenario}\n{stdout}\n{stderr}"
        ),
    }
}

/// Runs a scenario with the seeds of a [sweep](seeds::sweep), and with those in `kept`, which have
/// found a fault or catch a mutant.
pub(crate) fn soak(scenario: &str, sweep: Range<u64>, kept: &[u64]) {
    let mut chosen: BTreeSet<u64> = sweep.collect();
    chosen.extend(kept);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    for together in seeds::requested_or(chosen).chunks(cores) {
        thread::scope(|scope| {
            for &seed in together {
                scope.spawn(move || run(scenario, seed));
            }
        });
    }
}

/// Runs each seed in two processes and checks that the traces are equal. Different seeds must give
/// different traces.
pub(crate) fn check_deterministic(scenario: &str, default_seeds: Range<u64>) {
    let mut seen = BTreeMap::new();
    for seed in seeds::requested_or(default_seeds) {
        let (first, second) = (run(scenario, seed), run(scenario, seed));
        assert_eq!(first, second, "{scenario} with seed {seed} has two different traces");
        if let Some(other) = seen.insert(first.trace, seed) {
            panic!("{scenario} has the same trace with seeds {other} and {seed}");
        }
    }
}

#[test]
#[ignore = "other tests run it in a separate process"]
fn one_run() {
    let run = std::env::var(RUN).unwrap();
    let (scenario, seed) = run.split_once(' ').unwrap();
    let trace = scenarios::run(scenario, seed.parse().unwrap());
    if let Ok(path) = std::env::var(TRACE) {
        let path = format!("{path}.{}", std::process::id());
        #[expect(clippy::disallowed_methods, reason = "prints the traces for comparison")]
        std::fs::write(path, trace.lines().join("\n")).unwrap();
    }
    // Start a new line: libtest has already written the name of this test.
    println!("\ntrace {} of {} events", trace.digest(), trace.count());
}
