//! Recognizes lists and rule files in UTF-16, as the `>` of Windows PowerShell writes them.

/// Describes such a file, after its name.
pub const SAVE_AS_UTF8: &str =
    "the file seems to be text in UTF-16: save it as UTF-8, or convert it with iconv";

/// Number of bytes that decide about a file without a byte order mark.
const SAMPLE: usize = 16 << 10;

/// Returns whether `content` is UTF-16. With `allows_nul`, it can also be a list of names between
/// NUL characters.
///
/// A list of names with one letter each has the same bytes as a word in UTF-16. It then counts as
/// UTF-16 only if it has a character that is no such name: a line break, a slash, or a dot after
/// the start.
pub fn is_utf16(content: &[u8], allows_nul: bool) -> bool {
    let is_even = content.len().is_multiple_of(2);
    if allows_nul && !is_even {
        return false;
    }
    if matches!(content, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        return is_even || content.contains(&0);
    }

    let (pairs, _) = content[..content.len().min(SAMPLE)].as_chunks::<2>();
    [u16::from_le_bytes, u16::from_be_bytes].into_iter().any(|decode| {
        let units: Vec<_> = pairs.iter().copied().map(decode).collect();
        let has_separator =
            units.iter().skip(1).any(|unit| matches!(unit, 0x0a | 0x0d | 0x2e | 0x2f));
        content.contains(&0) && resembles_text(&units) && (has_separator || !allows_nul)
    })
}

/// Returns whether UTF-16 `content` has nothing but its byte order mark and white space.
pub(crate) fn is_blank(content: &[u8]) -> bool {
    content.iter().all(|byte| matches!(byte, 0 | 0xfe | 0xff) || byte.is_ascii_whitespace())
}

fn resembles_text(units: &[u16]) -> bool {
    // From Latin to Arabic, the high byte is NUL or a control character, which UTF-8 text lacks.
    let alphabetic = units.iter().filter(|unit| (0x09..0x0700).contains(*unit)).count();
    let has_crlf = units.windows(2).any(|pair| pair == [0x0d, 0x0a]);
    !units.contains(&0) && (has_crlf || alphabetic * 4 >= units.len().max(1) * 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_byte_orders_are_recognized_with_and_without_a_mark() {
        for text in [
            "\u{feff}",
            "\u{feff}報告",
            "report.txt",
            "a\nb\n",
            "docs/a",
            "отчёт\n",
            "報告書類一覧\r\n",
        ] {
            for encode in [u16::to_le_bytes, u16::to_be_bytes] {
                let content: Vec<_> = text.encode_utf16().flat_map(encode).collect();
                assert!(is_utf16(&content, true) && is_utf16(&content, false), "{text:?}");
            }
        }
        assert!(is_utf16(b"l\0o\0g\0", false));
    }

    #[test]
    fn other_lists_are_not_taken_for_it() {
        for content in [
            &b""[..],
            b"a\n",
            b"a\tb\tc\t.\t",
            b"caf\xe9\r\n",
            b"\xff\xfe\n",
            b"\0\0\0\0",
            b"one\0two\0",
        ] {
            assert!(!is_utf16(content, true) && !is_utf16(content, false), "{content:?}");
        }
        for content in [&b"a\0b\0c\0"[..], b".\0a\0", b".\0./a\0", b"a\0ends\n\0"] {
            assert!(!is_utf16(content, true), "{content:?}");
        }
    }
}
