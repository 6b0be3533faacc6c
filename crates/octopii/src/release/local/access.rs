//! The modes with which a version grants nobody more than its source.
//!
//! A version has neither ACLs nor sticky bits. Both can forbid what the plain mode allows, so the
//! publisher removes those permissions from the mode.

use std::io;
use std::path::Path;

use octopii_vfs::{Attributes, EntryKind, VfsDir};

const ACCESS_ACL: &str = "system.posix_acl_access";

/// Tags of the entries of an ACL.
const NAMED_USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;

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
    Ok(acl.map_or(mode, |(_, acl)| without_acl(mode, acl)))
}

/// With an ACL, the group's bits of `mode` are only a mask. A named user or group gets the bits of
/// the group or of the others once the ACL is gone, so these must not exceed its own.
fn without_acl(mode: u32, acl: &[u8]) -> u32 {
    let mask = (mode >> 3) & 0o7;
    let mut group = mask;
    let mut others = mode & 0o7;

    // A version of four bytes precedes the entries: a tag, the permissions and an id.
    for entry in acl.get(4..).unwrap_or_default().chunks_exact(8) {
        let granted = u32::from(entry[2]) & mask;
        match u16::from_le_bytes([entry[0], entry[1]]) {
            OWNING_GROUP => group &= granted,
            NAMED_GROUP => others &= granted,
            NAMED_USER => {
                group &= granted;
                others &= granted;
            }
            _ => {}
        }
    }
    (mode & !0o077) | (group << 3) | others
}
