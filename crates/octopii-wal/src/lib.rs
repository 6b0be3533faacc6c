//! A durable, multi-topic write-ahead log with group commit.
//!
//! Entries go to named topics. All topics of a log share one sequence of segment files, so one
//! `fdatasync` commits the pending operations of every topic. The crate needs no async runtime: a
//! thread can wait for a [`Ticket`], and any executor can await it.
//!
//! ```
//! use octopii_wal::{Options, WriteAheadLog};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let log = WriteAheadLog::open(dir.path().join("wal"), Options::default())?;
//! let orders = log.topic("orders")?;
//! let ticket = orders.append("three pieces")?;
//! assert_eq!(ticket.index(), Some(0));
//! ticket.wait()?; // durable from here on
//! assert_eq!(orders.read(0)?.unwrap(), "three pieces");
//! # Ok(())
//! # }
//! ```
//!
//! A [`Cursor`] stores the position of a consumer in the log. It supports at-least-once,
//! at-most-once and exactly-once processing, and can wait for new entries.
//!
//! # Guarantees
//!
//! These hold with [`Durability::Synced`], the default, on a disk that keeps the data it has
//! confirmed:
//!
//! - **Process crash or power cut:** every operation with a completed ticket survives. Of the other
//!   operations a prefix survives, in call order. A [`Batch`] survives completely or not at all.
//!   The next recovery finds the same operations.
//! - **Full disk:** operations fail with [`Error::StorageFull`] and are not in the log.
//!   Acknowledged operations are unaffected. Appending works again when there is space.
//! - **Reserved space:** on a full disk, truncation, metadata and purging work until the reserve of
//!   the segment is used up. The reserve is a sixteenth of the segment, at most 32 KiB. A second
//!   reserve of the same size serves purges that free a segment.
//! - **Too many open files:** operations that need a new segment wait for a free descriptor, or
//!   until the log is closed. Each segment stays open, so the log fails instead if its own segments
//!   take half of the limit.
//! - **Failed write or sync:** every pending operation fails with [`Error::Poisoned`] and may or
//!   may not survive. The log never retries a failed sync. It accepts no operations until it is
//!   opened again.
//! - **Flipped bit or missing segment:** the log returns an error with the position, never wrong
//!   data. [`WriteAheadLog::open`] returns [`OpenError::Damaged`]; reading from a sealed segment
//!   returns [`Error::Damaged`]. [`verify`] finds damage in advance.
//! - **Second log on the same directory:** opening it fails with [`OpenError::Locked`].
//!
//! There is one exception. If the log was not closed properly, damage within the last commit looks
//! like an interrupted write. Recovery drops that commit.
//!
//! `formats/wal.md` in the repository describes the format on disk, `docs/WAL.md` everything
//! else.

// The simulated disk of the integration tests refers to the crate by its name.
#[cfg(all(test, shuttle))]
extern crate self as octopii_wal;

mod commit;
mod error;
mod format;
#[cfg(all(test, shuttle))]
mod interleavings;
#[doc(hidden)]
pub mod internal;
mod log;
mod options;
mod recovery;
mod state;
mod sync;
mod tools;

pub use commit::reclaim::LaggingTopic;
pub use error::{Damage, Error, OpenError};
pub use log::append_future::AppendFuture;
pub use log::batch::Batch;
pub use log::cursor::Cursor;
pub use log::cursor::wait::ReadyFuture;
pub use log::ticket::{DurableFuture, Ticket};
pub use log::topic::Topic;
pub use log::{Stats, WriteAheadLog};
pub use octopii_vfs as vfs;
pub use options::delay::CommitDelay;
pub use options::{Committer, Durability, MAX_ENTRY, MAX_INDEX, Options};
pub use recovery::Tail;
pub use tools::dump::{DumpItem, DumpedChange, DumpedRecord, dump};
pub use tools::salvage::{Salvage, SalvageError, SalvagedTopic, salvage};
pub use tools::verify::{Verification, verify};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
