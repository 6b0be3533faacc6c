//! Checks what the receiver has under the name of an entry, and replaces entries of another type.

use std::io;
use std::path::Path;

use octopii_vfs::{EntryKind, Status};

use super::{Checker, DirState, PageResult, Replaced};
use crate::directory::hash::hash_file;
use crate::directory::receiver::requested::RequestedFile;
use crate::directory::receiver::target_dir::Root;
use crate::directory::report::failed;
use crate::{EntryError, FailureReason};

impl Checker {
    /// Returns the file, link or special file at `path`. A rename can replace each of them. Notes a directory
    /// at `path`, which stays until the entry has arrived.
    pub(super) fn existing(
        &self,
        root: &Root,
        path: &Path,
        checked: &mut PageResult,
    ) -> Result<Option<Status>, EntryError> {
        if self.is_parent_fresh() {
            return Ok(None);
        }
        let found = match root.base.status(path) {
            Ok(found) => found,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(failed("looking at it")(e)),
        };
        if found.attributes.kind != EntryKind::Directory {
            return Ok(Some(found));
        }
        let dir @ Replaced { is_empty, .. } = Replaced::new(root, path);
        if !(is_empty || self.open.delete && self.open.is_extended) {
            let why =
                "a directory with this name exists and is not empty: only the option `--delete` replaces it";
            return Err(EntryError::new(FailureReason::NameConflict, why));
        }
        checked.in_the_way.push((self.next, dir));
        Ok(None)
    }

    /// Creates a directory in place of a file, a link or a special file. Never follows the link.
    pub(super) fn replace_with_directory(&self, root: &Root, path: &Path) -> Result<(), EntryError> {
        // In a new directory, the file system has taken two names of the source for one.
        if self.is_parent_fresh() {
            return Err(EntryError::new(
                FailureReason::NameConflict,
                "the name exists and is not a directory",
            ));
        }
        if !self.open.dry_run {
            root.base.remove_file(path).map_err(failed("removing the file with this name"))?;
            root.base.create_dir(path).map_err(failed("creating the directory"))?;
        }
        Ok(())
    }

    pub(super) fn is_parent_fresh(&self) -> bool {
        self.levels.last().is_some_and(|level| level.state == DirState::Fresh)
    }

    /// Returns whether the receiver already has the file. If so, corrects its metadata.
    pub(super) fn is_unchanged(
        &self,
        root: &Root,
        wanted: &RequestedFile,
        status: &Status,
    ) -> Result<bool, EntryError> {
        let found = status.attributes;
        let has_time = || root.probe.is_same_time(&wanted.path, found.modified, wanted.modified);
        let mut same = found.kind == EntryKind::File
            && found.len == wanted.size
            && match wanted.digest {
                Some(digest) => {
                    let own = hash_file(&root.base, &wanted.path, wanted.size, &|| self.pulse.work());
                    own.is_ok_and(|own| own == digest)
                }
                None => has_time(),
            };
        if let Some(archived) = &wanted.archived {
            same = same && self.update(root, &wanted.path, status, archived);
        } else if same && (found.mode != wanted.mode || !has_time()) {
            // A change would also apply to its other names, which can lie outside the directory.
            if status.links > 1 {
                return Ok(false);
            }
            self.is_corrected.set(true);
            let set =
                root.warnings.set_attributes_at(&*root.base, &wanted.path, wanted.mode, wanted.modified);
            set.map_err(failed("setting its mode and time"))?;
        }
        // Another program can have written the file just now. If its sync fails, a new copy replaces it.
        Ok(same && (!root.syncs_each() || root.base.sync_entry(&wanted.path).is_ok()))
    }
}
