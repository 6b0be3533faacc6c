//! Why an entry has failed at the receiver, and whether that stops the removals of the transfer.

use std::io;

use crate::cause::Cause;
use crate::error::failed_at_receiver;
use crate::receiver::write::protection::ProtectionError;
use crate::{EntryError, EntryOutcome, FailureReason};

/// The message for a symlink that the policy does not allow.
pub(crate) const LEADS_OUTSIDE: &str = "is absolute or points outside, which a peer accepts only \
    with `--privileged`, and `--from` only with `-a`: `-L` copies the targets of such links";

/// The failure of one entry.
#[derive(Debug, Clone)]
pub struct EntryFailure {
    pub(crate) error: EntryError,
    /// Whether the sender has left the entry out by its options, or no longer has it.
    is_omitted: bool,
}

/// The outcome of one entry, before the receiver reports it.
pub(crate) type UnreportedOutcome = Result<EntryOutcome, EntryFailure>;

/// Converts an error of the receiver's disk. The message omits the path.
pub(crate) fn failed(doing: &'static str) -> impl FnOnce(io::Error) -> EntryFailure {
    use io::ErrorKind as Kind;
    move |e| {
        let reason = match e.kind() {
            Kind::StorageFull | Kind::QuotaExceeded | Kind::FileTooLarge => {
                FailureReason::StorageFull
            }
            Kind::NotADirectory | Kind::IsADirectory | Kind::DirectoryNotEmpty => {
                FailureReason::NameConflict
            }
            _ => FailureReason::Io,
        };
        let message = failed_at_receiver(doing, &e);
        let error = EntryError { reason, message, cause: Cause::of_disk(&e) };
        EntryFailure { error, is_omitted: false }
    }
}

impl EntryFailure {
    /// Creates a failure that is no error of the system.
    pub fn new(reason: FailureReason, message: impl Into<String>) -> Self {
        Self { error: EntryError::new(reason, message), is_omitted: false }
    }

    /// Converts an error of the receiver's disk.
    pub fn of_disk(doing: &'static str, error: io::Error) -> Self {
        failed(doing)(error)
    }

    /// Converts the reason for which the sender has given a file up.
    pub(crate) fn of_sender(error: EntryError) -> Self {
        Self { error, is_omitted: false }
    }

    /// Converts the reason for which the manifest has no content for an entry.
    pub(crate) fn left_out(reason: FailureReason) -> Self {
        let is_omitted = matches!(reason, FailureReason::Link | FailureReason::UnsupportedType);
        Self { is_omitted, ..Self::new(reason, "omitted by the sender") }
    }

    /// Returns whether the copy lacks something that its sender has wanted to send.
    pub(crate) fn leaves_gap(&self) -> bool {
        !self.is_omitted && self.error.reason != FailureReason::Vanished
    }

    /// Returns whether a disk is full or broken. The entry can then be the new name of something
    /// that the receiver would remove. A refused entry does not count: it fails in every transfer,
    /// and so would stop removals for ever.
    pub(crate) fn stops_removals(&self) -> bool {
        matches!(self.error.reason, FailureReason::StorageFull | FailureReason::Io)
            && !self.error.cause.is_refused_by_disk
    }
}

impl From<ProtectionError> for EntryFailure {
    fn from(error: ProtectionError) -> Self {
        match error {
            ProtectionError::Lockout(_) | ProtectionError::Planted(_) => {
                Self::new(FailureReason::NameConflict, error.to_string())
            }
            ProtectionError::Io(e) => failed("keeping its owner and ACL")(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::protocol::MAX_REASON;
    use crate::protocol::sentences::{decode_entry_error, encode_entry_error};

    #[test]
    fn only_a_full_or_broken_disk_stops_removals() {
        use io::ErrorKind::*;
        for (kind, stops) in [
            (StorageFull, true),
            (QuotaExceeded, true),
            (ReadOnlyFilesystem, true),
            (Other, true),
            (PermissionDenied, false),
            (InvalidFilename, false),
            (InvalidInput, false),
            (Unsupported, false),
            (IsADirectory, false),
        ] {
            let own = failed("writing")(kind.into());
            assert_eq!(own.stops_removals(), stops, "{kind}");

            // The failure of a large file passes its sender.
            let reworded = EntryError { message: "other words".to_owned(), ..own.error };
            let text = encode_entry_error(&reworded, MAX_REASON);
            assert_eq!(
                EntryFailure::of_sender(decode_entry_error(reworded.reason, text)).stops_removals(),
                stops,
                "{kind} of a large file"
            );
        }
    }
}
