//! Turns the failures of a transfer into rsync's messages and exit codes.

use std::path::Path;

use octopii::TransferError;
use octopii::transfer::{FailedEntry, FailureCode, FailureReason, display_path};

use super::Event;
use crate::change::Change;
use crate::error::{Error, ExitCode};
use crate::released_text::{is_left_out, is_mixed_copy, without_advice};

const NO_SPACE: &str = "the destination's disk is full, so its extra files were kept: make room \
    there, or use --delete-before to remove old files before copying";

pub(super) fn explain_entry(failure: &FailedEntry) -> Event {
    let is_root = failure.path == Path::new("");
    let path = if is_root { Path::new(".") } else { &failure.path };
    let path = display_path(path);
    let why = without_advice(&failure.error.message);
    match failure.error.reason {
        FailureReason::Vanished => {
            Event::Failed(ExitCode::VANISHED, format!("file has vanished: \"{path}\""))
        }
        FailureReason::Attributes if is_left_out(why) => {
            Event::Change(Change::Warning(format!("{path}: {why}")))
        }
        FailureReason::Attributes if is_mixed_copy(why) => Event::InUse(format!("{path}: {why}")),
        FailureReason::StorageFull if is_root => {
            Event::Failed(ExitCode::FILE_IO, NO_SPACE.to_owned())
        }
        FailureReason::StorageFull => Event::Failed(ExitCode::FILE_IO, format!("{path}: {why}")),
        _ => Event::Failed(ExitCode::PARTIAL, format!("{path}: {why}")),
    }
}

/// Returns rsync's exit code for an error. The message has no address of a node, which the user has
/// never seen.
pub(super) fn explain(error: &TransferError) -> Error {
    match error {
        TransferError::Refused { refusal, .. }
        | TransferError::PeerFailed { refusal, .. }
        | TransferError::Unacceptable(refusal) => match refusal.code {
            FailureCode::StorageFull | FailureCode::Io => {
                Error::new(ExitCode::FILE_IO, refusal.message.clone())
            }
            FailureCode::Rejected | FailureCode::Exists => {
                Error::new(ExitCode::SELECTION, refusal.message.clone())
            }
            FailureCode::Stalled => Error::new(ExitCode::TIMEOUT, refusal.message.clone()),
            _ => Error::new(ExitCode::PROTOCOL, refusal.message.clone()),
        },
        TransferError::StorageFull(_) => Error::new(ExitCode::FILE_IO, error.to_string()),
        TransferError::Source(_) | TransferError::SourceChanged(_) => {
            Error::new(ExitCode::PARTIAL, error.to_string())
        }
        TransferError::Stalled { .. } => Error::new(ExitCode::TIMEOUT, error.to_string()),
        _ => Error::new(ExitCode::PROTOCOL, error.to_string()),
    }
}
