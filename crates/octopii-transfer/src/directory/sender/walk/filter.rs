//! Decides whether a name gets an entry in the manifest: now, later or never.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use octopii_vfs::EntryKind;

use super::{SourceWalk, WalkError, failed};
use crate::directory::overlap::{UNKNOWN, mark};
use crate::directory::path::check_entry_name;
use crate::directory::protocol::ManifestEntry;
use crate::directory::sender::followed_links::BrokenLink;
use crate::directory::sender::view_error::ViewError;
use crate::protocol::name::is_own_name;
use crate::{EntryError, FailureReason};

impl SourceWalk {
    /// Returns the entry for a name in the current directory. With `may_wait`, a subdirectory is
    /// postponed until the walk has visited all other names.
    pub(super) fn entry(
        &mut self,
        path: &Path,
        name: OsString,
        may_wait: bool,
        advance: &dyn Fn() -> bool,
    ) -> Result<ManifestEntry, WalkError> {
        let name = name.into_vec();
        if is_own_name(&name) {
            return Err(WalkError::Excluded);
        }
        let status = self.root.status(path);
        // An excluded entry is no failure, and the receiver does not get its name.
        let matches = |is_directory| self.plan.exclude.matches(path, is_directory);
        let is_excluded = match &status {
            Ok(found) => matches(found.attributes.kind == EntryKind::Directory),
            Err(e) if BrokenLink::is_directory(e) => matches(true),
            // The receiver would remove an included directory that the listing lacks.
            Err(e) => ViewError::Hidden.is_cause_of(e) || matches(false) && matches(true),
        };
        if is_excluded {
            return Err(WalkError::Excluded);
        }
        let is_directory =
            status.as_ref().is_ok_and(|found| found.attributes.kind == EntryKind::Directory);
        if self.plan.delete {
            self.check_link_target(path)?;
        } else if is_directory
            && self.destination != UNKNOWN
            && status.as_ref().is_ok_and(|found| mark(&found.attributes) == self.destination)
        {
            self.warnings.add_own_copy(path);
            return Err(WalkError::Excluded);
        }
        if may_wait
            && is_directory
            && let Some(level) = self.levels.last_mut()
        {
            level.later.insert([&name[..], b"/"].concat());
            return Err(WalkError::Excluded);
        }
        // The order has no place for a directory that has become something else.
        if self.has_directories_last && !may_wait && !is_directory && status.is_ok() {
            return Err(WalkError::Vanished(name));
        }
        if self.plan.delete
            && let Ok(found) = &status
        {
            self.visited.add(&found.attributes);
        }
        if let Err(why) = check_entry_name(&name) {
            return Err(WalkError::LeftOut(name, EntryError::new(FailureReason::BadName, why)));
        }
        let status = status.map_err(|e| failed(&name, e))?;
        let has_links =
            self.plan.archive && status.links > 1 && !is_directory && !self.has_directories_last;
        if has_links && let Some(link) = self.hard_link(&name, &status) {
            return Ok(link);
        }
        let entry = self.describe(path, name, &status, advance).map_err(|error| match error {
            // Some file systems report an entry as missing that they only cannot read.
            WalkError::Vanished(name)
                if self.root.attributes(path).ok() == Some(status.attributes) =>
            {
                WalkError::Unreadable(name, io::ErrorKind::NotFound.into())
            }
            other => other,
        })?;
        if has_links {
            self.record_first_name(path, &status);
        }
        Ok(entry)
    }

    /// Returns whether a directory is only searched, and the receiver need not know it.
    pub(super) fn skips_searched(&mut self, dir: &Path, advance: &dyn Fn() -> bool) -> bool {
        let exclude = &self.plan.exclude;
        let changed = self.plan.changed.as_ref();
        self.found.retain(|found| **found >= *dir);
        if !exclude.is_searched(dir) || self.found.iter().any(|found| found.starts_with(dir)) {
            return false;
        }
        // An unchanged directory needs no search. Only a receiver that removes entries must hear
        // that it stays.
        if changed.is_some_and(|dirs| !dirs.affects(dir)) {
            return !self.plan.delete;
        }
        if self.is_optional(dir) {
            return false;
        }
        let changed = changed.filter(|dirs| !dirs.is_all());
        let search = |within| exclude.find_content(&self.root, dir, within, advance);
        let mut found = search(changed);
        if found.is_none() && changed.is_some() && !self.has_optional {
            found = search(None);
        }
        match found {
            Some(found) => self.found.push(found),
            // The receiver has the directory if the unchanged ones below it have anything to send.
            None if changed.is_some() && self.has_optional => self.optional = Some(dir.to_owned()),
            None => return true,
        }
        false
    }

    pub(super) fn is_optional(&self, dir: &Path) -> bool {
        self.optional.as_ref().is_some_and(|optional| dir.starts_with(optional))
    }
}
