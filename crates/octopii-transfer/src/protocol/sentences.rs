//! Encodes and decodes the causes for which the formats have no code.
//!
//! A refusal, a failed entry and a warning are each a code and a text. Version 0.1.6 rejects any
//! further byte, and would take a new code for another failure. So the formats mark these causes by
//! fixed sentences in the text. Without them, a transfer would fail instead of waiting for its
//! turn, and one unwritable file would prevent all removals.
//!
//! The encoders add the sentence of a cause unless the message has it, so any message can be
//! reworded. A decoder accepts a sentence only with its code and at its end of the text. No other
//! module reads the text of a peer.

use std::path::PathBuf;

use crate::cause::Cause;
use crate::{EntryError, FailureCode, FailureReason, Refusal, Warning, WarningKind};

/// The code that marks a warning in the place of the reason of a failed entry.
pub const WARNING_CODE: u16 = 12;

/// Begins the text for [`Cause::is_at_limit`]. Version 0.1.6 matches it byte for byte.
const AT_LIMIT: &str = "the receiver is at its limit of";
/// Ends the text for [`Cause::is_still_storing`]. Version 0.1.6 matches it byte for byte.
const STILL_STORING: &str = "; it is still storing earlier chunks of this sender";
/// Each ends the text for [`Cause::is_refused_by_disk`]. Version 0.1.6 matches them byte for byte.
const GIVE_ACCESS: &str = "; give the receiver's user access";
const CHECK_SUPPORT: &str = "; check what its file system allows";
/// The text of [`WarningKind::ChangedWhileRead`]. Version 0.1.6 matches it byte for byte.
const MIXED: &str = "changed while it was read, so its copy can mix versions";
/// The text of [`WarningKind::OwnCopy`]. Version 0.1.6 matches it byte for byte.
const OWN_COPY: &str = "is the destination, and is left out of its own copy";

/// Returns the text of a refusal, in at most `limit` bytes.
pub fn encode_refusal(refusal: &Refusal, limit: usize) -> String {
    match refusal.code {
        FailureCode::Busy => encode_busy(&refusal.message, refusal.cause, limit),
        FailureCode::Io => encode_io(&refusal.message, refusal.cause, limit),
        _ => cut(&refusal.message, limit).to_owned(),
    }
}

/// Converts the code and the text of a refusal.
pub fn decode_refusal(code: FailureCode, message: String) -> Refusal {
    let is_busy = code == FailureCode::Busy;
    let cause = Cause {
        is_at_limit: is_busy && message.starts_with(AT_LIMIT),
        lacks_memory: false,
        is_still_storing: is_busy && message.ends_with(STILL_STORING),
        is_refused_by_disk: code == FailureCode::Io && is_refused_by_disk(&message),
        os_error: os_error(&message),
    };
    Refusal { code, message, cause }
}

/// Returns the text of a failed entry, in at most `limit` bytes.
pub fn encode_entry_error(error: &EntryError, limit: usize) -> String {
    match error.reason {
        FailureReason::Io => encode_io(&error.message, error.cause, limit),
        _ => cut(&error.message, limit).to_owned(),
    }
}

/// Converts the reason and the text of a failed entry.
pub fn decode_entry_error(reason: FailureReason, message: String) -> EntryError {
    let cause = Cause {
        is_refused_by_disk: reason == FailureReason::Io && is_refused_by_disk(&message),
        os_error: os_error(&message),
        ..Cause::default()
    };
    EntryError { reason, message, cause }
}

/// Returns the text of a warning, in at most `limit` bytes.
pub fn encode_warning(warning: &Warning, limit: usize) -> &str {
    match warning.kind {
        WarningKind::ChangedWhileRead => MIXED,
        // The number of further entries can follow.
        WarningKind::OwnCopy if !warning.message.starts_with(OWN_COPY) => OWN_COPY,
        WarningKind::OwnCopy | WarningKind::Other => cut(&warning.message, limit),
    }
}

/// Converts the path and the text of a warning.
pub fn decode_warning(path: PathBuf, message: String) -> Warning {
    let kind = if message == MIXED {
        WarningKind::ChangedWhileRead
    } else if message.starts_with(OWN_COPY) {
        WarningKind::OwnCopy
    } else {
        WarningKind::Other
    };
    Warning { path, kind, message }
}

fn encode_busy(message: &str, cause: Cause, limit: usize) -> String {
    let mut text = message.to_owned();
    if cause.is_at_limit && !text.starts_with(AT_LIMIT) {
        text = format!("{AT_LIMIT} transfers: {text}");
    }

    let text = cut(&text, limit);
    let end = match (cause.is_still_storing, text.ends_with(STILL_STORING)) {
        (true, false) => STILL_STORING,
        // A file name ends like the sentence.
        (false, true) => ".",
        _ => "",
    };
    append(text, end, limit)
}

fn encode_io(message: &str, cause: Cause, limit: usize) -> String {
    let text = cut(message, limit);
    let end = match (cause.is_refused_by_disk, is_refused_by_disk(text)) {
        (true, false) => CHECK_SUPPORT,
        // A file name ends like the sentence.
        (false, true) => ".",
        _ => "",
    };
    append(text, end, limit)
}

/// Returns the longest part of `text` that fits into `limit` bytes.
pub(crate) fn cut(text: &str, limit: usize) -> &str {
    &text[..text.floor_char_boundary(limit)]
}

/// Shortens `text` if `end` needs the room.
fn append(text: &str, end: &str, limit: usize) -> String {
    [cut(text, limit - end.len()), end].concat()
}

fn is_refused_by_disk(text: &str) -> bool {
    text.ends_with(GIVE_ACCESS) || text.ends_with(CHECK_SUPPORT)
}

/// Returns the number that the standard library prints for an error of the operating system. Such
/// an error follows the last colon, where our messages have no file name.
fn os_error(text: &str) -> Option<i32> {
    let (_, error) = text.rsplit_once(": ")?;
    let (_, rest) = error.split_once(" (os error ")?;
    let (number, _) = rest.split_once(')')?;
    number.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::io;

    use rustix::io::Errno;

    use super::*;
    use crate::TransferError;

    const LIMIT: usize = 160;

    fn received(refusal: &Refusal) -> Refusal {
        let text = encode_refusal(refusal, LIMIT);
        assert!(text.len() <= LIMIT, "{text}");
        decode_refusal(refusal.code, text)
    }

    fn received_entry(error: &EntryError) -> EntryError {
        decode_entry_error(error.reason, encode_entry_error(error, LIMIT))
    }

    /// These texts are what version 0.1.6 sends, and what it expects.
    #[test]
    fn texts_of_0_1_6_have_their_causes_and_are_sent_unchanged() {
        let none = Cause::default();
        let at_limit = Cause { is_at_limit: true, ..none };
        let refused = |number| Cause { is_refused_by_disk: true, os_error: Some(number), ..none };
        for (code, text, cause) in [
            (
                FailureCode::Busy,
                "the receiver is at its limit of 8 concurrent transfers; try again later",
                at_limit,
            ),
            (
                FailureCode::Busy,
                "the receiver is at its limit of 8 concurrent transfers; try again later; it is \
                 still storing earlier chunks of this sender",
                Cause { is_still_storing: true, ..at_limit },
            ),
            (FailureCode::Busy, "an earlier attempt is still running; try again later", none),
            (
                FailureCode::Io,
                "writing failed at the receiver: Permission denied (os error 13); give the \
                 receiver's user access",
                refused(13),
            ),
            (
                FailureCode::Io,
                "writing failed at the receiver: Invalid argument (os error 22); check what its \
                 file system allows",
                refused(22),
            ),
            (
                FailureCode::Io,
                "writing failed at the receiver: Input/output error (os error 5); check the \
                 destination there",
                Cause { os_error: Some(5), ..none },
            ),
        ] {
            let refusal = decode_refusal(code, text.to_owned());
            assert_eq!(refusal.cause, cause, "{text}");
            assert_eq!(encode_refusal(&refusal, LIMIT), text);
        }

        for (text, kind) in [
            (
                "changed while it was read, so its copy can mix versions",
                WarningKind::ChangedWhileRead,
            ),
            ("is the destination, and is left out of its own copy", WarningKind::OwnCopy),
            ("the receiver cannot set the time: unsupported", WarningKind::Other),
        ] {
            let warning = decode_warning("file".into(), text.to_owned());
            assert_eq!((warning.kind, encode_warning(&warning, LIMIT)), (kind, text));
        }
    }

    #[test]
    fn a_reworded_message_keeps_its_cause() {
        let none = Cause::default();
        let refused = Cause { is_refused_by_disk: true, ..none };
        for message in ["", "other words", &"long ".repeat(LIMIT)] {
            for (code, cause) in [
                (FailureCode::Busy, none),
                (FailureCode::Busy, Cause { is_at_limit: true, ..none }),
                (FailureCode::Busy, Cause { is_still_storing: true, ..none }),
                (FailureCode::Busy, Cause { is_at_limit: true, is_still_storing: true, ..none }),
                (FailureCode::Io, none),
                (FailureCode::Io, refused),
            ] {
                let refusal = Refusal { cause, ..Refusal::new(code, message) };
                assert_eq!(received(&refusal).cause, cause, "{message}");
            }

            let error =
                EntryError { cause: refused, ..EntryError::new(FailureReason::Io, message) };
            assert_eq!(received_entry(&error).cause, refused, "{message}");

            for kind in [WarningKind::ChangedWhileRead, WarningKind::OwnCopy, WarningKind::Other] {
                let warning = Warning { path: "file".into(), kind, message: message.to_owned() };
                let text = encode_warning(&warning, LIMIT).to_owned();
                assert_eq!(decode_warning(warning.path, text).kind, kind, "{message}");
            }
        }
    }

    #[test]
    fn a_file_name_with_a_sentence_gives_no_cause() {
        for name in [AT_LIMIT, STILL_STORING, GIVE_ACCESS, CHECK_SUPPORT, MIXED, OWN_COPY] {
            for message in [format!("cannot use {name}"), format!("cannot use {name}: broken")] {
                for code in [FailureCode::Busy, FailureCode::Io, FailureCode::Rejected] {
                    let refusal = Refusal::new(code, &message);
                    assert_eq!(received(&refusal).cause, Cause::default(), "{message}");
                }
                let error = EntryError::new(FailureReason::Io, &message);
                assert_eq!(received_entry(&error).cause, Cause::default(), "{message}");
            }
            assert_eq!(decode_warning(name.into(), "why".to_owned()).kind, WarningKind::Other);
        }

        let full = Refusal::new(FailureCode::StorageFull, "a: b (os error 5): does not fit");
        assert_eq!(received(&full).os_error(), None);
    }

    #[test]
    fn an_error_of_the_disk_arrives_with_its_number() {
        for errno in [Errno::ACCESS, Errno::NOSPC, Errno::DQUOT, Errno::FBIG, Errno::IO] {
            let refusal =
                TransferError::store("writing to", "file", io::Error::from(errno)).to_peer();
            assert_eq!(refusal.os_error(), Some(errno.raw_os_error()));
            assert_eq!(received(&refusal), refusal);
        }
    }
}
