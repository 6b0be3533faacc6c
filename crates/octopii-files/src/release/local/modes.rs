//! Gives the entries of a version their published modes again. Blocks.
//!
//! A container platform can change every mode on a volume at each mount, as Kubernetes does for
//! `fsGroup`. That happens to all members at once, so no transfer could repair it.

use std::io;
use std::path::Path;

use octopii_transfer::internal::Content;
use octopii_vfs::EntryKind;

use super::manifest::{self, ManifestEntryKind};
use super::repository::{FILES, MANIFEST, VersionRepository, installed};

impl VersionRepository {
    /// Restores the modes that the manifest of a version lists, if it describes `content`. Any
    /// other damage is left to the check of that version.
    pub fn restore_modes(&self, version: u64, content: &Content) {
        if self.has(version)
            && let Err(error) = self.try_restore_modes(&installed(version), content)
        {
            tracing::debug!("cannot restore the modes of version {version}: {error}");
        }
    }

    fn try_restore_modes(&self, place: &Path, content: &Content) -> io::Result<()> {
        let manifest = self.manifest(place)?;
        if manifest::summarize(&manifest)? != *content {
            return Err(io::Error::other("the manifest describes other content"));
        }

        let files = place.join(FILES);
        self.restore_mode(place, EntryKind::Directory, 0o755)?;
        self.restore_manifest_mode(place)?;
        self.restore_mode(&files, EntryKind::Directory, 0o755)?;
        for entry in manifest::entries(&manifest) {
            let entry = entry?;
            let (kind, mode) = match entry.kind {
                ManifestEntryKind::Directory { mode } => (EntryKind::Directory, mode),
                ManifestEntryKind::File { mode, .. } => (EntryKind::File, mode),
                ManifestEntryKind::Link(_) => continue,
            };
            self.restore_mode(&files.join(entry.path()), kind, mode)?;
        }
        Ok(())
    }

    /// Closes the manifest of a version with private entries, and opens any other.
    pub(super) fn restore_manifest_mode(&self, place: &Path) -> io::Result<()> {
        let mode = manifest::mode_for(&self.manifest(place)?)?;
        self.restore_mode(&place.join(MANIFEST), EntryKind::File, mode)
    }

    fn restore_mode(&self, path: &Path, kind: EntryKind, mode: u32) -> io::Result<()> {
        let found = match self.dir.attributes(path) {
            // The other files may be all that a repair can get from this member.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            found => found?,
        };
        if found.kind == kind && found.mode != mode {
            self.dir.set_attributes(path, mode, None)?;
        }
        Ok(())
    }
}
