//! What has become of one item at one peer.

pub(crate) mod summary;
pub(crate) mod tally;

use std::net::SocketAddr;
use std::time::Duration;

use octopii_ssh::internal::Error;
use octopii_transfer::{FailureCode, Progress, Receipt, SourceError, TransferError, TreeReport};

use crate::plan::SendItem;

/// The answer of a peer, with the cost of its transfer.
pub struct PeerOutcome {
    /// Whether the peer has the item.
    pub answer: PeerAnswer,
    /// `None` if no transfer has begun.
    pub addr: Option<SocketAddr>,
    /// The bytes of the transfer. A failed one has no receipt with them.
    pub tally: ByteCounts,
    /// The time of the transfer.
    pub duration: Duration,
}

/// The result of one item at one peer.
pub enum PeerAnswer {
    /// That of a file or a stream.
    File(Result<Receipt, TransferError>),
    /// That of a directory.
    Directory(Result<Box<TreeReport>, TransferError>),
    /// Whether the peer lacks a file of this size, in a dry run.
    IsNeeded(Result<bool, TransferError>, u64),
    /// The job has not tried. Only the summary gives the reason.
    NotTried(Error),
}

/// Resumed and repeated bytes of one peer.
#[derive(Debug, Clone, Copy, Default)]
pub struct ByteCounts {
    /// Bytes that the peer already had when the transfer started.
    pub resumed: u64,
    /// Bytes that were sent again after a lost connection.
    pub resent: u64,
    /// Bytes that the peer has verified.
    pub verified: u64,
    /// Progress of the current attempt in bytes.
    sent: u64,
}

impl PeerOutcome {
    /// Returns the outcome of a file that has arrived in a bundle.
    pub(crate) fn of_receipt(addr: SocketAddr, receipt: Receipt) -> Self {
        let tally = ByteCounts::after(receipt.resumed);
        Self {
            duration: receipt.duration,
            answer: PeerAnswer::File(Ok(receipt)),
            addr: Some(addr),
            tally,
        }
    }

    /// Returns an outcome for which no transfer has begun.
    pub(crate) fn without_transfer(answer: PeerAnswer) -> Self {
        Self { answer, addr: None, tally: ByteCounts::default(), duration: Duration::ZERO }
    }
}

impl PeerAnswer {
    pub(crate) fn of(item: &SendItem, result: Result<Receipt, TransferError>) -> Self {
        if !item.is_directory() {
            return Self::File(result);
        }
        let not_a_directory = || SourceError::NotADirectory(item.path.clone()).into();
        let result = result.or_else(TransferError::into_receipt);
        Self::Directory(result.and_then(|receipt| receipt.tree.ok_or_else(not_a_directory)))
    }

    pub(crate) fn failed(item: &SendItem, error: TransferError) -> Self {
        if item.options.dry_run() && !item.is_directory() {
            return Self::IsNeeded(Err(error), 0);
        }
        Self::of(item, Err(error))
    }

    /// Returns the error of the transfer, if there is one.
    pub fn error(&self) -> Option<&TransferError> {
        match self {
            Self::File(Err(error))
            | Self::Directory(Err(error))
            | Self::IsNeeded(Err(error), _) => Some(error),
            _ => None,
        }
    }

    /// Returns the stored bytes if the peer has the whole item.
    pub(crate) fn size_if_complete(&self) -> Option<u64> {
        match self {
            Self::File(Ok(receipt)) => Some(receipt.bytes),
            Self::Directory(Ok(report)) if has_arrived(Some(report)) => Some(report.stored_bytes),
            _ => None,
        }
    }
}

impl ByteCounts {
    /// Returns the counts of a transfer that continues after `resumed` bytes.
    pub(crate) fn after(resumed: u64) -> Self {
        Self { resumed, ..Self::default() }
    }

    pub(crate) fn update(&mut self, now: &Progress) {
        // A lower value means that a new attempt has started.
        if now.sent < self.sent {
            self.resent += self.sent.saturating_sub(now.resumed);
        }
        self.sent = now.sent;
        self.verified = now.verified;
    }
}

/// Returns whether the receiver keeps an existing file or directory. This is not a failure.
pub fn is_skipped(error: &TransferError) -> bool {
    match error {
        TransferError::Refused { refusal, .. } | TransferError::PeerFailed { refusal, .. } => {
            refusal.code == FailureCode::Skipped
        }
        _ => false,
    }
}

/// Returns whether a successful transfer has brought everything that the sender has not omitted. A
/// file has no `tree`.
pub fn has_arrived(tree: Option<&TreeReport>) -> bool {
    tree.is_none_or(|tree| tree.failed == tree.omitted)
}

/// The entries of a directory that have not arrived.
#[derive(Default)]
pub(crate) struct EntryFailures {
    failed: u64,
    omitted: u64,
}

impl EntryFailures {
    pub(crate) fn add(&mut self, report: &TreeReport) {
        self.failed += report.failed - report.omitted;
        self.omitted += report.omitted;
    }

    /// Fails if entries are missing. Omitted entries are no failures, except with `strict`.
    pub(crate) fn check(&self, strict: bool) -> Result<(), Error> {
        let Self { failed, omitted } = *self;
        Err(Error::failed(match (failed, omitted) {
            (1, _) => "1 entry of the directory failed".to_owned(),
            (2.., _) => format!("{failed} entries of the directory failed"),
            (0, 1..) if strict => {
                format!(
                    "--strict requires a complete copy, but the transfer omitted {omitted} of the \
                     source's entries (symlinks, special files or files that vanished)"
                )
            }
            _ => return Ok(()),
        }))
    }
}

/// Fails if entries are missing in the directory of this `report`. A file has none.
pub fn check_entries(report: Option<&TreeReport>, strict: bool) -> Result<(), Error> {
    let mut entries = EntryFailures::default();
    if let Some(report) = report {
        entries.add(report);
    }
    entries.check(strict)
}
