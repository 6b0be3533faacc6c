//! Sets the metadata of an archive transfer, as far as the policy and the file system allow.
//!
//! Everything else causes a warning, never a failure: the content has arrived and stays.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use octopii_vfs::{EntryKind, ExtendedAttributes, Status, VfsInode};
use rustix::process::{getegid, geteuid, getgroups};

use crate::protocol::inode::{ACLS, Inode, Setter, is_portable};
use crate::warnings::Warnings;

const SET_ID: u32 = 0o6000;
const SET_GROUP_ID: u32 = 0o2000;

/// Rules of the receiver for the metadata in one transfer.
#[derive(Debug)]
pub(crate) struct ArchiveRules {
    /// Whether the sender can choose owners, set-id bits and all extended attributes.
    pub(crate) is_privileged: bool,
    /// Permission bits that entries can have.
    pub(crate) mode_mask: u32,
    pub(crate) warnings: Arc<Warnings>,
    /// Total [cost](Inode::cost) of all [`Archived`] values of the transfer.
    cost: AtomicUsize,
    /// Whether an entry has kept another owner than the sender has chosen.
    cannot_set_owners: AtomicBool,
}

/// Metadata that an entry gets.
#[derive(Debug)]
pub(crate) struct Archived {
    inode: Inode,
    rules: Arc<ArchiveRules>,
    /// Replaces all rules here, if the receiver has a judge.
    pub(crate) setter: Option<Setter>,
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
    pub(crate) fn admit(self: &Arc<Self>, mut inode: Inode, path: &Path) -> Arc<Archived> {
        if !self.is_privileged && inode.mode & SET_ID != 0 {
            self.warnings
                .add(path, "set-id bits were not kept: the receiver lacks the option `--privileged`");
            inode.mode &= !SET_ID;
        }
        inode.mode &= self.mode_mask | 0o7000;
        let count = inode.attributes.len();
        inode.attributes.retain(|(name, _)| self.allows(name));
        if inode.attributes.len() < count {
            let message = match self.mode_mask {
                0o777 => {
                    "some extended attributes were not kept: the receiver lacks the option `--privileged`"
                }
                _ => "some extended attributes or ACLs were not kept: the receiver limits permissions",
            };
            self.warnings.add(path, message);
        }
        self.hold(inode, None)
    }

    /// Returns metadata that the setter of a judge applies.
    pub(crate) fn judged(self: &Arc<Self>, inode: Inode, setter: Setter) -> Arc<Archived> {
        self.hold(inode, Some(setter))
    }

    fn hold(self: &Arc<Self>, inode: Inode, setter: Option<Setter>) -> Arc<Archived> {
        self.cost.fetch_add(inode.cost(), Ordering::Relaxed);
        Arc::new(Archived { inode, rules: Arc::clone(self), setter })
    }

    /// Returns the memory for the extended attributes of unfinished entries, in bytes.
    pub(crate) fn cost(&self) -> usize {
        self.cost.load(Ordering::Relaxed)
    }

    /// Returns whether the sender can set and remove this extended attribute.
    fn allows(&self, name: &OsStr) -> bool {
        match ACLS.iter().any(|acl| name == *acl) {
            // An ACL could grant permissions that the mask forbids.
            true => self.mode_mask == 0o777,
            false => is_portable(name) && (self.is_privileged || name.as_bytes().starts_with(b"user.")),
        }
    }
}

impl Archived {
    /// Returns whether an existing entry needs no change.
    pub(crate) fn matches(&self, found: &Status, attributes: &ExtendedAttributes) -> bool {
        self.matches_but_for_owner(found, attributes) && (!self.rules.is_privileged || self.has_owner(found))
    }

    /// Returns whether an existing entry changes. An owner counts only if the receiver can set it.
    pub(crate) fn corrects(&self, found: &Status, attributes: &ExtendedAttributes) -> bool {
        let own = geteuid();
        let has_failed = self.rules.cannot_set_owners.load(Ordering::Relaxed);
        // Other users than root can only move their own entries into one of their groups.
        let is_own = |(user, group)| {
            found.owner.is_some_and(|(now, _)| [now, user] == [own.as_raw(); 2])
                && getgroups().into_iter().flatten().chain([getegid()]).any(|own| own.as_raw() == group)
        };
        !self.matches_but_for_owner(found, attributes)
            || !has_failed
                && !self.matches(found, attributes)
                && (own.is_root() || self.inode.owner.is_some_and(is_own))
    }

    fn matches_but_for_owner(&self, found: &Status, attributes: &ExtendedAttributes) -> bool {
        found.attributes.modified == self.inode.modified
            && self.mode(found) == found.attributes.mode
            && self.changes(attributes).next().is_none()
    }

    /// Warns if the entry at `path`, which has the extended attributes `present`, loses an ACL.
    pub(crate) fn advise_of_acls(&self, path: &Path, present: &ExtendedAttributes) {
        if self.changes(present).any(|(name, value)| value.is_none() && ACLS.iter().any(|acl| name == *acl)) {
            self.rules.warnings.advise_of_acl(path);
        }
    }

    /// Sets the metadata. `path` is for warnings. Returns false if the inode is not accessible. Blocks.
    pub(crate) fn apply(&self, target: io::Result<Box<dyn VfsInode>>, path: &Path) -> bool {
        if let Some(Setter(set)) = &self.setter {
            set(target, &self.inode, true);
            return true;
        }
        let applied = target.and_then(|target| self.apply_to(&*target, path));
        self.check(applied, "owners and extended attributes", path)
    }

    fn apply_to(&self, target: &dyn VfsInode, path: &Path) -> io::Result<()> {
        let mut found = target.status()?;
        // First, because a new owner clears set-id bits and capabilities.
        if !self.has_owner(&found) {
            match self.inode.owner.filter(|_| self.rules.is_privileged) {
                Some((user, group)) => {
                    self.check(target.set_owner(user, group), "owners", path);
                    found = target.status()?;
                    self.rules.cannot_set_owners.fetch_or(!self.has_owner(&found), Ordering::Relaxed);
                }
                None => {
                    let message = "owners were not kept: the receiver lacks the option `--privileged`";
                    self.rules.warnings.add(path, message);
                }
            }
        }
        let changed = self.set_extended_attributes(target, &found, path);
        let mode = self.mode(&found);
        if found.attributes.kind != EntryKind::Link && (changed || mode != found.attributes.mode) {
            self.check(target.set_mode(mode), "modes", path);
        }
        if found.attributes.modified != self.inode.modified {
            self.check(target.set_modified(self.inode.modified), "times", path);
        }
        Ok(())
    }

    /// Returns whether the mode can have changed.
    fn set_extended_attributes(&self, target: &dyn VfsInode, found: &Status, path: &Path) -> bool {
        let mut changed = false;
        // Only root can read and write attributes of `user.` without these permissions.
        let mut grant_access = || {
            let is_granted = found.attributes.mode & 0o600 == 0o600;
            if !std::mem::replace(&mut changed, true) && !is_granted {
                self.check(target.set_mode(found.attributes.mode | 0o600), "modes", path);
            }
        };
        let present = target.extended_attributes().or_else(|_| {
            grant_access();
            target.extended_attributes()
        });
        let changed_all = present.map(|present| {
            self.advise_of_acls(path, &present);
            let mut changes: Vec<_> = self.changes(&present).collect();
            // An ACL can take the permissions away again.
            changes.sort_by_key(|(name, _)| *name == ACLS[0]);
            for (name, value) in changes {
                grant_access();
                self.check(target.set_extended_attribute(name, value), "extended attributes or ACLs", path);
            }
        });
        self.check(changed_all, "extended attributes or ACLs", path);
        changed
    }

    /// Returns the extended attributes to remove, and those to set with their values.
    fn changes<'a>(
        &'a self,
        present: &'a ExtendedAttributes,
    ) -> impl Iterator<Item = (&'a OsStr, Option<&'a [u8]>)> {
        let wanted = &self.inode.attributes;
        let is_extra = |name: &OsStr| {
            // With SELinux, every file has a label.
            self.rules.allows(name)
                && name != "security.selinux"
                && wanted.binary_search_by(|(other, _)| other.as_os_str().cmp(name)).is_err()
        };
        let extra = present.iter().filter(move |(name, _)| is_extra(name)).map(|(name, _)| (&**name, None));
        let missing = wanted.iter().filter(|attribute| present.binary_search(attribute).is_err());
        extra.chain(missing.map(|(name, value)| (&**name, Some(&**value))))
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
            _ if self.inode.owner.is_none() || self.inode.owner != found.owner => self.inode.mode & !SET_ID,
            _ => self.inode.mode,
        }
    }

    /// Converts an error to a warning. Returns whether there was none.
    fn check(&self, result: io::Result<()>, what: &str, path: &Path) -> bool {
        let warn = |e: &io::Error| {
            self.rules.warnings.add(path, &format!("the receiver cannot set {what}: {}", e.kind()));
        };
        result.inspect_err(warn).is_ok()
    }
}

impl Drop for Archived {
    fn drop(&mut self) {
        self.rules.cost.fetch_sub(self.inode.cost(), Ordering::Relaxed);
    }
}
