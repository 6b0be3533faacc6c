//! Removal of the files that interrupted transfers have left.
//! `directory/receiver/place/leftovers.rs` adds the search for them in received directories.
//!
//! A node sweeps at its start, after an interruption, and regularly. A command *defers* its sweeps
//! until its work is done or the disk is full, because it has often been started to continue those
//! very files.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use octopii_vfs::{FileKind, OpenMode, Vfs};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::name::PartialName;
use super::partial_file::release_reserved_space;
use crate::shared::Shared;

/// Limits for the interval between sweeps, which is an eighth of
/// [`partial_file_ttl`](crate::TransferOptions::partial_file_ttl).
const SHORTEST_SWEEP: Duration = Duration::from_millis(200);
const LONGEST_SWEEP: Duration = Duration::from_secs(3600);

/// Maximum number of directories that are recorded as swept.
const MAX_SWEPT: usize = 1024;

/// Finds directories with partial files, and passes them to [`Sweeper::sweep`].
type Search = Box<dyn FnOnce(&Sweeper) + Send>;

/// Decides when a service sweeps which directory. Sweeps block the thread.
pub(crate) struct Sweeper {
    pub(crate) service: Arc<Shared>,
    /// Held while a received directory is opened, and while a sweep has its lock. Without it, a new
    /// transfer could fail because of that lock.
    pub(crate) opening: Mutex<()>,
    /// Directories that were swept at least once.
    swept: Mutex<BTreeSet<PathBuf>>,
    /// Directories that can contain partial files. They are swept regularly.
    scheduled: Mutex<BTreeSet<PathBuf>>,
    is_deferring: AtomicBool,
    /// Searches for partial files that wait for the next sweep.
    deferred: Mutex<Vec<Search>>,
    /// The partial files that transfers have asked for since sweeps were deferred, or since the
    /// last regular sweep.
    wanted: Mutex<BTreeSet<PartialName>>,
}

impl Sweeper {
    pub(crate) fn new(service: &Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            service: Arc::clone(service),
            opening: Mutex::default(),
            swept: Mutex::default(),
            scheduled: Mutex::default(),
            is_deferring: AtomicBool::default(),
            deferred: Mutex::default(),
            wanted: Mutex::default(),
        })
    }

    /// Makes all later sweeps wait for [`sweep_scheduled`](Self::sweep_scheduled).
    pub(crate) fn defer(&self) {
        self.is_deferring.store(true, Ordering::Relaxed);
    }

    fn is_deferring(&self) -> bool {
        self.is_deferring.load(Ordering::Relaxed)
    }

    /// Sweeps the scheduled directories regularly. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.until_due().await;
            self.wanted.lock().clear();
            let sweeper = Arc::clone(&self);
            self.service.executor.blocking(move || sweeper.sweep_scheduled(&[])).await;
        }
    }

    async fn until_due(&self) {
        let ttl = self.service.options.partial_file_ttl;
        sleep((ttl / 8).clamp(SHORTEST_SWEEP, LONGEST_SWEEP)).await;
        // A command that serves for days must not collect partial files for ever.
        if self.is_deferring() {
            sleep(ttl).await;
            while self.service.tracker.is_receiving() {
                sleep(LONGEST_SWEEP).await;
            }
        }
    }

    /// Keeps a partial file from the deferred sweeps. If its transfer fails, the next run should
    /// continue it.
    pub(crate) fn note_wanted(&self, name: PartialName) {
        if self.is_deferring() {
            self.wanted.lock().insert(name);
        }
    }

    /// Sweeps all directories that can contain partial files, also if sweeps are deferred. The
    /// `spared` files stay.
    pub(crate) fn sweep_scheduled(&self, spared: &[PartialName]) {
        let mut spared = spared.to_vec();
        spared.extend(self.wanted.lock().iter().cloned());

        let searches = std::mem::take(&mut *self.deferred.lock());
        for search in searches {
            search(self);
        }

        let dirs = std::mem::take(&mut *self.scheduled.lock());
        for dir in &dirs {
            self.sweep_now(dir, &spared);
        }
    }

    /// Runs a search now, or before the next sweep if sweeps are deferred.
    pub(crate) fn search(&self, search: Search) {
        if self.is_deferring() {
            self.deferred.lock().push(search);
        } else {
            search(self);
        }
    }

    /// Registers a directory that can contain partial files.
    pub(crate) fn schedule(&self, dir: &Path) {
        self.scheduled.lock().insert(dir.to_owned());
    }

    /// Sweeps `dir`, unless it was swept before. The `spared` files stay.
    pub(crate) fn sweep_once(&self, dir: &Path, spared: &[PartialName]) {
        let mut swept = self.swept.lock();
        // Policies can use a directory per chunk, so the size of the set is limited. A second sweep
        // of the same directory does no harm.
        if swept.len() >= MAX_SWEPT {
            swept.clear();
        }
        let is_first = swept.insert(dir.to_owned());
        drop(swept);

        if is_first {
            self.sweep(dir, spared);
        }
    }

    /// Removes the abandoned partial files in `dir`, except the `spared` ones and those that are
    /// kept for resuming. If sweeps are deferred, only schedules the directory.
    pub(crate) fn sweep(&self, dir: &Path, spared: &[PartialName]) {
        if self.is_deferring() {
            self.schedule(dir);
        } else {
            self.sweep_now(dir, spared);
        }
    }

    fn sweep_now(&self, dir: &Path, spared: &[PartialName]) {
        let options = &self.service.options;
        let keeping = RetentionLimits {
            time: options.partial_file_ttl,
            count: options.max_partial_files,
            bytes: options.max_partial_bytes,
        };
        let swept = sweep(&*self.service.vfs, dir, keeping, SystemTime::now(), spared);

        // Directories leave the schedule only before their sweep. New partial files are therefore
        // not missed.
        let is_clean = swept.as_ref().is_ok_and(|swept| swept.left == 0);
        if !is_clean {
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
/// Keeps the latest files that can be resumed, within the limits of `keeping`. Does not remove
/// files of running transfers, even in other processes, the `spared` files, or files that do not
/// belong to Octopii.
pub(crate) fn sweep(
    vfs: &dyn Vfs,
    dir: &Path,
    keeping: RetentionLimits,
    now: SystemTime,
    spared: &[PartialName],
) -> io::Result<SweepResult> {
    let entries = if_present(vfs.read_dir(dir))?;
    let files = entries.iter().filter(|entry| entry.metadata.kind == FileKind::File);
    let names: BTreeSet<_> = files.filter_map(|entry| PartialName::parse(&entry.name)).collect();

    let mut swept = SweepResult::default();
    let mut candidates = Vec::new();
    for name in names {
        if spared.contains(&name) {
            swept.left += 1;
        } else {
            candidates.push(Candidate::read(vfs, dir, &name, now)?);
        }
    }
    // The latest files come first, so the limits remove the oldest ones.
    candidates.sort();

    let mut kept_files = 0;
    let mut kept_bytes = 0;
    for Candidate { age, path, journal, was_there } in candidates {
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
        let is_resumable = len > 0 && age < keeping.time;
        let fits = kept_files < keeping.count && taken <= keeping.bytes - kept_bytes;

        if is_resumable && fits {
            kept_files += 1;
            kept_bytes += taken;
            swept.left += 1;
            release_reserved_space(&file)?;
        } else {
            if_present(vfs.remove_file(&journal))?;
            let is_removed = if_present(vfs.remove_file(&path).map(|()| true))?;
            if is_removed && was_there {
                swept.removed += 1;
            }
        }
    }
    Ok(swept)
}

/// A partial file that a sweep can remove. Candidates sort by their age.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// Time since the last change of the journal.
    age: Duration,
    path: PathBuf,
    journal: PathBuf,
    /// False if only the journal is left.
    was_there: bool,
}

impl Candidate {
    fn read(vfs: &dyn Vfs, dir: &Path, name: &PartialName, now: SystemTime) -> io::Result<Self> {
        let path = name.file_in(dir);
        let journal = name.journal_in(dir);

        let modified = vfs.open(&journal, OpenMode::Read).and_then(|file| file.modified());
        let age = match if_present(modified)? {
            Some(modified) => now.duration_since(modified).unwrap_or_default(),
            // The journal is missing, or the file system has no times of modification. Such a file
            // is not kept.
            None => Duration::MAX,
        };
        let was_there = vfs.metadata(&path).is_ok();
        Ok(Self { age, path, journal, was_there })
    }
}

/// Treats a missing file as removed, and a missing directory as empty.
pub(crate) fn if_present<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}
