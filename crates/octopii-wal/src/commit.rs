//! Commits of the log: waiting writers, the writer of frames, footers, and the reuse of segments.

pub(crate) mod admission;
pub(crate) mod committer;
pub(crate) mod footers;
pub(crate) mod read;
pub(crate) mod reclaim;
pub(crate) mod shared;
pub(crate) mod writer;
