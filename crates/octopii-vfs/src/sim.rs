//! A disk in memory for tests. It loses unsynced data when the power fails, and fails calls on
//! request.
//!
//! Needs the feature `sim`. This module can change in any release.

mod content;
mod crash;
mod faults;
mod names;
mod power;
mod rng;
mod stamp;
mod state;
mod unit;
mod vfs;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;

pub use crash::{Picks, Survivors, Units};
pub use faults::{Fault, Operation};
pub use power::Power;
pub use rng::Rng;
pub use state::Moment;

use crate::Vfs;
use content::Content;
use state::DiskState;
use vfs::SimVfs;

/// A simulated disk. Clones refer to the same disk.
///
/// It guarantees no more than [`Vfs`] requires:
///
/// - Written bytes stay in memory until [`sync_data`](crate::VfsFile::sync_data). After a power
///   cut, each sector of 512 B and the length of a file have any of their versions since the last
///   sync.
/// - A created, renamed or removed name stays in memory until [`Vfs::sync_dir`] of its directory. A
///   power cut keeps or loses each change, but never splits a rename. That includes symbolic and
///   hard links.
/// - A mode or time that a call has set stays in memory until
///   [`sync_all`](crate::VfsFile::sync_all), or the sync of the directory itself. It can survive
///   without the content. Modes forbid nothing, as for root.
/// - After a failed sync, the data can still be read. It may survive a power cut, but no later sync
///   writes it.
///
/// The seed determines every choice: the same calls on a disk with the same seed have the same
/// result.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
    gate: Arc<Condvar>,
}

// Tests catch a panic, and then look at the disk.
impl std::panic::UnwindSafe for SimDisk {}
impl std::panic::RefUnwindSafe for SimDisk {}

impl SimDisk {
    /// Creates an empty disk with 1 TiB of space. Only `/` exists.
    pub fn new(seed: u64) -> Self {
        Self::with_state(DiskState::new(seed))
    }

    /// Creates a disk with one durable directory.
    pub fn with_dir(path: &str) -> Self {
        let disk = Self::new(0);
        disk.state.lock().create_dir_durable(Path::new(path));
        disk
    }

    /// Creates an empty disk that passes the description and the data of every change to
    /// `observer`.
    pub fn observed(
        seed: u64,
        observer: impl Fn(fmt::Arguments<'_>, &[u8]) + Send + 'static,
    ) -> Self {
        let disk = Self::new(seed);
        disk.state.lock().observer = Some(Box::new(observer));
        disk
    }

    /// Returns the file system for the current boot. Its handles and locks fail after the next
    /// [`SimDisk::crash`] or [`SimDisk::kill`].
    pub fn vfs(&self) -> Arc<dyn Vfs> {
        Arc::new(SimVfs::new(self.clone(), self.power()))
    }

    /// Returns the power state of the current boot. Sockets and other resources check it to stop
    /// when the boot ends.
    pub fn power(&self) -> Power {
        self.state.lock().power().clone()
    }

    /// Cuts the power and begins the next boot.
    ///
    /// All handles of the current boot fail from now on, and its locks are released. Unsynced data
    /// is kept or lost as described for [`SimDisk`].
    ///
    /// Call this *before* dropping the software of the machine, so that nothing written by a `Drop`
    /// reaches the disk.
    pub fn crash(&self) {
        self.state.lock().crash();
    }

    /// Ends the current boot without losing data, as if the process was killed and the operating
    /// system kept running.
    pub fn kill(&self) {
        self.state.lock().kill();
    }

    /// Ends the current boot and removes all files, as if the machine got a new disk.
    pub fn erase(&self) {
        self.state.lock().erase();
    }

    /// Sets the capacity of the disk in bytes. Calls that need more fail with `StorageFull`.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = bytes;
    }

    /// Allows this number of open files beyond those that are open now, or any number. Opening or
    /// locking a further one fails with `EMFILE`. Directories do not count.
    ///
    /// Each failure raises the limit by one, as if another thread had closed a file. A simulation
    /// has only one thread, so a call that blocks until it gets a descriptor would never return.
    pub fn set_spare_descriptors(&self, spare: Option<u64>) {
        let mut state = self.state.lock();
        state.handle_limit = spare.map_or(u64::MAX, |spare| state.open_handles() + spare);
    }

    /// Returns the number of bytes in use.
    pub fn used(&self) -> u64 {
        self.state.lock().used_except(None)
    }

    fn with_state(state: DiskState) -> Self {
        Self { state: Arc::new(Mutex::new(state)), gate: Arc::default() }
    }
}

/// Counters and faults.
impl SimDisk {
    /// Returns the number of calls other than [`Operation::Read`], including failed ones.
    pub fn calls(&self) -> u64 {
        self.state.lock().faults.count(None)
    }

    /// Returns the number of calls of one operation, including failed ones.
    pub fn calls_of(&self, operation: Operation) -> u64 {
        self.state.lock().faults.count(Some(operation))
    }

    /// Returns the number of calls that failed because of a fault or a full disk.
    pub fn failures(&self) -> u64 {
        self.state.lock().faults.failures
    }

    /// Schedules a fault for the call with this number, as [`SimDisk::calls`] counts them.
    pub fn set_fault(&self, call: u64, fault: Fault) {
        self.state.lock().faults.plan(None, call, fault);
    }

    /// Schedules a fault for the `nth` call of `operation` from now on (1 = the next one).
    pub fn fail_nth_with(&self, operation: Operation, nth: u64, fault: Fault) {
        let faults = &mut self.state.lock().faults;
        faults.plan(Some(operation), faults.count(Some(operation)) + nth, fault);
    }

    /// Makes the `nth` call of `operation` from now on fail with `EIO`.
    pub fn fail_nth(&self, operation: Operation, nth: u64) {
        self.fail_nth_with(operation, nth, Fault::Errno(Errno::IO.raw_os_error()));
    }

    /// Schedules [`Fault::Crash`] after `calls` more calls, in place of an earlier end of the boot.
    pub fn crash_after(&self, calls: u64) {
        self.cancel_scheduled_end();
        self.set_fault(self.calls() + calls + 1, Fault::Crash);
    }

    /// Schedules [`Fault::Kill`] after `calls` more calls, in place of an earlier end of the boot.
    pub fn kill_after(&self, calls: u64) {
        self.cancel_scheduled_end();
        self.set_fault(self.calls() + calls + 1, Fault::Kill);
    }

    /// Cancels a scheduled [`Fault::Crash`] or [`Fault::Kill`].
    pub fn cancel_scheduled_end(&self) {
        self.state.lock().faults.cancel_end();
    }

    /// Makes syncs succeed without making anything durable. Use it to check a crash test: the test
    /// must fail on such a disk, or it would miss a forgotten sync.
    pub fn ignore_syncs(&self) {
        self.state.lock().ignores_syncs = true;
    }

    /// Reports the sync of the whole file system as unreliable, so that callers sync each file and
    /// directory.
    pub fn distrust_file_system_sync(&self) {
        self.state.lock().has_unreliable_syncfs = true;
    }

    /// Blocks all syncs of files while the gate is closed.
    pub fn set_gate_closed(&self, closed: bool) {
        self.state.lock().faults.is_gate_closed = closed;
        self.gate.notify_all();
    }

    /// Blocks until a sync has reached the closed gate.
    pub fn wait_for_sync_at_gate(&self) {
        self.gate.wait_while(&mut self.state.lock(), |state| state.faults.waiting_at_gate == 0);
    }

    /// Runs `callback` at the start of the next read of a file's content.
    pub fn on_next_read(&self, callback: impl FnOnce() + Send + 'static) {
        self.state.lock().faults.on_next_read = Some(Box::new(callback));
    }

    fn pass_gate(&self) {
        let mut state = self.state.lock();
        if state.faults.is_gate_closed {
            state.faults.waiting_at_gate += 1;
            self.gate.notify_all();
            self.gate.wait_while(&mut state, |state| state.faults.is_gate_closed);
            state.faults.waiting_at_gate -= 1;
        }
    }
}

/// Copies of the disk, to try several crashes at one moment.
impl SimDisk {
    /// Starts to record a [`Moment`] before each call that changes something.
    pub fn record(&self) {
        self.state.lock().moments.get_or_insert_default();
    }

    /// Sets the [`Moment::note`] of the following moments.
    pub fn note(&self, note: (usize, usize)) {
        self.state.lock().note = note;
    }

    /// Returns the recorded moments and stops recording.
    pub fn take_moments(&self) -> Vec<Moment> {
        self.state.lock().moments.take().unwrap_or_default()
    }

    /// Returns the current moment.
    pub fn moment(&self) -> Moment {
        self.state.lock().moment(None)
    }

    /// Returns a copy of the disk after a power cut.
    pub fn after_crash(&self, survivors: Survivors) -> Self {
        let moment = self.moment();
        let units = moment.units();
        moment.after_crash(&units, &units.select(survivors))
    }

    /// Returns a copy of the disk after the end of the process. Unsynced data is readable, but not
    /// durable.
    pub fn after_kill(&self) -> Self {
        self.moment().after_kill()
    }

    /// Returns a copy of the disk with all data synced.
    pub fn image(&self) -> Self {
        self.after_crash(Survivors::Everything)
    }
}

impl Moment {
    /// Returns the disk after a power cut at this moment. `picks` selects the survivors among its
    /// `units`.
    pub fn after_crash(&self, units: &Units, picks: &[usize]) -> SimDisk {
        let mut state = DiskState::at(self);
        state.lose_unsynced(units, picks);
        SimDisk::with_state(state)
    }

    /// Returns the disk after the end of the process at this moment.
    pub fn after_kill(&self) -> SimDisk {
        SimDisk::with_state(DiskState::at(self))
    }
}

/// Direct access to files. It counts as no call, and its changes are durable. A wrong path causes a
/// panic.
impl SimDisk {
    /// Returns the paths and contents of all files, in the order of their paths.
    pub fn contents(&self) -> Vec<(PathBuf, Vec<u8>)> {
        self.state.lock().contents(Path::new("/"))
    }

    /// Adds a file and its missing parents.
    pub fn add(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.state.lock();
        let directory = state.create_dir_durable(path.parent().expect("a parent"));
        let ino =
            state.create_file(directory, path.file_name().expect("a name")).expect("a directory");
        state.file_mut(ino).expect("a file").replace(bytes);
        state.sync_directory(directory).expect("a directory");
    }

    /// Changes the content of a file, but not its time.
    pub fn edit(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        self.with_file(path, |content| {
            let mut bytes = content.to_vec();
            change(&mut bytes);
            content.replace(&bytes);
        });
    }

    /// Flips the bits of `mask` in the byte at `offset` of a file. This simulates bit rot.
    pub fn flip(&self, path: &Path, offset: usize, mask: u8) {
        self.with_file(path, |content| {
            let mut byte = [0];
            assert_eq!(content.read(&mut byte, offset as u64), 1, "the file is shorter");
            content.write(&[byte[0] ^ mask], offset as u64);
            content.sync();
        });
    }

    fn with_file(&self, path: &Path, change: impl FnOnce(&mut Content)) {
        let mut state = self.state.lock();
        change(state.resolve(path.into()).and_then(|ino| state.file_mut(ino)).expect("a file"));
        state.record(format_args!("edit {}", path.display()), &[]);
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimDisk").finish_non_exhaustive()
    }
}
