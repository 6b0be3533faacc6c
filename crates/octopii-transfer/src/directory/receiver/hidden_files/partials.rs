//! The partial files in staging directories. All methods block.
//!
//! A partial file belongs to its destination path. Any later transfer of this user to that path
//! continues it (see `receiver/partial/takeover.rs`). A lock shows that a running transfer has it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use octopii_vfs::{DirHandle, OpenMode, Vfs};
use parking_lot::Mutex;

use crate::directory::receiver::requested::HIDDEN_NAME_START;
use crate::receiver::partial::name::PartialName;
use crate::receiver::partial::retention::{RetentionLimits, if_present, prune};

const LOG: &str = "octopii_transfer::directory::receiver::place::partials";

/// A staging directory.
#[derive(Debug, Clone)]
pub(crate) struct StagingDir {
    /// Path below the base.
    pub(super) path: PathBuf,
    pub(crate) absolute: PathBuf,
}

/// Which hidden files of earlier transfers stay.
#[derive(Debug, Clone, Copy)]
pub(super) enum StagingRetention {
    /// All of them.
    Everything,
    /// The partial files for this time, because other jobs write to the directory too.
    Partials(Duration),
    /// Those of other staging directories for this time. Nothing else continues the own ones of a
    /// complete directory.
    Foreign(Duration),
}

/// Continues, keeps and removes partial files for one transfer.
#[derive(Debug)]
pub(super) struct TreePartialFiles {
    pub(super) vfs: Arc<dyn Vfs>,
    base: DirHandle,
    retention: StagingRetention,
    /// Whether the partial files in the own staging directories stay for a later transfer, if this
    /// one has not offered them.
    keeps_own: AtomicBool,
    /// Whether [`clear`](Self::clear) has removed a partial file that no transfer was using.
    pub(super) has_removed: AtomicBool,
    /// The large files that were offered and are not at their destination yet, by their hidden path
    /// when complete.
    unfinished: Mutex<BTreeMap<PathBuf, UnfinishedFile>>,
}

#[derive(Debug)]
struct UnfinishedFile {
    dir: StagingDir,
    name: PartialName,
}

impl TreePartialFiles {
    pub(super) fn new(vfs: Arc<dyn Vfs>, base: DirHandle, retention: StagingRetention) -> Self {
        let keeps_own = AtomicBool::new(!matches!(retention, StagingRetention::Foreign(_)));
        Self {
            vfs,
            base,
            retention,
            keeps_own,
            has_removed: AtomicBool::new(false),
            unfinished: Mutex::default(),
        }
    }

    /// Lets [`clear`](Self::clear) remove the own partial files at any age, except those of
    /// unfinished files.
    pub(super) fn give_up_own(&self) {
        self.keeps_own.store(false, Ordering::Relaxed);
    }

    /// Prepares the partial file `name` in `own`, which is renamed to `complete` when all content
    /// has arrived.
    pub(super) fn begin(&self, own: StagingDir, name: PartialName, complete: PathBuf) {
        if !self.is_unfinished(&own, &name) {
            self.reopen_complete(&own, &name, &complete);
        }
        self.unfinished.lock().insert(complete, UnfinishedFile { dir: own, name });
    }

    /// Turns the complete file that a killed process has left beside its journal into the partial
    /// file again. Its name begins like that of `complete`.
    fn reopen_complete(&self, own: &StagingDir, name: &PartialName, complete: &Path) {
        if !self.has_only_journal(own, name) {
            return;
        }

        let start = &complete.file_name().unwrap_or_default().as_bytes()[..HIDDEN_NAME_START];
        let mut names = self.base.list(&own.path).unwrap_or_default();
        let Some(found) = names.find(|found| found.as_bytes().starts_with(start)) else { return };

        if let Err(e) = self.vfs.rename(&own.absolute.join(found), &name.file_in(&own.absolute)) {
            tracing::debug!(
                target: LOG,
                dir = %own.absolute.display(),
                "cannot reuse a file that an interrupted transfer had completed: {e}"
            );
        }
    }

    fn has_only_journal(&self, dir: &StagingDir, name: &PartialName) -> bool {
        let exists = |path: PathBuf| self.vfs.metadata(&path).is_ok();
        exists(name.journal_in(&dir.absolute)) && !exists(name.file_in(&dir.absolute))
    }

    /// Removes the journal of a large file that has left its hidden path `complete`. Does nothing
    /// for another path.
    pub(super) fn finish(&self, complete: &Path) {
        let Some(file) = self.unfinished.lock().remove(complete) else { return };
        self.remove_journal(&file.dir, &file.name);
    }

    fn remove_journal(&self, dir: &StagingDir, name: &PartialName) {
        if let Err(e) = if_present(self.base.remove_file(&name.journal_in(&dir.path))) {
            tracing::debug!(
                target: LOG, dir = %dir.absolute.display(),
                "cannot remove a journal: {e}"
            );
        }
    }

    /// Turns the complete files that have not reached their destination into partial files again,
    /// so that the next transfer sends only what their journals lack.
    pub(super) fn keep_unfinished(&self) {
        for (complete, UnfinishedFile { dir, name }) in std::mem::take(&mut *self.unfinished.lock())
        {
            if !self.has_only_journal(&dir, &name) {
                continue;
            }

            let complete = dir.absolute.join(complete.file_name().unwrap_or_default());
            if self.vfs.rename(&complete, &name.file_in(&dir.absolute)).is_err() {
                // A journal without its file is of no use.
                self.remove_journal(&dir, &name);
            }
        }
    }

    /// Removes everything from a staging directory that no transfer is using or should continue,
    /// and then the directory itself. Returns whether it is gone.
    pub(super) fn clear(&self, dir: &StagingDir, is_own: bool) -> io::Result<bool> {
        // Another transfer locks its directory in the root, and has only its files locked below.
        let lock = if is_own { Ok(None) } else { self.base.lock_dir(&dir.path) };
        let _lock = match lock {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            lock => if_present(lock)?,
        };

        let is_abandoned = match self.retention {
            StagingRetention::Everything => false,
            StagingRetention::Partials(_) | StagingRetention::Foreign(_) => {
                is_own || self.has_expired(&dir.path)
            }
        };
        let mut partials = BTreeSet::new();
        for name in if_present(self.base.list(&dir.path))? {
            if let Some(partial) = PartialName::parse(&name) {
                partials.insert(partial);
            } else if is_abandoned {
                if_present(self.base.remove_file(&dir.path.join(name)))?;
            }
        }
        self.clear_partials(dir, partials, is_own, is_abandoned)?;

        match if_present(self.base.remove_dir(&dir.path)) {
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    /// Removes the expired partial file of a single file, which is in `dir` itself.
    pub(super) fn clear_single(&self, dir: &StagingDir, name: &PartialName) -> io::Result<()> {
        let names = std::slice::from_ref(name);
        prune(&*self.vfs, &dir.absolute, names, self.limits(), SystemTime::now()).map(drop)
    }

    fn clear_partials(
        &self,
        dir: &StagingDir,
        names: BTreeSet<PartialName>,
        is_own: bool,
        is_abandoned: bool,
    ) -> io::Result<()> {
        let mut unused = Vec::new();
        for name in names {
            if is_own && name.is_in_use(&*self.vfs, &dir.absolute) {
                // The sender has given this file up.
                if_present(self.base.remove_file(&name.journal_in(&dir.path)))?;
                if_present(self.base.remove_file(&name.file_in(&dir.path)))?;
                continue;
            }

            // A journal without its partial file belongs to a complete file, and stays with it.
            let is_needed = match self.has_only_journal(dir, &name) {
                true => !is_abandoned,
                false => self.is_unfinished(dir, &name),
            };
            if !is_needed {
                unused.push(name);
            }
        }

        let is_given_up = is_own && !self.keeps_own.load(Ordering::Relaxed);
        let limits =
            if is_given_up { RetentionLimits::for_time(Duration::ZERO) } else { self.limits() };
        let swept = prune(&*self.vfs, &dir.absolute, &unused, limits, SystemTime::now())?;
        self.has_removed.fetch_or(swept.removed > 0, Ordering::Relaxed);
        Ok(())
    }

    /// The limits for the number and the size of the files wait for the sweep after the transfer.
    fn limits(&self) -> RetentionLimits {
        RetentionLimits::for_time(match self.retention {
            StagingRetention::Everything => Duration::MAX,
            StagingRetention::Partials(time) | StagingRetention::Foreign(time) => time,
        })
    }

    /// Returns whether this transfer has tried to continue the file, and has failed, for example on
    /// a full disk.
    fn is_unfinished(&self, dir: &StagingDir, name: &PartialName) -> bool {
        self.unfinished.lock().values().any(|file| file.dir.path == dir.path && file.name == *name)
    }

    /// Returns whether an entry is missing, or was not modified within the retention.
    fn has_expired(&self, path: &Path) -> bool {
        let Ok(found) = self.base.attributes(path) else { return true };
        self.is_past_retention(found.modified.seconds.into())
    }

    /// Returns whether the hidden small file at `path` was written before the retention.
    pub(super) fn is_expired_small_file(&self, path: &Path) -> bool {
        // Its time of modification is that of its source.
        let version = self.base.open(path, OpenMode::Read).and_then(|file| file.version());
        version.is_ok_and(|version| self.is_past_retention(version.changed_ns / 1_000_000_000))
    }

    fn is_past_retention(&self, unix_seconds: i128) -> bool {
        let since_1970 = Duration::from_secs(unix_seconds.try_into().unwrap_or(0));
        let written = SystemTime::UNIX_EPOCH.checked_add(since_1970);
        written.is_some_and(|written| self.limits().has_expired(written, SystemTime::now()))
    }
}
