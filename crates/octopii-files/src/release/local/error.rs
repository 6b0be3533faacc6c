//! Errors of the versions on one disk.

use std::io;
use std::path::Path;

use octopii_rpc::{Code, Status};
use octopii_transfer::display_path;
use octopii_transfer::internal::BrokenLink;

/// A failed operation on a repository, a site or a source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ReleaseDiskError {
    /// What a caller can act on.
    pub cause: DiskErrorCause,
    /// The text for the user.
    pub message: String,
}

/// What can help after a [`ReleaseDiskError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskErrorCause {
    /// A version differs from its manifest. A new transfer repairs it.
    Damaged,
    /// Another process or transfer has the lock. A later attempt can succeed.
    Busy,
    /// The disk needs free space.
    Full,
    /// An operator must look at the directory.
    Unusable,
    /// The publisher must choose another source.
    InvalidSource,
}

impl ReleaseDiskError {
    pub(super) fn new(cause: DiskErrorCause, message: impl Into<String>) -> Self {
        Self { cause, message: message.into() }
    }
}

/// Converts an error of the system at `path`.
pub fn failed(path: &Path) -> impl Fn(io::Error) -> ReleaseDiskError {
    move |error| {
        let path = display_path(path);
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ReleaseDiskError::new(
                DiskErrorCause::Full,
                format!("{path}: {error}; free some space there"),
            ),
            _ if BrokenLink::of(&error).is_some() => ReleaseDiskError::new(
                DiskErrorCause::InvalidSource,
                format!("cannot copy the symlink {path}: {error}"),
            ),
            _ => ReleaseDiskError::new(DiskErrorCause::Unusable, format!("{path}: {error}")),
        }
    }
}

impl From<ReleaseDiskError> for Status {
    fn from(error: ReleaseDiskError) -> Self {
        let code = match error.cause {
            DiskErrorCause::Damaged => Code::DataLoss,
            DiskErrorCause::Busy => Code::Unavailable,
            DiskErrorCause::Full => Code::ResourceExhausted,
            DiskErrorCause::Unusable => Code::FailedPrecondition,
            DiskErrorCause::InvalidSource => Code::InvalidArgument,
        };
        Self::new(code, error.message)
    }
}
