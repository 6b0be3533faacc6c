//! Results of successful transfers.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::{AckLevel, Digest, FailedEntry, TransferError, TransferId, TreeReport};

/// Result of a successful transfer of a file, a directory or memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    /// Id of the transfer.
    pub id: TransferId,
    /// SHA-256 of the content, computed independently by both sides. For a directory, the SHA-256
    /// of its [manifest](TreeReport::manifest).
    pub digest: Digest,
    /// Size of the content in bytes. For a directory, the total size of the files that were
    /// transferred.
    pub bytes: u64,
    /// Name of the file or directory at the receiver. It can differ from the offered name, see
    /// [`Existing`](crate::Existing). Print it with [`display_path`](crate::display_path).
    ///
    /// `None` for content in memory, at the level [`AckLevel::Received`], and if the receiver has
    /// restarted or runs an older version.
    pub name: Option<PathBuf>,
    /// Content bytes that the receiver already had when the last attempt began: from earlier
    /// attempts, or in an existing file.
    pub resumed: u64,
    /// Content bytes that this node has sent in all attempts, with repairs. Counted as sent:
    /// compressed, or without pages of zeroes.
    pub sent_bytes: u64,
    /// Acknowledgement level.
    pub level: AckLevel,
    /// Time from the call to the acknowledgement.
    pub duration: Duration,
    /// Counts and failed entries of a directory. `None` for files and memory.
    pub tree: Option<Box<TreeReport>>,
}

impl Receipt {
    /// Returns the omitted entries of a directory, up to [`TreeReport::MAX_LISTED`]. Empty for
    /// files and memory.
    pub fn failures(&self) -> &[FailedEntry] {
        self.tree.as_ref().map_or(&[], |tree| &tree.failures)
    }

    /// Returns whether the receiver has everything from the source.
    pub fn is_complete(&self) -> bool {
        self.tree.as_ref().is_none_or(|tree| tree.is_complete())
    }
}

impl From<TreeReport> for Receipt {
    fn from(report: TreeReport) -> Self {
        Self {
            id: report.id,
            digest: report.manifest,
            bytes: report.stored_bytes,
            name: Some(report.name.clone()),
            resumed: report.resumed_bytes,
            sent_bytes: report.sent_bytes,
            level: AckLevel::Durable,
            duration: report.duration,
            tree: Some(Box::new(report)),
        }
    }
}

impl TransferError {
    /// Returns the receipt of an [`Incomplete`](Self::Incomplete) directory, and any other error
    /// unchanged. Pass it to [`Result::or_else`] to accept a copy with failed entries.
    pub fn into_receipt(self) -> Result<Receipt, Self> {
        match self {
            Self::Incomplete(report) => Ok(Receipt::from(*report)),
            other => Err(other),
        }
    }
}

/// Result of the transfer to one of several peers.
#[derive(Debug, Clone)]
pub struct TransferResult {
    /// Address of the receiver.
    pub peer: SocketAddr,
    /// Whether the receiver has acknowledged the whole chunk.
    pub success: bool,
    /// Content bytes that the receiver has verified. On success, this is the size of the chunk.
    pub bytes_transferred: u64,
    /// Whether the receiver's digest of the chunk equals the sender's.
    pub checksum_verified: bool,
    /// Duration of the transfer, whether it succeeded or not.
    pub duration: Duration,
    /// Content bytes that this node has sent to the receiver, with repairs. Counted as sent:
    /// compressed, or without pages of zeroes.
    pub sent_bytes: u64,
    /// Receipt of the transfer, if it succeeded.
    pub receipt: Option<Receipt>,
    /// Error of the transfer, if it failed.
    pub error: Option<TransferError>,
}

impl TransferResult {
    /// Returns the receipt or the error.
    pub fn into_result(self) -> Result<Receipt, TransferError> {
        match (self.receipt, self.error) {
            (Some(receipt), _) => Ok(receipt),
            (None, error) => Err(error.unwrap_or(TransferError::ShuttingDown)),
        }
    }
}
