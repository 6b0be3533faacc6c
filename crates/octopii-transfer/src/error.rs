//! Errors of transfers, and the reasons that nodes send to each other.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::{AcceptorTaken, Address, ConnectError, StreamError};
use rustix::io::Errno;

use crate::TreeReport;
use crate::cause::Cause;
use crate::codes::codes;

/// Error of [`Transfer::start`](crate::Transfer::start).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The endpoint already has a transfer service.
    #[error(
        "this endpoint already has a transfer service: clone that service instead of starting \
         another"
    )]
    AlreadyStarted(#[from] AcceptorTaken),
}

/// A source that cannot be sent.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The file does not exist.
    #[error("there is no file {}: check the path", .0.display())]
    NotFound(PathBuf),
    /// The source of a chunk is a directory.
    #[error("{} is a directory: send it as a directory", .0.display())]
    Directory(PathBuf),
    /// The source of a directory transfer is not a directory.
    #[error("{} is not a directory: send it as a file", .0.display())]
    NotADirectory(PathBuf),
    /// The directory was removed or replaced during the transfer. Its earlier list of
    /// entries no longer applies.
    #[error("{} was removed or replaced while it was being sent: send it again", .0.display())]
    Replaced(PathBuf),
    /// The directory is not on the required file system ([`device`](crate::TransferPlan::device)).
    #[error("{} is now on another file system: mount the original file system again, or start over", .0.display())]
    OtherFileSystem(PathBuf),
    /// The directory is empty, so [`delete`](crate::TransferPlan::delete) would remove everything
    /// from its copy. That needs [`force`](crate::TransferPlan::force).
    #[error("nothing was removed, because the source is empty: check {}, or add `--force` to delete \
             everything in the copy", .0.display())]
    Empty(PathBuf),
    /// The source is a device, a pipe or a socket. These have no length and no end.
    #[error("{} is not a regular file: send its content as a stream, or copy it to a file first", .0.display())]
    NotAFile(PathBuf),
    /// The operating system cannot read the file.
    #[error("cannot read {}: {error}", path.display())]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        error: Arc<io::Error>,
    },
}

/// Error of a transfer.
///
/// After an error, the receiver of a chunk has no file under the final name. The exceptions are
/// [`OutcomeUnknown`](Self::OutcomeUnknown), [`Unfinished`](Self::Unfinished),
/// [`ReplicaBehind`](Self::ReplicaBehind), the failure of a
/// [handler](crate::Transfer::receive_with), and a failed sync of the receiver's directory. The
/// file is then complete, but a power cut can lose it.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The source cannot be opened or read.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The source was rewritten or truncated during the transfer. The receiver has discarded the
    /// content.
    #[error("{} changed while it was being sent: send it again when no program is writing to it, \
             or use `--allow-changing` to send it even if it changes", .0.display())]
    SourceChanged(PathBuf),
    /// The stream to send returned an error. The receiver has discarded the content.
    #[error("the stream to send could not be read: {0}")]
    Stream(Arc<io::Error>),
    /// The options are invalid or exceed a limit of the protocol. Nothing was sent.
    #[error("{0}")]
    InvalidOptions(&'static str),
    /// The connection to the peer could not be established.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The receiver refused the offer. No content was sent.
    #[error("{peer} refused the transfer: {refusal}")]
    Refused {
        /// Address of the receiver.
        peer: SocketAddr,
        /// Reason that the receiver gave.
        refusal: Refusal,
    },
    /// The receiver accepted the offer, but could not complete the transfer.
    #[error("{peer} could not complete the transfer: {refusal}")]
    PeerFailed {
        /// Address of the receiver.
        peer: SocketAddr,
        /// Reason that the receiver gave.
        refusal: Refusal,
    },
    /// The receiver has too little free disk space.
    #[error("the receiver has too little disk space: {}", .0.message)]
    StorageFull(Refusal),
    /// The received content differs from the content that the sender hashed. The receiver has
    /// discarded it.
    #[error(
        "digest mismatch: {0}; send it again. If this happens twice, suspect faulty memory or a \
         faulty disk"
    )]
    DigestMismatch(String),
    /// The transfer did not finish within its [time limit](crate::TransferPlan::timeout).
    #[error(
        "the transfer did not finish within {after:?} ({bytes} bytes were verified): allow more time"
    )]
    Timeout {
        /// The time limit.
        after: Duration,
        /// Content bytes that the receiver had verified.
        bytes: u64,
    },
    /// There was no activity for the idle timeout.
    #[error("no progress for {idle:?}: the peer or the network does not respond; send it again")]
    Stalled {
        /// The idle timeout.
        idle: Duration,
    },
    /// The connection was lost during the transfer.
    #[error("the transfer was interrupted: {0}; send it again")]
    Lost(#[source] StreamError),
    /// The connection was lost when the receiver could have all content, and queries gave no
    /// result.
    ///
    /// The receiver has either the whole chunk or nothing.
    /// [`Transfer::status`](crate::Transfer::status) can return the result later.
    #[error(
        "it is unknown whether {peer} has stored everything: {error}; check on that host later"
    )]
    OutcomeUnknown {
        /// Address of the receiver.
        peer: SocketAddr,
        /// Error that interrupted the transfer.
        error: Arc<TransferError>,
    },
    /// The peer violated the protocol.
    #[error("protocol violation by the peer: {0}; run the same version of Octopii on both sides")]
    Protocol(&'static str),
    /// The sender cancelled the transfer.
    #[error("the sender cancelled the transfer")]
    Cancelled,
    /// The quorum was decided before this transfer finished. It continues in the background.
    #[error(
        "the transfer to this peer continues in the background: the sender stopped waiting, \
         because the quorum was reached or could no longer be reached"
    )]
    Unfinished,
    /// The sender has started a new transfer of this content, which continues from the received
    /// part.
    #[error("this attempt was stopped, because the sender has restarted the transfer")]
    Superseded,
    /// This node is shutting down.
    #[error("this node is shutting down")]
    ShuttingDown,
    /// This receiver could not store the chunk. Its sender gets [`PeerFailed`](Self::PeerFailed).
    #[error("{doing} {} failed: {error}", path.display())]
    Store {
        /// The operation that failed.
        doing: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// Error of the operating system.
        error: Arc<io::Error>,
    },
    /// This receiver refuses or aborts the transfer.
    #[error("{0}")]
    Unacceptable(Refusal),
    /// The quorum was decided before this transfer finished, and the sender has cancelled it. The
    /// earlier unfinished transfers already take the
    /// [memory that they may use](crate::TransferOptions::max_unfinished_memory), or the open files
    /// that the process can spare.
    ///
    /// The receiver has either the whole chunk or nothing.
    #[error("{address} is too far behind the quorum, so its transfer was cancelled: {reason}")]
    #[non_exhaustive]
    ReplicaBehind {
        /// IP address of the receiver, or `0.0.0.0` if its host name has not answered yet.
        peer: SocketAddr,
        /// Address of the receiver as you gave it.
        address: Address,
        /// Names the limit, and how to raise it.
        reason: String,
    },
    /// Entries of a directory have failed. All others are durable at the receiver. Entries that are
    /// only [omitted](TreeReport::omitted) do not cause this error.
    #[error("{}", .0.describe_failures())]
    Incomplete(Box<TreeReport>),
}

impl TransferError {
    /// Returns whether the same transfer can succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(e) => !matches!(
                e,
                ConnectError::NotTrusted { .. }
                    | ConnectError::WireVersion(_)
                    | ConnectError::InvalidAddress { .. }
                    | ConnectError::NotAnAddress(_)
                    | ConnectError::EndpointClosed
            ),
            Self::Refused { refusal, .. } | Self::PeerFailed { refusal, .. } => matches!(
                refusal.code,
                FailureCode::Busy
                    | FailureCode::DigestMismatch
                    | FailureCode::Stalled
                    | FailureCode::ShuttingDown
                    | FailureCode::Cancelled
            ),
            Self::SourceChanged(_)
            | Self::DigestMismatch(_)
            | Self::Timeout { .. }
            | Self::Stalled { .. }
            | Self::Lost(_)
            | Self::OutcomeUnknown { .. }
            | Self::ReplicaBehind { .. }
            | Self::StorageFull(_) => true,
            _ => self.lacks_descriptor(),
        }
    }

    /// Returns whether the source cannot be opened because too many files are open.
    pub(crate) fn lacks_descriptor(&self) -> bool {
        let Self::Source(SourceError::Unreadable { error, .. }) = self else { return false };
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
    }

    /// Creates the error of a receiver that refuses or ends a transfer.
    pub(crate) fn unacceptable(code: FailureCode, message: impl Into<String>) -> Self {
        Self::Unacceptable(Refusal::new(code, message))
    }

    /// Creates the error of a receiver that foresees a full disk.
    pub(crate) fn storage_full(message: impl Into<String>) -> Self {
        Self::StorageFull(Refusal::new(FailureCode::StorageFull, message))
    }

    /// Converts the reason that a receiver gave. `accepted` is whether it had accepted the offer.
    pub(crate) fn from_peer(peer: SocketAddr, refusal: Refusal, accepted: bool) -> Self {
        match refusal.code {
            FailureCode::StorageFull => Self::StorageFull(refusal),
            FailureCode::DigestMismatch => Self::DigestMismatch(refusal.message),
            _ if accepted => Self::PeerFailed { peer, refusal },
            _ => Self::Refused { peer, refusal },
        }
    }

    /// Converts the error to the reason that the sender receives. It contains no paths of this
    /// node.
    pub(crate) fn to_peer(&self) -> Refusal {
        match self {
            Self::Unacceptable(refusal) | Self::StorageFull(refusal) => refusal.clone(),
            Self::DigestMismatch(message) => {
                Refusal::new(FailureCode::DigestMismatch, message.clone())
            }
            Self::Store { doing, error, .. } => Refusal::of_disk(FailureCode::Io, doing, error),
            Self::Stalled { idle } => Refusal::new(
                FailureCode::Stalled,
                format!("nothing arrived for {idle:?}; send it again"),
            ),
            Self::Protocol(what) => Refusal::new(FailureCode::Protocol, *what),
            Self::ShuttingDown => {
                Refusal::new(FailureCode::ShuttingDown, "the receiver is shutting down")
            }
            // The sender is disconnected. It gets this reason if it queries the status.
            Self::Lost(lost) => Refusal::new(
                FailureCode::Stalled,
                format!("the connection was lost ({lost}); send it again"),
            ),
            other => Refusal::new(FailureCode::Cancelled, other.to_string()),
        }
    }

    /// Converts an error of the receiver's disk.
    pub(crate) fn store(doing: &'static str, path: impl Into<PathBuf>, error: io::Error) -> Self {
        use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
        match error.kind() {
            StorageFull | QuotaExceeded => {
                Self::StorageFull(Refusal::of_disk(FailureCode::StorageFull, doing, &error))
            }
            FileTooLarge => {
                Self::Unacceptable(Refusal::of_disk(FailureCode::TooLarge, doing, &error))
            }
            _ => Self::Store { doing, path: path.into(), error: Arc::new(error) },
        }
    }
}

/// Describes an error of the receiver's disk for the sender. `doing` is the text that precedes the
/// path in the receiver's own message. The sender gets no path.
pub(crate) fn failed_at_receiver(doing: &str, error: &io::Error) -> String {
    use io::ErrorKind as Kind;
    let lacks_object =
        matches!(doing.rsplit(' ').next(), Some("at" | "beside" | "for" | "in" | "of" | "to"));
    let object = if lacks_object { " the destination" } else { "" };
    // Other messages can contain a path. Many codes of the system have no kind of their own.
    let cause =
        if error.raw_os_error().is_some() { error.to_string() } else { error.kind().to_string() };
    let remedy = match error.kind() {
        Kind::StorageFull => "free some space there",
        Kind::QuotaExceeded => "free some space there, or raise the quota",
        Kind::FileTooLarge => {
            "raise the limit there (`ulimit -f`), split the file, or use another file system"
        }
        Kind::PermissionDenied => "give the receiver's user access",
        Kind::IsADirectory => "move that directory away, or use another name",
        Kind::InvalidFilename | Kind::InvalidInput | Kind::Unsupported => {
            "check what its file system allows"
        }
        Kind::ReadOnlyFilesystem => "receive it on another file system",
        _ if Errno::from_io_error(error) == Some(Errno::MFILE) => "raise `ulimit -n` there",
        _ => "check the destination there",
    };
    format!("{doing}{object} failed at the receiver: {cause}; {remedy}")
}

/// Describes content that does not fit. `available` is the free space without `min_free` and
/// without the space for other files in transfer.
pub(crate) fn lack_of_space(needed: u64, available: u64, min_free: u64) -> String {
    let reserve =
        if min_free > 0 { format!(", since {min_free} must stay free") } else { String::new() };
    format!(
        "the file needs {needed} more bytes, but only {available} are available{reserve}: free some space there"
    )
}

codes! {
    /// Reason of a refused or failed transfer.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    FailureCode {
        /// The receiver has no policy for this purpose.
        UnknownPurpose = 1: "the receiver has no policy for this `purpose` label",
        /// The policy of the receiver refused the chunk.
        Rejected = 2: "rejected by policy",
        /// The offered name is not a plain file name.
        BadName = 3: "bad name",
        /// The chunk exceeds a limit of the receiver.
        TooLarge = 4: "too large",
        /// The receiver has too little free disk space.
        StorageFull = 5: "disk full",
        /// The receiver is at its limit of transfers or memory, or an earlier transfer of the
        /// content has not finished.
        Busy = 6: "busy",
        /// A message violated the protocol.
        Protocol = 7: "protocol violation",
        /// The receiver has a transfer with this id, in progress or finished.
        DuplicateId = 8: "transfer id already used",
        /// The receiver does not support this version of the protocol.
        UnsupportedVersion = 9: "unsupported protocol version",
        /// The received content differs from the content that the sender hashed.
        DigestMismatch = 10: "digest mismatch",
        /// The number of received bytes differs from the announced size.
        SizeMismatch = 11: "size mismatch",
        /// The node could not read or write a file.
        Io = 12: "input/output error",
        /// There was no activity for the idle timeout.
        Stalled = 13: "stalled",
        /// The sender cancelled the transfer.
        Cancelled = 14: "cancelled",
        /// The node is shutting down.
        ShuttingDown = 15: "shutting down",
        /// The destination does not support the requested acknowledgement level.
        AckLevel = 16: "acknowledgement level not possible",
        /// The name exists at the receiver, and its policy is
        /// [`Existing::Refuse`](crate::Existing::Refuse).
        Exists = 17: "name exists",
        /// The name exists at the receiver and stays as it is, because the policy is
        /// [`Existing::Skip`](crate::Existing::Skip).
        Skipped = 18: "skipped",
    }
}

/// Reason of a refused or failed transfer, with a human-readable message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Reason, for programs.
    pub code: FailureCode,
    /// Cause and remedy, for people. The sender of the message truncates it to 1,024 bytes. The
    /// other side replaces control characters.
    pub message: String,
    pub(crate) cause: Cause,
}

impl Refusal {
    /// Creates a refusal.
    pub fn new(code: FailureCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), cause: Cause::default() }
    }

    /// Creates a refusal with [`FailureCode::Rejected`], the usual code of a policy.
    pub fn rejected(message: impl Into<String>) -> Self {
        Self::new(FailureCode::Rejected, message)
    }

    /// Returns the number of the error of the receiver's operating system, if there was one.
    pub fn os_error(&self) -> Option<i32> {
        self.cause.os_error
    }

    fn of_disk(code: FailureCode, doing: &str, error: &io::Error) -> Self {
        Self { code, message: failed_at_receiver(doing, error), cause: Cause::of_disk(error) }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The formats have only the code of an I/O error for this, which would blame the disk.
        if self.cause.is_refused_by_disk {
            return f.write_str(&self.message);
        }
        write!(f, "{} ({})", self.message, self.code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_survives_the_wire() {
        use FailureCode::*;
        let known = [
            UnknownPurpose,
            Rejected,
            BadName,
            TooLarge,
            StorageFull,
            Busy,
            Protocol,
            DuplicateId,
            UnsupportedVersion,
            DigestMismatch,
            SizeMismatch,
            Io,
            Stalled,
            Cancelled,
            ShuttingDown,
            AckLevel,
            Exists,
            Skipped,
        ];
        for (i, code) in known.into_iter().enumerate() {
            assert_eq!(code.to_u16() as usize, i + 1, "{code:?} must stay at its place");
            assert_eq!(FailureCode::from_u16(code.to_u16()), code);
        }
        for n in [0, 19, 999, u16::MAX] {
            assert_eq!(FailureCode::from_u16(n), Other(n));
        }
    }
}
