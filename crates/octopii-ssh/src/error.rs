//! The error of the command and of its parts: a line of text, a kind and an exit code.
//!
//! It is defined here, because this is the lowest crate of the command.

use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;

use octopii_files::internal::FetchError;
use octopii_rpc::{Code, Status};
use octopii_transfer::{TransferError, display_path, display_text};
use serde::{Deserialize, Serialize};

use crate::peer_name::PeerName;
use crate::signals::{ListenError, Stopped};

/// A failure, with one line of text for the user.
#[derive(Debug, Clone, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    /// Whether a server has refused the user, or the user the server.
    is_refused_login: bool,
    /// Replaces the exit code of the kind.
    #[serde(skip)]
    exit_code: Option<u8>,
    /// The error of a transfer, while the message names its peer by the address.
    #[serde(skip)]
    cause: Option<Arc<FetchError>>,
}

/// The causes that a caller can tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// Any other cause.
    Failed,
    /// The command line has a mistake, so nothing was done.
    Usage,
    /// A peer may have done everything, but its acknowledgement is missing.
    Unknown,
    /// A host has not answered within the user's time limit for a login.
    TimedOut,
    /// No peer has answered, or the login has failed.
    Unreachable,
    /// The key or the release does not exist.
    NoSuchKey,
    /// A condition of the user does not hold.
    ConditionFailed,
    /// A dry run has found a copy that differs from its source.
    Differs,
    /// The command has printed its errors, and has chosen the exit code.
    Reported,
    /// A signal has stopped the command before its end.
    Stopped,
}

impl ErrorKind {
    /// Returns the exit code that the manual gives for this cause.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Failed | Self::Reported => 1,
            Self::Usage => 2,
            Self::Unknown | Self::TimedOut => 3,
            Self::Unreachable => 4,
            Self::NoSuchKey => 5,
            Self::ConditionFailed => 6,
            Self::Differs => 7,
            Self::Stopped => 130,
        }
    }
}

impl Error {
    /// Escapes control characters, which can come from peers and file names.
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        let message = display_text(message.to_string());
        Self { kind, message, is_refused_login: false, exit_code: None, cause: None }
    }

    /// Returns an error of the kind [`ErrorKind::Failed`].
    pub fn failed(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    /// Returns an error of the kind [`ErrorKind::Usage`].
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Usage, message)
    }

    /// Returns an error of the kind [`ErrorKind::Unreachable`].
    pub fn unreachable(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Unreachable, message)
    }

    /// Names the file that an error is about.
    pub fn at(path: &Path, error: impl fmt::Display) -> Self {
        Self::failed(format_args!("{}: {error}", display_path(path)))
    }

    /// Returns the error of a transfer with `peer`. It names an ssh host as the user has typed it,
    /// and a node by the address that was dialed.
    pub fn of_peer(peer: &PeerName, error: impl Into<Self>) -> Self {
        let error = error.into();
        if peer.is_host() { error.naming(peer) } else { error }
    }

    /// Returns the failure of a program that the command has started. Passes its exit code on, as a
    /// shell does.
    pub fn child(status: ExitStatus) -> Self {
        let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
        Self::failed(format!("the command failed ({status})")).with_code(code as u8)
    }

    /// Returns the result of a command with its own messages and exit codes.
    pub fn reported(code: u8) -> Result<(), Self> {
        if code == 0 { Ok(()) } else { Err(Self::new(ErrorKind::Reported, "").with_code(code)) }
    }

    pub(crate) fn lost(reason: impl fmt::Display) -> Self {
        Self::failed(format!("lost the ssh connection: {reason}"))
    }

    /// Replaces the exit code of the kind.
    pub fn with_code(self, code: u8) -> Self {
        Self { exit_code: Some(code), ..self }
    }

    pub(crate) fn with_refused_login(self, is_refused_login: bool) -> Self {
        Self { is_refused_login, ..self }
    }

    /// Replaces the address in the error of a transfer by the name of its `peer`.
    pub fn naming(self, peer: &PeerName) -> Self {
        match self.cause.as_deref().and_then(|cause| peer.describe(cause)) {
            Some(message) => Self::new(self.kind, message),
            None => self,
        }
    }

    /// Returns the cause.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the exit code of a command that ends with this error.
    pub fn exit_code(&self) -> u8 {
        self.exit_code.unwrap_or(self.kind.exit_code())
    }

    /// Returns whether a login has failed without a refusal by the host, so that a later one can
    /// succeed.
    pub fn is_silence(&self) -> bool {
        matches!(self.kind, ErrorKind::Unreachable | ErrorKind::TimedOut) && !self.is_refused_login
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let kind = match status.code {
            Code::Unavailable => ErrorKind::Unreachable,
            code if code.is_outcome_unknown() => ErrorKind::Unknown,
            _ => ErrorKind::Failed,
        };
        Self::new(kind, status.message)
    }
}

impl From<FetchError> for Error {
    fn from(error: FetchError) -> Self {
        let is_dial = |error: &FetchError| matches!(error, FetchError::Connect(_));
        let is_unreachable = match &error {
            FetchError::NoPeer(errors) => errors.iter().all(|(_, error)| is_dial(error)),
            error => is_dial(error),
        };
        let kind = match error {
            FetchError::Transfer(TransferError::OutcomeUnknown { .. }) => ErrorKind::Unknown,
            _ if is_unreachable => ErrorKind::Unreachable,
            _ => ErrorKind::Failed,
        };
        let unnamed = Self::new(kind, &error);
        Self { cause: Some(Arc::new(error)), ..unnamed }
    }
}

impl From<TransferError> for Error {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Connect(error) => FetchError::Connect(error).into(),
            error => FetchError::Transfer(error).into(),
        }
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

#[cfg(test)]
mod tests {
    use octopii_transport::ConnectError;

    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let failure = Error::failed("bad\u{1b}[2Jname\nnext");
        assert_eq!(failure.to_string(), "bad\\u{1b}[2Jname\\nnext");
    }

    #[test]
    fn a_host_is_named_in_the_words_of_the_library() {
        let (peer, reason) = (([127, 22, 0, 1], 4700).into(), "why".to_owned());
        let refusal = octopii_transfer::Refusal::rejected("why");
        let unreachable = TransferError::Connect(ConnectError::Unreachable(peer));
        for failure in [
            Error::from(TransferError::Refused { peer, refusal: refusal.clone() }),
            TransferError::PeerFailed { peer, refusal }.into(),
            TransferError::OutcomeUnknown { peer, error: Arc::new(TransferError::Cancelled) }
                .into(),
            FetchError::Connect(ConnectError::Refused { addr: peer, reason: reason.clone() })
                .into(),
            FetchError::Refused { peer, status: Status::new(Code::NotFound, "why") }.into(),
            FetchError::Interrupted { peer, reason }.into(),
        ] {
            let named = failure.clone().naming(&PeerName::host("web1:srv".to_owned()));
            assert_eq!(named.message, failure.message.replace("127.22.0.1:4700", "web1:srv"));
            assert!(named.message.contains("web1:srv") && named.kind == failure.kind, "{named}");
        }

        let host = PeerName::host("web1:srv".to_owned());
        let node = PeerName::node(&"web1:4700".parse().unwrap());
        for (peer, advice) in [(host, "check that ssh"), (node, "check that a node")] {
            let named = Error::from(unreachable.clone()).naming(&peer);
            assert!(named.message.contains(&format!("{peer}: {advice}")), "{named}");
        }
    }

    #[test]
    fn words_of_ssh_in_a_message_do_not_make_a_refusal() {
        let error = Error::unreachable("cannot log in to Permission denied: no answer");
        assert!(error.is_silence());
        assert!(!error.with_refused_login(true).is_silence());
    }

    #[test]
    fn unknown_outcome_of_a_transfer_has_its_exit_code() {
        let (peer, error) = (([127, 0, 0, 1], 4700).into(), Arc::new(TransferError::Cancelled));
        assert_eq!(Error::from(TransferError::OutcomeUnknown { peer, error }).exit_code(), 3);
    }

    #[test]
    fn status_codes_map_to_exit_codes() {
        for (code, exit) in [
            (Code::Unavailable, 4),
            (Code::DeadlineExceeded, 3),
            (Code::Unknown, 3),
            (Code::FailedPrecondition, 1),
        ] {
            assert_eq!(Error::from(Status::new(code, "x")).exit_code(), exit, "{code}");
        }
    }
}
