//! Removes the hidden files of a transfer, and those that earlier transfers have left.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use octopii_vfs::EntryKind;
use octopii_vfs::internal::{STAGING_PREFIX, staging_name};

use super::{LOG, StagingArea};
use crate::directory::receiver::hidden_files::leftovers::{
    remove_complete_files, remove_files, search,
};
use crate::directory::receiver::hidden_files::write_access::with_write_access;
use crate::protocol::name::is_own_name;
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::retention::if_present;
use crate::warnings::is_refusal;

impl StagingArea {
    /// Returns whether the cleanup has removed partial files of earlier transfers.
    pub(crate) fn has_removed_partials(&self) -> bool {
        self.partials.has_removed.load(Ordering::Relaxed)
    }

    /// Cleans up `dir`, after all its entries have an outcome. The own staging directory of the
    /// root stays.
    ///
    /// A mirror also removes what other commands have abandoned there.
    pub(crate) fn release(&self, dir: &Path) {
        // A shared root can be `/`, so nothing searches it. Leftovers go from the directories of
        // the manifest.
        if self.kind.is_shared() || self.is_mirror {
            for name in self.base.list(dir).unwrap_or_default() {
                if is_own_name(name.as_bytes())
                    && let Err(e) = self.clear_leftover(dir, &name)
                {
                    tracing::debug!(
                        target: LOG, dir = %dir.display(),
                        "cannot remove a hidden file: {e}"
                    );
                }
            }
        }

        let is_staged = dir != self.root && self.state.lock().dirs.contains(dir);
        if !is_staged {
            return;
        }
        // After an error, `finish` tries again and reports it.
        let is_gone = self.clear(&dir.join(self.name())).unwrap_or(false);
        if is_gone {
            self.state.lock().dirs.remove(dir);
        }
    }

    /// Removes a hidden entry, if it belongs to an earlier run of this transfer into a shared root,
    /// or has expired.
    fn clear_leftover(&self, dir: &Path, name: &OsStr) -> io::Result<()> {
        if let Some(partial) = PartialName::parse(name) {
            return self.partials.clear_single(&self.locate(dir.to_owned()), &partial);
        }

        // `finish` searches for the own directories of another root. It passes over those of a
        // transfer into a subdirectory.
        let is_searched = !self.kind.is_shared() && *name == *staging_name();
        if is_searched || !name.as_bytes().starts_with(STAGING_PREFIX.as_bytes()) {
            return Ok(());
        }

        let path = dir.join(name);
        let mut own_suffix = None;
        if self.was_interrupted || self.name.get().is_some() {
            own_suffix = name.as_bytes().strip_prefix(self.name().as_bytes());
        }
        let is_own_staging_dir = matches!(own_suffix, Some([]));
        let is_own_small_file = matches!(own_suffix, Some([b'.', ..]));

        if is_own_staging_dir {
            self.state.lock().dirs.insert(dir.to_owned());
        } else if is_own_small_file && self.was_interrupted {
            self.base.remove_file(&path)?;
        } else if self.base.attributes(&path)?.kind == EntryKind::Directory {
            self.clear(&path)?;
        } else if self.partials.is_expired_small_file(&path) {
            self.base.remove_file(&path)?;
        }
        Ok(())
    }

    /// Removes a staging directory, except for the partial files that must stay. Returns whether it
    /// is gone.
    fn clear(&self, staging: &Path) -> io::Result<bool> {
        let is_own = self.name.get().is_some_and(|own| staging.ends_with(own));
        self.partials.clear(&self.locate(staging.to_owned()), is_own)
    }

    /// Ends a failed transfer. Keeps only the partial files. With them, and with `keeps_root`, the
    /// staging directory of the root stays too.
    pub(crate) fn abandon(&self, keeps_root: bool) -> io::Result<()> {
        let base = &*self.base;
        let dirs = self.end();
        self.partials.keep_unfinished();

        // Without a record, the staging directory of the root must outlast the removed files on the
        // disk.
        let has_written = self.state.lock().count > 0;
        let mut has_files = false;
        if has_written && !self.has_record {
            let is_synced = base.is_file_system_sync_reliable() && base.sync_file_system().is_ok();
            has_files = !is_synced;
        }

        // The root comes last.
        for dir in dirs.iter().rev() {
            let staging = dir.join(self.name());
            remove_complete_files(base, &staging)?;
            let must_stay =
                *dir == self.root && (has_files || keeps_root || self.may_have_leftovers());
            if must_stay {
                continue;
            }
            // Partial files keep the directory.
            let removed = with_write_access(base, dir, || base.remove_dir(&staging));
            has_files |= removed.is_err();
        }

        self.lock.lock().take();
        Ok(())
    }

    /// Removes all hidden files, also those of earlier transfers, except partial files that a later
    /// transfer should continue. Calls `record` before the staging directory of the root goes.
    /// Returns only the error of `record`, because the files of the transfer are durable.
    pub(crate) fn finish(&self, record: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut dirs = self.end();
        if dirs.is_empty() && !self.may_have_leftovers() {
            return record();
        }
        let own = self.root.join(self.name());
        let has_own = dirs.remove(&self.root) || self.was_interrupted;

        let mut is_clean = true;
        for dir in &dirs {
            is_clean &= self.remove_hidden(dir, &[], &[dir.join(self.name())]);
        }
        if self.kind.is_shared() {
            // Nothing searches a shared root. A later transfer removes the file in `release`.
            is_clean = !self.state.lock().has_failed_discard;
        } else if self.may_have_leftovers() {
            let searched = search(&*self.base, &self.root, |dir, mut found| {
                found.dirs.retain(|dir| *dir != own);
                is_clean &= self.remove_hidden(dir, &found.files, &found.dirs);
                Ok(())
            });
            if let Err(e) = searched {
                tracing::warn!(target: LOG, "cannot search for hidden files: {e}");
            }
        }

        record()?;
        // While hidden files remain, this directory makes the next transfer search for them.
        if has_own && is_clean {
            self.remove_hidden(&self.root, &[], std::slice::from_ref(&own));
        }
        Ok(())
    }

    /// Removes hidden `files` and staging directories from `dir`. Its mode and time stay. Returns
    /// false if a later transfer should try again, or if partial files remain.
    fn remove_hidden(&self, dir: &Path, files: &[PathBuf], staging_dirs: &[PathBuf]) -> bool {
        let mut is_clean = true;
        let removed = with_write_access(&*self.base, dir, || {
            remove_files(&*self.base, files)?;
            for staging in staging_dirs {
                is_clean &= self.clear(staging)?;
            }
            Ok(())
        });
        if let Err(e) = if_present(removed) {
            tracing::warn!(
                target: LOG, dir = %self.absolute(dir).display(),
                "cannot remove hidden files: {e}"
            );
            // After these errors, another attempt would fail too.
            is_clean &= is_refusal(&e) || e.kind() == io::ErrorKind::ReadOnlyFilesystem;
        }
        is_clean
    }

    /// Refuses further staging directories, and returns the directories that have one.
    fn end(&self) -> BTreeSet<PathBuf> {
        let mut state = self.state.lock();
        state.has_ended = true;
        std::mem::take(&mut state.dirs)
    }
}
