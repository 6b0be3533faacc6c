//! An entry of the source, in the terms of rsync.

use std::path::Path;
use std::sync::Arc;

use octopii_transfer::FailureReason;
use octopii_transfer::internal::rules::{
    EntryFailure, EntryPlace, IncomingEntry, Inode, LinkOrSpecial, ListedKind, Metadata,
    SetMetadata,
};
use octopii_vfs::{DirHandle, SpecialFile, Status};

use crate::change::flags::EntryClass;

/// A listed entry, and what has its name at the destination. The sender chooses all but that.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryAtDestination<'a> {
    /// Position in the manifest. The destination itself has 0.
    pub(super) number: u64,
    pub(super) path: &'a Path,
    pub(super) class: EntryClass,
    /// Length of a regular file.
    pub(super) len: u64,
    /// Target of a symbolic link.
    pub(super) target: &'a [u8],
    pub(super) special: Option<SpecialFile>,
    pub(super) inode: &'a Inode,
    /// Whatever the destination has under the name.
    pub(super) occupant: Option<Status>,
}

/// What the rules need from the running transfer: an [`EntryPlace`], or a stand-in in tests.
pub(super) trait EntryLookup {
    fn base(&self) -> &DirHandle;
    fn has_digest(&self, dir: &DirHandle, path: &Path) -> bool;
    fn metadata(&self, source: &Inode, setter: Arc<dyn SetMetadata>) -> Metadata;
}

impl<'a> EntryAtDestination<'a> {
    /// Returns the entry without its occupant.
    pub(super) fn new(listed: &'a IncomingEntry) -> Result<Self, EntryFailure> {
        let undescribed = || {
            EntryFailure::new(
                FailureReason::UnsupportedType,
                "the sender sent no metadata for this path",
            )
        };
        let inode = listed.inode.as_ref().ok_or_else(undescribed)?;
        let plain = |class| Self {
            number: listed.number,
            path: &listed.path,
            class,
            len: 0,
            target: &[],
            special: None,
            inode,
            occupant: None,
        };
        match &listed.content {
            ListedKind::File { size, .. } => Ok(Self { len: *size, ..plain(EntryClass::File) }),
            ListedKind::Directory { .. } => Ok(plain(EntryClass::Directory)),
            ListedKind::Link { target, .. } => Ok(Self { target, ..plain(EntryClass::Link) }),
            ListedKind::Special(kind @ (SpecialFile::Pipe | SpecialFile::Socket)) => {
                Ok(Self { special: Some(*kind), ..plain(EntryClass::Special) })
            }
            ListedKind::Special(kind) => {
                Ok(Self { special: Some(*kind), ..plain(EntryClass::Device) })
            }
            _ => Err(undescribed()),
        }
    }

    pub(super) fn is_root(&self) -> bool {
        self.number == 0
    }

    pub(super) fn is_directory(&self) -> bool {
        self.class == EntryClass::Directory
    }

    /// Returns the occupant if it has the same class. rsync compares an entry with no other.
    pub(super) fn occupant_of_its_class(&self) -> Option<Status> {
        self.occupant.filter(|found| EntryClass::of(found) == self.class)
    }

    pub(super) fn replaces_directory(&self) -> bool {
        !self.is_directory()
            && self.occupant.is_some_and(|found| EntryClass::of(&found) == EntryClass::Directory)
    }

    /// Returns the size that rsync prints and counts.
    pub(super) fn size(&self) -> u64 {
        self.len + self.target.len() as u64
    }

    /// Returns the link or the special file, which needs no content from the sender.
    pub(super) fn node(&self) -> Option<LinkOrSpecial> {
        match self.class {
            EntryClass::Link => Some(LinkOrSpecial::Link(self.target.to_owned())),
            _ => self.special.map(LinkOrSpecial::Special),
        }
    }
}

impl EntryLookup for EntryPlace<'_> {
    fn base(&self) -> &DirHandle {
        EntryPlace::base(self)
    }

    fn has_digest(&self, dir: &DirHandle, path: &Path) -> bool {
        EntryPlace::has_digest(self, dir, path)
    }

    fn metadata(&self, source: &Inode, setter: Arc<dyn SetMetadata>) -> Metadata {
        EntryPlace::metadata(self, source, setter)
    }
}
