//! Sets the metadata of an archive transfer, as far as the policy and the file system allow.
//!
//! Everything else causes a warning, never a failure: the content has arrived and stays.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use octopii_vfs::{EntryKind, ExtendedAttributes, Status, VfsInode};
use rustix::process::geteuid;

use super::inode::{
    AttributeScope, MetadataPart, SET_GROUP_ID, SET_ID, WantedAttributes, WantedInode,
};
use super::protection::is_own_group;
use crate::protocol::inode::{ACLS, Inode, is_portable};
use crate::warnings::Warnings;

/// Rules of the receiver for the metadata in one transfer.
#[derive(Debug)]
pub(crate) struct ArchiveRules {
    /// Whether the sender can choose owners, set-id bits and all extended attributes.
    pub(crate) is_privileged: bool,
    /// Permission bits that entries can have.
    pub(crate) mode_mask: u32,
    pub(crate) warnings: Arc<Warnings>,
    /// Total [cost](Inode::cost) of all [`ArchivedMetadata`] values of the transfer.
    cost: AtomicUsize,
    /// Whether an entry has kept another owner than the sender has chosen.
    cannot_set_owners: AtomicBool,
}

/// Metadata that an entry gets.
#[derive(Debug)]
pub(crate) struct ArchivedMetadata {
    pub(crate) inode: Inode,
    rules: Arc<ArchiveRules>,
}

impl ArchiveRules {
    pub(crate) fn new(is_privileged: bool, mode_mask: u32, warnings: Arc<Warnings>) -> Arc<Self> {
        Arc::new(Self {
            is_privileged,
            mode_mask,
            warnings,
            cost: AtomicUsize::new(0),
            cannot_set_owners: false.into(),
        })
    }

    /// Removes the metadata that the sender cannot choose.
    pub(crate) fn admit(self: &Arc<Self>, mut inode: Inode, path: &Path) -> Arc<ArchivedMetadata> {
        if !self.is_privileged && inode.mode & SET_ID != 0 {
            self.warnings.add(
                path,
                "set-id bits were not kept: the receiver runs without the option `--privileged`",
            );
            inode.mode &= !SET_ID;
        }
        inode.mode &= self.mode_mask | 0o7000;
        if !self.includes(OsStr::new(ACLS[0])) {
            inode.mode = inode.without_acl(inode.mode);
        }
        let count = inode.attributes.len();
        inode.attributes.retain(|(name, _)| self.includes(name));
        if inode.attributes.len() < count {
            let message = match self.mode_mask {
                0o777 => {
                    "some extended attributes were not kept: the receiver runs without the option \
                     `--privileged`"
                }
                _ => {
                    "some extended attributes or ACLs were not kept: the receiver restricts the \
                     file modes that senders can set"
                }
            };
            self.warnings.add(path, message);
        }
        self.hold(inode)
    }

    /// Counts the memory of an inode until the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>, inode: Inode) -> Arc<ArchivedMetadata> {
        self.cost.fetch_add(inode.cost(), Ordering::Relaxed);
        Arc::new(ArchivedMetadata { inode, rules: Arc::clone(self) })
    }

    /// Returns the memory for the extended attributes of unfinished entries, in bytes.
    pub(crate) fn cost(&self) -> usize {
        self.cost.load(Ordering::Relaxed)
    }
}

impl AttributeScope for ArchiveRules {
    fn includes(&self, name: &OsStr) -> bool {
        match ACLS.iter().any(|acl| name == *acl) {
            // An ACL could grant permissions that the mask forbids.
            true => self.mode_mask == 0o777,
            false => {
                is_portable(name) && (self.is_privileged || name.as_bytes().starts_with(b"user."))
            }
        }
    }
}

impl ArchivedMetadata {
    /// Returns whether the sender chooses the owner.
    pub(crate) fn sets_owner(&self) -> bool {
        self.rules.is_privileged
    }

    /// Returns whether an existing entry needs no change.
    pub(crate) fn matches(&self, found: &Status, attributes: &ExtendedAttributes) -> bool {
        self.matches_but_for_owner(found, attributes)
            && (!self.rules.is_privileged || self.has_owner(found))
    }

    /// Returns whether an existing entry changes. An owner counts only if the receiver can set it.
    pub(crate) fn corrects(&self, found: &Status, attributes: &ExtendedAttributes) -> bool {
        let own = geteuid();
        let has_failed = self.rules.cannot_set_owners.load(Ordering::Relaxed);
        // Other users than root can only move their own entries into one of their groups.
        let is_own = |(user, group)| {
            found.owner.is_some_and(|(now, _)| [now, user] == [own.as_raw(); 2])
                && is_own_group(group)
        };
        !self.matches_but_for_owner(found, attributes)
            || !has_failed
                && !self.matches(found, attributes)
                && (own.is_root() || self.inode.owner.is_some_and(is_own))
    }

    fn matches_but_for_owner(&self, found: &Status, attributes: &ExtendedAttributes) -> bool {
        found.attributes.modified == self.inode.modified
            && self.mode(found) == found.attributes.mode
            && self.attributes().changes(attributes).next().is_none()
    }

    /// Warns if the entry at `path`, which has the extended attributes `present`, loses an ACL.
    pub(crate) fn advise_of_acls(&self, path: &Path, present: &ExtendedAttributes) {
        if self.attributes().removes_acl(present) {
            self.rules.warnings.advise_of_acl(path);
        }
    }

    /// Sets the metadata. `path` is for warnings. Returns false if the inode is not accessible.
    /// Blocks.
    pub(crate) fn apply(&self, target: io::Result<Box<dyn VfsInode>>, path: &Path) -> bool {
        let applied = target.and_then(|target| self.apply_to(&*target, path));
        applied.inspect_err(|e| self.warn(path, "owners and extended attributes", e)).is_ok()
    }

    fn apply_to(&self, target: &dyn VfsInode, path: &Path) -> io::Result<()> {
        let rules = &self.rules;
        let found = target.status()?;
        if !rules.is_privileged && !self.has_owner(&found) {
            rules.warnings.add(
                path,
                "owners were not kept: the receiver runs without the option `--privileged`",
            );
        }
        let owner = if rules.is_privileged { self.inode.owner } else { None };
        let mut with_owner = found;
        with_owner.owner = owner.or(found.owner);
        let mode = self.mode(&with_owner);
        let wanted = WantedInode {
            owner,
            attributes: Some(self.attributes()),
            mode,
            mode_without_acl: Some(self.inode.without_acl(mode)),
            modified: Some(self.inode.modified),
        };

        let written = wanted.write(target, found)?;
        rules.cannot_set_owners.fetch_or(written.lacks_owner, Ordering::Relaxed);
        if written.has_lost_acl {
            rules.warnings.advise_of_acl(path);
        }
        for (part, error) in &written.errors {
            let what = match part {
                MetadataPart::Owner => "owners",
                MetadataPart::Attributes => "extended attributes or ACLs",
                MetadataPart::Mode => "modes",
                MetadataPart::Time => "times",
            };
            self.warn(path, what, error);
        }
        Ok(())
    }

    fn attributes(&self) -> WantedAttributes<'_> {
        WantedAttributes { values: Cow::Borrowed(&self.inode.attributes), scope: &*self.rules }
    }

    fn has_owner(&self, found: &Status) -> bool {
        self.inode.owner.is_none() || self.inode.owner == found.owner
    }

    /// Returns the mode for an entry with this status.
    fn mode(&self, found: &Status) -> u32 {
        match found.attributes.kind {
            EntryKind::Link => found.attributes.mode,
            // The bit comes from a shared directory above, and passes its group on.
            EntryKind::Directory if !self.rules.is_privileged => {
                self.inode.mode | (found.attributes.mode & SET_GROUP_ID)
            }
            // The program would run with the rights of the wrong user.
            _ if self.inode.owner.is_none() || self.inode.owner != found.owner => {
                self.inode.mode & !SET_ID
            }
            _ => self.inode.mode,
        }
    }

    fn warn(&self, path: &Path, what: &str, error: &io::Error) {
        self.rules.warnings.add(path, &format!("the receiver cannot set {what}: {}", error.kind()));
    }
}

impl Drop for ArchivedMetadata {
    fn drop(&mut self) {
        self.rules.cost.fetch_sub(self.inode.cost(), Ordering::Relaxed);
    }
}
