//! Options of a log.

pub(crate) mod delay;

use std::sync::Arc;
use std::time::Duration;

use octopii_vfs::{RealVfs, Vfs};

use crate::options::delay::CommitDelay;

/// Largest value of [`Options::max_entry`]: 64 MiB.
pub const MAX_ENTRY: usize = 64 << 20;

/// Largest index that [`Topic::purge`](crate::Topic::purge) accepts. Real topics never reach it.
pub const MAX_INDEX: u64 = i64::MAX as u64;

/// Valid range of [`Options::segment_size`] in bytes.
pub(crate) const SEGMENT_SIZES: std::ops::RangeInclusive<u64> = (32 << 10)..=(1 << 30);

/// Determines when a [`Ticket`](crate::Ticket) completes, and so the operations that a crash can
/// lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// After `fdatasync`. Acknowledged operations survive process crashes, system crashes and power
    /// cuts.
    #[default]
    Synced,
    /// Immediately. The log writes and syncs in the background once an operation has waited this
    /// long. A crash or power cut loses the operations of about this period. [`Committer::Caller`]
    /// has no background thread and treats this as `None`.
    Interval(Duration),
    /// Immediately. The log writes after about 1 MiB of operations. It syncs only in
    /// [`WriteAheadLog::sync`](crate::WriteAheadLog::sync), when it closes and when it starts a new
    /// segment. A process crash loses unwritten operations, a power cut also unsynced ones.
    None,
}

/// Selects the thread that writes and syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Committer {
    /// A background thread named `octopii-wal`. If only one writer waits, it commits on its own
    /// thread, which saves two context switches.
    #[default]
    Thread,
    /// The thread that waits for a ticket or polls its future. The poll blocks during the write and
    /// the sync. For simulators and single-threaded programs.
    Caller,
}

/// Options of [`WriteAheadLog::open`](crate::WriteAheadLog::open).
#[derive(Debug, Clone)]
pub struct Options {
    /// File system of the log. Default: the operating system's.
    pub vfs: Arc<dyn Vfs>,
    /// Durability of an acknowledged operation. Default: [`Durability::Synced`].
    pub durability: Durability,
    /// Size in bytes at which the log starts a new segment file, 32 KiB to 1 GiB. A larger batch
    /// gets a segment of its own size. A segment is at least three times as large as the metadata
    /// of all topics. The log frees space by whole segments: smaller segments free it earlier, but
    /// need a few more syncs. Default: 64 MiB.
    pub segment_size: u64,
    /// The thread that writes and syncs. Default: [`Committer::Thread`].
    pub committer: Committer,
    /// Limit in bytes on operations that wait to be written. Beyond it, appending waits for the
    /// disk. Default: 64 MiB.
    ///
    /// Each topic may use as many bytes as remain free. A single topic therefore gets half, and a
    /// topic that floods the log leaves space for the others. A batch larger than half waits until
    /// nothing else is pending. A batch that would starve may exceed the limit.
    pub max_pending_bytes: usize,
    /// Size in bytes of the largest accepted entry. Default and maximum: [`MAX_ENTRY`].
    pub max_entry: usize,
    /// Seed of the segment salts. `None`, the default, uses random numbers of the operating system.
    /// Simulations set a seed to make the bytes on disk reproducible.
    pub seed: Option<u64>,
    /// Simulated duration of commits, for simulators. Applies only to
    /// [`Ticket::durable`](crate::Ticket::durable) with [`Committer::Caller`]. Default: none.
    pub commit_delay: Option<CommitDelay>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            vfs: RealVfs::shared(),
            durability: Durability::default(),
            segment_size: 64 << 20,
            committer: Committer::default(),
            max_pending_bytes: 64 << 20,
            max_entry: MAX_ENTRY,
            seed: None,
            commit_delay: None,
        }
    }
}
