//! Errors of the versions on one disk.

use std::io;
use std::path::Path;

use octopii_rpc::{Code, Status};
use octopii_transfer::display_path;
use octopii_transfer::internal::BrokenLink;

/// A failed operation on a repository, a site or a source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct DiskError {
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

/// What can help after a [`DiskError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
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

impl DiskError {
    pub(super) fn new(cause: Cause, message: impl Into<String>) -> Self {
        Self { cause, message: message.into() }
    }
}

/// Converts an error of the system at `path`.
pub(crate) fn failed(path: &Path) -> impl Fn(io::Error) -> DiskError {
    move |error| {
        let path = display_path(path);
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                DiskError::new(Cause::Full, format!("{path}: {error}; free some space there"))
            }
            _ if BrokenLink::of(&error).is_some() => DiskError::new(
                Cause::InvalidSource,
                format!("cannot copy the symlink {path}: {error}"),
            ),
            _ => DiskError::new(Cause::Unusable, format!("{path}: {error}")),
        }
    }
}

impl From<DiskError> for Status {
    fn from(error: DiskError) -> Self {
        let code = match error.cause {
            Cause::Damaged => Code::DataLoss,
            Cause::Busy => Code::Unavailable,
            Cause::Full => Code::ResourceExhausted,
            Cause::Unusable => Code::FailedPrecondition,
            Cause::InvalidSource => Code::InvalidArgument,
        };
        Self::new(code, error.message)
    }
}
