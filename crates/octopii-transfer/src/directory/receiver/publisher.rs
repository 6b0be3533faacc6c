//! Gives an entry its final name, unless the user has written there while it arrived.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::DirHandle;

use super::edited_files::EditedFiles;
use super::failure::{EntryFailure, failed};
use super::stored_files::StoredFiles;
use crate::{Existing, FailureReason};

/// What the last rename of an entry may replace.
#[derive(Debug, Clone, Default)]
pub(crate) enum Publisher {
    #[default]
    Overwrites,
    KeepsExisting,
    SetsEditsAside(EditedFiles),
    /// It also records the new entry.
    ReplacesStored(Arc<StoredFiles>),
}

impl Publisher {
    pub(super) fn new(existing: Existing, stored_files: Option<Arc<StoredFiles>>) -> Self {
        match (stored_files, existing) {
            (Some(stored_files), _) => Self::ReplacesStored(stored_files),
            (None, Existing::Skip | Existing::Refuse) => Self::KeepsExisting,
            (None, Existing::KeepBoth | Existing::Replace) => Self::Overwrites,
        }
    }

    pub(super) fn stored_files(&self) -> Option<&Arc<StoredFiles>> {
        if let Self::ReplacesStored(stored_files) = self { Some(stored_files) } else { None }
    }

    /// Frees `path` for the `new` entry, if it has an edited file that must stay. Returns whether
    /// it has. Blocks.
    pub(super) fn keep_edit(
        &self,
        base: &DirHandle,
        new: Option<&Path>,
        path: &Path,
    ) -> Result<bool, EntryFailure> {
        let Self::SetsEditsAside(edits) = self else { return Ok(false) };
        edits.set_aside(base, new, path).map_err(failed("setting the edited file aside"))
    }

    /// Renames the entry with a `hidden` name to `path`. Blocks.
    pub(super) fn publish(
        &self,
        base: &DirHandle,
        hidden: &Path,
        path: &Path,
    ) -> Result<(), EntryFailure> {
        let renamed = match self {
            Self::Overwrites | Self::SetsEditsAside(_) => {
                self.keep_edit(base, Some(hidden), path)?;
                return base.rename(hidden, path, true).map_err(failed("renaming"));
            }
            Self::KeepsExisting => base.rename(hidden, path, false),
            Self::ReplacesStored(stored_files) => replace_stored(stored_files, base, hidden, path),
        };
        renamed.map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists => EntryFailure::new(
                FailureReason::NameConflict,
                "was written at the receiver during the transfer, and stays as it is",
            ),
            _ => failed("renaming")(e),
        })
    }
}

fn replace_stored(
    stored_files: &StoredFiles,
    base: &DirHandle,
    hidden: &Path,
    path: &Path,
) -> io::Result<()> {
    // Under its final name, it can be edited at once.
    let new = base.attributes(hidden)?;
    let is_own = base.attributes(path).is_ok_and(|old| !stored_files.is_edited(path, &old));
    base.rename(hidden, path, is_own)?;
    stored_files.insert(path, &new);
    Ok(())
}
