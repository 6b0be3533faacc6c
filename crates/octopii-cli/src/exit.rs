//! Errors of the command. It shares their type with the crates of its parts.

use std::fmt;

use octopii::transfer::display_text;
pub(crate) use octopii_ssh::internal::{Error as Failure, ErrorKind as FailureKind};

/// Fails with a usage error if `is_wrong`.
pub(crate) fn forbid(is_wrong: bool, message: &str) -> Result<(), Failure> {
    if is_wrong { Err(Failure::usage(message)) } else { Ok(()) }
}

/// Formats a message as one line. Escapes control characters, which can come from peers and file
/// names.
pub(crate) fn one_line(message: impl fmt::Display) -> String {
    display_text(message.to_string())
}
