//! Metadata that an archive transfer keeps, both for chunks and for entries of a directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use octopii_vfs::{ExtendedAttributes, Status, Timestamp};

use super::framing::{BodyReader, Malformed, fields, put};

/// Maximum [cost](Inode::cost) of the extended attributes of one inode, in bytes.
const MAX_COST: usize = 128 << 10;
/// Estimated memory for an extended attribute beyond its name and value, in bytes.
const ATTRIBUTE_COST: usize = 96;
/// Maximum length of an encoded inode, in bytes.
pub(crate) const MAX_INODE: usize = 2 + 12 + 4 + 4 + 2 + MAX_COST;

/// Names of the extended attributes that contain ACLs.
pub(crate) const ACLS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];

/// Metadata of a file, a directory, a link or a special file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inode {
    /// Permission bits, with the set-id and sticky bits.
    pub mode: u32,
    /// Time of the last change of the content.
    pub modified: Timestamp,
    /// Numeric ids of the user and the group.
    pub owner: Option<(u32, u32)>,
    /// Extended attributes, ACLs included.
    pub attributes: ExtendedAttributes,
}

impl Inode {
    /// Describes an entry. Omits extended attributes beyond the limit, with a warning.
    pub(crate) fn new(
        status: &Status,
        mut attributes: ExtendedAttributes,
        warn: impl FnOnce(&str),
    ) -> Self {
        attributes.retain(|(name, _)| is_portable(name));
        let count = attributes.len();
        let mut total = 0;
        attributes.retain(|attribute| {
            let fits =
                total + cost(attribute) <= MAX_COST && attribute.0.len() <= usize::from(u8::MAX);
            total += if fits { cost(attribute) } else { 0 };
            fits
        });
        if attributes.len() < count {
            warn("extended attributes beyond 128 KiB were not sent");
        }
        Self {
            mode: status.attributes.mode,
            modified: status.attributes.modified,
            owner: status.owner,
            attributes,
        }
    }

    /// Returns the part of `mode` with which an entry without the ACL grants nobody more.
    pub(crate) fn without_acl(&self, mode: u32) -> u32 {
        let acl = self.attributes.iter().find(|(name, _)| name == ACLS[0]);
        acl.map_or(mode, |(_, acl)| octopii_vfs::internal::mode_within_acl(mode, acl))
    }

    /// Returns the approximate memory for the extended attributes, in bytes.
    pub(crate) fn cost(&self) -> usize {
        self.attributes.iter().map(cost).sum()
    }
}

fn cost((name, value): &(std::ffi::OsString, Vec<u8>)) -> usize {
    name.len() + value.len() + ATTRIBUTE_COST
}

/// Returns whether an extended attribute has a meaning on another file system.
pub(crate) fn is_portable(name: &OsStr) -> bool {
    let is_local = name.as_bytes().starts_with(b"system.") || name == octopii_vfs::internal::NOTE;
    !is_local || ACLS.iter().any(|acl| name == *acl)
}

fields! {
    Inode => |inode, out| {
        let (user, group) = inode.owner.unwrap_or((u32::MAX, u32::MAX));
        put(out, &[&(inode.mode as u16), &inode.modified, &user, &group, &(inode.attributes.len() as u16)]);
        for (name, value) in &inode.attributes {
            put(out, &[&(name.len() as u8), &name.as_bytes(), &(value.len() as u32), value]);
        }
    };
}

impl BodyReader<'_> {
    pub(crate) fn inode(&mut self) -> Result<Inode, Malformed> {
        let mode = u32::from(self.u16()?);
        let modified = self.time()?;
        if mode > 0o7777 {
            return Err(Malformed(
                "a file mode has bits other than permissions, set-id and sticky bits",
            ));
        }
        let owner = Some((self.u32()?, self.u32()?)).filter(|ids| *ids != (u32::MAX, u32::MAX));
        let mut attributes = ExtendedAttributes::new();
        let mut total = 0;
        for _ in 0..self.u16()? {
            let len = usize::from(self.u8()?);
            let name = OsStr::from_bytes(self.take(len)?);
            let previous = attributes.last().map_or(OsStr::new(""), |(name, _)| name);
            if name <= previous || name.as_bytes().contains(&0) || !is_portable(name) {
                return Err(Malformed(
                    "the name of an extended attribute is invalid or out of order",
                ));
            }
            let len = self.u32()? as usize;
            let attribute = (name.to_owned(), self.take(len)?.to_vec());
            total += cost(&attribute);
            if total > MAX_COST {
                return Err(Malformed(
                    "a file or directory has more than 128 KiB of extended attributes",
                ));
            }
            attributes.push(attribute);
        }
        Ok(Inode { mode, modified, owner, attributes })
    }
}
