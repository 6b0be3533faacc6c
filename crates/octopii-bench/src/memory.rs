//! Resident memory of processes, read from `/proc`.

use octopii_bench::Outcome;

/// Returns the resident memory of a process in KiB. `"self"` is this process.
pub(crate) fn kib(process: &str) -> Outcome<u64> {
    field(process, "status", "VmRSS:")
}

/// Returns the peak resident memory of a process in KiB.
pub(crate) fn peak_kib(process: &str) -> Outcome<u64> {
    field(process, "status", "VmHWM:")
}

/// Returns the number behind `field` in a file of a process.
pub(crate) fn field(process: &str, file: &str, field: &str) -> Outcome<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/{file}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)).ok_or("no such field")?;
    Ok(line.trim().trim_end_matches(" kB").parse()?)
}
