//! Why a job or one of its items has failed.

use std::fmt;
use std::path::Path;

use octopii::network::ConnectError;
use octopii::transfer::{FetchError, PairingError, display_path, display_text};
use octopii::{Address, Status, TransferError};
use octopii_ssh::internal::{self as ssh, ListenError, Stopped};

/// A failure, with one line of text for the user.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

/// The causes that a caller can tell apart. A source host sends their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// Any other cause.
    Failed = 1,
    /// A host has found a mistake in the command line.
    Usage = 2,
    /// A peer may have stored everything, but its acknowledgement is missing.
    Unknown = 3,
    /// No peer has answered.
    Unreachable = 4,
    /// A signal has stopped the job.
    Stopped = 130,
}

/// Why a whole job has failed.
#[derive(Debug)]
pub enum JobError {
    /// The error has all that the user needs.
    Failed(Error),
    /// The source of a release cannot be read.
    Source(Status),
    /// The other side of a ticket has not come, or has left.
    Pairing(PairingError),
    /// A switch has failed, and the hosts were to roll back.
    Rollout(FailedRollout),
}

/// The state of the hosts after a rollback.
#[derive(Debug)]
pub struct FailedRollout {
    /// Number of hosts whose switch has failed.
    pub failed: usize,
    /// Number of all hosts.
    pub hosts: usize,
    /// The hosts that may still have the new version.
    pub not_rolled_back: Vec<String>,
    /// Whether a second signal has stopped the rollback.
    pub is_stopped: bool,
}

impl Error {
    /// Escapes control characters, which can come from peers and file names.
    pub(crate) fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, message: display_text(message.to_string()) }
    }

    /// Returns an error of the kind [`ErrorKind::Failed`].
    pub fn failed(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    pub(crate) fn unreachable(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Unreachable, message)
    }

    /// Names the file that an error is about.
    pub(crate) fn at(path: &Path, error: impl fmt::Display) -> Self {
        Self::failed(format_args!("{}: {error}", display_path(path)))
    }

    /// Returns the error of a transfer to the destination with the name `peer`.
    pub(crate) fn of_peer(peer: &str, error: TransferError) -> Self {
        let error = match error {
            TransferError::Connect(error) => FetchError::Connect(error),
            error => FetchError::Transfer(error),
        };
        let unnamed = Self::from(&error);
        match name_host(&error, peer) {
            Some(message) if is_host(peer) => Self::new(unnamed.kind, message),
            _ => unnamed,
        }
    }

    /// Returns the cause.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl From<&FetchError> for Error {
    fn from(error: &FetchError) -> Self {
        let is_dial = |error: &FetchError| matches!(error, FetchError::Connect(_));
        let is_unreachable = match error {
            FetchError::NoPeer(errors) => errors.iter().all(|(_, error)| is_dial(error)),
            error => is_dial(error),
        };
        let kind = match error {
            FetchError::Transfer(TransferError::OutcomeUnknown { .. }) => ErrorKind::Unknown,
            _ if is_unreachable => ErrorKind::Unreachable,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, error)
    }
}

impl From<ssh::Error> for Error {
    fn from(error: ssh::Error) -> Self {
        let kind = match error.kind() {
            ssh::ErrorKind::Unreachable => ErrorKind::Unreachable,
            ssh::ErrorKind::TimedOut => ErrorKind::Unknown,
            ssh::ErrorKind::Stopped => ErrorKind::Stopped,
            ssh::ErrorKind::Usage => ErrorKind::Usage,
            ssh::ErrorKind::Failed => ErrorKind::Failed,
        };
        Self::new(kind, error)
    }
}

impl From<Stopped> for Error {
    fn from(stopped: Stopped) -> Self {
        Self::new(ErrorKind::Stopped, stopped)
    }
}

impl From<ListenError> for Error {
    fn from(error: ListenError) -> Self {
        Self::failed(error)
    }
}

impl<E: Into<Error>> From<E> for JobError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Returns whether a label names a host that ssh reaches. The address of a host is internal, so the
/// output never has it.
pub fn is_host(label: &str) -> bool {
    label.parse::<Address>().is_err()
}

/// Returns the text of an error that names its peer, with `host` in place of the address.
pub fn name_host(error: &FetchError, host: &str) -> Option<String> {
    match error {
        FetchError::Connect(error) => Some(name_in_dial(error, host)),
        FetchError::Transfer(error) => Some(name_in_transfer(error, host)),
        FetchError::Refused { status, .. } => Some(format!("{host}: {}", status.message)),
        FetchError::Interrupted { reason, .. } => {
            Some(format!("{host} stopped sending ({reason}): repeat the fetch to resume"))
        }
        _ => None,
    }
}

fn name_in_transfer(error: &TransferError, host: &str) -> String {
    match error {
        TransferError::Connect(error) => name_in_dial(error, host),
        TransferError::Refused { refusal, .. } => format!("{host} refused the transfer: {refusal}"),
        TransferError::PeerFailed { refusal, .. } => {
            format!("{host} could not complete the transfer: {refusal}")
        }
        TransferError::OutcomeUnknown { error, .. } => format!(
            "it is unknown whether {host} has stored everything: {}; check on that host later",
            name_in_transfer(error, host)
        ),
        _ => error.to_string(),
    }
}

/// The other errors of a dial do not occur with a host that was reached.
fn name_in_dial(error: &ConnectError, host: &str) -> String {
    let is_over_ssh = is_host(host);
    match error {
        ConnectError::Unreachable(_) if is_over_ssh => format!(
            "no answer from {host}: check that ssh still reaches it, and run the command again"
        ),
        ConnectError::InvalidAddress { reason, .. } if is_over_ssh => reason.clone(),
        ConnectError::Unreachable(addr) => error.to_string().replace(&addr.to_string(), host),
        ConnectError::Refused { reason, .. } => format!("{host} refused the connection: {reason}"),
        _ => error.to_string(),
    }
}
