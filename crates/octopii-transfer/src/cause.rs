//! The causes that the code of a refusal, or the reason of a failed entry, does not tell apart.

use std::io;

/// The details of a failure by which other code decides. The default has none, which always leads
/// to the cautious decision: no wait, and no removal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cause {
    /// All slots of a busy receiver are taken. A directory that another transfer has locked has the
    /// same code.
    pub(crate) is_at_limit: bool,
    /// The memory of a busy receiver is in use. The sender does not learn this from a refusal.
    pub(crate) lacks_memory: bool,
    /// A busy receiver is still storing a chunk of the same sender, which it has acknowledged
    /// early.
    pub(crate) is_still_storing: bool,
    /// A healthy disk refuses the entry: by its permissions, or for its name or type. The code is
    /// that of an I/O error, like that of a broken disk.
    pub(crate) is_refused_by_disk: bool,
    /// The number of the error of the operating system.
    pub(crate) os_error: Option<i32>,
}

impl Cause {
    /// Returns the cause of an error of the receiver's disk.
    pub(crate) fn of_disk(error: &io::Error) -> Self {
        use io::ErrorKind::{InvalidFilename, InvalidInput, PermissionDenied, Unsupported};
        let is_refused_by_disk =
            matches!(error.kind(), PermissionDenied | InvalidFilename | InvalidInput | Unsupported);
        Self { is_refused_by_disk, os_error: error.raw_os_error(), ..Self::default() }
    }
}
