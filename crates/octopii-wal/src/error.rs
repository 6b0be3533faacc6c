//! Errors of the log.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Error of an operation on an open log. Cloning is cheap: all waiters of a failed commit get the
/// same error.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A write or a sync failed, and the log stopped. Pending operations may or may not be on disk;
    /// opening the log again shows which. Operations acknowledged before are unaffected.
    #[error(
        "the write-ahead log stopped because the disk failed to {operation}: {reason}. Operations \
         that were not yet acknowledged may or may not be on disk: check the disk, then open the \
         log again"
    )]
    Poisoned {
        /// The failed step.
        operation: &'static str,
        /// Error of the file system.
        reason: Arc<io::Error>,
    },
    /// The disk has no space for the log. This operation and all others of its commit are not in
    /// the log. Acknowledged operations are. Purging still works. Appending works again when there
    /// is space.
    #[error(
        "no space left for the write-ahead log: {reason}; purge entries or free space, then try \
         again"
    )]
    StorageFull {
        /// Error of the file system.
        reason: Arc<io::Error>,
    },
    /// The entry exceeds [`Options::max_entry`](crate::Options::max_entry). Nothing was appended.
    #[error("a write-ahead log entry of {len} bytes is over the limit of {limit}; split it")]
    EntryTooLarge {
        /// Size of the entry in bytes.
        len: usize,
        /// Largest allowed size in bytes.
        limit: usize,
    },
    /// The batch exceeds 1 GiB. Nothing was appended.
    #[error("a batch of {len} bytes is over the limit of {limit}; commit it in parts")]
    BatchTooLarge {
        /// Stored size of the batch in bytes.
        len: usize,
        /// Largest allowed size in bytes.
        limit: usize,
    },
    /// An argument has an invalid length. Names of topics and cursors and metadata keys have 1 to
    /// 255 bytes, metadata values up to 64 KiB.
    #[error("{what} has {len} bytes, but the allowed range is {allowed:?}")]
    InvalidLength {
        /// Description of the argument.
        what: &'static str,
        /// Its length in bytes.
        len: usize,
        /// Allowed lengths in bytes.
        allowed: Range<usize>,
    },
    /// The index of a purge exceeds [`MAX_INDEX`](crate::MAX_INDEX).
    #[error("index {index} is over the limit of {limit}")]
    IndexTooLarge {
        /// The given index.
        index: u64,
        /// Largest allowed index.
        limit: u64,
    },
    /// The topic has reached its limit of cursors. Nothing changed.
    #[error("topic {topic:?} has {limit} cursors, which is the limit; remove unused cursors")]
    TooManyCursors {
        /// Name of the topic.
        topic: String,
        /// Largest allowed number of cursors.
        limit: usize,
    },
    /// The cursor was removed after it was opened. Nothing was acknowledged.
    #[error("cursor {cursor:?} of topic {topic:?} was removed; open it again to create it")]
    CursorRemoved {
        /// Name of the topic.
        topic: String,
        /// Name of the cursor.
        cursor: String,
    },
    /// Another open cursor with the same name has acknowledged some of these entries. Nothing
    /// changed.
    #[error(
        "another consumer uses cursor {cursor:?} of topic {topic:?}, and has already acknowledged \
         these entries; discard your results for these entries, then stop your consumer or open \
         its cursor again"
    )]
    CursorOvertaken {
        /// Name of the topic.
        topic: String,
        /// Name of the cursor.
        cursor: String,
    },
    /// The topic belongs to the node that shares its log with the application. Nothing changed.
    #[error("topic {topic:?} is reserved for the node's own data; use a topic with another name")]
    ProtectedTopic {
        /// Name of the topic.
        topic: String,
    },
    /// The batch contains a topic of another log.
    #[error(
        "topic {topic:?} belongs to another log; open the topic on the log that commits the batch"
    )]
    ForeignTopic {
        /// Name of the topic.
        topic: String,
    },
    /// The log was closed.
    #[error("the write-ahead log is closed; open it again")]
    Closed,
    /// An acknowledged entry does not match its checksum.
    #[error("acknowledged data is damaged: {0}")]
    Damaged(Arc<Damage>),
    /// A read failed. The log continues to work.
    #[error("could not {operation}: {reason}")]
    Io {
        /// The failed step.
        operation: &'static str,
        /// Error of the file system.
        reason: Arc<io::Error>,
    },
    /// The topic was removed after this handle was opened. Nothing changed.
    #[error("topic {topic:?} was removed; open it again to get a new topic with that name")]
    #[non_exhaustive]
    TopicRemoved {
        /// Name of the topic.
        topic: String,
    },
    /// The cursor was reset after it had returned these entries, or an earlier acknowledgement has
    /// failed. Nothing changed.
    #[error(
        "cursor {cursor:?} of topic {topic:?} was reset, or an acknowledgement has failed; discard \
         your results for its unacknowledged entries, and open it again"
    )]
    #[non_exhaustive]
    CursorReset {
        /// Name of the topic.
        topic: String,
        /// Name of the cursor.
        cursor: String,
    },
    /// A cursor cannot move to an index that is purged, or beyond the end. Nothing changed.
    #[error("topic {topic:?} has no position {index}; choose one from {first} to {next}")]
    #[non_exhaustive]
    IndexOutOfRange {
        /// Name of the topic.
        topic: String,
        /// The given index.
        index: u64,
        /// Index of the first entry.
        first: u64,
        /// Index of the next entry to be appended.
        next: u64,
    },
}

impl Error {
    /// Converts an error of scanning a segment to one of an open log.
    pub(crate) fn from_reading(error: OpenError) -> Self {
        match error {
            OpenError::Damaged(damage) => Self::Damaged(Arc::new(damage)),
            OpenError::Io { operation, reason, .. } => {
                Self::Io { operation, reason: Arc::new(reason) }
            }
            other => {
                Self::Io { operation: "scan a segment", reason: Arc::new(io::Error::other(other)) }
            }
        }
    }
}

/// Error of opening or inspecting a log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// Another process, or another handle in this process, has opened the log.
    #[error("the write-ahead log in {dir} is locked by another process or handle; stop that \
        process or close that handle first", dir = dir.display())]
    Locked {
        /// Directory of the log.
        dir: PathBuf,
    },
    /// Acknowledged data is damaged. Nothing on disk was changed.
    #[error(
        "acknowledged data is damaged: {0}; `octopii wal salvage` copies the readable content to a new log"
    )]
    Damaged(Damage),
    /// A later version of this crate wrote the segment.
    #[error("{path} has format version {found}, but this build reads only up to version \
             {supported}; use a newer build", path = path.display())]
    UnsupportedVersion {
        /// Path of the segment.
        path: PathBuf,
        /// Format version of the segment.
        found: u32,
        /// Latest version that this build can read.
        supported: u32,
    },
    /// An option is out of range.
    #[error("option {option} is {value}, but must be {allowed}")]
    InvalidOption {
        /// Name of the option.
        option: &'static str,
        /// The given value.
        value: u64,
        /// Description of the allowed values.
        allowed: String,
    },
    /// A file system operation failed.
    #[error("could not {operation} {path}: {reason}", path = path.display())]
    Io {
        /// The failed operation.
        operation: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// Error of the file system.
        #[source]
        reason: io::Error,
    },
}

impl OpenError {
    /// Returns the conversion for an error of `operation` on `path`.
    pub(crate) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |reason| Self::Io { operation, path: path.to_owned(), reason }
    }
}

/// Location and extent of damage to acknowledged data.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// Path of the damaged segment.
    pub segment: PathBuf,
    /// Offset in bytes of the first damaged frame or record.
    pub offset: u64,
    /// Description of the damage.
    pub detail: String,
    /// Lost entries, as far as known: topics with ranges of indexes.
    pub topics: Vec<(String, Range<u64>)>,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at byte {}: {}", self.segment.display(), self.offset, self.detail)?;
        for (topic, range) in &self.topics {
            write!(
                f,
                "; topic {topic:?} entries {} to {}",
                range.start,
                range.end.saturating_sub(1)
            )?;
        }
        Ok(())
    }
}

/// Error of a commit.
#[derive(Debug)]
pub(crate) enum CommitError {
    /// No space. The log has no partial frame, and the writer remains usable.
    Full(io::Error),
    /// Any other failure: the log stops.
    Fatal(&'static str, io::Error),
}

impl CommitError {
    pub(crate) fn into_reason(self) -> io::Error {
        match self {
            Self::Full(reason) | Self::Fatal(_, reason) => reason,
        }
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Full(reason) => Error::StorageFull { reason: Arc::new(reason) },
            Self::Fatal(operation, reason) => {
                Error::Poisoned { operation, reason: Arc::new(reason) }
            }
        }
    }
}

pub(crate) fn is_full(e: &io::Error) -> bool {
    matches!(
        e.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}
