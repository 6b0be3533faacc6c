//! Decides when the files that interrupted transfers have left are swept.
//! `directory/receiver/hidden_files/leftovers.rs` adds the search for them in received directories.
//!
//! A node sweeps at its start, after an interruption, and regularly. A command *defers* its sweeps
//! until its work is done or the disk is full, because it has often been started to continue those
//! very files.
//!
//! To resume several expired files in one directory, the user must therefore name them all in one
//! command, because the first command would delete the other partial files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::sleep;

use super::name::PartialName;
use super::retention::{RetentionLimits, sweep};
use crate::shared::SharedServiceState;

/// Limits for the interval between sweeps, which is an eighth of
/// [`partial_file_ttl`](crate::TransferOptions::partial_file_ttl).
const SHORTEST_SWEEP: Duration = Duration::from_millis(200);
const LONGEST_SWEEP: Duration = Duration::from_secs(3600);

/// Maximum number of directories that are recorded as swept.
const MAX_SWEPT: usize = 1024;

/// Finds directories with partial files, and passes them to [`PartialFileSweeper::sweep`].
type SweepSearch = Box<dyn FnOnce(&PartialFileSweeper) + Send>;

/// Decides when a service sweeps which directory. Sweeps block the thread.
pub(crate) struct PartialFileSweeper {
    pub(crate) service: Arc<SharedServiceState>,
    /// The locks of [`opening_lock`](Self::opening_lock) that are in use.
    opening: Mutex<BTreeMap<PathBuf, Arc<Mutex<()>>>>,
    /// Directories that were swept at least once.
    swept: Mutex<BTreeSet<PathBuf>>,
    /// Directories that can contain partial files. They are swept regularly.
    scheduled: Mutex<BTreeSet<PathBuf>>,
    is_deferring: AtomicBool,
    /// Searches for partial files that wait for the next sweep.
    deferred: Mutex<Vec<SweepSearch>>,
    /// One further search for each device that has received a directory since the last sweep.
    after_receipt: Mutex<BTreeMap<u64, SweepSearch>>,
    /// The partial files that transfers have asked for since sweeps were deferred, or since the
    /// last regular sweep.
    wanted: Mutex<BTreeSet<PartialName>>,
}

impl PartialFileSweeper {
    pub(crate) fn new(service: &Arc<SharedServiceState>) -> Arc<Self> {
        Arc::new(Self {
            service: Arc::clone(service),
            opening: Mutex::default(),
            swept: Mutex::default(),
            scheduled: Mutex::default(),
            is_deferring: AtomicBool::default(),
            deferred: Mutex::default(),
            after_receipt: Mutex::default(),
            wanted: Mutex::default(),
        })
    }

    /// Returns the lock for the received directory at `root`, which is a path without links. Hold it
    /// to open the directory, or to lock it for a sweep. Without it, a new transfer could fail
    /// because of the sweep's lock.
    pub(crate) fn opening_lock(&self, root: &Path) -> Arc<Mutex<()>> {
        let mut locks = self.opening.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(root.to_owned()).or_default())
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
        let after_receipt = std::mem::take(&mut *self.after_receipt.lock());
        for search in searches.into_iter().chain(after_receipt.into_values()) {
            search(self);
        }

        let dirs = std::mem::take(&mut *self.scheduled.lock());
        for dir in &dirs {
            self.sweep_now(dir, &spared);
        }
    }

    /// Sweeps after the work of a command. A search examines every entry of a destination, so a
    /// command that has received only files makes none.
    pub(crate) fn sweep_after_command(&self) {
        if self.after_receipt.lock().is_empty() {
            self.deferred.lock().clear();
        }
        self.sweep_scheduled(&[]);
    }

    /// Notes that `device` has received a directory. The next sweep runs `search`.
    pub(crate) fn note_receipt(&self, device: u64, search: SweepSearch) {
        self.after_receipt.lock().insert(device, search);
    }

    /// Runs a search now, or before the next sweep if sweeps are deferred.
    pub(crate) fn search(&self, search: SweepSearch) {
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
        let keeping = RetentionLimits::of(&self.service.options);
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
