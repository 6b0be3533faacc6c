//! Compares an entry with those that exist: at the destination, and in the older snapshots of
//! `--link-dest`. Blocks.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_vfs::{DirHandle, Status};

use super::entry::{EntryAtDestination, EntryLookup};
use super::metadata::{MetadataRules, WantedMetadata};
use crate::change::flags::{ChangedAttributes, EntryClass};
use crate::names::is_acl;

/// Device and inode. All names of a file have the same.
pub(super) type FileId = (u64, u64);

/// A directory of `--link-dest`.
pub(super) struct LinkDestDir {
    /// Absolute, and without links.
    pub(super) path: PathBuf,
    pub(super) dir: DirHandle,
}

/// An existing entry of the same class as a listed one.
#[derive(Debug, Clone, Copy)]
pub(super) struct ComparedEntry {
    pub(super) status: Status,
    /// By the test that the options select.
    pub(super) has_content: bool,
    /// The differences in the size, and in the metadata that the options keep.
    pub(super) changes: ChangedAttributes,
}

/// An entry of a snapshot.
pub(super) struct LinkDestMatch<'a> {
    pub(super) snapshot: &'a LinkDestDir,
    pub(super) name: PathBuf,
    pub(super) compared: ComparedEntry,
}

/// One listed entry, with the metadata that it gets.
pub(super) struct EntryComparer<'a> {
    pub(super) rules: &'a MetadataRules,
    pub(super) entry: &'a EntryAtDestination<'a>,
    pub(super) wanted: &'a WantedMetadata,
    pub(super) lookup: &'a dyn EntryLookup,
}

impl ComparedEntry {
    pub(super) fn id(&self) -> FileId {
        self.status.attributes.id
    }

    /// Returns whether it could stand for the listed entry without any change.
    pub(super) fn is_equal(&self) -> bool {
        self.has_content && self.changes.is_empty()
    }
}

impl EntryComparer<'_> {
    /// Compares the entry with the one at `path` in `dir`, which has this `status`.
    pub(super) fn compare(&self, dir: &DirHandle, path: &Path, status: Status) -> ComparedEntry {
        let has_content = self.has_content(dir, path, &status);
        let mut changes = ChangedAttributes {
            size: status.attributes.len != self.entry.len,
            time: self.wanted.modified.is_some() && !self.has_time(&status),
            mode: self.lacks_mode(status.attributes.mode),
            ..ChangedAttributes::default()
        };
        if let Some((user, group)) = status.owner {
            changes.user = self.wanted.user.is_some_and(|wanted| wanted != user);
            changes.group = self.wanted.group.is_some_and(|wanted| wanted != group);
        }
        if let Some(wanted) = self.rules.attributes(self.wanted, status.attributes.mode) {
            match dir.extended_attributes(path) {
                Ok(present) => {
                    changes.acls = wanted.changes(&present).any(|(name, _)| is_acl(name));
                    changes.attributes = wanted.changes(&present).any(|(name, _)| !is_acl(name));
                }
                // The attempt to set them reports the cause.
                Err(_) => changes.attributes = true,
            }
        }
        ComparedEntry { status, has_content, changes }
    }

    /// Returns the best match under one of `names`: an equal entry, or else one with the content,
    /// or else any of its class. Among matches that are as good, the first one wins.
    pub(super) fn find_in_snapshots<'s>(
        &self,
        snapshots: &'s [LinkDestDir],
        names: &[&Path],
    ) -> Option<LinkDestMatch<'s>> {
        let mut matches = Vec::new();
        for &name in names {
            for snapshot in snapshots {
                if let Ok(status) = snapshot.dir.status(name)
                    && EntryClass::of(&status) == self.entry.class
                {
                    let compared = self.compare(&snapshot.dir, name, status);
                    matches.push(LinkDestMatch { snapshot, name: name.to_owned(), compared });
                }
            }
        }
        matches.into_iter().min_by_key(|it| (!it.compared.has_content, !it.compared.is_equal()))
    }

    fn has_content(&self, dir: &DirHandle, path: &Path, status: &Status) -> bool {
        let options = &self.rules.options;
        match self.entry.class {
            EntryClass::File if status.attributes.len != self.entry.len => false,
            EntryClass::File if options.checksum => self.lookup.has_digest(dir, path),
            EntryClass::File if options.size_only => true,
            EntryClass::File => self.has_time(status) && !options.ignore_times,
            EntryClass::Link => {
                dir.read_link(path).is_ok_and(|to| to.as_bytes() == self.entry.target)
            }
            EntryClass::Directory | EntryClass::Device | EntryClass::Special => {
                status.special == self.entry.special
            }
        }
    }

    fn has_time(&self, status: &Status) -> bool {
        self.rules.is_same_time(status.attributes.modified, self.entry.inode.modified)
    }

    fn lacks_mode(&self, found: u32) -> bool {
        let options = &self.rules.options;
        let is_executable = |mode: u32| mode & 0o111 != 0;
        if self.entry.class == EntryClass::Link {
            false
        } else if options.perms {
            found != self.wanted.mode
        } else {
            options.executability && is_executable(found) != is_executable(self.wanted.mode)
        }
    }
}
