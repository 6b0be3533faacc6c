//! A disk in memory that can lose power.

mod content;
mod faults;
mod names;
mod state;
mod vfs;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use octopii_vfs::Vfs;

pub use faults::{Counters, Operation};

use crate::{Power, Trace};
use faults::BootEnd;
use state::State;
use vfs::SimVfs;

/// A simulated disk. Clones refer to the same disk.
///
/// It guarantees no more than [`Vfs`] requires:
///
/// - Written bytes stay in memory until [`octopii_vfs::VfsFile::sync_data`]. A [crash](SimDisk::crash) keeps
///   none, all, the first few or any subset of a file's unsynced sectors of 512 B. It keeps or loses the file
///   size independently.
/// - A created, renamed or removed name stays in memory until [`Vfs::sync_dir`] of its directory. A crash
///   keeps none, all, the first few or any subset of a directory's unsynced changes. It never splits a
///   rename.
/// - A failed sync writes part of the data. The rest can still be read until the next crash, but no later
///   sync writes it.
///
/// The seed determines every choice: the same calls on a disk with the same seed have the same result.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

impl SimDisk {
    /// Creates an empty disk with 1 TiB of space. Only `/` exists.
    pub fn new(seed: u64) -> Self {
        Self::recorded(seed, "disk", Trace::new(0))
    }

    /// Creates an empty disk that records every change in `trace`, under the name `host`.
    pub fn recorded(seed: u64, host: &str, trace: Trace) -> Self {
        Self { state: Arc::new(Mutex::new(State::new(seed, host, trace))) }
    }

    /// Returns the file system for the current boot. Its handles and locks fail after the next
    /// [`SimDisk::crash`] or [`SimDisk::kill`].
    pub fn vfs(&self) -> Arc<dyn Vfs> {
        let power = self.lock().power().clone();
        Arc::new(SimVfs::new(self.clone(), power))
    }

    /// Returns the power state of the current boot. Sockets and other resources check it to stop when the
    /// boot ends.
    pub fn power(&self) -> Power {
        self.lock().power().clone()
    }

    /// Cuts the power and begins the next boot.
    ///
    /// All handles of the current boot fail from now on, and its locks are released. Unsynced data is kept or
    /// lost as described for [`SimDisk`].
    ///
    /// Call this *before* dropping the software of the machine, so that nothing written by a `Drop` reaches
    /// the disk.
    pub fn crash(&self) {
        self.lock().crash();
    }

    /// Ends the current boot without losing data, as if the process was killed and the operating system kept
    /// running.
    pub fn kill(&self) {
        self.lock().kill();
    }

    /// Ends the current boot and removes all files, as if the machine got a new disk.
    pub fn erase(&self) {
        self.lock().erase();
    }

    /// Sets the capacity of the disk in bytes. Calls that need more fail with `StorageFull`.
    pub fn set_capacity(&self, bytes: u64) {
        self.lock().capacity = bytes;
    }

    /// Makes the `nth` call of `operation` from now on (1 = the next one) fail with `EIO`.
    pub fn fail_nth(&self, operation: Operation, nth: u64) {
        self.fail_nth_with(operation, nth, rustix::io::Errno::IO.raw_os_error());
    }

    /// Makes the `nth` call of `operation` fail, like [`SimDisk::fail_nth`], with the given error number of
    /// the operating system.
    pub fn fail_nth_with(&self, operation: Operation, nth: u64, errno: i32) {
        self.lock().faults.plan(operation, nth, errno);
    }

    /// Schedules a power cut, with the effect of [`SimDisk::crash`]. The next `calls` calls of the operations
    /// in [`Operation::CHANGING`] run normally. The power cut happens at the call after them, which fails.
    pub fn crash_after(&self, calls: u64) {
        self.lock().faults.plan_end(Some((calls, BootEnd::PowerCut)));
    }

    /// Schedules the end of the process at a call, like [`SimDisk::crash_after`], but with the effect of
    /// [`SimDisk::kill`]. Unsynced data remains until a later power cut.
    pub fn kill_after(&self, calls: u64) {
        self.lock().faults.plan_end(Some((calls, BootEnd::Kill)));
    }

    /// Cancels a scheduled [`SimDisk::crash_after`] or [`SimDisk::kill_after`].
    pub fn cancel_scheduled_end(&self) {
        self.lock().faults.plan_end(None);
    }

    /// Makes syncs succeed without making anything durable. Use it to check a crash test: the test must fail
    /// on such a disk, or it would miss a forgotten sync.
    pub fn ignore_syncs(&self) {
        self.lock().ignores_syncs = true;
    }

    /// Returns the number of calls of each operation.
    pub fn counters(&self) -> Counters {
        self.lock().faults.counters().clone()
    }

    /// Flips the bits of `mask` in the byte at `offset` of a file, durably. This simulates bit rot.
    pub fn corrupt(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        self.lock().corrupt(path, offset, mask)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").finish_non_exhaustive()
    }
}
