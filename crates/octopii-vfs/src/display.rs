//! Formatting of names and values from other nodes for a terminal.
//!
//! A value can have megabytes. The crates above are optimized for size, and would make several
//! calls for each byte.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Formats a path or another name for a terminal, like [`display_text`]. It also doubles
/// backslashes, so different names look different.
pub fn display_path(path: &Path) -> String {
    escape(path.as_os_str().as_bytes(), r"\\")
}

/// Formats text as one line for a terminal. Escapes control characters, characters that change the
/// direction of text, and invalid UTF-8. Text that is already escaped stays unchanged.
pub fn display_text(text: impl AsRef<[u8]>) -> String {
    escape(text.as_ref(), r"\")
}

/// Writes each backslash of `text` as `backslash`.
fn escape(text: &[u8], backslash: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.push_str(backslash),
                ' '..='~' => out.push(c),
                '\0' => push_byte(0, &mut out),
                _ if c.is_control() || is_reordering(c) => out.extend(c.escape_default()),
                _ => out.push(c),
            }
        }
        chunk.invalid().iter().for_each(|byte| push_byte(*byte, &mut out));
    }
    out
}

fn push_byte(byte: u8, out: &mut String) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    out.push_str(r"\x");
    out.push(DIGITS[usize::from(byte >> 4)].into());
    out.push(DIGITS[usize::from(byte & 15)].into());
}

/// Returns whether the character is a bidirectional override or isolate, or a line break that
/// `is_control` does not cover.
fn is_reordering(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsStr;

    #[test]
    fn displayed_paths_contain_no_terminal_escapes() {
        let path = Path::new(OsStr::from_bytes(b"a/\x1b[2Jb\xff\\x\xe2\x80\xae/ok\xc3\xa9"));
        assert_eq!(display_path(path), "a/\\u{1b}[2Jb\\xff\\\\x\\u{202e}/ok\u{e9}");
        assert_eq!(display_text(display_path(path)), display_path(path));
    }
}
