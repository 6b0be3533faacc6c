//! The mode of a directory grants no more than its source, and no more than it has granted before.

use std::path::Path;

use crate::directory::receiver::failure::{EntryFailure, failed};
use crate::directory::receiver::metadata::is_unfinished;
use crate::directory::receiver::target_dir::TargetDir;
use crate::receiver::write::protection::STICKY;
use crate::warnings::is_refusal;

/// Returns the part of `mode` that grants the group and other users no more than `limit`.
pub(super) fn limited(mode: u32, limit: u32) -> u32 {
    let mode = mode & (limit | !0o077);
    // A finished directory must not look unfinished.
    if mode & 0o077 == 0 { mode & !STICKY } else { mode }
}

/// Takes from an existing directory the permissions that its `source` does not grant, before
/// entries arrive in it. Returns the permission bits that these entries must lack, because the
/// directory of another user stays open. Blocks.
pub(super) fn close(root: &TargetDir, path: &Path, source: u32) -> Result<u32, EntryFailure> {
    let found = root.base.status(path).map_err(failed("reading its metadata"))?;
    let mode = found.attributes.mode;
    let closed = limited(mode | source & STICKY, source);
    if closed == mode || is_unfinished(mode) {
        return Ok(0);
    }
    match root.base.set_attributes(path, closed, None) {
        Err(e) if is_refusal(&e) => {
            let gained_search = mode & !source & 0o011;
            Ok(gained_search * 0o7)
        }
        set => set.map(|()| 0).map_err(failed("setting its mode")),
    }
}
