//! Removes files at the receiver that the source does not have.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::iter::Chain;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, vec};

use octopii_vfs::{Attributes, DirHandle, EntryKind, Names, Status};

use crate::directory::overlap::SourceOverlap;
use crate::directory::receiver::failure::{EntryFailure, UnreportedOutcome, failed};
use crate::directory::receiver::hidden_files::staging::StagingArea;
use crate::directory::receiver::manifest::ManifestOrder;
use crate::directory::receiver::read_only_dir::ReadOnlyDir;
use crate::directory::receiver::rules::{ReceiveRules, RestoredTimes};
use crate::directory::receiver::unlisted::UnlistedPaths;
use crate::plan::exclude::Exclude;
use crate::protocol::transfer_activity::TransferActivity;
use crate::warnings::Warnings;
use crate::{EntryOutcome, FailureCode, FailureReason, TransferError};

/// A removal in progress. It resolves all paths below the base and never follows links. All methods
/// block.
///
/// If it is dropped early, directories can have a different mode and time. The next transfer
/// corrects them.
#[derive(Debug)]
pub(crate) struct EntryRemover {
    base: DirHandle,
    /// Has the path of the received directory, and knows the partial files of running transfers.
    staging: Arc<StagingArea>,
    activity: Arc<TransferActivity>,
    exclude: Exclude,
    overlap: Arc<SourceOverlap>,
    todo: UnlistedPaths,
    emptying: Vec<EmptiedDir>,
    /// Original attributes of the directories from which something was removed.
    parents: BTreeMap<PathBuf, Attributes>,
    /// Number of entries that the limit of the sender still allows.
    allowed: u64,
    /// Whether each changed directory needs a sync of its own.
    syncs_each: bool,
    /// First error of such a sync.
    failed_sync: Option<io::Error>,
    rules: Arc<dyn ReceiveRules>,
    /// Whether this removal only counts. The rules would take each entry as removed, so they are
    /// not asked.
    is_counting: bool,
}

/// A directory that is being emptied.
#[derive(Debug)]
struct EmptiedDir {
    path: PathBuf,
    /// Original attributes.
    before: Status,
    /// Names that still exist. In the order of rsync, they are in the second part.
    names: Chain<Names, vec::IntoIter<OsString>>,
    /// Whether it contains excluded files, and therefore stays.
    stays: bool,
}

impl EntryRemover {
    /// Removes `todo`, except excluded entries, the source itself, and partial files that other
    /// transfers are writing.
    pub(crate) fn new(
        base: DirHandle,
        staging: Arc<StagingArea>,
        activity: Arc<TransferActivity>,
        todo: UnlistedPaths,
        exclude: Exclude,
        overlap: Arc<SourceOverlap>,
        rules: Arc<dyn ReceiveRules>,
    ) -> Self {
        Self {
            syncs_each: !base.is_file_system_sync_reliable(),
            base,
            staging,
            activity,
            exclude,
            overlap,
            todo,
            emptying: Vec::new(),
            parents: BTreeMap::new(),
            allowed: u64::MAX,
            failed_sync: None,
            rules,
            is_counting: false,
        }
    }

    /// Counts the entries to remove, and fails if there are more than `most` with those that the
    /// transfer has `removed` before. Changes nothing.
    pub(crate) fn limited(self, most: u64, removed: u64) -> Result<Self, TransferError> {
        let view = Arc::new(ReadOnlyDir::new(Arc::clone(&self.base)));
        let mut counting = Self::new(
            Arc::clone(&view) as DirHandle,
            Arc::clone(&self.staging),
            Arc::clone(&self.activity),
            self.todo.clone(),
            self.exclude.clone(),
            Arc::clone(&self.overlap),
            Arc::clone(&self.rules),
        );
        counting.is_counting = true;

        let mut count = removed;
        while let Some((_, outcome)) = counting.next() {
            count += u64::from(outcome.is_ok());
            if count > most {
                let what = if removed == 0 {
                    "nothing was"
                } else {
                    "only directories in the way of new files were"
                };
                let message = format!(
                    "{what} removed, because the number of files and directories to remove is over \
                     the limit of {most}: check the source, or raise the limit"
                );
                return Err(TransferError::unacceptable(FailureCode::TooLarge, message));
            }
        }

        self.activity.check_running()?;
        view.check()?;
        Ok(Self { allowed: most.saturating_sub(removed), ..self })
    }

    /// Removes up to `most` entries and returns their outcomes. Returns nothing at the end, and
    /// fails if the transfer has ended before that.
    pub(crate) fn step(
        &mut self,
        most: usize,
    ) -> Result<Vec<(PathBuf, UnreportedOutcome)>, TransferError> {
        let outcomes: Vec<_> = std::iter::from_fn(|| self.next()).take(most).collect();
        if outcomes.is_empty() {
            self.activity.check_running()?;
        }
        Ok(outcomes)
    }

    /// Returns `None` at the end, and as soon as the transfer has ended.
    fn next(&mut self) -> Option<(PathBuf, UnreportedOutcome)> {
        loop {
            if !self.activity.work() {
                return None;
            }

            let (path, removed) = match self.emptying.last_mut() {
                Some(dir) => match dir.names.next() {
                    Some(name) => {
                        let path = dir.path.join(name);
                        let removed = self.remove_or_enter(&path);
                        (path, removed)
                    }
                    None => {
                        let EmptiedDir { path, before, stays, .. } = self.emptying.pop()?;
                        let removed = self.leave(&path, &before, stays);
                        (path, removed)
                    }
                },
                None => {
                    let path = self.todo.next()?;
                    let removed =
                        self.save_parent(&path).and_then(|()| self.remove_or_enter(&path));
                    (path, removed)
                }
            };

            match removed {
                Ok(true) => return Some((path, Ok(EntryOutcome::Removed))),
                Ok(false) => {}
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Some((path, Err(not_removed(e)))),
            }
        }
    }

    /// Removes a file or link and returns true. For a directory, starts to remove its content and
    /// returns false. Keeps excluded entries and returns false.
    fn remove_or_enter(&mut self, path: &Path) -> io::Result<bool> {
        let status = self.base.status(path)?;
        if self.must_stay(path, &status) {
            self.keep_parent();
            return Ok(false);
        }

        if status.attributes.kind != EntryKind::Directory {
            return self.within_limit(path, &status);
        }
        self.enter(path, status)?;
        Ok(false)
    }

    /// Returns whether an entry stays although the source lacks it.
    fn must_stay(&self, path: &Path, status: &Status) -> bool {
        let found = &status.attributes;
        let is_directory = found.kind == EntryKind::Directory;

        // A link can lead to the directory that the sender excludes.
        let can_be_directory = is_directory || found.kind == EntryKind::Link;
        let below = self.below_root(path);
        let is_excluded = self.exclude.matches(below, is_directory)
            || self.exclude.matches(below, can_be_directory);
        if is_excluded {
            return true;
        }

        let is_inner = !self.emptying.is_empty();
        let is_protected =
            !self.is_counting && self.rules.protects(&self.base, path, status, is_inner);
        if is_protected {
            return true;
        }

        let is_source = is_directory && self.overlap.is_source(found);
        is_source || self.staging.is_in_use(path)
    }

    fn below_root<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.staging.root).unwrap_or(path)
    }

    /// Starts to empty a directory.
    fn enter(&mut self, path: &Path, status: Status) -> io::Result<()> {
        if self.base.crosses_mount(path)? {
            return Err(io::ErrorKind::CrossesDevices.into());
        }

        self.make_writable(path, &status.attributes)?;
        let names = match self.base.list(path) {
            Ok(names) => names,
            Err(e) => {
                self.restore_attributes(path, &status);
                return Err(e);
            }
        };
        let names = match self.rules.conventions().order {
            ManifestOrder::DirectoriesLast => {
                Names::default().chain(in_removal_order(&self.base, path, names))
            }
            ManifestOrder::ByName => names.chain(Vec::new()),
        };

        let stays = self.exclude.is_searched(self.below_root(path));
        self.emptying.push(EmptiedDir { path: path.to_owned(), before: status, names, stays });
        Ok(())
    }

    /// Removes a directory after its last name, and returns true. A directory that stays gets its
    /// attributes back.
    fn leave(&mut self, path: &Path, before: &Status, stays: bool) -> io::Result<bool> {
        let removed = if stays {
            self.keep_parent();
            Ok(false)
        } else {
            self.within_limit(path, before)
        };

        if !matches!(removed, Ok(true)) {
            self.restore_attributes(path, before);
            self.sync_remaining(path);
        }
        removed
    }

    /// Removes one entry and returns true, if the limit allows it. Other programs can add entries
    /// after the count.
    fn within_limit(&mut self, path: &Path, found: &Status) -> io::Result<bool> {
        let allowed = self.allowed.checked_sub(1).ok_or_else(|| io::Error::other(LimitReached))?;
        let remove = || match found.attributes.kind {
            EntryKind::Directory => self.base.remove_dir(path),
            _ => self.base.remove_file(path),
        };

        let is_removed = if self.is_counting {
            remove()?;
            true
        } else {
            self.rules.remove(path, found, &remove)?
        };

        if is_removed {
            self.allowed = allowed;
        } else {
            self.keep_parent();
        }
        Ok(is_removed)
    }

    /// Makes the removals in a directory that stays durable, unless `finish` syncs the whole file
    /// system.
    fn sync_remaining(&mut self, dir: &Path) {
        if !self.syncs_each || self.failed_sync.is_some() {
            return;
        }
        if let Err(e) = self.base.sync_entry(dir)
            && e.kind() != io::ErrorKind::NotFound
        {
            self.failed_sync = Some(e);
        }
    }

    /// Records that the directory above contains something that stays.
    fn keep_parent(&mut self) {
        if let Some(dir) = self.emptying.last_mut() {
            dir.stays = true;
        }
    }

    /// Restores the attributes of a directory that could not be removed. Only logs errors, because
    /// the failed removal is reported anyway.
    fn restore_attributes(&self, dir: &Path, before: &Status) {
        let Attributes { mode, modified, .. } = before.attributes;
        let restores_time = self.rules.conventions().restored_times == RestoredTimes::All;
        if let Err(e) = self.base.set_attributes(dir, mode, restores_time.then_some(modified)) {
            tracing::debug!(path = %dir.display(), "cannot restore mode and time of a directory: {e}");
        }
    }

    /// Saves the attributes of the parent directory and makes it writable.
    fn save_parent(&mut self, path: &Path) -> io::Result<()> {
        let parent = path.parent().unwrap_or(Path::new(""));
        if !self.parents.contains_key(parent) {
            let found = self.base.attributes(parent)?;
            self.make_writable(parent, &found)?;
            self.parents.insert(parent.to_owned(), found);
        }
        Ok(())
    }

    fn make_writable(&self, dir: &Path, found: &Attributes) -> io::Result<()> {
        match found.mode & 0o700 {
            0o700 => Ok(()),
            _ => self.base.set_attributes(dir, found.mode | 0o700, None),
        }
    }

    /// Restores modes and times of directories, and makes all removals durable. Returns the
    /// directories that could not be restored.
    pub(crate) fn finish(
        mut self,
        warnings: &Warnings,
    ) -> io::Result<Vec<(PathBuf, UnreportedOutcome)>> {
        let mut outcomes = Vec::new();
        for (path, found) in std::mem::take(&mut self.parents).into_iter().rev() {
            let restored = match self.rules.conventions().restored_times {
                RestoredTimes::All | RestoredTimes::Listed => {
                    warnings.set_attributes_at(&*self.base, &path, found.mode, found.modified)
                }
                RestoredTimes::None if found.mode & 0o700 == 0o700 => Ok(()),
                RestoredTimes::None => self.base.set_attributes(&path, found.mode, None),
            };
            self.sync_remaining(&path);
            if let Err(e) = restored {
                let why = failed("setting mode and time")(e);
                outcomes.push((path, Err(why)));
            }
        }

        if !self.syncs_each {
            self.base.sync_file_system()?;
        }
        match self.failed_sync {
            Some(error) => Err(error),
            None => Ok(outcomes),
        }
    }
}

/// Sorts names in `dir` as rsync removes them: directories first, and each kind backwards. With a
/// limit, the order decides what stays. Blocks.
pub(crate) fn in_removal_order(
    base: &DirHandle,
    dir: &Path,
    names: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let mut names = Vec::from_iter(names);
    names.sort_by_cached_key(|name| {
        let is_directory =
            base.attributes(&dir.join(name)).is_ok_and(|it| it.kind == EntryKind::Directory);
        let mut key = name.as_encoded_bytes().to_vec();
        if is_directory {
            key.push(b'/');
        }
        Reverse((is_directory, key))
    });
    names
}

#[derive(Debug, thiserror::Error)]
#[error(
    "not removed: more files appeared at the receiver during the deletion, and the limit on \
     deletions was reached; send again"
)]
struct LimitReached;

fn not_removed(error: io::Error) -> EntryFailure {
    let is_over_limit = error.get_ref().is_some_and(|cause| cause.is::<LimitReached>());
    if is_over_limit {
        return EntryFailure::new(FailureReason::Limit, error.to_string());
    }

    match error.kind() {
        io::ErrorKind::CrossesDevices => EntryFailure::new(
            FailureReason::NameConflict,
            "another file system is mounted there: unmount it, or mount it elsewhere",
        ),
        _ => failed("removing a path that is no longer in the source")(error),
    }
}
