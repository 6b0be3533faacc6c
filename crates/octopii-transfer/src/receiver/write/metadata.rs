//! Owner, mode and time of a received file. All functions block the thread.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::{EntryKind, ExtendedAttributes, Status, Timestamp, Vfs, VfsFile};

use crate::receiver::partial::partial_file::PartialFile;
use crate::receiver::write::archived::ArchivedMetadata;
use crate::warnings::Warnings;
use crate::{TransferError, display_path};

/// The metadata that a sender has stated for a file.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileMetadata {
    /// Permission bits and modification time.
    pub(crate) attributes: Option<(u16, Timestamp)>,
    /// Further metadata, in an archive transfer.
    pub(crate) archived: Option<Arc<ArchivedMetadata>>,
    pub(crate) warnings: Arc<Warnings>,
}

impl FileMetadata {
    /// Sets the metadata of the file for `path`. If the file system cannot store a part, that is
    /// only logged.
    pub(crate) fn apply(&self, file: &dyn VfsFile, path: &Path) -> Result<(), TransferError> {
        if self.archived.as_ref().is_some_and(|archived| archived.apply(file.inode(), path)) {
            return Ok(());
        }
        let Some((mode, modified)) = self.attributes else { return Ok(()) };
        Self::set(file, path, mode.into(), Some(modified))
    }

    /// Gives a stream, which has no mode, the permissions of the file at `path`, which it replaces.
    pub(crate) fn inherit_mode(
        &self,
        vfs: &dyn Vfs,
        file: &dyn VfsFile,
        path: &Path,
    ) -> Result<(), TransferError> {
        let (None, None, Some(dir), Some(name)) =
            (self.attributes, &self.archived, path.parent(), path.file_name())
        else {
            return Ok(());
        };
        match vfs.open_dir(dir).and_then(|dir| dir.attributes(name.as_ref())) {
            Ok(found) if found.kind == EntryKind::File => {
                Self::set(file, path, found.mode & 0o777, None)
            }
            // Without a known mode, the file stays private.
            _ => Ok(()),
        }
    }

    fn set(
        file: &dyn VfsFile,
        path: &Path,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> Result<(), TransferError> {
        let warnings = Warnings::default();
        let set = warnings.set_attributes(path, modified, |time| file.set_attributes(mode, time));
        for warning in warnings.take("".as_ref()) {
            tracing::warn!(path = %display_path(path), "the content of the file was stored, but {}", warning.error.message);
        }
        set.map_err(|e| TransferError::store("setting mode and time of", path, e))
    }

    /// Returns whether the file needs no change.
    pub(crate) fn matches(&self, file: &dyn VfsFile) -> bool {
        self.passes(file, ArchivedMetadata::matches)
    }

    /// Returns whether the file needs a change that the receiver can make.
    pub(crate) fn corrects(&self, file: &dyn VfsFile) -> bool {
        !self.passes(file, |archived, status, attributes| !archived.corrects(status, attributes))
    }

    fn passes(
        &self,
        file: &dyn VfsFile,
        test: fn(&ArchivedMetadata, &Status, &ExtendedAttributes) -> bool,
    ) -> bool {
        if let Some(archived) = &self.archived {
            let read =
                file.inode().and_then(|inode| Ok((inode.status()?, inode.extended_attributes()?)));
            return read.is_ok_and(|(status, attributes)| test(archived, &status, &attributes));
        }
        self.attributes.is_none_or(|(mode, modified)| {
            file.mode().is_ok_and(|found| found == Some(mode.into()))
                && file
                    .version()
                    .is_ok_and(|found| Timestamp::from_nanos(found.modified_ns) == modified)
        })
    }

    /// Returns whether a new copy beside the file at `path` would have another mode, or in an
    /// archive transfer any other metadata.
    pub(crate) fn would_differ(&self, vfs: &Arc<dyn Vfs>, file: &dyn VfsFile, path: &Path) -> bool {
        let (Some((mode, _)), Some(dir)) = (self.attributes, path.parent()) else { return false };
        let has_mode = || file.mode().is_ok_and(|found| found == Some(mode.into()));
        if if self.archived.is_some() { self.matches(file) } else { has_mode() } {
            return false;
        }
        // FAT, for example, has one mode for all files. An empty file shows what the file system
        // would store.
        let Ok(probe) = PartialFile::create(vfs, dir) else { return true };
        let probe = &**probe.file();
        self.apply(probe, path).is_err() || self.stored_in(probe).ok() != self.stored_in(file).ok()
    }

    fn stored_in(&self, file: &dyn VfsFile) -> io::Result<(Option<u32>, Option<OfferedInode>)> {
        let archive = |_| {
            let inode = file.inode()?;
            let status = inode.status()?;
            io::Result::Ok((status.owner, status.attributes.modified, inode.extended_attributes()?))
        };
        Ok((file.mode()?, self.archived.as_ref().map(archive).transpose()?))
    }

    /// Warns if the existing file at `path` is better protected than its replacement.
    pub(crate) fn advise(&self, vfs: &dyn Vfs, path: &Path) {
        let (Some((mode, _)), Some(dir), Some(name)) =
            (self.attributes, path.parent(), path.file_name())
        else {
            return;
        };
        let Ok(dir) = vfs.open_dir(dir) else { return };
        let Ok(found) = dir.attributes(name.as_ref()) else { return };
        // The sender gets the advice too, and need not learn the directory.
        self.warnings.advise_of_mode(name.as_ref(), &found, mode.into());
        if let Some(archived) = &self.archived {
            archived.advise_of_acls(
                name.as_ref(),
                &dir.extended_attributes(name.as_ref()).unwrap_or_default(),
            );
        }
    }
}

/// Owner, modification time and extended attributes.
type OfferedInode = (Option<(u32, u32)>, Timestamp, ExtendedAttributes);
