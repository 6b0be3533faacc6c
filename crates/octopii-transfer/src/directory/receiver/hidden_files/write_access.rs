//! Changes a directory that its owner cannot write to.

use std::io;
use std::path::Path;

use octopii_vfs::VfsDir;

use crate::warnings::is_refusal;

/// Runs `change` while the owner can write to `dir`. Then restores its mode and time, and syncs it.
pub(crate) fn with_write_access(
    base: &dyn VfsDir,
    dir: &Path,
    change: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let before = base.attributes(dir)?;
    if before.mode & 0o700 != 0o700 {
        unless_refused(base.set_attributes(dir, before.mode | 0o700, None))?;
    }

    // The directory gets its attributes back even if the change fails.
    let changed = change();
    let now = base.attributes(dir)?;
    // Setting even the same mode clears the set-group-id bit, unless this user is in that group.
    let restore_time = || base.open_inode(dir)?.set_modified(before.modified);
    let is_restored =
        now.mode == before.mode && (now.modified == before.modified || restore_time().is_ok());
    if !is_restored {
        unless_refused(base.set_attributes(dir, before.mode, Some(before.modified)))?;
    }

    changed?;
    base.sync_dir(dir)
}

/// Ignores that the file system refuses attributes, because the transfer has reported that.
fn unless_refused(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if is_refusal(&e) => Ok(()),
        other => other,
    }
}
