//! Owner, mode and time of a received file. All functions block the thread.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::{ExtendedAttributes, Status, Timestamp, Vfs, VfsFile};

use crate::protocol::OfferExtension;
use crate::receiver::partial::partial_file::PartialFile;
use crate::receiver::write::archived::ArchivedMetadata;
use crate::receiver::write::protection::{
    Protection, ProtectionError, check_replaceable, limit_mode,
};
use crate::warnings::Warnings;
use crate::{TransferError, display_path};

/// The metadata that a sender has stated for a file.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileMetadata {
    /// Permission bits and modification time.
    pub(crate) attributes: Option<(u16, Timestamp)>,
    /// Whether the mode also applies in place of a file with a narrower one.
    pub(crate) source_mode: bool,
    /// Whether a file that stays keeps its time.
    pub(crate) only_compares: bool,
    /// Further metadata, in an archive transfer.
    pub(crate) archived: Option<Arc<ArchivedMetadata>>,
}

impl FileMetadata {
    pub(crate) fn offered(offer: OfferExtension, archived: Option<Arc<ArchivedMetadata>>) -> Self {
        let OfferExtension { attributes, source_mode, only_compares, .. } = offer;
        Self { attributes, source_mode, only_compares, archived }
    }

    /// Returns the metadata for an `existing` file that stays.
    pub(crate) fn limited_by(self, existing: &dyn VfsFile) -> Self {
        // Without a known mode, the file stays private.
        let mode = self.mode_in_place_of(existing.mode().ok().flatten().unwrap_or(0)) as u16;
        let kept = self.only_compares.then(|| existing.version().ok()).flatten();
        let kept = kept.map(|version| Timestamp::from_nanos(version.modified_ns));
        let limited = |(_, modified)| (mode, kept.unwrap_or(modified));
        Self { attributes: self.attributes.map(limited), ..self }
    }

    /// A stream has no mode, and keeps the `existing` one.
    fn mode_in_place_of(&self, existing: u32) -> u32 {
        match self.attributes {
            Some((mode, _)) if self.source_mode || self.archived.is_some() => mode.into(),
            Some((mode, _)) => limit_mode(mode.into(), existing),
            None => existing,
        }
    }

    /// Sets the metadata of the file for `path`. If the file system cannot store a part, that is
    /// only logged.
    pub(crate) fn apply(&self, file: &dyn VfsFile, path: &Path) -> Result<(), TransferError> {
        if self.archived.as_ref().is_some_and(|archived| archived.apply(file.inode(), path)) {
            return Ok(());
        }
        let Some((mode, modified)) = self.attributes else { return Ok(()) };
        Self::set(file, path, mode.into(), Some(modified))
    }

    /// Like [`apply`](Self::apply), for a new file that takes the place of the one at `path`.
    pub(crate) fn apply_to_replacement(
        &self,
        vfs: &dyn Vfs,
        file: &dyn VfsFile,
        path: &Path,
    ) -> Result<(), TransferError> {
        let Some(old) = self.protection_at(vfs, path)? else { return self.apply(file, path) };
        let mode = self.mode_in_place_of(old.mode);
        let warnings = Warnings::default();
        let passed = old.pass_on(file.inode(), mode, self.archived.is_some(), path, &warnings);
        passed.map_err(|error| error.for_file(path))?;
        log(&warnings, path);

        if self.archived.is_some() {
            return self.apply(file, path);
        }
        Self::set(file, path, mode, self.attributes.map(|(_, modified)| modified))
    }

    /// Fails as [`apply_to_replacement`](Self::apply_to_replacement) would, before any content has
    /// arrived. A dry run has no new `file`.
    pub(crate) fn check_replacement(
        &self,
        vfs: &dyn Vfs,
        file: Option<&dyn VfsFile>,
        path: &Path,
    ) -> Result<(), TransferError> {
        let Some(old) = self.protection_at(vfs, path)? else { return Ok(()) };
        let mode = self.mode_in_place_of(old.mode);
        match file.and_then(|file| file.inode().and_then(|inode| inode.status()).ok()?.owner) {
            Some(owner) => old.predict_for(owner, mode).map_err(|error| error.for_file(path)),
            None => check_replaceable(vfs, path),
        }
    }

    /// Returns what the file at `path` passes on to its replacement.
    fn protection_at(
        &self,
        vfs: &dyn Vfs,
        path: &Path,
    ) -> Result<Option<Protection>, TransferError> {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
        let sets_owner = self.archived.as_ref().is_some_and(|archived| archived.sets_owner());
        if sets_owner || vfs.metadata(path).is_err() {
            return Ok(None);
        }
        let read = || Protection::read(&*vfs.open_dir(dir)?, name.as_ref());
        read().map_err(|error: ProtectionError| error.for_file(path))
    }

    fn set(
        file: &dyn VfsFile,
        path: &Path,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> Result<(), TransferError> {
        let warnings = Warnings::default();
        let set = warnings.set_attributes(path, modified, |time| file.set_attributes(mode, time));
        log(&warnings, path);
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

    /// Warns if an archive removes the ACL of the existing file at `path`.
    pub(crate) fn advise(&self, vfs: &dyn Vfs, path: &Path) {
        let (Some(archived), Some(dir), Some(name)) =
            (&self.archived, path.parent(), path.file_name())
        else {
            return;
        };
        if let Ok(present) =
            vfs.open_dir(dir).and_then(|dir| dir.extended_attributes(name.as_ref()))
        {
            // The sender gets the advice too, and need not learn the directory.
            archived.advise_of_acls(name.as_ref(), &present);
        }
    }
}

fn log(warnings: &Warnings, path: &Path) {
    for warning in warnings.take("".as_ref()) {
        let message = warning.message;
        tracing::warn!(path = %display_path(path), "the content of the file was stored, but {message}");
    }
}

/// Owner, modification time and extended attributes.
type OfferedInode = (Option<(u32, u32)>, Timestamp, ExtendedAttributes);
