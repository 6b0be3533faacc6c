//! Errors of the command: a line of text and an exit code.

use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};

use octopii::transfer::{FetchError, display_text};
use octopii::{Code, Status};

/// Shown at the end of `--help`.
pub(crate) const HELP_FOOTER: &str =
    "Exit codes: 0 success; 1 failure; 2 wrong usage; 3 unknown outcome (a change may have been \
made); 4 no node could be reached; 5 the key does not exist; 6 a condition does not hold; 130 interrupted.

Environment:
  OCTOPII_NODES      nodes to ask, for client commands (--node)
  OCTOPII_IDENTITY   certificate and key of client commands (--identity); nodes ignore it
  OCTOPII_TICKET     ticket for `send` and `recv`, which other users cannot read there
  OCTOPII_SSH        command that logs in to a host (-e)
  OCTOPII_STATE_DIR  where this user's local nodes and commands share an authority
  OCTOPII_LOG        what to log to standard error, such as debug
`octopii node --help` lists the variables that nodes read.";

/// Shown at the end of `octopii node --help`.
pub(crate) const NODE_VARIABLES: &str = "\
Environment, where the option is not given:
  OCTOPII_DATA_DIR, OCTOPII_BIND, OCTOPII_AUTHORITY   --data-dir, --bind, --authority
  OCTOPII_NODE_ID, OCTOPII_NODE_IDENTITY              --id, --identity
  OCTOPII_JOIN                                        the join token itself, instead of --join
  OCTOPII_PROFILE, OCTOPII_RAFT_VOTERS and so on      every other setting of the configuration file";

/// Error of a command.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    kind: Kind,
    message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Failed,
    Usage,
    Unknown,
    Unreachable,
    NoSuchKey,
    ConditionFailed,
    Stopped,
    Child(u8),
}

impl Failure {
    pub(crate) fn failed(message: impl fmt::Display) -> Self {
        Self { kind: Kind::Failed, message: one_line(message) }
    }

    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self { kind: Kind::Usage, message: one_line(message) }
    }

    pub(crate) fn unreachable(message: impl fmt::Display) -> Self {
        Self { kind: Kind::Unreachable, message: one_line(message) }
    }

    /// The command was interrupted before its end, for example with Ctrl-C.
    pub(crate) fn stopped(message: impl fmt::Display) -> Self {
        Self { kind: Kind::Stopped, message: one_line(message) }
    }

    /// Changes the message, and keeps the exit code.
    pub(crate) fn reworded(self, reword: impl FnOnce(String) -> String) -> Self {
        Self { message: one_line(reword(self.message)), ..self }
    }

    pub(crate) fn is_stop(&self) -> bool {
        self.kind == Kind::Stopped
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        self.kind == Kind::Unreachable
    }

    pub(crate) fn no_such_key(key: &str) -> Self {
        Self { kind: Kind::NoSuchKey, message: one_line(format!("no such key: {key}")) }
    }

    pub(crate) fn condition(message: impl fmt::Display) -> Self {
        Self { kind: Kind::ConditionFailed, message: one_line(message) }
    }

    /// A program that this command has started failed. Passes its exit code on, as a shell does.
    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only `kv lock` starts such a program"))]
    pub(crate) fn child(status: ExitStatus) -> Self {
        let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1);
        Self { kind: Kind::Child(code as u8), message: format!("the command failed ({status})") }
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code())
    }

    pub(crate) fn code(&self) -> u8 {
        match self.kind {
            Kind::Failed => 1,
            Kind::Usage => 2,
            Kind::Unknown => 3,
            Kind::Unreachable => 4,
            Kind::NoSuchKey => 5,
            Kind::ConditionFailed => 6,
            Kind::Stopped => 130,
            Kind::Child(code) => code,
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
            Code::Unavailable => Kind::Unreachable,
            code if code.is_outcome_unknown() => Kind::Unknown,
            _ => Kind::Failed,
        };
        Self { kind, message: one_line(status.message) }
    }
}

impl From<FetchError> for Failure {
    fn from(error: FetchError) -> Self {
        match &error {
            FetchError::Connect(_) => Self::unreachable(error),
            FetchError::NoPeer(errors) if errors.iter().all(|(_, e)| matches!(e, FetchError::Connect(_))) => {
                Self::unreachable(error)
            }
            _ => Self::failed(error),
        }
    }
}

/// Formats a message as one line. Escapes control characters, which can come from peers and file names.
pub(crate) fn one_line(message: impl fmt::Display) -> String {
    display_text(message.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let failure = Failure::failed("bad\u{1b}[2Jname\nnext");
        assert_eq!(failure.to_string(), "bad\\u{1b}[2Jname\\nnext");
    }

    #[test]
    fn status_codes_map_to_exit_codes() {
        for (code, exit) in [
            (Code::Unavailable, 4),
            (Code::DeadlineExceeded, 3),
            (Code::Unknown, 3),
            (Code::FailedPrecondition, 1),
        ] {
            assert_eq!(Failure::from(Status::new(code, "x")).code(), exit, "{code}");
        }
    }
}
