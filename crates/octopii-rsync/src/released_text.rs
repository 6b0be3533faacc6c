//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.
//!
//! Senders and receivers of directories report these causes only as text.

use octopii::internal::{MIXED, OWN_COPY};

/// The error of the operating system behind a message.
pub(crate) enum SystemError<'a> {
    /// The message has its number. `rest` begins with that number, and a closing bracket.
    Numbered { cause: &'a str, rest: &'a str },
    /// The receiver has foreseen that the disk would be full.
    NoSpace,
}

pub(crate) fn system_error(message: &str) -> Option<SystemError<'_>> {
    if let Some((cause, rest)) = message.rsplit_once("(os error ") {
        return Some(SystemError::Numbered { cause, rest });
    }
    message.contains("free some space").then_some(SystemError::NoSpace)
}

/// Returns whether a sender says of a file that it has changed while it was read, and was stored
/// all the same.
pub(crate) fn is_mixed_copy(message: &str) -> bool {
    message.ends_with(MIXED)
}

/// Returns whether an entry was left out, because it is the destination.
pub(crate) fn is_left_out(message: &str) -> bool {
    message.starts_with(OWN_COPY)
}

/// Removes the advice of `send` to add `--allow-changing`, which is always on here.
pub(crate) fn without_advice(message: &str) -> &str {
    message.split_once(": `--allow-changing`").map_or(message, |(cause, _)| cause)
}
