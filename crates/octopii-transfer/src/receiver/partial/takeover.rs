//! Finds the partial file that an earlier transfer has left for the same destination. All functions
//! block.
//!
//! The name of such a file depends only on its destination. A single file has its partial file
//! beside the destination, and a directory in one of its staging directories there. Each transfer
//! cleans up its own place, so it moves the partial file there before it continues.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{FileKind, Vfs};
use parking_lot::Mutex;

use super::name::{PartialName, is_staging_name};
use super::partial_file::Ownership;
use crate::old_data::old_partial_digest;

/// Maximum number of directories whose staging directories are remembered.
const MAX_LISTED: usize = 1024;

/// Finds partial files for all transfers of a service.
#[derive(Debug)]
pub(crate) struct PartialFileFinder {
    vfs: Arc<dyn Vfs>,
    /// The places for partial files in each directory. A listing for each file would take quadratic
    /// time.
    places: Mutex<BTreeMap<PathBuf, BTreeSet<PathBuf>>>,
}

impl PartialFileFinder {
    pub(crate) fn new(vfs: &Arc<dyn Vfs>) -> Arc<Self> {
        Arc::new(Self { vfs: Arc::clone(vfs), places: Mutex::default() })
    }

    /// Moves the partial file for `file` in `dir` to `own`, which is `dir` or a staging directory
    /// there. Neither has a symlink in its path.
    ///
    /// Unless the sender `is_own_user`, it does not get the partial file of a single file.
    pub(crate) fn gather(&self, dir: &Path, file: &Path, own: &Path, is_own_user: bool) {
        let name = PartialName::of_destination(file);
        let old_name = PartialName::of_digest(old_partial_digest(file));
        let mut places = self.places(dir, own);
        places.retain(|place| is_own_user || place != dir);

        for place in &places {
            for found in [&name, &old_name] {
                if (place != own || *found != name)
                    && let Err(e) = self.take_over(dir, place, found, own, &name)
                    && e.kind() != io::ErrorKind::NotFound
                {
                    tracing::debug!(dir = %place.display(), "cannot resume a partial file: {e}");
                }
            }
        }
    }

    /// Returns `dir`, `own`, and the other directories in `dir` with a staging name of this user.
    pub(crate) fn places(&self, dir: &Path, own: &Path) -> BTreeSet<PathBuf> {
        let known = self.places.lock().get(dir).cloned();
        let mut places = known.unwrap_or_else(|| {
            // A drop box cannot be listed.
            let names = self.vfs.open_dir(dir).and_then(|dir| dir.list(Path::new("")));
            let names = names.unwrap_or_default().filter(|name| is_staging_name(name));
            names.map(|name| dir.join(name)).collect()
        });
        places.extend([dir.to_owned(), own.to_owned()]);
        places.retain(|it| self.vfs.metadata(it).is_ok_and(|it| it.kind == FileKind::Directory));

        let mut listed = self.places.lock();
        if listed.len() >= MAX_LISTED {
            listed.clear();
        }
        listed.insert(dir.to_owned(), places.clone());
        places
    }

    /// Moves the partial file `found` and its journal from `place` to `own`. Fails if a running
    /// transfer has it.
    fn take_over(
        &self,
        dir: &Path,
        place: &Path,
        found: &PartialName,
        own: &Path,
        name: &PartialName,
    ) -> io::Result<()> {
        let _lock = found.lock_in(&*self.vfs, place)?;
        let file = found.file_in(place);
        let journal = found.journal_in(place);

        // Any user can choose these names. In a staging directory, a file that was complete can
        // have the owner of its source.
        let new = Ownership::of_new_file(&self.vfs, own).map_err(io::Error::other)?;
        let base = self.vfs.open_dir(dir)?;
        let read = |path: &Path| base.status(path.strip_prefix(dir).unwrap_or(path));
        let is_own = if place == dir {
            Ownership::of(&read(&file)?) == new && Ownership::of(&read(&journal)?) == new
        } else {
            Ownership::of(&read(place)?).user == new.user
        };
        if !is_own {
            return Err(io::Error::other("another user can have written it"));
        }

        // Only one of two files can be continued.
        let own_file = name.file_in(own);
        if let Ok(rival) = self.vfs.metadata(&own_file) {
            let _own_lock = name.lock_in(&*self.vfs, own)?;
            if rival.len >= self.vfs.metadata(&file)?.len {
                self.vfs.remove_file(&file)?;
                return self.vfs.remove_file(&journal);
            }
            self.vfs.remove_file(&own_file)?;
        }
        self.vfs.rename_no_replace(&file, &own_file)?;
        self.vfs.rename(&journal, &name.journal_in(own))
    }
}
