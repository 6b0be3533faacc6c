//! What has become of one item at one peer, in either direction. `--json` prints these types.

pub(crate) mod directory;
pub(crate) mod fields;
pub(crate) mod summary;
pub(crate) mod tally;

use std::path::PathBuf;

use octopii_ssh::internal::{Error, ErrorKind, PeerName};
use octopii_transfer::{AckLevel, Digest, FailureCode, Receipt, TransferError, TransferId};
use serde::{Deserialize, Serialize};

use self::directory::DirectoryReport;
use crate::plan::Item;

/// The result of one item at one peer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Outcome {
    /// The other side of the transfer.
    pub peer: String,
    /// The path of the item at its source.
    #[serde(flatten, with = "fields::source")]
    pub source: PathBuf,
    /// The path on this machine: a sent file, or the copy of a fetched item.
    #[serde(flatten, with = "fields::optional_path")]
    pub path: Option<PathBuf>,
    /// Whether everything has arrived that the sender has not omitted.
    pub success: bool,
    /// Why the transfer as a whole has failed.
    pub error: Option<String>,
    /// The kind of the `error`.
    pub cause: Option<Cause>,
    /// Whether the receiver keeps what it has under this name.
    pub skipped: Skipped,
    /// Whether nothing has really changed.
    pub dry_run: bool,
    /// Number of entries of which only the metadata has changed.
    pub corrected: u64,
    /// Bytes that have moved from QUIC to TCP since the previous outcome of this peer.
    pub bulk_tcp_bytes: u64,
    /// The time of the transfer.
    pub seconds: f64,
    /// The transfer that has made the copy of a directory.
    #[serde(skip)]
    pub(crate) transfer: Option<TransferId>,
    /// The process of the receiver that has answered the latest attempt.
    #[serde(skip)]
    pub(crate) instance: Option<u64>,
    /// What only one kind of item has.
    #[serde(flatten)]
    pub content: Content,
}

/// The kinds of errors that a job tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The receiver keeps an existing file or directory. This is no failure.
    Skipped,
    /// The source cannot be used, so no transfer has begun.
    Unusable,
    /// The peer does not answer.
    Unreachable,
    /// No transfer has begun, because the peer has not answered the earlier ones.
    NotTried,
    /// The other peers have decided the quorum.
    Unfinished,
    /// The receiver may have everything, but its acknowledgement is missing.
    Unknown,
    /// The receiver has too many transfers, or the directory is locked.
    Busy,
    /// The receiver has refused or failed for another reason.
    Refused,
    /// The time limit of the user has passed.
    Timeout,
    /// Any other cause.
    Other,
}

/// `send` prints a flag, and `get` the reason.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Skipped {
    /// Whether the receiver keeps its own.
    Flag(bool),
    /// Why this machine keeps its own.
    Reason(String),
}

/// The details of an [`Outcome`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Content {
    /// A file or a stream, also after a failure.
    File(FileReport),
    /// A file in a dry run.
    PlannedFile {
        /// What a real run would do.
        would: FileAction,
        /// The size, if the file would be sent.
        bytes: u64,
    },
    /// The result of a directory transfer that has run to its end.
    Directory(DirectoryReport),
    /// Any other failure.
    Unknown,
}

/// What a real run would do with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileAction {
    /// The receiver lacks the content.
    Send,
    /// The receiver has the content.
    Keep,
}

/// The transfer of a file. The optional fields come with its receipt.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct FileReport {
    /// The name at the receiver.
    #[serde(flatten, with = "fields::nullable_name")]
    pub name: Option<PathBuf>,
    /// The size, or after a failure the bytes that the receiver has verified.
    pub bytes: u64,
    /// Bytes that the receiver already had when the transfer started.
    pub resumed: u64,
    /// Bytes that were sent again after a lost connection.
    pub resent: u64,
    /// Bytes as they were sent, such as compressed. Only a sender knows them.
    pub sent_bytes: Option<u64>,
    /// The digest of the content.
    pub sha256: Option<Digest>,
    /// How safely the receiver has stored the file.
    pub level: Option<AckLevel>,
}

impl Outcome {
    /// Returns a success with this `content`.
    pub(crate) fn new(item: &Item, peer: &PeerName, content: Content) -> Self {
        let peer = item.landing.as_ref().map_or(peer, |landing| &landing.argument);
        let is_sent_file = item.landing.is_none() && !item.is_directory();
        Self {
            peer: peer.to_string(),
            source: item.path.clone(),
            path: is_sent_file.then(|| item.path.clone()),
            success: content.report().is_none_or(|report| report.failed == 0),
            error: None,
            cause: None,
            skipped: Skipped::Flag(false),
            dry_run: item.options.dry_run(),
            corrected: 0,
            bulk_tcp_bytes: 0,
            seconds: 0.0,
            transfer: None,
            instance: None,
            content,
        }
    }

    pub(crate) fn of_receipt(item: &Item, peer: &PeerName, receipt: Receipt) -> Self {
        let transfer = receipt.tree.as_ref().map(|report| report.id);
        let content = match receipt.tree {
            Some(report) => Content::Directory(DirectoryReport::from(*report)),
            None => Content::File(FileReport {
                name: receipt.name,
                bytes: receipt.bytes,
                resumed: receipt.resumed,
                resent: 0,
                sent_bytes: Some(receipt.sent_bytes),
                sha256: Some(receipt.digest),
                level: Some(receipt.level),
            }),
        };
        Self { seconds: receipt.duration.as_secs_f64(), transfer, ..Self::new(item, peer, content) }
    }

    /// Returns the result of a dry run for a file of `size` bytes.
    pub(crate) fn planned(item: &Item, peer: &PeerName, is_needed: bool, size: u64) -> Self {
        let (would, bytes) =
            if is_needed { (FileAction::Send, size) } else { (FileAction::Keep, 0) };
        Self::new(item, peer, Content::PlannedFile { would, bytes })
    }

    pub(crate) fn failed(item: &Item, peer: &PeerName, cause: Cause, error: &Error) -> Self {
        let is_file = !item.is_directory() && !item.options.dry_run() && item.landing.is_none();
        let content = if is_file { Content::File(FileReport::default()) } else { Content::Unknown };
        Self {
            success: false,
            error: Some(error.to_string()),
            cause: Some(cause),
            skipped: Skipped::Flag(cause == Cause::Skipped),
            ..Self::new(item, peer, content)
        }
    }

    pub(crate) fn of_error(item: &Item, peer: &PeerName, error: TransferError) -> Self {
        Self::failed(item, peer, Cause::of(&error), &Error::of_peer(peer, error))
    }

    /// Returns the error of the transfer as a whole.
    pub fn failure(&self) -> Option<Error> {
        let kind = match self.cause? {
            Cause::Skipped => return None,
            Cause::Unreachable | Cause::NotTried => ErrorKind::Unreachable,
            Cause::Unknown => ErrorKind::Unknown,
            _ => ErrorKind::Failed,
        };
        Some(Error::new(kind, self.error.as_deref().unwrap_or_default()))
    }

    /// Returns false only if the receiver has not changed, or would not in a real run.
    pub(crate) fn may_differ(&self, item: &Item) -> bool {
        let has_other_content = match &self.content {
            Content::File(file) => file.resumed < file.bytes,
            Content::PlannedFile { would, .. } => *would == FileAction::Send,
            Content::Directory(report) => {
                // An ordinary dry run does not tell an empty copy from a missing one.
                let may_be_missing = report.unchanged == 0 && !item.options.only_compares();
                let is_beside = item.options.only_compares() && item.is_numbered(&report.name);
                report.stored > 0 || report.removed > 0 || may_be_missing || is_beside
            }
            Content::Unknown => self.cause == Some(Cause::Skipped),
        };
        has_other_content || self.corrected > 0
    }

    /// Returns the stored bytes if the whole item has arrived.
    pub(crate) fn size_if_complete(&self) -> Option<u64> {
        match &self.content {
            Content::File(file) if self.success => Some(file.bytes),
            Content::Directory(report) if self.success => Some(report.bytes),
            _ => None,
        }
    }
}

impl Content {
    pub(crate) fn report(&self) -> Option<&DirectoryReport> {
        if let Self::Directory(report) = self { Some(report) } else { None }
    }
}

impl Cause {
    pub(crate) fn of_kind(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::Unreachable => Self::Unreachable,
            ErrorKind::Unknown => Self::Unknown,
            _ => Self::Other,
        }
    }

    pub(crate) fn of(error: &TransferError) -> Self {
        match error {
            TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. }
                if refusal.code == FailureCode::Skipped =>
            {
                Self::Skipped
            }
            TransferError::Refused { refusal, .. } if refusal.code == FailureCode::Busy => {
                Self::Busy
            }
            TransferError::Refused { .. }
            | TransferError::PeerFailed { .. }
            | TransferError::StorageFull(_) => Self::Refused,
            TransferError::Connect(_) => Self::Unreachable,
            TransferError::OutcomeUnknown { .. } => Self::Unknown,
            TransferError::Unfinished => Self::Unfinished,
            TransferError::Timeout { .. } => Self::Timeout,
            _ => Self::Other,
        }
    }
}
