//! Commands that messages suggest. The user can paste them into a shell.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;

use octopii_ssh::internal::paths::quoted;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_quoted_and_is_no_option() {
        assert_eq!(
            CommandLine::new("recv").path(Path::new("-a b")).to_string(),
            "octopii recv ./'-a b'"
        );
    }
}
