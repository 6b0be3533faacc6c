//! Shared parts of all log benchmarks: concurrent writers, a raw file as the reference, an Octopii
//! log, and result tables.
#![expect(clippy::disallowed_methods, reason = "measures real time on real files")]

pub mod load;
pub mod logs;
pub mod raw_file;
pub mod report;

/// Result of a benchmark step. Errors are only printed.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
