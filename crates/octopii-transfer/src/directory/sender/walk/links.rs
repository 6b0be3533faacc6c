//! Entries without content: symbolic links, hard links and special files.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use octopii_vfs::{EntryKind, Status};

use super::{Walk, WalkError, failed};
use crate::directory::path::{direct_target, stays_inside};
use crate::directory::protocol::{Entry, MAX_TARGET, encode_special};
use crate::internal::RELEASE;
use crate::{EntryError, FailureReason};

impl Walk {
    pub(super) fn link(&self, path: &Path, name: Vec<u8>, status: &Status) -> Result<Entry, WalkError> {
        let omit = |name, why: &str| Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Link, why)));
        if !self.plan.links && !self.plan.archive {
            return omit(name, "symbolic links are sent only with the option `--links`");
        }
        let target = self.root.read_link(path).map_err(|e| failed(&name, e))?.into_vec();
        if target.len() > MAX_TARGET {
            return omit(name, &format!("a symbolic link with a target of more than {MAX_TARGET} bytes"));
        }
        let depth = self.levels.len() - 1;
        let is_direct = self.is_extended && !stays_inside(&target, depth) && self.is_direct(&target);
        // Receivers of version 0.1.0 refuse `a//b` and `a/`.
        let is_known = self.is_extended || !target.split(|byte| *byte == b'/').any(<[u8]>::is_empty);
        let takes_any = self.plan.archive || self.plan.purpose == RELEASE;
        if !(takes_any || is_direct || (is_known && stays_inside(&target, depth))) {
            return omit(name, "a symbolic link that may lead out of the directory");
        }
        let inode = self.inode(path, status).map_err(|e| failed(&name, e))?;
        Ok(Entry::Link { name, target, is_direct, inode })
    }

    /// Returns whether a target such as `a/../b` stays inside, and has the same meaning without `a/..`.
    fn is_direct(&self, target: &[u8]) -> bool {
        let mut at = self.path.clone();
        for name in target.split(|byte| *byte == b'/') {
            match name {
                b"" | b"." => {}
                b".." => {
                    // The lookup fails for links on the way.
                    if !self.root.attributes(&at).is_ok_and(|found| found.kind == EntryKind::Directory) {
                        return false;
                    }
                    at.pop();
                }
                _ => at.push(OsStr::from_bytes(name)),
            }
        }
        stays_inside(&direct_target(target), self.levels.len() - 1)
    }

    pub(super) fn special(&self, path: &Path, name: Vec<u8>, status: &Status) -> Result<Entry, WalkError> {
        let inode = self.inode(path, status).map_err(|e| failed(&name, e))?;
        match (status.special.filter(|kind| encode_special(*kind).is_some()), inode) {
            (Some(kind), Some(inode)) => Ok(Entry::Special { name, kind, inode }),
            _ => {
                let why = "a device, a pipe or a socket";
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::UnsupportedType, why)))
            }
        }
    }

    /// Returns a hard link, if an earlier entry is the same file.
    pub(super) fn hard_link(&mut self, name: &[u8], status: &Status) -> Option<Entry> {
        let (first, path) = self.first_names.take(status)?;
        // If the first name was removed meanwhile, another file can have its inode number now.
        if self.root.attributes(&path).ok()?.id != status.attributes.id {
            return None;
        }
        Some(Entry::HardLink { name: name.to_owned(), first, first_path: path.into_os_string().into_vec() })
    }

    /// Records that the next entry is the first name of a file with several.
    pub(super) fn record_first_name(&mut self, path: &Path, status: &Status) {
        if !self.first_names.insert(status, self.next, path) {
            let message = "too many files have hard links: further names of some may arrive as copies";
            self.warnings.add(path, message);
        }
    }
}
