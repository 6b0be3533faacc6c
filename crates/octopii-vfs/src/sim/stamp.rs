//! Mode and times of a file or directory.

use super::unit::CrashUnit;
use crate::Timestamp;

/// Start of the disk's clock, in seconds since 1970. It lies in the future, so that a change counts
/// as recent whenever a test runs.
const EPOCH: i64 = 4_000_000_000;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Stamp {
    pub(super) mode: u32,
    pub(super) modified: Timestamp,
    /// Time of the last change of content, attributes or number of names.
    pub(super) changed: Timestamp,
    /// The durable mode and time, if a call has set others since the last full sync.
    durable: Option<(u32, Timestamp)>,
}

/// Returns the time after this number of changes of the disk.
pub(super) fn time(clock: u64) -> Timestamp {
    Timestamp { seconds: EPOCH + clock as i64, nanoseconds: 0 }
}

impl Stamp {
    pub(super) fn new(mode: u32, now: Timestamp) -> Self {
        Self { mode, modified: now, changed: now, durable: None }
    }

    pub(super) fn set(&mut self, mode: u32, modified: Option<Timestamp>) {
        self.durable.get_or_insert((self.mode, self.modified));
        (self.mode, self.modified) = (mode, modified.unwrap_or(self.modified));
    }

    pub(super) fn sync(&mut self) {
        self.durable = None;
    }

    pub(super) fn unit(&self) -> Option<CrashUnit> {
        self.durable.map(|_| CrashUnit::Attributes)
    }

    pub(super) fn crash(&mut self, survives: impl FnOnce(CrashUnit) -> bool) {
        if let Some(durable) = self.durable.take()
            && !survives(CrashUnit::Attributes)
        {
            (self.mode, self.modified) = durable;
        }
    }
}
