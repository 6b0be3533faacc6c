//! Settings and signals of this process, and the commands of releases.

pub(crate) mod hook;
pub(crate) mod huge_pages;
pub(crate) mod signals;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit of open files on macOS. Its default of 256 is too low for a store or for many connections.
pub(crate) fn raise_open_file_limit() {
    /// The highest limit that every version accepts.
    const OPEN_MAX: u64 = 10_240;
    if cfg!(target_os = "macos") {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let raised = current.map(|current| current.max(maximum.unwrap_or(u64::MAX).min(OPEN_MAX)));
        // After an error, the call that exceeds the old limit reports it.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: raised, maximum });
    }
}
