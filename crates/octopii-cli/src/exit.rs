//! Errors of the command: a line of text and an exit code.

use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;

use octopii::transfer::{FetchError, display_path, display_text};
use octopii::{Code, Status, TransferError};
use octopii_send::internal as send;
use octopii_ssh::internal::{self as ssh, ListenError, Stopped};

/// Error of a command.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    /// The exit code: that of the kind, or that of a program which the command has started.
    pub(crate) code: u8,
    message: String,
    /// The error of a transfer, which names its peer by the address.
    cause: Option<Arc<FetchError>>,
}

/// Fails with a usage error if `is_wrong`.
pub(crate) fn forbid(is_wrong: bool, message: &str) -> Result<(), Failure> {
    if is_wrong { Err(Failure::usage(message)) } else { Ok(()) }
}

/// Kinds of errors, with their exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    Failed = 1,
    Usage = 2,
    Unknown = 3,
    Unreachable = 4,
    NoSuchKey = 5,
    ConditionFailed = 6,
    /// The command has printed its errors, and has chosen the code.
    Reported = 7,
    /// The command was interrupted before its end, for example with Ctrl-C.
    Stopped = 130,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, message: impl fmt::Display) -> Self {
        Self { kind, code: kind as u8, message: one_line(message), cause: None }
    }

    pub(crate) fn failed(message: impl fmt::Display) -> Self {
        Self::new(FailureKind::Failed, message)
    }

    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(FailureKind::Usage, message)
    }

    pub(crate) fn unreachable(message: impl fmt::Display) -> Self {
        Self::new(FailureKind::Unreachable, message)
    }

    /// Returns the result of a command with its own messages and exit codes.
    pub(crate) fn reported(code: u8) -> Result<(), Self> {
        if code == 0 { Ok(()) } else { Err(Self { code, ..Self::new(FailureKind::Reported, "") }) }
    }

    /// Names the file that an error is about.
    pub(crate) fn at(path: &Path, error: impl fmt::Display) -> Self {
        Self::failed(format_args!("{}: {error}", display_path(path)))
    }

    /// A program that this command has started failed. Passes its exit code on, as a shell does.
    pub(crate) fn child(status: ExitStatus) -> Self {
        let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
        Self { code: code as u8, ..Self::failed(format!("the command failed ({status})")) }
    }

    /// Replaces the exit code of the kind.
    pub(crate) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Names the peer of a failed transfer `host`. Over ssh, the user has never seen its address.
    pub(crate) fn naming(self, host: &str) -> Self {
        match self.cause.as_deref().and_then(|cause| send::name_host(cause, host)) {
            Some(message) => Self::new(self.kind, message),
            None => self,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let kind = match status.code {
            Code::Unavailable => FailureKind::Unreachable,
            code if code.is_outcome_unknown() => FailureKind::Unknown,
            _ => FailureKind::Failed,
        };
        Self::new(kind, status.message)
    }
}

impl From<FetchError> for Failure {
    fn from(error: FetchError) -> Self {
        let failure = Self::from(send::Error::from(&error));
        Self { cause: Some(Arc::new(error)), ..failure }
    }
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Connect(error) => FetchError::Connect(error).into(),
            error => FetchError::Transfer(error).into(),
        }
    }
}

impl From<ssh::Error> for Failure {
    fn from(error: ssh::Error) -> Self {
        send::Error::from(error).into()
    }
}

impl From<send::Error> for Failure {
    fn from(error: send::Error) -> Self {
        let kind = match error.kind() {
            send::ErrorKind::Failed => FailureKind::Failed,
            send::ErrorKind::Usage => FailureKind::Usage,
            send::ErrorKind::Unknown => FailureKind::Unknown,
            send::ErrorKind::Unreachable => FailureKind::Unreachable,
            send::ErrorKind::Stopped => FailureKind::Stopped,
        };
        Self::new(kind, error)
    }
}

impl From<Stopped> for Failure {
    fn from(stopped: Stopped) -> Self {
        Self::new(FailureKind::Stopped, stopped)
    }
}

impl From<ListenError> for Failure {
    fn from(error: ListenError) -> Self {
        Self::failed(error)
    }
}

/// Formats a message as one line. Escapes control characters, which can come from peers and file
/// names.
pub(crate) fn one_line(message: impl fmt::Display) -> String {
    display_text(message.to_string())
}

#[cfg(test)]
mod tests {
    use octopii::network::ConnectError;

    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let failure = Failure::failed("bad\u{1b}[2Jname\nnext");
        assert_eq!(failure.to_string(), "bad\\u{1b}[2Jname\\nnext");
    }

    #[test]
    fn a_host_is_named_in_the_words_of_the_library() {
        let (peer, reason) = (([127, 22, 0, 1], 4700).into(), "why".to_owned());
        let refusal = octopii::transfer::Refusal::rejected("why");
        let unreachable = TransferError::Connect(ConnectError::Unreachable(peer));
        for failure in [
            Failure::from(TransferError::Refused { peer, refusal: refusal.clone() }),
            TransferError::PeerFailed { peer, refusal }.into(),
            TransferError::OutcomeUnknown { peer, error: Arc::new(TransferError::Cancelled) }
                .into(),
            FetchError::Connect(ConnectError::Refused { addr: peer, reason: reason.clone() })
                .into(),
            FetchError::Refused { peer, status: Status::new(Code::NotFound, "why") }.into(),
            FetchError::Interrupted { peer, reason }.into(),
        ] {
            let named = failure.clone().naming("web1:srv");
            assert_eq!(named.message, failure.message.replace("127.22.0.1:4700", "web1:srv"));
            assert!(named.message.contains("web1:srv") && named.kind == failure.kind, "{named}");
        }

        for (peer, advice) in [("web1:srv", "check that ssh"), ("web1:4700", "check that a node")] {
            let named = Failure::from(unreachable.clone()).naming(peer);
            assert!(named.message.contains(&format!("{peer}: {advice}")), "{named}");
        }
    }

    #[test]
    fn unknown_outcome_of_a_transfer_has_its_exit_code() {
        let (peer, error) = (([127, 0, 0, 1], 4700).into(), Arc::new(TransferError::Cancelled));
        assert_eq!(Failure::from(TransferError::OutcomeUnknown { peer, error }).code, 3);
    }

    #[test]
    fn status_codes_map_to_exit_codes() {
        for (code, exit) in [
            (Code::Unavailable, 4),
            (Code::DeadlineExceeded, 3),
            (Code::Unknown, 3),
            (Code::FailedPrecondition, 1),
        ] {
            assert_eq!(Failure::from(Status::new(code, "x")).code, exit, "{code}");
        }
    }
}
