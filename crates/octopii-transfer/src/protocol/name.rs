//! File names as text, and the rules for names from a peer.
//!
//! Released types have names in UTF-8, so other bytes are escaped without loss, as
//! `formats/transfer.md` describes.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// Maximum length of a name in bytes.
pub(crate) const MAX_NAME: usize = 255;

/// Start of the names of Octopii's own files.
pub(crate) const TEMPORARY_PREFIX: &str = ".octopii-";

/// Checks that `name` is a single path component that is safe to create. It has the form of
/// [`encode_name`].
///
/// The error describes the defect. These names are refused:
/// - an empty name, `.` and `..`
/// - a name with `/` or NUL
/// - a name longer than 255 bytes
/// - the name of one of Octopii's own files, such as a partial file
///
/// All other characters are valid, so that files keep their names. Control characters can change
/// the state of a terminal: print names with [`display_path`](crate::display_path).
pub fn check_file_name(name: &str) -> Result<(), &'static str> {
    let name = decode_name(name);
    if name.len() > MAX_NAME {
        return Err("the name is longer than 255 bytes");
    }
    check_component(name.as_bytes())
}

/// Checks a name of a file or directory, except its length.
pub(crate) fn check_component(name: &[u8]) -> Result<(), &'static str> {
    if name.is_empty() {
        return Err("the name is empty");
    }
    if name == b"." || name == b".." {
        return Err("the name stands for a directory");
    }
    if name.contains(&b'/') {
        return Err("the name contains a slash");
    }
    if name.contains(&0) {
        return Err("the name contains a NUL character");
    }
    if is_own_name(name) {
        return Err("the name is reserved for Octopii's own files");
    }
    Ok(())
}

/// Returns whether Octopii gives this name to its own files. They are neither sent nor removed.
/// Any other name with their prefix belongs to the user.
pub fn is_own_name(name: &[u8]) -> bool {
    let Some(rest) = name.strip_prefix(TEMPORARY_PREFIX.as_bytes()) else { return false };
    let is_hex = |text: &[u8]| {
        !text.is_empty() && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    let first_word = rest.split(|byte| matches!(byte, b'-' | b'.')).next().unwrap_or_default();

    match (first_word, &rest[first_word.len()..]) {
        (id, b".part" | b".journal") => id.len() == 32 && is_hex(id),
        (b"trees" | b"current" | b"reserve" | b"unchecked" | b"unsaved", b"") => true,
        (b"staging" | b"delayed" | b"inplace" | b"sync", [b'-', ids @ ..]) => {
            let is_id = |id: &[u8]| is_hex(id.strip_prefix(b"r").unwrap_or(id));
            let mut parts = ids.split(|byte| *byte == b'-');
            // A small file in a shared root begins with the name of its staging directory.
            if ids.ends_with(b".new") { parts.next().is_some_and(is_id) } else { parts.all(is_id) }
        }
        (b"get" | b"backup", [b'-', label @ ..]) => label.ends_with(b".new"),
        (id, end) => is_hex(id) && end.ends_with(b".new"),
    }
}

/// Converts a file name or a path to text, without loss. [`decode_name`] reverses it.
///
/// A name in UTF-8 stays as it is. Every other byte becomes NUL, which no name contains, and two
/// hexadecimal digits. Every `String` that names a transferred or shared file has this form.
///
/// ```
/// # use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
/// # use octopii_transfer::{decode_name, encode_name};
/// let latin1 = OsStr::from_bytes(b"caf\xe9");
/// assert_eq!(encode_name(latin1), "caf\0e9");
/// assert_eq!(decode_name("caf\0e9"), latin1);
/// ```
pub fn encode_name(name: impl AsRef<OsStr>) -> String {
    let mut text = String::new();
    for chunk in name.as_ref().as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("\0{byte:02x}")));
    }
    text
}

/// Converts text from [`encode_name`] to the file name or path. Returns any other text unchanged.
pub fn decode_name(text: &str) -> OsString {
    let decode = || {
        let mut parts = text.split('\0');
        let mut bytes = Vec::from(parts.next()?);
        for part in parts {
            let (digits, rest) = part.split_at_checked(2)?;
            bytes.push(u8::from_str_radix(digits, 16).ok()?);
            bytes.extend_from_slice(rest.as_bytes());
        }
        Some(OsString::from_vec(bytes))
    };
    // A name has only one form. Otherwise, a peer could hide a slash, or a name that a policy
    // refuses.
    decode().filter(|name| encode_name(name) == text).unwrap_or_else(|| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_forms_of_own_files_are_reserved() {
        let partial = format!("{:032x}.part", 7);
        let is_own = |rest: &str| is_own_name(format!("{TEMPORARY_PREFIX}{rest}").as_bytes());
        for own in
            [&partial, "1f-2.new", "staging-0", "staging-0-r1f.3-4.new", "trees", "get-site.new"]
        {
            assert!(is_own(own), "{own}");
        }
        for users in ["", "operator.pem", "cafe.part", "notes.new", "staging-notes", "trees.txt"] {
            assert!(!is_own(users), "{users}");
        }
    }

    #[test]
    fn every_name_has_exactly_one_text() {
        for [a, b] in (0..=u16::MAX).map(u16::to_le_bytes).filter(|pair| !pair.contains(&0)) {
            let name = OsString::from_vec(vec![a, b, b'e', b'9', 0xe6, a]);
            assert_eq!(decode_name(&encode_name(&name)), name);
        }
        for other in ["..\x002fup", "\0c3\0a9", "\0E9", "\0+f", "a\0", "a\0e", "\0é", "\x0000"] {
            assert_eq!(decode_name(other), other);
        }
    }
}
