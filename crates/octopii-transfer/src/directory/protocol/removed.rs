//! Messages about removed files, and warnings. Both name their entries by path.

use std::ffi::OsString;
use std::mem::take;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use bytes::Bytes;

use super::{LengthPrefixedName, MAX_REASON, PAGE_BYTES, RECORDS, Tag, decode_records, encode};
use crate::protocol::framing::{BodyReader, Malformed, decode, fields, put};
use crate::protocol::sentences::{self, WARNING_CODE};
use crate::{EntryOutcome, Warning};

/// Maximum length of a path, in bytes.
pub(super) const MAX_REMOVED: usize = 4096;

/// Encodes the outcomes of removals. Paths are relative to the root.
pub(crate) fn removed(outcomes: &[(PathBuf, EntryOutcome)]) -> Vec<Bytes> {
    let mut messages = Vec::new();
    let mut body = Vec::new();
    let mut count = 0_u16;
    for (at, (path, outcome)) in outcomes.iter().enumerate() {
        match outcome {
            EntryOutcome::Failed(why) => put(&mut body, &[path, &1_u8, why]),
            _ => put(&mut body, &[path, &0_u8]),
        }
        count += 1;
        if body.len() >= PAGE_BYTES || usize::from(count) == RECORDS || at + 1 == outcomes.len() {
            messages.push(encode(Tag::Removed, &[&take(&mut count), &take(&mut body)]));
        }
    }
    messages
}

pub(crate) fn warning(warning: &Warning) -> Bytes {
    let text = LengthPrefixedName(sentences::encode_warning(warning, MAX_REASON).as_bytes());
    encode(Tag::Warning, &[&warning.path, &WARNING_CODE, &text])
}

fields! {
    PathBuf => |path, out| {
        let path = fitting(path.as_os_str().as_bytes());
        put(out, &[&(path.len() as u16), &path]);
    };
}

/// Returns the path, or the longest parent directory that is within the limit.
fn fitting(path: &[u8]) -> &[u8] {
    match path.get(..=MAX_REMOVED) {
        None => path,
        Some(longer) => &longer[..longer.iter().rposition(|byte| *byte == b'/').unwrap_or(0)],
    }
}

pub(crate) fn decode_removed(body: &[u8]) -> Result<Vec<(PathBuf, EntryOutcome)>, Malformed> {
    decode_records(body, |r| match (read_path(r)?, r.u8()?) {
        (path, 0) if path.as_os_str().is_empty() => {
            Err(Malformed("the receiver claims to have deleted the destination directory itself"))
        }
        (path, 0) => Ok((path, EntryOutcome::Removed)),
        (path, 1) => Ok((path, EntryOutcome::Failed(r.entry_error()?))),
        _ => Err(Malformed("unknown outcome of a removal")),
    })
}

pub(crate) fn decode_warning(body: &[u8]) -> Result<Warning, Malformed> {
    decode(body, |r| {
        let path = read_path(r)?;
        if r.u16()? != WARNING_CODE {
            return Err(Malformed("a warning has an error code that only a failure can have"));
        }
        Ok(sentences::decode_warning(path, r.reason_text()?))
    })
}

fn read_path(r: &mut BodyReader<'_>) -> Result<PathBuf, Malformed> {
    let len = usize::from(r.u16()?);
    if len > MAX_REMOVED {
        return Err(Malformed(
            "one of the paths in this transfer exceeds the limit of 4,096 bytes",
        ));
    }
    if len == 0 { Ok(PathBuf::new()) } else { plain_path(r.take(len)?) }
}

/// Checks that a path consists of plain names, because applications can append it to their own
/// ones.
pub(super) fn plain_path(path: &[u8]) -> Result<PathBuf, Malformed> {
    let is_plain = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    if !path.split(|byte| *byte == b'/').all(is_plain) {
        return Err(Malformed("a reported path contains an invalid file name"));
    }
    Ok(PathBuf::from(OsString::from_vec(path.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::framing::HEADER_LEN;

    fn told(path: &str) -> String {
        let messages = removed(&[(path.into(), EntryOutcome::Removed)]);
        let decoded = decode_removed(&messages[0][HEADER_LEN..]).unwrap();
        decoded[0].0.to_str().unwrap().to_owned()
    }

    /// A removed entry can have a longer path than the format supports, but its removal must be
    /// reported.
    #[test]
    fn a_path_that_is_too_long_is_told_by_what_is_above_it() {
        let dir = "d/".repeat(2046) + "dd";
        assert_eq!(dir.len(), 4094);
        assert_eq!(told(&dir), dir);
        assert_eq!(told(&format!("{dir}/x")), format!("{dir}/x"));
        for name in ["xy", "..x", "x/y"] {
            assert_eq!(
                told(&format!("{dir}/{name}")).len(),
                if name == "x/y" { 4096 } else { 4094 },
                "{name}"
            );
        }
    }
}
