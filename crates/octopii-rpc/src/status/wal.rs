//! The errors of the log as errors of calls, for a handler that passes them on with `?`.

use octopii_wal::{Error, OpenError};

use super::{Code, Status};

/// The status is [nested](Status::nested): the caller of a handler does not conclude from it that
/// the handler has not run.
impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::Poisoned { .. } => Code::Unknown,
            Error::StorageFull { .. } => Code::ResourceExhausted,
            Error::EntryTooLarge { .. }
            | Error::BatchTooLarge { .. }
            | Error::InvalidLength { .. }
            | Error::IndexTooLarge { .. } => Code::InvalidArgument,
            Error::TooManyCursors { .. } | Error::IndexOutOfRange { .. } => {
                Code::FailedPrecondition
            }
            Error::TopicRemoved { .. } | Error::CursorRemoved { .. } => Code::NotFound,
            Error::CursorOvertaken { .. } | Error::CursorReset { .. } => Code::Aborted,
            Error::ProtectedTopic { .. } => Code::PermissionDenied,
            Error::Closed => Code::Unavailable,
            Error::Damaged(_) => Code::DataLoss,
            _ => Code::Internal,
        };
        Self::new(code, error.to_string()).nested()
    }
}

impl From<OpenError> for Status {
    fn from(error: OpenError) -> Self {
        let code = match error {
            OpenError::Locked { .. } | OpenError::UnsupportedVersion { .. } => {
                Code::FailedPrecondition
            }
            OpenError::Damaged(_) => Code::DataLoss,
            OpenError::InvalidOption { .. } => Code::InvalidArgument,
            _ => Code::Internal,
        };
        Self::new(code, error.to_string())
    }
}
