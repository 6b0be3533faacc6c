//! What has become of the entries of a directory.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cause::Cause;
use crate::codes::codes;
use crate::{Digest, TransferId, display_path};

/// Result of a directory transfer. Counts all entries, and lists failed ones up to
/// [`TreeReport::MAX_LISTED`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreeReport {
    /// Id of the transfer.
    pub id: TransferId,
    /// Name of the directory at the receiver. It has a numeric suffix if the proposed name was not
    /// available.
    pub name: PathBuf,
    /// Number of transferred files and symlinks. All of them are durable.
    pub stored: u64,
    /// Total size of these files, in bytes.
    pub stored_bytes: u64,
    /// Part of `stored_bytes` that an interrupted transfer had already sent. Only known to the
    /// sender.
    pub resumed_bytes: u64,
    /// Content bytes that this node has sent in all attempts, possibly compressed. A receiver
    /// reports 0. A fetch reports the count of the sender, or `stored_bytes` if it gets none.
    ///
    /// For small files that several peers receive together, it includes about 45 bytes per file.
    pub sent_bytes: u64,
    /// Number of files and symlinks that the receiver already had.
    pub unchanged: u64,
    /// Number of retries after an interruption, without those for a busy receiver. Only known to
    /// the sender.
    ///
    /// All other counts are those of the last attempt, except `sent_bytes`, `stored_before`,
    /// `stored_bytes_before` and `removed_before`.
    pub retries: u32,
    /// Number of files and symlinks that earlier attempts have stored, as far as the sender knows.
    /// The last attempt normally counts them as unchanged. Only known to the sender.
    pub stored_before: u64,
    /// Total size of these files, in bytes.
    pub stored_bytes_before: u64,
    /// Number of entries that earlier attempts have removed. Only known to the sender.
    pub removed_before: u64,
    /// Number of directories, including the root.
    pub directories: u64,
    /// Number of files, symlinks and directories that were removed because the source does not have
    /// them; see [`TransferPlan::delete`](crate::TransferPlan::delete).
    pub removed: u64,
    /// Number of entries that failed on either side, including failed removals.
    pub failed: u64,
    /// Part of `failed` that the sender omitted: devices, pipes and sockets outside an archive,
    /// symbolic links [on request](crate::TransferPlan::links), and entries that vanished during
    /// the transfer. Only known to the sender.
    pub omitted: u64,
    /// Failed entries, sorted by path. The list is limited by [`TreeReport::MAX_LISTED`] and
    /// [`TreeReport::MAX_LISTED_BYTES`].
    pub failures: Vec<FailedEntry>,
    /// Ways in which the copy differs from its source although no entry has failed, such as modes
    /// on a file system without them. They do not count as [`failed`](Self::failed).
    pub warnings: Vec<Warning>,
    /// SHA-256 of the manifest. It covers the name, type, size, mode and time of every entry in
    /// order. If checksums are compared, it also covers the digests of all files.
    pub manifest: Digest,
    /// Time from the call to the last acknowledgement.
    pub duration: Duration,
}

impl TreeReport {
    /// Maximum number of failed entries in the list. [`TreeReport::failed`] counts all of them.
    pub const MAX_LISTED: usize = 10_000;
    /// Maximum total length of the paths and reasons in the list, in bytes.
    pub const MAX_LISTED_BYTES: usize = 8 << 20;

    /// Returns whether the receiver has everything from the source.
    pub fn is_complete(&self) -> bool {
        self.failed == 0
    }

    /// Returns whether entries have failed that the sender has not [omitted](Self::omitted).
    pub fn has_errors(&self) -> bool {
        self.failed > self.omitted
    }

    /// Describes the entries that [have failed](Self::has_errors) in one line.
    #[doc(hidden)]
    pub fn describe_failures(&self) -> String {
        let summary = match self.failed - self.omitted {
            1 => "1 entry of the directory failed".to_owned(),
            count => format!("{count} entries of the directory failed"),
        };
        let example = self.failures.iter().find(|entry| !entry.error.reason.is_omission());
        match example.or(self.failures.first()) {
            Some(entry) => format!("{summary}, such as {entry}"),
            None => summary,
        }
    }
}

/// An entry that was not transferred, or not removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedEntry {
    /// Path inside the directory. It can contain any bytes except NUL; print it with
    /// [`display_path`](crate::display_path).
    pub path: PathBuf,
    /// Error of the entry.
    pub error: EntryError,
}

impl fmt::Display for FailedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", display_entry(&self.path), self.error)
    }
}

codes! {
    /// Reason why an entry was not transferred, or not removed.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    FailureReason {
        /// The name is too long, or is reserved for Octopii's own files.
        BadName = 1: "bad name",
        /// The receiver has something with this name that it cannot replace.
        NameConflict = 2: "something else has this name",
        /// A limit of the receiver is exceeded: depth, number of entries or bytes.
        Limit = 3: "limit exceeded",
        /// The disk of the receiver is full, or the file does not fit on it.
        StorageFull = 4: "disk full",
        /// The receiver could not read or write, or the disk of the sender has reported an
        /// input/output error.
        Io = 5: "input/output error",
        /// The received content differs from the digest of the sender.
        DigestMismatch = 6: "digest mismatch",
        /// The source changed during the transfer.
        Changed = 7: "changed meanwhile",
        /// The sender cannot read the entry.
        Unreadable = 8: "unreadable",
        /// The entry is a symbolic link that can point outside the directory, or the receiver does
        /// not allow symlinks.
        Link = 9: "symbolic link",
        /// The entry is a device, a pipe, a socket, or a symbolic link that the options leave out.
        UnsupportedType = 10: "not a regular file",
        /// The receiver has refused the directory of this entry.
        InRefusedDirectory = 11: "its directory was refused",
        // Code 12 marks a warning.
        /// The entry was removed from the source after the sender had listed it, or was missing
        /// only from the listing.
        Vanished = 13: "vanished",
    }
}

impl FailureReason {
    /// Returns whether a sender that leaves an entry out for this reason only
    /// [omits](TreeReport::omitted) it.
    pub fn is_omission(self) -> bool {
        matches!(self, Self::UnsupportedType | Self::Vanished)
    }
}

/// Failure of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryError {
    /// Reason, for programs.
    pub reason: FailureReason,
    /// Description, for people. The format carries at most 160 bytes of it, without control
    /// characters.
    pub message: String,
    pub(crate) cause: Cause,
}

impl EntryError {
    /// Creates a failure.
    pub fn new(reason: FailureReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into(), cause: Cause::default() }
    }

    /// Returns the number of the error of the operating system, if there was one. It is that of the
    /// node on which the entry has failed.
    pub fn os_error(&self) -> Option<i32> {
        self.cause.os_error
    }
}

impl fmt::Display for EntryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // These reasons are wider than their causes, and would blame the disk or the name.
        if self.cause.is_refused_by_disk || self.reason == FailureReason::NameConflict {
            return f.write_str(&self.message);
        }
        write!(f, "{} ({})", self.message, self.reason)
    }
}

/// A way in which a copy differs from its source, although no entry has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Warning {
    /// Path of the first entry with this cause, inside the directory. It can contain any bytes
    /// except NUL; print it with [`display_path`](crate::display_path).
    pub path: PathBuf,
    /// Cause, for programs.
    pub kind: WarningKind,
    /// Description for people, with the number of further entries that have the same cause.
    pub message: String,
}

/// Cause of a [`Warning`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum WarningKind {
    /// The file was sent although it changed meanwhile, so its copy can mix versions. See
    /// [`TransferPlan::allow_changing`](crate::TransferPlan::allow_changing).
    ChangedWhileRead,
    /// The entry is the destination of the transfer, and is left out of its own copy.
    OwnCopy,
    /// Any other cause, such as an attribute that the receiver could not set, or an edited file
    /// that it has kept.
    Other,
}

impl Warning {
    /// Creates the warning about a file that was sent although it changed meanwhile.
    #[doc(hidden)]
    pub fn changed_while_read(path: PathBuf) -> Self {
        let message = "changed while it was read, so its copy can mix versions".to_owned();
        Self { path, kind: WarningKind::ChangedWhileRead, message }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", display_entry(&self.path), self.message)
    }
}

/// Returns the path of an entry for people. That of the root is empty.
fn display_entry(path: &Path) -> String {
    display_path(if path.as_os_str().is_empty() { Path::new(".") } else { path })
}

/// Outcome of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryOutcome {
    /// The directory exists, with its mode and time.
    Directory,
    /// The file or symlink was transferred and is durable.
    Stored {
        /// Size in bytes.
        bytes: u64,
    },
    /// The receiver already had the file: its size and time are equal, or its digest if checksums
    /// are compared.
    Unchanged,
    /// Removed at the receiver, because the source does not have it. Unlike other outcomes, it is
    /// durable only at the end of the transfer.
    Removed,
    /// The entry was not transferred, or not removed.
    Failed(EntryError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_survives_the_wire() {
        use FailureReason::*;
        let known = [
            BadName,
            NameConflict,
            Limit,
            StorageFull,
            Io,
            DigestMismatch,
            Changed,
            Unreadable,
            Link,
            UnsupportedType,
            InRefusedDirectory,
            Vanished,
        ];
        for (failure, code) in known.into_iter().zip((1..=11).chain([13])) {
            assert_eq!(failure.to_u16(), code, "{failure:?} must stay at its place");
            assert_eq!(FailureReason::from_u16(failure.to_u16()), failure);
        }
        for n in [0, 12, 14, u16::MAX] {
            assert_eq!(FailureReason::from_u16(n), Other(n));
            assert_eq!(Other(n).to_u16(), n);
        }
    }
}
