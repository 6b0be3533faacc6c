//! Messages about removed files, and warnings. Both name their entries by path.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{PAGE_BYTES, RECORDS, Tag, message, put_entry_error};
use crate::protocol::framing::{Malformed, Reader};
use crate::{EntryOutcome, FailedEntry, FailureReason};

/// Maximum length of a path, in bytes.
pub(super) const MAX_REMOVED: usize = 4096;

/// Encodes the outcomes of removals. Paths are relative to the root.
pub(crate) fn removed(outcomes: &[(PathBuf, EntryOutcome)]) -> Vec<Bytes> {
    let mut messages = Vec::new();
    let (mut body, mut count) = (Vec::new(), 0u16);
    for (path, outcome) in outcomes {
        put_path(&mut body, path);
        match outcome {
            EntryOutcome::Failed(why) => {
                body.push(1);
                put_entry_error(&mut body, why);
            }
            _ => body.push(0),
        }
        count += 1;
        if body.len() >= PAGE_BYTES || usize::from(count) == RECORDS {
            messages.push(finish_removed(&mut body, &mut count));
        }
    }
    if count > 0 {
        messages.push(finish_removed(&mut body, &mut count));
    }
    messages
}

pub(crate) fn warning(FailedEntry { path, error }: &FailedEntry) -> Bytes {
    message(Tag::Warning, |out| {
        put_path(out, path);
        put_entry_error(out, error);
    })
}

fn put_path(out: &mut Vec<u8>, path: &Path) {
    let path = fitting(path.as_os_str().as_bytes());
    out.extend_from_slice(&(path.len() as u16).to_le_bytes());
    out.extend_from_slice(path);
}

/// Returns the path, or the longest parent directory that is within the limit.
fn fitting(path: &[u8]) -> &[u8] {
    match path.get(..=MAX_REMOVED) {
        None => path,
        Some(longer) => &longer[..longer.iter().rposition(|byte| *byte == b'/').unwrap_or(0)],
    }
}

fn finish_removed(body: &mut Vec<u8>, count: &mut u16) -> Bytes {
    let message = message(Tag::Removed, |out| {
        out.extend_from_slice(&count.to_le_bytes());
        out.append(body);
    });
    *count = 0;
    message
}

pub(crate) fn decode_removed(body: &[u8]) -> Result<Vec<(PathBuf, EntryOutcome)>, Malformed> {
    let mut r = Reader(body);
    let count = r.records()?;
    let mut outcomes = Vec::with_capacity(count.min(body.len() / 3));
    for _ in 0..count {
        let path = read_path(&mut r)?;
        let outcome = match r.u8()? {
            0 if path.as_os_str().is_empty() => {
                return Err(Malformed("the sent directory itself cannot be removed"));
            }
            0 => EntryOutcome::Removed,
            1 => EntryOutcome::Failed(r.entry_error()?),
            _ => return Err(Malformed("unknown outcome of a removal")),
        };
        outcomes.push((path, outcome));
    }
    r.end()?;
    Ok(outcomes)
}

pub(crate) fn decode_warning(body: &[u8]) -> Result<FailedEntry, Malformed> {
    let mut r = Reader(body);
    let (path, error) = (read_path(&mut r)?, r.entry_error()?);
    if error.reason != FailureReason::Attributes {
        return Err(Malformed("a warning has the reason of a failure"));
    }
    r.end()?;
    Ok(FailedEntry { path, error })
}

fn read_path(r: &mut Reader<'_>) -> Result<PathBuf, Malformed> {
    let len = usize::from(r.u16()?);
    if len > MAX_REMOVED {
        return Err(Malformed("a path is longer than 4,096 bytes"));
    }
    let path = r.take(len)?.to_vec();
    // Applications can append the path to their own ones.
    let is_plain = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    if len > 0 && !path.split(|byte| *byte == b'/').all(is_plain) {
        return Err(Malformed("the path of an entry contains an invalid name"));
    }
    Ok(PathBuf::from(OsString::from_vec(path)))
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

    /// A removed entry can have a longer path than the format supports, but its removal must be reported.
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
