//! Files of obsolete segments, kept for reuse.
//!
//! Overwriting allocated blocks is the fastest durable write. A new file must be filled with zeroes
//! first, so each byte goes to the disk twice. Old content cannot be mistaken for new content,
//! because every checksum includes the salt of the segment.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{FileHandle, FileKind, OpenMode, Vfs};

use crate::error::{CommitError, OpenError};
use crate::format::segment::{file_name, is_spare, spare_name, unused_page};

/// Maximum number of spares.
const MAX_SPARES: usize = 8;

#[derive(Debug)]
struct SpareFile {
    path: PathBuf,
    file: FileHandle,
    len: u64,
}

/// The spare files of a log.
#[derive(Debug, Default)]
pub(crate) struct SpareFiles {
    files: Vec<SpareFile>,
    /// Segments started since segments were last retired. This is the estimated number of spares
    /// needed until the next time.
    begun: usize,
}

impl SpareFiles {
    /// Opens the spares that are in the directory and removes unusable ones. Their names must be
    /// durable.
    pub(crate) fn find(vfs: &dyn Vfs, dir: &Path, segment_size: u64) -> Result<Self, OpenError> {
        let mut files = Vec::new();
        for entry in vfs.read_dir(dir).map_err(OpenError::io("list", dir))? {
            let path = dir.join(&entry.name);
            if !is_spare(&entry.name) || entry.metadata.kind != FileKind::File {
                continue;
            }
            if files.len() < MAX_SPARES && fits(entry.metadata.len, segment_size) {
                let file =
                    vfs.open(&path, OpenMode::ReadWrite).map_err(OpenError::io("open", &path))?;
                files.push(SpareFile { path, file, len: entry.metadata.len });
            } else {
                vfs.remove_file(&path).map_err(OpenError::io("remove", &path))?;
            }
        }
        Ok(Self { files, begun: 0 })
    }

    pub(crate) fn len(&self) -> usize {
        self.files.len()
    }

    /// Keeps or removes the files of obsolete segments. On a full disk it removes them all.
    ///
    /// Ignores errors: the next opening of the log finds the files again.
    pub(crate) fn retire(
        &mut self,
        vfs: &dyn Vfs,
        dir: &Path,
        segment_size: u64,
        retired: Vec<(u64, FileHandle)>,
        is_full: bool,
    ) {
        let wanted = if is_full { 0 } else { self.begun.clamp(1, MAX_SPARES) };
        self.begun = 0;
        for (sequence, file) in retired {
            let path = dir.join(file_name(sequence));
            // A reader with a handle must not see the file change. If this is the only handle, no
            // reader can get another.
            let is_alone = Arc::strong_count(&file) == 1;
            let len = file.len().ok().filter(|len| fits(*len, segment_size));
            let spare = dir.join(spare_name(sequence));
            let is_wanted = is_alone && self.files.len() < wanted;
            if is_wanted
                && let Some(len) = len
                && vfs.rename(&path, &spare).is_ok()
            {
                self.files.push(SpareFile { path: spare, file, len });
            } else {
                let _ = vfs.remove_file(&path);
            }
        }
        // Reuse the files only if their new names are durable. Otherwise a crash could restore them
        // as segments.
        if vfs.sync_dir(dir).is_err() {
            self.release(vfs);
        }
    }

    /// Removes all spares to free their space. Returns whether there were any.
    pub(crate) fn release(&mut self, vfs: &dyn Vfs) -> bool {
        let any = !self.files.is_empty();
        for spare in self.files.drain(..) {
            let _ = vfs.remove_file(&spare.path);
        }
        any
    }

    /// Renames a spare to the name of a segment. The caller must sync the directory to make the
    /// name durable. Returns the file and its length.
    pub(crate) fn take(
        &mut self,
        vfs: &dyn Vfs,
        path: &Path,
    ) -> Result<Option<(FileHandle, u64)>, CommitError> {
        self.begun += 1;
        let Some(SpareFile { path: from, file, len }) = self.files.pop() else { return Ok(None) };
        // If the power fails before the new header is written, recovery must not mistake the file
        // for a damaged segment.
        file.write_all_at(&unused_page(), 0).map_err(|e| CommitError::Fatal("write", e))?;
        file.sync_data().map_err(|e| CommitError::Fatal("sync", e))?;
        if vfs.rename_no_replace(&from, path).is_err() {
            // The spare is missing. The caller creates a new file.
            return Ok(None);
        }
        Ok(Some((file, len)))
    }
}

/// Returns whether a file of this length is suitable for segments of this size.
fn fits(len: u64, segment_size: u64) -> bool {
    (segment_size / 2..=segment_size * 2).contains(&len)
}
