//! Scheduled failures and call counters of a simulated disk.

use std::collections::BTreeMap;
use std::io;

/// An operation that a disk counts and can fail on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Operation {
    /// Creating a file or a link.
    Create,
    /// Any call that changes no data, such as opening, reading, listing or locking.
    Read,
    /// Writing to a file.
    Write,
    /// Truncating or extending a file.
    SetLen,
    /// Reserving space.
    Allocate,
    /// Punching a hole.
    PunchHole,
    /// Making a file's data durable.
    SyncData,
    /// Making a directory's names durable.
    SyncDir,
    /// Making the whole file system durable.
    SyncFileSystem,
    /// Renaming a file or directory, with or without replacement.
    Rename,
    /// Removing a file.
    Remove,
    /// Creating directories.
    CreateDir,
}

/// The fault of one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The power fails before the call, as with [`SimDisk::crash`](super::SimDisk::crash).
    Crash,
    /// The process ends before the call, as with [`SimDisk::kill`](super::SimDisk::kill).
    Kill,
    /// The call fails with this error.
    Fail(io::ErrorKind),
    /// The call fails with this error number of the operating system.
    Errno(i32),
    /// The call takes effect, and then fails with this error. A write stores only its first half.
    FailLate(io::ErrorKind),
}

/// Calls of one operation, or with `None` of all operations that change something.
type CountedOperation = Option<Operation>;

#[derive(Default)]
pub(super) struct FaultSchedule {
    counts: BTreeMap<CountedOperation, u64>,
    /// Faults by the number of their call.
    planned: BTreeMap<(CountedOperation, u64), Fault>,
    pub(super) failures: u64,
    pub(super) is_gate_closed: bool,
    pub(super) waiting_at_gate: usize,
    pub(super) on_next_read: Option<Box<dyn FnOnce() + Send>>,
}

impl FaultSchedule {
    pub(super) fn count(&self, counted: CountedOperation) -> u64 {
        self.counts.get(&counted).copied().unwrap_or(0)
    }

    pub(super) fn plan(&mut self, counted: CountedOperation, call: u64, fault: Fault) {
        self.planned.insert((counted, call), fault);
    }

    pub(super) fn cancel_end(&mut self) {
        self.planned.retain(|_, fault| !matches!(fault, Fault::Crash | Fault::Kill));
    }

    /// Counts a call, and returns its fault.
    pub(super) fn call(&mut self, operation: Operation) -> Option<Fault> {
        let mut next = |counted| {
            let count = self.counts.entry(counted).or_default();
            *count += 1;
            self.planned.remove(&(counted, *count))
        };
        let own = next(Some(operation));
        let fault = if operation == Operation::Read { own } else { next(None).or(own) };
        self.failures += u64::from(fault.is_some());
        fault
    }
}
