//! Decides which single files of a command travel at the same time, so that their receiver can
//! share the syncs.

use std::collections::BTreeSet;
use std::path::Path;

use octopii_transfer::TransferPlan;

/// Maximum number of files at a time: half of what a receiver takes by default.
pub(crate) const AT_ONCE: usize = 16;
/// Maximum size of such a file, in bytes.
pub(crate) const SMALL: u64 = 1 << 20;

/// Returns how many of the next `files` can travel together. Each has its size, and `None` stands
/// for any other source.
pub fn count_concurrent<'a>(
    options: &TransferPlan,
    files: impl Iterator<Item = Option<(&'a Path, u64)>>,
) -> usize {
    let mut names = BTreeSet::new();
    let fits = |(path, size): &(&Path, u64)| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        // The order decides which of two files gets a name such as `a (1)`.
        is_plain(options) && *size <= SMALL && !name.contains(" (") && names.insert(name)
    };
    files.take(AT_ONCE).map_while(|file| file).take_while(fits).count()
}

/// Returns whether the options let files travel together.
pub(crate) fn is_plain(options: &TransferPlan) -> bool {
    // A time limit is for one file with the whole link.
    let has_limit = options.timeout().is_some() || options.rate_limit().is_some();
    !options.dry_run() && options.quorum().is_none() && !has_limit
}
