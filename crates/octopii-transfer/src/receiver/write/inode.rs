//! Writes the owner, the extended attributes, the mode and the time of an entry, in the only order
//! that works.
//!
//! Single files, archives and `octopii rsync` differ in what they want, and in how they report
//! errors. All functions block.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;

use octopii_vfs::{EntryKind, ExtendedAttributes, Status, Timestamp, VfsInode};

use crate::protocol::inode::ACLS;

pub(crate) const SET_ID: u32 = 0o6000;
pub(crate) const SET_GROUP_ID: u32 = 0o2000;

/// The metadata that an entry must get. A part with `None` stays as it is.
pub struct WantedInode<'a> {
    /// User and group. If the entry does not get them, it gets no set-id bits either.
    pub owner: Option<(u32, u32)>,
    /// Extended attributes, with the ACLs.
    pub attributes: Option<WantedAttributes<'a>>,
    /// Permission bits. A symbolic link ignores them.
    pub mode: u32,
    /// Takes the place of `mode` if the entry cannot get its ACL.
    pub mode_without_acl: Option<u32>,
    /// Time of modification.
    pub modified: Option<Timestamp>,
}

/// The extended attributes that an entry must have.
pub struct WantedAttributes<'a> {
    /// Sorted by name.
    pub values: Cow<'a, ExtendedAttributes>,
    /// Selects the attributes that are removed if `values` lacks them.
    pub scope: &'a dyn AttributeScope,
}

/// The extended attributes that a transfer is responsible for.
pub trait AttributeScope {
    /// Returns whether the transfer sets and removes this attribute.
    fn includes(&self, name: &OsStr) -> bool;
}

/// A part of the metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetadataPart {
    Owner,
    Attributes,
    Mode,
    Time,
}

/// What has happened to an entry. An error of one part does not stop the others.
#[derive(Debug, Default)]
pub struct MetadataOutcome {
    pub(crate) errors: Vec<(MetadataPart, io::Error)>,
    /// Some file systems ignore a new owner without an error.
    pub(crate) lacks_owner: bool,
    pub(crate) has_lost_acl: bool,
    lacks_acl: bool,
}

impl WantedInode<'_> {
    /// Writes the parts that differ from `found`, the current status of `target`. Fails only if the
    /// status cannot be read again.
    pub fn write(&self, target: &dyn VfsInode, mut found: Status) -> io::Result<MetadataOutcome> {
        let mut written = MetadataOutcome::default();
        // First, because a new owner clears set-id bits and capabilities.
        if let Some((user, group)) = self.owner
            && self.owner != found.owner
        {
            written.note(MetadataPart::Owner, target.set_owner(user, group));
            found = target.status()?;
            written.lacks_owner = self.owner != found.owner;
        }
        let found = found.attributes;
        let is_mode_disturbed = match &self.attributes {
            Some(attributes) => attributes.write(target, found.mode, &mut written),
            None => false,
        };
        let mode = self.mode_without_acl.filter(|_| written.lacks_acl).unwrap_or(self.mode);
        // The program would run with the rights of the wrong user.
        let mode = if written.lacks_owner { mode & !SET_ID } else { mode };
        if found.kind != EntryKind::Link && (is_mode_disturbed || mode != found.mode) {
            written.note(MetadataPart::Mode, target.set_mode(mode));
        }
        if let Some(modified) = self.modified
            && modified != found.modified
        {
            written.note(MetadataPart::Time, target.set_modified(modified));
        }
        Ok(written)
    }
}

impl WantedAttributes<'_> {
    /// Returns the attributes to remove from an entry that has `present`, and then those to set,
    /// with their values.
    pub fn changes<'a>(
        &'a self,
        present: &'a ExtendedAttributes,
    ) -> impl Iterator<Item = (&'a OsStr, Option<&'a [u8]>)> {
        let is_wanted = |name: &OsStr| {
            self.values.binary_search_by(|(other, _)| other.as_os_str().cmp(name)).is_ok()
        };
        // With SELinux, every file has a label.
        let is_extra = move |name: &OsStr| {
            self.scope.includes(name) && name != "security.selinux" && !is_wanted(name)
        };
        let extra =
            present.iter().filter(move |(name, _)| is_extra(name)).map(|(name, _)| (&**name, None));
        let missing =
            self.values.iter().filter(|attribute| present.binary_search(attribute).is_err());
        extra.chain(missing.map(|(name, value)| (&**name, Some(&**value))))
    }

    /// Returns whether an entry that has `present` loses an ACL.
    pub(crate) fn removes_acl(&self, present: &ExtendedAttributes) -> bool {
        self.changes(present)
            .any(|(name, value)| value.is_none() && ACLS.iter().any(|acl| name == *acl))
    }

    /// Returns whether the entry can have another `mode` afterwards.
    fn write(&self, target: &dyn VfsInode, mode: u32, written: &mut MetadataOutcome) -> bool {
        let first_read = target.extended_attributes();
        if first_read.as_ref().is_ok_and(|present| self.changes(present).next().is_none()) {
            return false;
        }
        // Only root can read and write attributes of `user.` without these permissions.
        if mode & 0o600 != 0o600 {
            written.note(MetadataPart::Mode, target.set_mode(mode | 0o600));
        }
        match first_read.or_else(|_| target.extended_attributes()) {
            Ok(present) => {
                written.has_lost_acl = self.removes_acl(&present);
                let mut changes: Vec<_> = self.changes(&present).collect();
                // An ACL can take the permissions away again.
                changes.sort_by_key(|(name, _)| *name == ACLS[0]);
                for (name, value) in changes {
                    let set = target.set_extended_attribute(name, value);
                    written.lacks_acl |= name == ACLS[0] && set.is_err();
                    written.note(MetadataPart::Attributes, set);
                }
            }
            Err(e) => {
                written.lacks_acl = true;
                written.errors.push((MetadataPart::Attributes, e));
            }
        }
        true
    }
}

impl MetadataOutcome {
    /// Returns the first error.
    pub fn into_result(self) -> io::Result<()> {
        self.errors.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))
    }

    fn note(&mut self, part: MetadataPart, result: io::Result<()>) {
        if let Err(error) = result {
            self.errors.push((part, error));
        }
    }
}
