//! The errors of transfers as errors of calls, for a handler that passes them on with `?`.

use std::io::ErrorKind;

use octopii_rpc::{Advice, Code, Status};
use octopii_transport::ConnectError;

use crate::{FailureCode, SourceError, TransferError};

/// The status is [nested](Status::nested): the caller of a handler does not conclude from it that
/// the handler has not run.
impl From<TransferError> for Status {
    fn from(error: TransferError) -> Self {
        let status = Self::new(code(&error), error.to_string());
        let is_hopeless = matches!(error, TransferError::Connect(_)) && !error.is_retryable();
        let advice = if is_hopeless { Advice::Never } else { Advice::Default };
        status.with_advice(advice).nested()
    }
}

fn code(error: &TransferError) -> Code {
    match error {
        TransferError::Source(error) => code_of_source(error),
        TransferError::Refused { refusal, .. }
        | TransferError::PeerFailed { refusal, .. }
        | TransferError::Unacceptable(refusal) => code_of_refusal(refusal.code),
        TransferError::InvalidOptions(_)
        | TransferError::Connect(ConnectError::NotAnAddress(_)) => Code::InvalidArgument,
        TransferError::Connect(_) | TransferError::ShuttingDown => Code::Unavailable,
        TransferError::SourceChanged(_) | TransferError::Superseded => Code::Aborted,
        TransferError::Incomplete(_) => Code::FailedPrecondition,
        TransferError::StorageFull(_) => Code::ResourceExhausted,
        TransferError::DigestMismatch(_) => Code::DataLoss,
        TransferError::Timeout { .. } => Code::DeadlineExceeded,
        TransferError::Cancelled => Code::Cancelled,
        // The receiver of a directory can have stored a part of it.
        TransferError::Stalled { .. }
        | TransferError::Lost(_)
        | TransferError::OutcomeUnknown { .. }
        | TransferError::ReplicaBehind { .. }
        | TransferError::Unfinished => Code::Unknown,
        TransferError::Stream(_) | TransferError::Protocol(_) | TransferError::Store { .. } => {
            Code::Internal
        }
    }
}

fn code_of_source(error: &SourceError) -> Code {
    match error {
        SourceError::NotFound(_) => Code::NotFound,
        SourceError::Directory(_) | SourceError::NotADirectory(_) | SourceError::NotAFile(_) => {
            Code::InvalidArgument
        }
        SourceError::Replaced(_) => Code::Aborted,
        SourceError::OtherFileSystem(_) | SourceError::Empty(_) => Code::FailedPrecondition,
        SourceError::Unreadable { error, .. } if error.kind() == ErrorKind::PermissionDenied => {
            Code::PermissionDenied
        }
        SourceError::Unreadable { .. } => Code::Internal,
    }
}

fn code_of_refusal(code: FailureCode) -> Code {
    match code {
        FailureCode::UnknownPurpose | FailureCode::AckLevel => Code::FailedPrecondition,
        FailureCode::UnsupportedVersion => Code::Unimplemented,
        FailureCode::Rejected => Code::PermissionDenied,
        FailureCode::BadName | FailureCode::TooLarge => Code::InvalidArgument,
        FailureCode::StorageFull | FailureCode::Busy => Code::ResourceExhausted,
        FailureCode::DuplicateId | FailureCode::Exists | FailureCode::Skipped => {
            Code::AlreadyExists
        }
        FailureCode::DigestMismatch | FailureCode::SizeMismatch => Code::DataLoss,
        FailureCode::Cancelled => Code::Cancelled,
        FailureCode::ShuttingDown => Code::Unavailable,
        FailureCode::Protocol | FailureCode::Io => Code::Internal,
        FailureCode::Stalled | FailureCode::Other(_) => Code::Unknown,
    }
}
