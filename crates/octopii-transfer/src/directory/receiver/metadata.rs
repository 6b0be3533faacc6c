//! Sets the owner, the extended attributes, the mode and the time of the entries of a directory.
//! All functions block.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use octopii_vfs::internal::UNFINISHED_DIR_MODE;
use octopii_vfs::{
    DirHandle, EntryKind, ExtendedAttributes, Status, Timestamp, VfsDir, VfsFile, VfsInode,
};

use super::failure::{EntryFailure, failed};
use crate::plan::precedence::Precedence;
use crate::protocol::inode::Inode;
use crate::receiver::write::archived::{ArchiveRules, ArchivedMetadata};
use crate::receiver::write::inode::SET_GROUP_ID;
use crate::receiver::write::protection::{Protection, ProtectionError, limit_mode};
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
    replaced: Option<ReplacedFile>,
}

/// An existing file that passes its [`Protection`] on to the new one.
#[derive(Debug, Clone)]
struct ReplacedFile {
    base: DirHandle,
    limits_mode: bool,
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
        let mode = stated.mode & rules.mode_mask;
        let mode = archived.as_ref().map_or(mode, |archived| archived.inode.without_acl(mode));
        Self { mode, modified: stated.modified, archived, setter, replaced: None }
    }

    /// Adapts the metadata of a file to the entry that the destination has under its name.
    pub(crate) fn take_place_of(
        &mut self,
        base: &DirHandle,
        found: &Status,
        precedence: Option<Precedence>,
    ) {
        let Some(precedence) = precedence else { return };
        let sets_owner = self.archived.as_ref().is_some_and(|archived| archived.sets_owner());
        if found.attributes.kind != EntryKind::File || sets_owner {
            return;
        }
        let limits_mode = !precedence.modes && self.archived.is_none();
        self.replaced = Some(ReplacedFile { base: Arc::clone(base), limits_mode });
        self.mode = self.mode_in_place_of(found.attributes.mode);
    }

    fn mode_in_place_of(&self, existing: u32) -> u32 {
        match &self.replaced {
            Some(replaced) if replaced.limits_mode => limit_mode(self.mode, existing),
            _ => self.mode,
        }
    }

    /// Fails as the replacement of the file at `path` normally would. Changes nothing.
    pub(crate) fn predict_replacement(&self, path: &Path) -> Result<(), EntryFailure> {
        let Some(replaced) = &self.replaced else { return Ok(()) };
        Ok(Protection::predict(&*replaced.base, path)?)
    }

    /// Returns whether the file at `path` loses no protection as a further name of `other` in
    /// `dir`.
    pub(crate) fn is_kept_by(&self, path: &Path, dir: &dyn VfsDir, other: &Path) -> bool {
        let Some(replaced) = &self.replaced else { return true };
        match (Protection::read(&*replaced.base, path), Protection::read(dir, other)) {
            (Ok(own), Ok(other)) => own == other,
            _ => false,
        }
    }

    /// Protects a new file like the one at `path`, which it replaces. Returns its mode.
    fn protect(
        &self,
        open: impl FnOnce() -> io::Result<Box<dyn VfsInode>>,
        path: &Path,
        warnings: &Warnings,
    ) -> Result<u32, ProtectionError> {
        let Some(replaced) = &self.replaced else { return Ok(self.mode) };
        let Some(old) = Protection::read(&*replaced.base, path)? else { return Ok(self.mode) };
        let mode = self.mode_in_place_of(old.mode);
        old.pass_on(open(), mode, self.archived.is_some(), path, warnings)?;
        Ok(mode)
    }

    /// Returns the metadata for a newer version of the same file.
    pub(crate) fn renewed(
        &self,
        rules: &Arc<ArchiveRules>,
        path: &Path,
        stated: ListedMetadata,
    ) -> Self {
        let renewed = Self::new(rules, path, stated, self.setter.clone());
        Self { replaced: self.replaced.clone(), ..renewed }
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
    ) -> Result<(), EntryFailure> {
        let mode = self.protect(|| file.inode(), path, warnings)?;
        if self.set_inode(|| file.inode(), path) {
            return Ok(());
        }
        warnings
            .set_attributes(path, Some(self.modified), |time| file.set_attributes(mode, time))
            .map_err(failed("setting mode and time"))
    }

    /// Sets the metadata of the file at `hidden`, which will get the name `path`.
    pub(crate) fn set_on_hidden(
        &self,
        base: &dyn VfsDir,
        hidden: &Path,
        path: &Path,
        warnings: &Warnings,
    ) -> Result<(), EntryFailure> {
        let mode = self.protect(|| base.open_inode(hidden), path, warnings)?;
        if self.set_inode(|| base.open_inode(hidden), path) {
            return Ok(());
        }
        warnings
            .set_attributes(path, Some(self.modified), |time| {
                base.set_attributes(hidden, mode, time)
            })
            .map_err(failed("setting mode and time"))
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

/// Returns whether a transfer has created a directory, and none has given it a mode since.
pub(crate) fn is_unfinished(mode: u32) -> bool {
    mode & !SET_GROUP_ID == UNFINISHED_DIR_MODE
}
