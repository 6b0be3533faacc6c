//! The limit of open files.

use std::io;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

/// Returns the number of files that this process can have open.
pub fn open_file_limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|it| it.try_into().ok()).unwrap_or(usize::MAX)
}

/// Returns whether a call has failed because the process or the system has too many open files.
/// Such a call has opened nothing, so it has neither written nor synced, and may be repeated.
pub fn lacks_descriptors(error: &io::Error) -> bool {
    // The kind has no stable name. Unlike the number, it survives in an error with added context.
    error.kind() == io::Error::from(Errno::MFILE).kind()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_limits_of_open_files_count() {
        for code in 1..200 {
            let errno = Errno::from_raw_os_error(code);
            let with_context = io::Error::new(io::Error::from(errno).kind(), "cannot open");
            let is_expected = matches!(errno, Errno::MFILE | Errno::NFILE);
            assert_eq!(lacks_descriptors(&with_context), is_expected, "{errno}");
        }
    }
}
