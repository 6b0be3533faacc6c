//! Messages that keep a receiver from removing what the source has.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;

use super::removed::plain_path;
use super::{PAGE_BYTES, RECORDS, Tag, encode, message};
use crate::protocol::framing::Malformed;

/// Maximum number of marks that fit into a message.
pub(crate) const MAX_MARKS: usize = 400;

/// Start of an exclude message that states the place of the source. For earlier receivers, it is a comment.
const SOURCE: &str = "#octopii:source ";

/// Place of the source on its machine. A sender that states it also answers [`unlisted`] messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SourcePlace {
    /// Whether the sender leaves entries out by patterns or a list.
    pub(crate) is_filtered: bool,
    /// Marks of the directory and of those above it, from the inside.
    pub(crate) marks: Vec<u64>,
}

pub(crate) fn source_place(SourcePlace { is_filtered, marks }: &SourcePlace) -> Bytes {
    let marks: String = marks.iter().flat_map(|mark| [" ".to_owned(), format!("{mark:016x}")]).collect();
    encode(Tag::Exclude, &[&format!("{SOURCE}{}{marks}", u8::from(*is_filtered)).as_bytes()])
}

/// Returns `None` for any other exclude message.
pub(crate) fn decode_source_place(body: &[u8]) -> Option<SourcePlace> {
    let numbers = std::str::from_utf8(body).ok()?.strip_prefix(SOURCE)?.split(' ');
    let mut numbers = numbers.map(|number| u64::from_str_radix(number, 16).ok());
    let is_filtered = numbers.next()?? != 0;
    Some(SourcePlace { is_filtered, marks: numbers.take(MAX_MARKS).collect::<Option<_>>()? })
}

/// Encodes as many of the paths as fit into one message, and returns their number too. Paths are relative to the root.
pub(crate) fn unlisted(paths: impl Iterator<Item = PathBuf>) -> (Bytes, usize) {
    let (mut paths, mut count) = (paths.take(RECORDS), 0);
    let encoded = message(Tag::Unlisted, |out| {
        while out.len() < PAGE_BYTES
            && let Some(path) = paths.next()
        {
            out.extend(path.as_os_str().as_bytes().iter().chain(&[0]));
            count += 1;
        }
    });
    (encoded, count)
}

pub(crate) fn decode_unlisted(body: &[u8]) -> Result<Vec<PathBuf>, Malformed> {
    let paths = body.strip_suffix(&[0]).ok_or(Malformed("a path has no end"))?.split(|byte| *byte == 0);
    let paths: Vec<_> = paths.take(RECORDS + 1).map(plain_path).collect::<Result<_, _>>()?;
    if paths.len() > RECORDS { Err(Malformed("more than 4,096 paths in a message")) } else { Ok(paths) }
}

/// Encodes for each path of an unlisted message whether the source lacks it.
pub(crate) fn absent(answers: &[bool]) -> Bytes {
    message(Tag::Absent, |out| out.extend(answers.iter().copied().map(u8::from)))
}

/// Decodes the answers for `count` paths.
pub(crate) fn decode_absent(body: &[u8], count: usize) -> Result<Vec<bool>, Malformed> {
    match body.len() == count && body.iter().all(|answer| *answer <= 1) {
        true => Ok(body.iter().map(|answer| *answer == 1).collect()),
        false => Err(Malformed("the answers do not fit the unlisted paths")),
    }
}
