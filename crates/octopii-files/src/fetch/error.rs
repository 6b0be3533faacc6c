//! Errors of a fetch.

use std::net::SocketAddr;
use std::time::Duration;

use octopii_rpc::{Code, Status};
use octopii_transfer::{FailureCode, Refusal, TransferError};
use octopii_transport::ConnectError;
use octopii_transport::internal::RUNS_OLDER_VERSION;

use super::message::refusal_of;
use super::request::Fetched;

/// Error of `OctopiiNode::fetch` and of listing shared files. A file
/// then does not exist under its final name.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum FetchError {
    /// The peer cannot be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The peer does not share the content with this node, or could not send it. [`Status::code`]
    /// contains the kind of the error: `NotFound`, `PermissionDenied`, `FailedPrecondition` if the
    /// peer shares nothing, or `Unimplemented` if its version lacks an option.
    #[error("{peer}: {}", status.message)]
    Refused {
        /// Address of the peer.
        peer: SocketAddr,
        /// Reason that the peer gave.
        status: Status,
    },
    /// The connection was lost. The next fetch continues with the partial file.
    #[error("{peer} stopped sending ({reason}): repeat the fetch to resume")]
    Interrupted {
        /// Address of the peer.
        peer: SocketAddr,
        /// Reason of the interruption.
        reason: String,
    },
    /// This node could not verify or store the content.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// No peer has sent the requested content.
    #[error("{}", summarize(.0))]
    NoPeer(Vec<(String, FetchError)>),
    /// The fetch did not finish within its time limit.
    #[error("the fetch did not finish within {0:?}: allow more time")]
    Timeout(Duration),
    /// Entries of a directory have failed, and [`Fetched::tree`] lists them. All others are
    /// durable.
    #[error("{}", .0.tree.as_ref().map(|tree| tree.describe_failures()).unwrap_or_default())]
    Incomplete(Box<Fetched>),
}

impl FetchError {
    /// Returns the result of an [`Incomplete`](Self::Incomplete) directory, and any other error
    /// unchanged. Pass it to [`Result::or_else`] to accept a copy with failed entries.
    pub fn into_fetched(self) -> Result<Fetched, Self> {
        match self {
            Self::Incomplete(fetched) => Ok(*fetched),
            other => Err(other),
        }
    }

    /// Returns whether the same fetch can continue later.
    pub(super) fn is_interruption(&self) -> bool {
        match self {
            Self::Connect(ConnectError::EndpointClosed) => false,
            Self::Interrupted { .. } | Self::Connect(_) => true,
            Self::Refused { status, .. } => status.code.is_retryable(),
            _ => false,
        }
    }

    /// Returns whether another peer would cause the same error.
    pub(super) fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Transfer(
                TransferError::StorageFull(_)
                    | TransferError::Store { .. }
                    | TransferError::Unacceptable(_)
            )
        )
    }

    /// Converts a refusal of this node. Its message is for a sender.
    pub(super) fn of_refusal(mut refusal: Refusal) -> Self {
        if matches!(refusal.code, FailureCode::Exists | FailureCode::Skipped) {
            "the destination exists, and was left unchanged: choose another destination"
                .clone_into(&mut refusal.message);
        }
        Self::Transfer(TransferError::Unacceptable(refusal))
    }

    /// Converts the status of a call to `peer`.
    pub(super) fn of_call(peer: SocketAddr, status: Status) -> Self {
        if let Some(refusal) = refusal_of(&status) {
            return Self::of_refusal(refusal);
        }
        match status.code {
            Code::Unknown | Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => {
                Self::Interrupted { peer, reason: status.message }
            }
            Code::Unimplemented => {
                let message = format!("this peer {RUNS_OLDER_VERSION}");
                Self::Refused { peer, status: Status { message, ..status } }
            }
            _ => Self::Refused { peer, status },
        }
    }
}

/// The status is [nested](Status::nested). With several peers, its code is `NotFound` only if all
/// of them lack the content, and retryable if that of any peer is.
impl From<FetchError> for Status {
    fn from(error: FetchError) -> Self {
        let message = error.to_string();
        let status = match error {
            FetchError::Connect(error) => TransferError::Connect(error).into(),
            FetchError::Refused { status, .. } => Self::new(status.code, ""),
            FetchError::Interrupted { .. } => Self::new(Code::Unknown, ""),
            FetchError::Transfer(error) => error.into(),
            FetchError::Timeout(_) => Self::new(Code::DeadlineExceeded, ""),
            FetchError::Incomplete(fetched) => {
                fetched.tree.map_or(Self::new(Code::Unknown, ""), |tree| {
                    TransferError::Incomplete(tree).into()
                })
            }
            FetchError::NoPeer(errors) => {
                let statuses = errors.into_iter().map(|(_, error)| Self::from(error));
                let weightiest = statuses.min_by_key(|status| {
                    (status.code == Code::NotFound, !status.code.is_retryable())
                });
                weightiest.unwrap_or_else(|| Self::new(Code::InvalidArgument, ""))
            }
        };
        Self { message, ..status }.nested()
    }
}

fn summarize(errors: &[(String, FetchError)]) -> String {
    let describe = |(peer, error): &(String, FetchError)| match error {
        FetchError::Refused { status, .. } => format!("{peer}: {}", status.message),
        _ => format!("{peer}: {error}"),
    };
    let errors: Vec<_> = errors.iter().map(describe).collect();
    match errors.is_empty() {
        true => "no peer to fetch from: specify at least one".to_owned(),
        false => format!("cannot fetch from any of the peers: {}", errors.join("; ")),
    }
}
