//! Entries without content: symbolic links, hard links and special files.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use octopii_vfs::{EntryKind, FileKind, Status};

use super::{SourceWalk, WalkError, failed};
use crate::directory::overlap::{UNKNOWN, marks};
use crate::directory::path::{direct_target, stays_inside};
use crate::directory::protocol::{MAX_TARGET, ManifestEntry, encode_special};
use crate::plan::RELEASE;
use crate::plan::copy_links::CopyLinks;
use crate::{EntryError, FailureReason};

impl SourceWalk {
    /// Fails if the entry at `path` is a followed link whose target lies in the destination.
    pub(super) fn check_link_target(&self, path: &Path) -> Result<(), WalkError> {
        let destination = self.destination;
        // In a dry run, the mark can be that of a directory above a missing destination.
        if destination == UNKNOWN || self.plan.dry_run {
            return Ok(());
        }
        let link = self.at.join(path);
        let is_link = self.vfs.metadata(&link).is_ok_and(|found| found.kind == FileKind::Other);
        let is_followed =
            is_link && self.root.attributes(path).is_ok_and(|found| found.kind != EntryKind::Link);
        if is_followed
            && let Ok(target) = self.vfs.canonicalize(&link)
            && marks(&*self.vfs, &target).contains(&destination)
        {
            return Err(WalkError::InDestination);
        }
        Ok(())
    }

    pub(super) fn link(
        &self,
        path: &Path,
        name: Vec<u8>,
        status: &Status,
    ) -> Result<ManifestEntry, WalkError> {
        let refuse =
            |name, reason, why| Err(WalkError::LeftOut(name, EntryError::new(reason, why)));
        if !self.plan.links && !self.plan.archive {
            return refuse(name, FailureReason::UnsupportedType, "a symbolic link");
        }
        let target = self.root.read_link(path).map_err(|e| failed(&name, e))?.into_vec();
        if target.len() > MAX_TARGET {
            return refuse(
                name,
                FailureReason::Link,
                "its target is too long: `-L` copies the content",
            );
        }

        let is_inside = stays_inside(&target, self.levels.len() - 1);
        let is_direct = !is_inside && self.is_direct(&target);
        let takes_any =
            self.plan.archive || self.plan.explicit_links || self.plan.purpose == RELEASE;
        if !is_inside && !is_direct && !takes_any {
            return refuse(name, FailureReason::Link, self.choices());
        }

        let inode = self.inode(path, status).map_err(|e| failed(&name, e))?;
        Ok(ManifestEntry::Link { name, target, is_direct, inode })
    }

    /// Returns the failure of a link that leaves the directory. It is the same for all links, so
    /// that one line can stand for them.
    fn choices(&self) -> &'static str {
        if self.plan.copy_links == CopyLinks::Forbidden {
            "is absolute or points outside: `-a` copies such links, `-L` their targets (only over \
             ssh), and `--no-links` leaves all links out"
        } else if self.plan.is_for_fetch() {
            "is absolute or points outside: `-a` copies such links, `-L` their targets, and \
             `--no-links` leaves all links out"
        } else {
            "is absolute or points outside: `-l` (not with --from) or `-a` copies such links, `-L` their targets, and \
             `--no-links` leaves all links out"
        }
    }

    /// Returns whether a target such as `a/../b` stays inside, and has the same meaning without
    /// `a/..`.
    fn is_direct(&self, target: &[u8]) -> bool {
        let mut at = self.path.clone();
        for name in target.split(|byte| *byte == b'/') {
            match name {
                b"" | b"." => {}
                b".." => {
                    // The lookup fails for links on the way.
                    if !self
                        .root
                        .attributes(&at)
                        .is_ok_and(|found| found.kind == EntryKind::Directory)
                    {
                        return false;
                    }
                    at.pop();
                }
                _ => at.push(OsStr::from_bytes(name)),
            }
        }
        stays_inside(&direct_target(target), self.levels.len() - 1)
    }

    pub(super) fn special(
        &self,
        path: &Path,
        name: Vec<u8>,
        status: &Status,
    ) -> Result<ManifestEntry, WalkError> {
        let inode = self.inode(path, status).map_err(|e| failed(&name, e))?;
        match (status.special.filter(|kind| encode_special(*kind).is_some()), inode) {
            (Some(kind), Some(inode)) => Ok(ManifestEntry::Special { name, kind, inode }),
            _ => {
                let why = "a device, a pipe or a socket";
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::UnsupportedType, why)))
            }
        }
    }

    /// Returns a hard link, if an earlier entry is the same file.
    pub(super) fn hard_link(&mut self, name: &[u8], status: &Status) -> Option<ManifestEntry> {
        let (first, path) = self.hard_links.take(status)?;
        // If the first name was removed meanwhile, another file can have its inode number now.
        if self.root.attributes(&path).ok()?.id != status.attributes.id {
            return None;
        }
        Some(ManifestEntry::HardLink {
            name: name.to_owned(),
            first,
            first_path: path.into_os_string().into_vec(),
        })
    }

    /// Records that the next entry is the first name of a file with several.
    pub(super) fn record_first_name(&mut self, path: &Path, status: &Status) {
        if !self.hard_links.insert(status, self.next, path) {
            let message =
                "too many files have hard links: some hard links may arrive as separate copies";
            self.warnings.add(path, message);
        }
    }
}
