//! Removal of the files that interrupted transfers have left. `directory/receiver/place/leftovers.rs` adds the search
//! for them in received directories.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use octopii_vfs::{FileKind, OpenMode, Vfs};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::partial_file::{JOURNAL_SUFFIX, TEMPORARY_SUFFIX, release_reserved_space};
use crate::protocol::name::TEMPORARY_PREFIX;
use crate::shared::Shared;

/// Limits for the interval between sweeps, which is an eighth of
/// [`partial_file_ttl`](crate::TransferOptions::partial_file_ttl).
const SHORTEST_SWEEP: Duration = Duration::from_millis(200);
const LONGEST_SWEEP: Duration = Duration::from_secs(3600);

/// Maximum number of directories that are recorded as swept.
const MAX_SWEPT: usize = 1024;

/// Decides when a service sweeps which directory. Sweeps block the thread.
pub(crate) struct Sweeper {
    pub(crate) service: Arc<Shared>,
    /// Held while a received directory is opened, and while a sweep has its lock. Without it, a new transfer could fail
    /// because of that lock.
    pub(crate) opening: Mutex<()>,
    /// Directories that were swept at least once.
    swept: Mutex<BTreeSet<PathBuf>>,
    /// Directories that can contain partial files. They are swept regularly.
    scheduled: Mutex<BTreeSet<PathBuf>>,
}

impl Sweeper {
    pub(crate) fn new(service: &Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            service: Arc::clone(service),
            opening: Mutex::default(),
            swept: Mutex::default(),
            scheduled: Mutex::default(),
        })
    }

    /// Sweeps the scheduled directories regularly. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let period = (self.service.options.partial_file_ttl / 8).clamp(SHORTEST_SWEEP, LONGEST_SWEEP);
        loop {
            sleep(period).await;
            let sweeper = Arc::clone(&self);
            let dirs = std::mem::take(&mut *self.scheduled.lock());
            self.service.executor.blocking(move || dirs.iter().for_each(|dir| sweeper.sweep(dir))).await;
        }
    }

    /// Registers a directory that can contain partial files.
    pub(crate) fn schedule(&self, dir: &Path) {
        self.scheduled.lock().insert(dir.to_owned());
    }

    /// Sweeps `dir`, unless it was swept before.
    pub(crate) fn sweep_once(&self, dir: &Path) {
        let mut swept = self.swept.lock();
        // Policies can use a directory per chunk, so the size of the set is limited. A second sweep of the
        // same directory does no harm.
        if swept.len() >= MAX_SWEPT {
            swept.clear();
        }
        if swept.insert(dir.to_owned()) {
            drop(swept);
            self.sweep(dir);
        }
    }

    /// Removes the abandoned partial files in `dir`, except those that are kept for resuming.
    pub(crate) fn sweep(&self, dir: &Path) {
        let Shared { vfs, options, .. } = &*self.service;
        let count = options.max_partial_files;
        let bytes = options.max_partial_bytes;
        let keeping = RetentionLimits { time: options.partial_file_ttl, count, bytes };
        let swept = sweep(&**vfs, dir, keeping, SystemTime::now());
        // Only `run` removes directories from the schedule, and it does so before the sweep. New partial files are
        // therefore not missed.
        if swept.as_ref().map_or(true, |swept| swept.left > 0) {
            self.schedule(dir);
        }
        match swept.map(|swept| swept.removed) {
            Ok(0) => {}
            Ok(n) => {
                tracing::info!(dir = %dir.display(), "removed {n} unfinished files of earlier transfers");
            }
            // A drop box cannot be listed.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                tracing::info!(dir = %dir.display(), "cannot clean up unfinished files: {e}");
            }
            Err(e) => tracing::warn!(dir = %dir.display(), "cannot clean up unfinished files: {e}"),
        }
    }
}

/// Limits for the abandoned partial files that are kept in one directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetentionLimits {
    /// Maximum time since the last sync.
    pub(crate) time: Duration,
    /// Maximum number of files.
    pub(crate) count: usize,
    /// Maximum disk space of all files, in bytes.
    pub(crate) bytes: u64,
}

/// Result of a sweep.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SweepResult {
    /// Number of removed files.
    pub(crate) removed: usize,
    /// Number of files that are kept or in use.
    pub(crate) left: usize,
}

/// Removes abandoned partial files from `dir`.
///
/// Keeps the latest files that can be resumed, within the limits of `keeping`. Does not remove files of
/// running transfers, even in other processes, or files that do not belong to Octopii.
pub(crate) fn sweep(
    vfs: &dyn Vfs,
    dir: &Path,
    keeping: RetentionLimits,
    now: SystemTime,
) -> io::Result<SweepResult> {
    let entries = if_present(vfs.read_dir(dir))?;
    let mut swept = SweepResult::default();
    let mut abandoned = Vec::new();
    for entry in &entries {
        let Some(name) = entry.name.to_str().filter(|_| entry.metadata.kind == FileKind::File) else {
            continue;
        };
        if let Some(stem) = stem(name, TEMPORARY_SUFFIX) {
            let journal = dir.join(format!("{stem}{JOURNAL_SUFFIX}"));
            // If the file system has no times of modification, no file is kept.
            let modified = if_present(vfs.open(&journal, OpenMode::Read).and_then(|file| file.modified()))?;
            let age = modified.map(|at| now.duration_since(at).unwrap_or_default());
            abandoned.push((age.unwrap_or(Duration::MAX), dir.join(name), journal, true));
        } else if let Some(stem) = stem(name, JOURNAL_SUFFIX)
            && !entries.iter().any(|e| e.name.to_str() == Some(&format!("{stem}{TEMPORARY_SUFFIX}")))
        {
            // The partial file can have appeared after the listing.
            let path = dir.join(format!("{stem}{TEMPORARY_SUFFIX}"));
            abandoned.push((Duration::MAX, path, dir.join(name), false));
        }
    }
    abandoned.sort();
    let mut count = 0;
    let mut bytes = 0;
    for (age, path, journal, was_there) in abandoned {
        // If the file no longer exists, the lock creates an empty one, which is removed below.
        let (file, _held) = match vfs.open_locked(&path) {
            Ok(locked) => locked,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) => {
                // One file must not prevent the removal of the others.
                if e.kind() != io::ErrorKind::WouldBlock {
                    tracing::warn!(path = %path.display(), "cannot check a partial file: {e}");
                }
                swept.left += 1;
                continue;
            }
        };
        let len = file.len()?;
        // Holes take no disk space.
        let taken = file.allocated_bytes()?.min(len);
        let fits = count < keeping.count && taken <= keeping.bytes - bytes;
        if len > 0 && age < keeping.time && fits {
            count += 1;
            bytes += taken;
            swept.left += 1;
            release_reserved_space(&file)?;
        } else {
            if_present(vfs.remove_file(&journal))?;
            swept.removed += usize::from(if_present(vfs.remove_file(&path).map(|()| was_there))?);
        }
    }
    Ok(swept)
}

/// Treats a missing file as removed, and a missing directory as empty.
pub(crate) fn if_present<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(T::default()) } else { Err(e) })
}

/// Returns the part that the names of a partial file and of its journal have in common.
fn stem<'a>(name: &'a str, suffix: &str) -> Option<&'a str> {
    let stem = name.strip_suffix(suffix)?;
    let id = stem.strip_prefix(TEMPORARY_PREFIX)?;
    (id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))).then_some(stem)
}
