//! Messages that keep a receiver from removing what the source has.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;

use super::removed::plain_path;
use super::{PAGE_BYTES, RECORDS, SourceStamp, Tag, encode, message};
use crate::older_peer::OLDER_RECEIVER;
use crate::protocol::framing::{Malformed, decode, flags};

/// Maximum number of marks that fit into a message.
pub(crate) const MAX_MARKS: usize = 400;

/// Flags of a greeting and of a welcome: a chunk of packs omits the digests of its files. Both are
/// required.
const OFFERS_OMITTED_DIGESTS: u8 = 4;
const FLAG_OMITTED_DIGESTS: u8 = 1;
/// Other flags of a welcome.
const FLAG_DESCRIPTION: u8 = 2;
const FLAG_COPIED: u8 = 4;

/// Start of an exclude message that is a greeting.
const SOURCE: &str = "#octopii:source ";

/// The sender's message after the open message. The receiver answers with [`welcome`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GreetingMessage {
    /// Whether the receiver names the entries of which it changes only the metadata.
    pub(crate) reports_corrections: bool,
    /// Whether the sender accepts the verdict `Similar`, and states what it excludes also without
    /// removal.
    pub(crate) sends_digests: bool,
    /// Whether the sender can send a [`SourceMessage`](super::SourceMessage), and the mode of a
    /// directory at its start.
    pub(crate) can_describe_source: bool,
    /// Marks of the source, and then of directories that hold it or another source.
    pub(crate) marks: Vec<u64>,
    /// Marks of the sources from which no patterns or list leave anything out.
    pub(crate) whole: Vec<u64>,
}

pub(crate) fn greeting(message: &GreetingMessage) -> Bytes {
    let GreetingMessage { marks, whole, .. } = message;
    let numbers = [marks.len() as u64].into_iter().chain(marks.iter().chain(whole).copied());
    let numbers: String =
        numbers.flat_map(|number| [" ".to_owned(), format!("{number:x}")]).collect();
    let flags = flags(&[
        (message.reports_corrections, 1),
        (message.sends_digests, 2),
        (true, OFFERS_OMITTED_DIGESTS),
        (message.can_describe_source, 8),
    ]);
    encode(Tag::Exclude, &[&format!("{SOURCE}{flags:x}{numbers}").as_bytes()])
}

/// Returns `None` for any other exclude message, and if the required flag is missing.
pub(crate) fn decode_greeting(body: &[u8]) -> Option<GreetingMessage> {
    let numbers = std::str::from_utf8(body).ok()?.strip_prefix(SOURCE)?.split(' ');
    let mut numbers = numbers.map(|number| u64::from_str_radix(number, 16).ok());
    let flags = numbers.next()??;
    let count = numbers.next()??;
    let reports_corrections = flags & 1 != 0;
    let sends_digests = flags & 2 != 0;
    if flags & u64::from(OFFERS_OMITTED_DIGESTS) == 0 {
        return None;
    }
    let numbers: Vec<_> = numbers.take(MAX_MARKS).collect::<Option<_>>()?;
    let (marks, whole) = numbers.split_at_checked(count.try_into().ok()?)?;
    Some(GreetingMessage {
        reports_corrections,
        sends_digests,
        can_describe_source: flags & 8 != 0,
        marks: marks.into(),
        whole: whole.into(),
    })
}

/// The answer to a [`GreetingMessage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WelcomeMessage {
    /// Mark of the destination.
    pub(crate) destination: u64,
    /// Whether the sender must describe its source. Only if the greeting has offered that.
    pub(crate) wants_description: bool,
    /// What the existing files are a copy of. `None` if the receiver has none to compare.
    pub(crate) copied: Option<SourceStamp>,
}

pub(crate) fn welcome(welcome: WelcomeMessage) -> Bytes {
    let flags = flags(&[
        (true, FLAG_OMITTED_DIGESTS),
        (welcome.wants_description, FLAG_DESCRIPTION),
        (welcome.copied.is_some(), FLAG_COPIED),
    ]);
    encode(Tag::Welcome, &[&welcome.destination, &flags, &welcome.copied])
}

pub(crate) fn decode_welcome(body: &[u8]) -> Result<WelcomeMessage, Malformed> {
    decode(body, |r| {
        let destination = r.u64()?;
        let known = FLAG_OMITTED_DIGESTS | FLAG_DESCRIPTION | FLAG_COPIED;
        let unknown = "the receiver's welcome has an unknown flag";
        let flags = if r.0.is_empty() { 0 } else { r.flags(known, unknown)? };
        if flags & FLAG_OMITTED_DIGESTS == 0 {
            return Err(Malformed(&OLDER_RECEIVER));
        }
        Ok(WelcomeMessage {
            destination,
            wants_description: flags & FLAG_DESCRIPTION != 0,
            copied: (flags & FLAG_COPIED != 0).then(|| r.source_stamp()).transpose()?,
        })
    })
}

/// Encodes as many of the paths as fit into one message, and returns their number too. Paths are
/// relative to the root.
pub(crate) fn unlisted(paths: impl Iterator<Item = PathBuf>) -> (Bytes, usize) {
    let mut paths = paths.take(RECORDS);
    let mut count = 0;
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
    let paths =
        body.strip_suffix(&[0]).ok_or(Malformed("a path has no end"))?.split(|byte| *byte == 0);
    let paths: Vec<_> = paths.take(RECORDS + 1).map(plain_path).collect::<Result<_, _>>()?;
    if paths.len() > RECORDS {
        Err(Malformed("more than 4,096 paths in a message"))
    } else {
        Ok(paths)
    }
}

/// Encodes for each path of an unlisted message whether the source lacks it.
pub(crate) fn absent(answers: &[bool]) -> Bytes {
    message(Tag::Absent, |out| out.extend(answers.iter().copied().map(u8::from)))
}

/// Decodes the answers for `count` paths.
pub(crate) fn decode_absent(body: &[u8], count: usize) -> Result<Vec<bool>, Malformed> {
    match body.len() == count && body.iter().all(|answer| *answer <= 1) {
        true => Ok(body.iter().map(|answer| *answer == 1).collect()),
        false => Err(Malformed("the sender's confirmation of the files to delete is malformed")),
    }
}
