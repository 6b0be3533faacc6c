//! The directories of the user who runs this process.

use std::path::{Path, PathBuf};

/// Returns `$OCTOPII_STATE_DIR`, `$XDG_STATE_HOME/octopii` or `~/.local/state/octopii`, in this
/// order. Returns `None` if none of the variables is set.
pub fn state_dir() -> Option<PathBuf> {
    path_variable("OCTOPII_STATE_DIR").or_else(|| xdg_dir("XDG_STATE_HOME", ".local/state"))
}

/// Returns Octopii's directory in `$variable`, or else in `$HOME/in_home`.
///
/// This is the rule of the upload script. Crates for XDG would ignore a relative path, and look up
/// a missing `$HOME`, so they would move existing keys.
pub fn xdg_dir(variable: &str, in_home: &str) -> Option<PathBuf> {
    let base = path_variable(variable).or_else(|| Some(path_variable("HOME")?.join(in_home)))?;
    Some(base.join("octopii"))
}

/// An empty variable counts as unset.
fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Replaces `~` at the start of a path by the home directory. Returns `None` if the path needs a
/// home directory, and the user has none.
pub fn replace_tilde(path: &Path) -> Option<PathBuf> {
    match path.strip_prefix("~") {
        Ok(below) => Some(std::env::home_dir()?.join(below)),
        Err(_) => Some(path.to_owned()),
    }
}
