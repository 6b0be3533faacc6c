//! Workloads for the logs.

use std::time::Duration;

/// Number of entries in the log for the reading benchmark, and their size in bytes.
pub(crate) const ENTRIES: u64 = 1_000_000;
pub(crate) const ENTRY: usize = 100;

/// Parameters of an append benchmark.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    /// Size of an entry in bytes.
    pub(crate) size: usize,
    /// Number of threads. Each has its own topic, or the equivalent of a topic (group, region,
    /// table).
    pub(crate) writers: usize,
    /// Whether an append returns only after the entry is durable.
    pub(crate) durable: bool,
    pub(crate) time: Duration,
}

impl Workload {
    /// Returns the sampling interval: one append in this many is timed.
    pub(crate) fn sampling_interval(&self) -> usize {
        if self.durable { 1 } else { 64 }
    }
}
