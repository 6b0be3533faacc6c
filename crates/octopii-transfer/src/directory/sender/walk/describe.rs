//! Builds the manifest entry for a name that has passed the filter.

use std::io;
use std::path::Path;

use octopii_vfs::internal::mode_within_acl;
use octopii_vfs::{EntryKind, Status};

use super::{SourceWalk, WalkError, failed};
use crate::directory::hash::hash_file_cached;
use crate::directory::path::{MAX_DEPTH, MAX_DIRECTORY_PATH};
use crate::directory::protocol::ManifestEntry;
use crate::protocol::inode::Inode;
use crate::{EntryError, FailureReason};

impl SourceWalk {
    /// Returns the entry for `path`. Enters a directory whose content must follow.
    pub(super) fn describe(
        &mut self,
        path: &Path,
        name: Vec<u8>,
        status: &Status,
        advance: &dyn Fn() -> bool,
    ) -> Result<ManifestEntry, WalkError> {
        if status.attributes.kind == EntryKind::Directory && self.skips_searched(path, advance) {
            return Err(WalkError::Excluded);
        }
        let attributes = status.attributes;
        let changed = self.plan.changed.as_ref();
        match attributes.kind {
            EntryKind::File => {
                let inode = self.inode(path, status).map_err(|e| failed(&name, e))?;
                let mode = self.mode_of_file(path, status).map_err(|e| failed(&name, e))?;
                let cache = &self.plan.hash_cache;
                let hash = || hash_file_cached(cache, &self.root, path, attributes.len, advance);
                let digest = self.needs_digest(path, status).then(hash).transpose();
                let digest = digest.map_err(|e| failed(&name, e))?;
                Ok(ManifestEntry::File {
                    name,
                    size: attributes.len,
                    mode: mode & 0o777,
                    modified: attributes.modified,
                    digest,
                    inode,
                })
            }
            EntryKind::Directory if self.levels.len() > MAX_DEPTH => {
                let why = format!("more than {MAX_DEPTH} directories deep");
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Limit, why)))
            }
            EntryKind::Directory if path.as_os_str().len() > MAX_DIRECTORY_PATH => {
                let why = format!("its path has more than {MAX_DIRECTORY_PATH} bytes");
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Limit, why)))
            }
            EntryKind::Directory if changed.is_some_and(|dirs| !dirs.affects(path)) => {
                Ok(ManifestEntry::Kept { name })
            }
            EntryKind::Directory => {
                self.enter(path, status).map_err(|e| failed(&name, e))?;
                if self.has_directories_last
                    && let Some(level) = self.levels.last()
                    && let Some(inode) = level.inode.clone()
                {
                    return Ok(ManifestEntry::Begin { name, inode });
                }
                let level = if self.description.is_some() { self.levels.last() } else { None };
                let mode = level.map(|level| level.mode);
                Ok(ManifestEntry::Directory { name, is_optional: self.is_optional(path), mode })
            }
            EntryKind::Link => self.link(path, name, status),
            EntryKind::Special => self.special(path, name, status),
        }
    }

    /// Returns whether size and time cannot show that the receiver has the file.
    fn needs_digest(&self, path: &Path, file: &Status) -> bool {
        let moves = self.levels.last().map(|level| level.moves).unwrap_or_default();
        self.plan.checksum
            || self.plan.changed.as_ref().is_some_and(|dirs| dirs.is_replaced(path))
            || self.hidden_changes.as_ref().is_some_and(|changes| changes.may_affect(file, moves))
    }

    /// Like [`mode_of_copy`](Self::mode_of_copy), but does not look for an ACL again.
    fn mode_of_file(&mut self, path: &Path, file: &Status) -> io::Result<u16> {
        let plain = (file.attributes.mode & 0o1777) as u16;
        let moves = self.levels.last().map(|level| level.moves).unwrap_or_default();
        // The mount of a single file changes no ctime.
        let is_on_first_disk = self.levels[0].attributes.id.0 == file.attributes.id.0;
        let changes = self.hidden_changes.as_ref();
        if is_on_first_disk && changes.is_some_and(|changes| changes.rules_out_acl(file, moves)) {
            return Ok(plain);
        }

        let mode = self.mode_of_copy(path, file)?;
        self.has_seen_acl |= mode != plain;
        Ok(mode)
    }

    /// Returns the permission bits and the sticky bit with which a copy grants nobody more than the
    /// entry. Only an archive has ACLs and set-id bits.
    pub(super) fn mode_of_copy(&self, path: &Path, status: &Status) -> io::Result<u16> {
        let mut mode = status.attributes.mode & 0o1777;
        if !self.plan.archive
            && let Some(acl) = self.root.acl(path)?
        {
            mode = mode_within_acl(mode, &acl);
        }
        Ok(mode as u16)
    }

    /// Returns the metadata of an entry, if this is an archive transfer.
    pub(super) fn inode(&self, path: &Path, status: &Status) -> io::Result<Option<Inode>> {
        let describe =
            |attributes| Inode::new(status, attributes, |cause| self.warnings.add(path, cause));
        self.plan.archive.then(|| self.root.extended_attributes(path).map(describe)).transpose()
    }
}
