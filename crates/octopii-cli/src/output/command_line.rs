//! Commands that messages suggest. The user can paste them into a shell.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;

use octopii::transfer::display_text;

/// Options that the user typed: the long name, and the value unless the option is a flag.
pub(crate) static TYPED: OnceLock<Vec<(String, Option<OsString>)>> = OnceLock::new();

/// Returns whether the command line has the option with this long name.
pub(crate) fn was_typed(option: &str) -> bool {
    TYPED.get().into_iter().flatten().any(|(name, _)| name == option)
}

/// Options that no printed command repeats. People paste commands without reading them, and
/// `--privileged` lets a peer create set-id programs.
const NEVER_REPEATED: [&str; 2] = ["privileged", "json"];

/// An `octopii` command, quoted for a shell.
#[derive(Debug, Clone)]
#[must_use]
pub(crate) struct CommandLine(String);

impl CommandLine {
    /// Begins a command with fixed words, which need no quotes.
    pub(crate) fn new(words: &'static str) -> Self {
        Self(format!("octopii {words}"))
    }

    /// Adds fixed words, which need no quotes.
    pub(crate) fn words(self, words: &'static str) -> Self {
        Self(format!("{self} {words}"))
    }

    pub(crate) fn arg(self, value: impl fmt::Display) -> Self {
        Self(format!("{self} {}", quoted(value.to_string().as_ref())))
    }

    /// Adds a path in a form that cannot be taken for an option.
    pub(crate) fn path(self, path: &Path) -> Self {
        let prefix = if path.as_os_str().as_bytes().starts_with(b"-") { "./" } else { "" };
        Self(format!("{self} {prefix}{}", quoted(path.as_os_str())))
    }

    /// Repeats the typed options that `is_wanted` selects by their long name.
    pub(crate) fn typed(self, is_wanted: impl Fn(&str) -> bool) -> Self {
        let typed = TYPED.get().into_iter().flatten();
        let typed =
            typed.filter(|(name, _)| is_wanted(name) && !NEVER_REPEATED.contains(&name.as_str()));
        typed.fold(self, |line, (name, value)| {
            Self(match value {
                Some(value) if value.as_bytes().starts_with(b"-") => {
                    format!("{line} --{name}={}", quoted(value))
                }
                Some(value) => format!("{line} --{name} {}", quoted(value)),
                None => format!("{line} --{name}"),
            })
        })
    }

    /// Repeats the typed options that lead to the same peers.
    pub(crate) fn same_peers(self) -> Self {
        self.typed(|name| matches!(name, "node" | "identity"))
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Quotes one word. Bytes that a terminal must not receive are escaped in `$'…'`.
pub(crate) fn quoted(word: &OsStr) -> String {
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
        assert_eq!(
            CommandLine::new("recv").path(Path::new("-a b")).to_string(),
            "octopii recv ./'-a b'"
        );
    }
}
