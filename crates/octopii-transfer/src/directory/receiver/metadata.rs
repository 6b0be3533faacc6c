//! Sets the owner, the extended attributes, the mode and the time of the entries of a directory.
//! All functions block.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use octopii_vfs::{EntryKind, ExtendedAttributes, Status, Timestamp, VfsDir, VfsFile, VfsInode};

use crate::protocol::inode::Inode;
use crate::receiver::write::archived::{ArchiveRules, ArchivedMetadata};
use crate::warnings::Warnings;

/// Derives the metadata of one entry from that of its source, which can still change in transit. It
/// reports its errors itself.
pub trait SetMetadata: Send + Sync + fmt::Debug {
    /// Gives the entry its final metadata.
    fn set(&self, target: io::Result<Box<dyn VfsInode>>, source: &Inode);

    /// Gives a directory what its new entries inherit, before they arrive.
    fn prepare_directory(&self, target: io::Result<Box<dyn VfsInode>>, source: &Inode);
}

/// The metadata that an entry has on the disk, for a comparison with another entry.
#[derive(PartialEq)]
pub(crate) struct StoredMetadata {
    kind: EntryKind,
    mode: u32,
    modified: Timestamp,
    owner: Option<(u32, u32)>,
    extended: ExtendedAttributes,
}

impl StoredMetadata {
    pub(crate) fn read(base: &dyn VfsDir, path: &Path) -> io::Result<Self> {
        let Status { attributes, owner, .. } = base.status(path)?;
        let extended = base.extended_attributes(path)?;
        Ok(Self {
            kind: attributes.kind,
            mode: attributes.mode,
            modified: attributes.modified,
            owner,
            extended,
        })
    }
}

/// The metadata that an entry gets.
#[derive(Debug, Clone)]
pub struct Metadata {
    pub(crate) mode: u32,
    pub(crate) modified: Timestamp,
    /// Present in an archive transfer. Mode and time above then serve only an entry whose inode is
    /// not accessible.
    pub(crate) archived: Option<Arc<ArchivedMetadata>>,
    /// Takes the place of the rules of an archive.
    setter: Option<Arc<dyn SetMetadata>>,
}

/// The metadata of a file or a directory in a manifest.
#[derive(Debug, Clone)]
pub(crate) struct ListedMetadata {
    pub(crate) mode: u32,
    pub(crate) modified: Timestamp,
    pub(crate) inode: Option<Inode>,
}

impl ListedMetadata {
    pub(crate) fn of_inode(inode: Inode) -> Self {
        Self { mode: inode.mode, modified: inode.modified, inode: Some(inode) }
    }
}

impl Metadata {
    /// Returns what the policy allows the entry at `path`. A `setter` gets the whole inode, and
    /// decides by itself.
    pub(crate) fn new(
        rules: &Arc<ArchiveRules>,
        path: &Path,
        stated: ListedMetadata,
        setter: Option<Arc<dyn SetMetadata>>,
    ) -> Self {
        let archived = stated.inode.map(|inode| {
            if setter.is_some() { rules.hold(inode) } else { rules.admit(inode, path) }
        });
        Self { mode: stated.mode & rules.mode_mask, modified: stated.modified, archived, setter }
    }

    /// Returns the metadata for a newer version of the same file.
    pub(crate) fn renewed(
        &self,
        rules: &Arc<ArchiveRules>,
        path: &Path,
        stated: ListedMetadata,
    ) -> Self {
        Self::new(rules, path, stated, self.setter.clone())
    }

    /// Sets the metadata of an archive transfer. Returns false in another transfer, or if the inode
    /// is not accessible.
    pub(crate) fn set_inode(
        &self,
        open: impl FnOnce() -> io::Result<Box<dyn VfsInode>>,
        path: &Path,
    ) -> bool {
        let Some(archived) = &self.archived else { return false };
        let Some(setter) = &self.setter else { return archived.apply(open(), path) };
        setter.set(open(), &archived.inode);
        true
    }

    /// Sets the metadata of an open file that will get the name `path`.
    pub(crate) fn set_on_file(
        &self,
        file: &dyn VfsFile,
        path: &Path,
        warnings: &Warnings,
    ) -> io::Result<()> {
        if self.set_inode(|| file.inode(), path) {
            return Ok(());
        }
        warnings
            .set_attributes(path, Some(self.modified), |time| file.set_attributes(self.mode, time))
    }

    /// Sets the metadata of the file at `hidden`, which will get the name `path`.
    pub(crate) fn set_on_hidden(
        &self,
        base: &dyn VfsDir,
        hidden: &Path,
        path: &Path,
        warnings: &Warnings,
    ) -> io::Result<()> {
        if self.set_inode(|| base.open_inode(hidden), path) {
            return Ok(());
        }
        warnings.set_attributes(path, Some(self.modified), |time| {
            base.set_attributes(hidden, self.mode, time)
        })
    }

    /// Sets the metadata of a file or a directory under its final name. If it `may_be_set`, looks
    /// first, because a change would give the next sync something to write.
    pub(crate) fn set_in_place(
        &self,
        base: &dyn VfsDir,
        path: &Path,
        may_be_set: bool,
        warnings: &Warnings,
    ) -> io::Result<()> {
        if self.set_inode(|| base.open_inode(path), path) {
            return Ok(());
        }
        if may_be_set
            && base
                .attributes(path)
                .is_ok_and(|it| it.mode == self.mode && it.modified == self.modified)
        {
            return Ok(());
        }
        warnings.set_attributes_at(base, path, self.mode, self.modified)
    }
}
