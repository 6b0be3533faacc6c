//! The modes with which a version grants nobody more than its source.
//!
//! A version has neither ACLs nor sticky bits. Both can forbid what the plain mode allows, so the
//! publisher removes those permissions from the mode.

use std::io;
use std::path::Path;

use octopii_vfs::internal::{ACCESS_ACL, mode_within_acl};
use octopii_vfs::{Attributes, EntryKind, VfsDir};

const STICKY: u32 = 0o1000;

/// Returns whether everyone can read a file with this mode, or list and enter a directory.
pub(super) fn is_public(mode: u32, is_directory: bool) -> bool {
    let needed = if is_directory { 0o055 } else { 0o044 };
    mode & needed == needed
}

/// Returns the mode for the entry at `path` in a version. Blocks.
pub(super) fn plain_mode(dir: &dyn VfsDir, path: &Path, found: &Attributes) -> io::Result<u32> {
    let mut mode = found.mode;
    if !matches!(found.kind, EntryKind::File | EntryKind::Directory) || mode & 0o077 == 0 {
        return Ok(mode);
    }

    // Without that bit, whoever can write could also replace the entries of others.
    if mode & STICKY != 0 {
        mode &= !(STICKY | 0o022);
    }
    let attributes = dir.extended_attributes(path)?;
    let acl = attributes.iter().find(|(name, _)| name == ACCESS_ACL);
    Ok(acl.map_or(mode, |(_, acl)| mode_within_acl(mode, acl)))
}
