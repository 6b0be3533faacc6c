//! Turns the failures of a transfer into rsync's messages and exit codes.

use std::path::Path;

use octopii_transfer::{
    FailedEntry, FailureCode, FailureReason, Refusal, SourceError, TransferError, Warning,
    WarningKind, display_path,
};

use super::Event;
use crate::change::Change;
use crate::error::{Error, ExitCode, with_errno};

const NO_SPACE: &str = "the destination's disk is full, so its extra files were kept: make room \
    there, or use --delete-before to remove old files before copying";

pub(super) fn explain_entry(failure: &FailedEntry) -> Event {
    let is_root = failure.path == Path::new("");
    let path = if is_root { Path::new(".") } else { &failure.path };
    let path = display_path(path);
    let why = &failure.error.message;
    let errno = failure.error.os_error();
    match failure.error.reason {
        FailureReason::Vanished => {
            Event::Failed(ExitCode::VANISHED, format!("file has vanished: \"{path}\""))
        }
        FailureReason::StorageFull if is_root => {
            Event::Failed(ExitCode::FILE_IO, NO_SPACE.to_owned())
        }
        FailureReason::StorageFull => {
            Event::Failed(ExitCode::FILE_IO, describe_full_disk(&format!("{path}: {why}"), errno))
        }
        _ => Event::Failed(ExitCode::PARTIAL, format!("{path}: {}", with_errno(why, errno))),
    }
}

pub(super) fn explain_warning(warning: &Warning) -> Event {
    let line = warning.to_string();
    match warning.kind {
        WarningKind::OwnCopy => Event::Change(Change::Warning(line)),
        WarningKind::ChangedWhileRead => Event::InUse(line),
        // For rsync, an attribute that was not set is an error.
        _ => Event::Failed(ExitCode::PARTIAL, line),
    }
}

/// Returns rsync's exit code for an error. The message has no address of a node, which the user has
/// never seen.
pub(super) fn explain(error: &TransferError) -> Error {
    match error {
        TransferError::Refused { refusal, .. }
        | TransferError::PeerFailed { refusal, .. }
        | TransferError::Unacceptable(refusal) => explain_refusal(refusal),
        TransferError::StorageFull(refusal) => {
            let message = describe_full_disk(&error.to_string(), refusal.os_error());
            Error::new(ExitCode::FILE_IO, message)
        }
        TransferError::Source(SourceError::Unreadable { error: cause, .. }) => {
            Error::new(ExitCode::PARTIAL, with_errno(&error.to_string(), cause.raw_os_error()))
        }
        TransferError::Source(_) | TransferError::SourceChanged(_) => {
            Error::new(ExitCode::PARTIAL, error.to_string())
        }
        TransferError::Stalled { .. } => Error::new(ExitCode::TIMEOUT, error.to_string()),
        _ => Error::new(ExitCode::PROTOCOL, error.to_string()),
    }
}

fn explain_refusal(refusal: &Refusal) -> Error {
    let code = match refusal.code {
        FailureCode::StorageFull => {
            let message = describe_full_disk(&refusal.message, refusal.os_error());
            return Error::new(ExitCode::FILE_IO, message);
        }
        FailureCode::Io => ExitCode::FILE_IO,
        FailureCode::Rejected | FailureCode::Exists => ExitCode::SELECTION,
        FailureCode::Stalled => ExitCode::TIMEOUT,
        _ => ExitCode::PROTOCOL,
    };
    Error::new(code, with_errno(&refusal.message, refusal.os_error()))
}

/// Without an `errno`, the receiver has foreseen that the disk would be full. Backup tools look for
/// the error that a write would have got.
fn describe_full_disk(message: &str, errno: Option<i32>) -> String {
    match errno {
        Some(_) => with_errno(message, errno),
        None => format!("No space left on device (28): {message}"),
    }
}

#[cfg(test)]
mod tests {
    use octopii_transfer::EntryError;

    use super::*;

    fn explained(path: &str, reason: FailureReason, message: &str) -> (u8, String) {
        let failure = FailedEntry { path: path.into(), error: EntryError::new(reason, message) };
        match explain_entry(&failure) {
            Event::Failed(code, line) => (code.0, line),
            other => panic!("{other:?}"),
        }
    }

    /// A backup tool removes old backups when it reads that error.
    #[test]
    fn only_the_reason_says_that_the_disk_is_full() {
        let full = explained("a (os error 5)", FailureReason::StorageFull, "other words");
        assert_eq!(full, (11, "No space left on device (28): a (os error 5): other words".into()));

        let broken = explained("free some space", FailureReason::Io, "free some space");
        assert_eq!(broken, (23, "free some space: free some space".into()));
        let refusal = Refusal::new(FailureCode::Io, "cannot use free some space");
        assert_eq!(explain_refusal(&refusal).message, refusal.message);
    }

    #[test]
    fn only_the_kind_says_that_a_file_is_in_use() {
        let mut warning = Warning::changed_while_read("log".into());
        let sentence = std::mem::replace(&mut warning.message, "other words".to_owned());
        assert!(matches!(explain_warning(&warning), Event::InUse(_)));

        warning.kind = WarningKind::Other;
        warning.path = sentence.clone().into();
        warning.message = sentence;
        assert!(matches!(explain_warning(&warning), Event::Failed(ExitCode::PARTIAL, _)));
    }
}
