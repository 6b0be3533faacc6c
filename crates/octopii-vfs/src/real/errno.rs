//! Error codes that differ between systems.

use rustix::io::Errno;

/// Replaces the codes that only macOS uses with their equivalents on Linux.
pub(super) fn common_code(error: Errno) -> Errno {
    const CODES: &[(Errno, Errno)] = &[
        (Errno::NOTSUP, Errno::OPNOTSUPP),
        #[cfg(target_os = "macos")]
        (Errno::NOATTR, Errno::NODATA),
    ];
    CODES.iter().find(|(own, _)| *own == error).map_or(error, |(_, common)| *common)
}
