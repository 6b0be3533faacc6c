//! The errors of a run, with rsync's exit codes.

use std::io;

use serde::{Deserialize, Serialize};

/// An exit code. That of a host can be any number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct ExitCode(pub(super) u8);

impl ExitCode {
    pub(super) const SUCCESS: Self = Self(0);
    /// The options or the paths are wrong.
    pub(super) const USAGE: Self = Self(1);
    /// A source or the destination cannot be used.
    pub(super) const SELECTION: Self = Self(3);
    /// Octopii lacks this feature of rsync.
    pub(super) const UNSUPPORTED: Self = Self(4);
    /// A disk is full or has failed.
    pub(super) const FILE_IO: Self = Self(11);
    /// The transfer has broken off.
    pub(super) const PROTOCOL: Self = Self(12);
    /// The output or the log cannot be written.
    pub(super) const DIAGNOSTICS: Self = Self(13);
    /// A signal has stopped the run.
    pub(super) const INTERRUPTED: Self = Self(20);
    /// Some entries were not copied.
    pub(super) const PARTIAL: Self = Self(23);
    /// Some sources have disappeared during the run.
    pub(super) const VANISHED: Self = Self(24);
    /// `--max-delete` has stopped the removals.
    pub(super) const DELETE_LIMIT: Self = Self(25);
    /// `--timeout` has passed.
    pub(super) const TIMEOUT: Self = Self(30);
    /// The login has failed.
    pub(super) const UNREACHABLE: Self = Self(255);

    /// Of several failures, the first one with the lowest rank decides. That of the whole run
    /// outweighs those of entries.
    pub(super) fn rank(&self) -> u8 {
        match *self {
            Self::PARTIAL => 1,
            Self::VANISHED => 2,
            Self::DELETE_LIMIT => 3,
            _ => 0,
        }
    }
}

/// Why a run cannot begin or go on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Error {
    pub(super) code: ExitCode,
    pub(super) message: String,
}

impl Error {
    pub(super) fn new(code: ExitCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// Describes an error of the system as rsync does: `Permission denied (13)`.
pub(super) fn describe(error: &io::Error) -> String {
    with_errno(&error.to_string(), error.raw_os_error())
}

/// Writes the `errno` in a message as rsync does, in place of the standard library's form.
pub(super) fn with_errno(message: &str, errno: Option<i32>) -> String {
    match errno {
        Some(errno) => message.replace(&format!("(os error {errno})"), &format!("({errno})")),
        None => message.to_owned(),
    }
}
