//! Runs a test for many seeds on all cores, and reports how to repeat a failure.
//!
//! - `OCTOPII_SOAK=1` runs all cases of the long tests, instead of a sample.
//! - `OCTOPII_SEEDS=0..1000` selects the seeds.
//! - `OCTOPII_WAL_SEED=17` runs one seed.
//! - `OCTOPII_WAL_SEED=17:143:5` runs only call 143 and state 5 of that seed. With `-- --nocapture`
//!   it prints the steps.

use std::cell::Cell;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::thread;

use octopii_vfs::sim::{Operation, Rng};

const SEED: &str = "OCTOPII_WAL_SEED";

/// Current position of a test in the run of a seed.
#[derive(Debug, Default)]
pub(crate) struct RunPosition {
    call: Cell<usize>,
    state: Cell<usize>,
    during: Cell<Option<Operation>>,
    only: [Option<usize>; 2],
}

impl RunPosition {
    /// Sets the current call for messages.
    pub(crate) fn during(&self, call: Option<Operation>) {
        self.during.set(call);
    }

    /// Enters a position and returns whether to run it. A failure reports this position.
    pub(crate) fn enter(&self, call: usize, state: usize) -> bool {
        self.call.set(call);
        self.state.set(state);
        self.only[0].is_none_or(|only| only == call)
            && self.only[1].is_none_or(|only| only == state)
    }
}

/// Returns whether a single seed is repeated, so that the steps should be printed.
pub(crate) fn is_repeating() -> bool {
    static IS: OnceLock<bool> = OnceLock::new();
    *IS.get_or_init(|| std::env::var_os(SEED).is_some())
}

/// Returns whether the long tests run all their cases.
pub(crate) fn is_soak() -> bool {
    std::env::var_os("OCTOPII_SOAK").is_some() || is_repeating()
}

/// Returns the first `quick` seeds, or in `just soak` the first `soak` seeds.
pub(crate) fn sweep(quick: u64, soak: u64) -> Range<u64> {
    if is_soak() { 0..soak } else { 0..quick }
}

/// Derives an independent number from a seed for each purpose.
pub(crate) fn mix(seed: u64, purpose: u64) -> u64 {
    Rng::new(seed ^ purpose.wrapping_mul(0xd6e8_feb8_6659_fd93)).next()
}

/// Calls `run` for each seed. Fails if it panics for one.
pub(crate) fn for_each_seed(test: &str, seeds: Range<u64>, run: impl Fn(u64, &RunPosition) + Sync) {
    if let Ok(wanted) = std::env::var(SEED) {
        let mut parts = wanted
            .split(':')
            .map(|n| n.parse::<u64>().expect("OCTOPII_WAL_SEED: seed[:call[:state]]"));
        let seed = parts.next().unwrap();
        let only = [parts.next().map(|n| n as usize), parts.next().map(|n| n as usize)];
        return run(seed, &RunPosition { only, ..RunPosition::default() });
    }
    let seeds = match std::env::var("OCTOPII_SEEDS") {
        Ok(range) => {
            let (from, to) = range.split_once("..").expect("OCTOPII_SEEDS: from..to");
            from.parse().unwrap()..to.parse().unwrap()
        }
        Err(_) => seeds,
    };
    let next = AtomicU64::new(seeds.start);
    let failed = AtomicBool::new(false);
    let failures = Mutex::new(Vec::new());
    let worker = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= seeds.end || failed.load(Ordering::Relaxed) {
            return;
        }
        let place = RunPosition::default();
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(seed, &place))) {
            failed.store(true, Ordering::Relaxed);
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            let place = (place.call.get(), place.state.get(), place.during.get());
            failures.lock().unwrap().push((seed, place, text.unwrap_or_default()));
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(2, usize::from) {
            scope.spawn(worker);
        }
    });
    if let Some((seed, (call, state, during), text)) =
        failures.into_inner().unwrap().into_iter().min()
    {
        panic!(
            "seed {seed}, call {call} {during:?}, state {state}: {text}\n\
             to repeat: OCTOPII_WAL_SEED={seed}:{call}:{state} cargo test -p octopii-wal --test it {test}"
        );
    }
}
