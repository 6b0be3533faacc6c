//! Hidden directories for partial files, in places where other users can write.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Start of the name of every staging directory.
///
/// Other users can replace such a directory with a symbolic link. [`RealVfs`](crate::RealVfs)
/// therefore follows no link at all when it opens or locks a file in one.
pub const STAGING_PREFIX: &str = ".octopii-staging-";

/// Returns the name of this user's staging directories. Those of different users do not hinder each
/// other.
pub fn staging_name() -> String {
    format!("{STAGING_PREFIX}{}", rustix::process::geteuid().as_raw())
}

/// Returns whether `path` is a file in a staging directory.
pub(crate) fn is_staged(path: &Path) -> bool {
    let dir = path.parent().and_then(Path::file_name);
    dir.is_some_and(|name| name.as_bytes().starts_with(STAGING_PREFIX.as_bytes()))
}

/// Returns whether `path` has the hidden name of a partial file or of its journal.
pub(crate) fn is_partial(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    name.starts_with(b".octopii-") && (name.ends_with(b".part") || name.ends_with(b".journal"))
}
