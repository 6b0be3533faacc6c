//! What a new file takes over from the file that it replaces: owner, group, ACL and extended
//! attributes, and a limit for its mode. All functions block.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::Command;

use octopii_vfs::internal::{ACCESS_ACL, acl_with_mode, mode_within_acl};
use octopii_vfs::{EntryKind, ExtendedAttributes, Status, Vfs, VfsDir, VfsInode};
use parking_lot::Mutex;
use rustix::process::{getegid, geteuid, getgroups};

use super::inode::SET_GROUP_ID;
use crate::protocol::inode::is_portable;
use crate::warnings::{Warnings, is_refusal};
use crate::{FailureCode, TransferError};

pub(crate) const STICKY: u32 = 0o1000;

/// Extended attributes that vouch for the old content. A write in place would end them too.
const OF_CONTENT: [&str; 3] = ["security.capability", "security.evm", "security.ima"];

/// The numeric ids of a user and a group.
type Owner = (u32, u32);

/// Who has access to an existing file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Protection {
    pub(crate) mode: u32,
    owner: Option<Owner>,
    acl: Option<Vec<u8>>,
    attributes: ExtendedAttributes,
}

/// Why a new file cannot take the place of an existing one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProtectionError {
    #[error(
        "belongs to {}:{}, which this user cannot keep, so its owner or group would lose \
         access: copy it as root, or as its owner in that group", .0.0, .0.1
    )]
    Lockout(Owner),
    #[error(
        "belongs to user {0} in a shared sticky directory, so that user would lose access or get \
         the new content: remove it first, or choose another name"
    )]
    Planted(u32),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Returns the mode of a file in place of one with the `existing` mode. Its group and other users
/// gain only the permission to execute what they can read.
pub(crate) fn limit_mode(source: u32, existing: u32) -> u32 {
    source & (0o700 | existing | (existing & 0o044) >> 2)
}

/// Fails if a new file of this user could not replace the one at `path`.
pub fn check_replaceable(vfs: &dyn Vfs, path: &Path) -> Result<(), TransferError> {
    let predict = || {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        // The transfer itself reports a directory that it cannot open.
        let Ok(dir) = vfs.open_dir(dir) else { return Ok(()) };
        Protection::predict(&*dir, name.as_ref())
    };
    predict().map_err(|error: ProtectionError| error.for_file(path))
}

impl Protection {
    /// Returns `None` unless `path` is a regular file.
    pub(crate) fn read(base: &dyn VfsDir, path: &Path) -> Result<Option<Self>, ProtectionError> {
        let found = match base.status(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };
        if found.attributes.kind != EntryKind::File {
            return Ok(None);
        }
        check_not_planted(base, path, &found)?;

        let mut attributes = match base.extended_attributes(path) {
            // They are as unreadable as the content.
            Err(e) if is_refusal(&e) => ExtendedAttributes::new(),
            attributes => attributes?,
        };
        attributes.retain(|(name, _)| {
            is_portable(name) && name != ACCESS_ACL && !OF_CONTENT.iter().any(|own| name == *own)
        });
        let mode = found.attributes.mode & 0o777;
        Ok(Some(Self { mode, owner: found.owner, acl: base.acl(path)?, attributes }))
    }

    /// Fails as [`pass_on`](Self::pass_on) normally would for the file at `path`. Changes nothing.
    pub(crate) fn predict(base: &dyn VfsDir, path: &Path) -> Result<(), ProtectionError> {
        let Some(old) = Self::read(base, path)? else { return Ok(()) };
        let dir = base.status(parent(path))?;
        let inherits_group = cfg!(target_os = "macos") || dir.attributes.mode & SET_GROUP_ID != 0;
        let group = match dir.owner {
            Some((_, group)) if inherits_group => group,
            _ => getegid().as_raw(),
        };
        old.predict_for((geteuid().as_raw(), group), old.mode)
    }

    /// Like [`predict`](Self::predict), for a new file that has been created with this `owner`.
    pub(crate) fn predict_for(&self, owner: Owner, mode: u32) -> Result<(), ProtectionError> {
        let Some((_, old_group)) = self.owner.filter(|_| !geteuid().is_root()) else {
            return Ok(());
        };
        let (user, group) = owner;
        self.check_access((user, if is_own_group(old_group) { old_group } else { group }), mode)
    }

    /// Protects the `new` file in the same way. The caller then sets its `mode`. A file of an
    /// archive brings its own ACL and extended attributes. `path` is for warnings.
    pub(crate) fn pass_on(
        &self,
        new: io::Result<Box<dyn VfsInode>>,
        mode: u32,
        is_archived: bool,
        path: &Path,
        warnings: &Warnings,
    ) -> Result<(), ProtectionError> {
        let new = match new {
            // The file system has neither owners nor ACLs.
            Err(e) if e.kind() == io::ErrorKind::Unsupported => return Ok(()),
            new => new?,
        };
        self.pass_owner_on(&*new, mode)?;
        if is_archived {
            return Ok(());
        }

        let present = new.extended_attributes()?;
        for (name, value) in self.attributes.iter().filter(|it| !present.contains(it)) {
            let set = new.set_extended_attribute(name, Some(value));
            warnings.tolerate(path, "an extended attribute of the replaced file", set)?;
        }

        // An ACL that the new file has inherited from its directory would open it.
        if self.acl.is_some() || present.iter().any(|(name, _)| name == ACCESS_ACL) {
            let acl = self.acl.as_ref().map(|acl| acl_with_mode(acl, mode));
            new.set_extended_attribute(OsStr::new(ACCESS_ACL), acl.as_deref())?;
        }
        Ok(())
    }

    /// Gives the `new` file the same user and group, or else only the group.
    fn pass_owner_on(&self, new: &dyn VfsInode, mode: u32) -> Result<(), ProtectionError> {
        let (Some(old), Some(mut now)) = (self.owner, new.status()?.owner) else { return Ok(()) };
        for (user, group) in [old, (now.0, old.1)] {
            if now == old || now == (user, group) {
                break;
            }
            match new.set_owner(user, group) {
                Err(e) if !is_refusal(&e) => return Err(e.into()),
                // Some file systems ignore a new owner without an error.
                _ => now = new.status()?.owner.unwrap_or(now),
            }
        }
        self.check_access(now, mode)
    }

    /// Fails if the old user or group could read or write less in a file of the `new` owner.
    fn check_access(&self, new: Owner, mode: u32) -> Result<(), ProtectionError> {
        let Some((user, group)) = self.owner else { return Ok(()) };
        let acl = self.acl.as_ref().map(|acl| acl_with_mode(acl, mode)).unwrap_or_default();
        let for_others = mode & 0o6;
        let for_group = mode_within_acl(mode, &acl) >> 3 & 0o6;
        let for_user = (mode & self.mode) >> 6 & 0o6;

        let keeps_group = group == new.1;
        let has_group_access = keeps_group || for_group & !for_others == 0;
        let has_user_access = user == new.0
            || user == 0
            || for_user & !for_others == 0
            || (keeps_group && for_user & !for_group == 0 && may_be_member(user, group));
        if has_user_access && has_group_access {
            return Ok(());
        }
        Err(ProtectionError::Lockout((user, group)))
    }
}

impl ProtectionError {
    /// Converts the error about the single file at `path`.
    pub(crate) fn for_file(self, path: &Path) -> TransferError {
        match self {
            Self::Lockout(_) | Self::Planted(_) => TransferError::unacceptable(
                FailureCode::Rejected,
                format!("the existing file {self}"),
            ),
            Self::Io(e) => TransferError::store("keeping the owner and the ACL of", path, e),
        }
    }
}

/// Returns whether this process is in the `group`.
pub(crate) fn is_own_group(group: u32) -> bool {
    getgroups().into_iter().flatten().chain([getegid()]).any(|own| own.as_raw() == group)
}

/// Fails if another user can have put the file into a directory such as `/tmp`, to get the new
/// content. Linux has the same rule in `fs.protected_regular`.
fn check_not_planted(base: &dyn VfsDir, path: &Path, file: &Status) -> Result<(), ProtectionError> {
    let Some((user, _)) = file.owner.filter(|(user, _)| *user != geteuid().as_raw()) else {
        return Ok(());
    };
    let dir = base.status(parent(path))?;
    let is_public = dir.attributes.mode & STICKY != 0 && dir.attributes.mode & 0o022 != 0;
    if is_public && dir.owner.is_none_or(|(owner, _)| owner != user) {
        return Err(ProtectionError::Planted(user));
    }
    Ok(())
}

/// Returns false if the system knows the `user`, and not as a member of the `group`. A static
/// program can ask a directory service only through another program.
fn may_be_member(user: u32, group: u32) -> bool {
    static MEMBERS: Mutex<BTreeSet<Owner>> = Mutex::new(BTreeSet::new());
    if MEMBERS.lock().contains(&(user, group)) {
        return true;
    }
    if let Ok(answer) = Command::new("id").arg("-G").arg(user.to_string()).output()
        && answer.status.success()
        && !String::from_utf8_lossy(&answer.stdout)
            .split_whitespace()
            .any(|id| id.parse() == Ok(group))
    {
        return false;
    }
    MEMBERS.lock().insert((user, group));
    true
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_and_others_gain_only_the_permission_to_execute() {
        for (source, existing, expected) in [
            (0o644, 0o600, 0o600),
            (0o600, 0o644, 0o600),
            (0o755, 0o644, 0o755),
            (0o755, 0o640, 0o750),
            (0o664, 0o444, 0o644),
            (0o644, 0o4755, 0o644),
        ] {
            assert_eq!(limit_mode(source, existing), expected, "{source:o} over {existing:o}");
        }
    }

    #[test]
    fn another_owner_is_an_error_only_if_the_old_one_loses_access() {
        const UNKNOWN: u32 = 4_000_001;
        for (old, new, mode, is_allowed) in [
            ((UNKNOWN, 7), (UNKNOWN, 7), 0o600, true),
            ((UNKNOWN, 7), (UNKNOWN, 8), 0o644, true),
            ((UNKNOWN, 7), (UNKNOWN, 8), 0o640, false),
            ((UNKNOWN, 7), (9, 7), 0o664, true),
            ((UNKNOWN, 7), (9, 7), 0o644, false),
            ((UNKNOWN, 7), (9, 8), 0o444, true),
            ((UNKNOWN, 7), (9, 8), 0o664, false),
            ((0, 0), (9, 8), 0o644, true),
        ] {
            let protection =
                Protection { mode, owner: Some(old), acl: None, attributes: Vec::new() };
            let checked = protection.check_access(new, mode);
            assert_eq!(checked.is_ok(), is_allowed, "{old:?} to {new:?} with {mode:o}");
        }
    }
}
