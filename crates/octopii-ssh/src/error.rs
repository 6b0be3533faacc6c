//! Why a session or its remote side has failed.

use std::fmt;

use octopii::transfer::display_text;
use serde::{Deserialize, Serialize};

use super::released_text::is_refused_login;
use super::signals::{ListenError, Stopped};

/// A failure, with one line of text for the user.
#[derive(Debug, Clone, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

/// The causes that a caller can tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The login has failed, or the selected transport does not reach the host.
    Unreachable,
    /// The host has not answered within the user's time limit.
    TimedOut,
    /// The command line has a mistake, so the host has done nothing.
    Usage,
    /// A signal has stopped the command.
    Stopped,
    /// Any other cause.
    Failed,
}

impl Error {
    /// Escapes control characters, which can come from a host.
    pub(crate) fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, message: display_text(message.to_string()) }
    }

    pub(crate) fn failed(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Usage, message)
    }

    pub(crate) fn unreachable(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Unreachable, message)
    }

    pub(crate) fn lost(reason: impl fmt::Display) -> Self {
        Self::failed(format!("lost the ssh connection: {reason}"))
    }

    /// Returns whether a login has failed without a refusal by the host, so that a later one can
    /// succeed.
    pub fn is_silence(&self) -> bool {
        matches!(self.kind, ErrorKind::Unreachable | ErrorKind::TimedOut)
            && !is_refused_login(&self.message)
    }

    /// Returns the cause.
    pub fn kind(&self) -> ErrorKind {
        self.kind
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
