//! The parts of a disk that a power cut keeps or loses independently.

/// A part of a file or directory. Each of its unsynced changes creates a new version of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CrashUnit {
    /// The sector with this index.
    Sector(u64),
    /// The hole or change of names at this position among the unsynced changes. It has one version.
    Change(usize),
    Length,
    /// The mode and the time. They have one version.
    Attributes,
}
