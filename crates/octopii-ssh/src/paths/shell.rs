//! The characters of a path that are special to a shell.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_files::internal::replace_tilde;
use octopii_transfer::display_text;

use crate::error::Error;

/// Characters that make a remote path a pattern, unless it exists.
pub const WILDCARDS: [char; 3] = ['*', '?', '['];

/// Quotes one word of a command line that the user sees. Bytes that a terminal must not receive are
/// escaped in `$'…'`, which `shlex` cannot write.
pub fn quoted(word: &OsStr) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+:,@%".contains(c);
    match word.to_str().filter(|text| display_text(text) == *text) {
        Some(text) if !text.is_empty() && text.chars().all(is_plain) => text.to_owned(),
        Some(text) => format!("'{}'", text.replace('\'', r"'\''")),
        None => {
            // An octal escape ends after three digits in every shell.
            let escaped = |&byte: &u8| match byte.is_ascii() && is_plain(byte.into()) {
                true => char::from(byte).to_string(),
                false => format!("\\{byte:03o}"),
            };
            format!("$'{}'", word.as_bytes().iter().map(escaped).collect::<String>())
        }
    }
}

/// Replaces `~` by the home directory. No shell sees the path.
pub fn expand_home(typed: &OsStr) -> Result<PathBuf, Error> {
    let typed = Path::new(if typed.is_empty() { ".".as_ref() } else { typed });
    replace_tilde(typed)
        .ok_or_else(|| Error::failed("the ssh user has no home directory: write the whole path"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_a_shell() {
        for (word, expected) in [
            (&b"octopii-cluster/node1"[..], "octopii-cluster/node1"),
            (b"my dir/it's $HOME", r"'my dir/it'\''s $HOME'"),
            (b"", "''"),
            (b"[::1]:4700", "'[::1]:4700'"),
            (b"caf\xe9'\n1", r"$'caf\351\047\0121'"),
            ("a\u{202e}".as_bytes(), r"$'a\342\200\256'"),
        ] {
            assert_eq!(quoted(OsStr::from_bytes(word)), expected);
        }
    }
}
