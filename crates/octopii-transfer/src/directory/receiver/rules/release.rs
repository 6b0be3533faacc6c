//! The rules for a version of a release.

use super::mirror::{AllowedLinks, MirrorRules};

/// Returns the rules of a `mirror`, for a directory that shares its files with other versions.
pub(crate) fn rules(mut mirror: MirrorRules) -> MirrorRules {
    // A write would change every version that has the file.
    mirror.file_mode = |mode| (mode & 0o555) | 0o400;
    // Versions are repaired and removed.
    mirror.conventions.directory_mode = 0o700;
    // The publisher chooses the code that followers run in any case.
    mirror.links = AllowedLinks::Any;
    // A fresh checkout has new times.
    mirror.snapshots.needs_same_time = false;
    mirror.conventions.finds_moved_by_size = true;
    mirror
}
