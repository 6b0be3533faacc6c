//! The time of day.

use std::time::SystemTime;

/// Returns the seconds from 1970 until now.
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}
