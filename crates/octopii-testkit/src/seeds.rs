//! Chooses the seeds that a test runs.

use std::ops::Range;

/// Environment variable with the seeds to run instead of the default ones: `5`, `1,2,3` or
/// `0..100`.
pub const VARIABLE: &str = "OCTOPII_SEEDS";

/// Returns whether this is a run of `just soak`, which has time for long sweeps and large inputs.
pub fn is_soak() -> bool {
    std::env::var_os("OCTOPII_SOAK").is_some()
}

/// Returns the first `quick` seeds, or in `just soak` the first `soak` seeds.
pub fn sweep(quick: u64, soak: u64) -> Range<u64> {
    if is_soak() { 0..soak } else { 0..quick }
}

/// Returns the seeds in [`VARIABLE`], or `default` if it is not set.
pub fn requested_or(default: impl IntoIterator<Item = u64>) -> Vec<u64> {
    const USAGE: &str = "OCTOPII_SEEDS is `5`, `1,2,3` or `0..100`";
    let Ok(text) = std::env::var(VARIABLE) else {
        return default.into_iter().collect();
    };
    let number = |text: &str| text.trim().parse::<u64>().expect(USAGE);
    let seeds: Vec<u64> = match text.split_once("..") {
        Some((first, end)) => (number(first)..number(end)).collect(),
        None => text.split(',').map(number).collect(),
    };
    assert!(!seeds.is_empty(), "{USAGE}");
    seeds
}
