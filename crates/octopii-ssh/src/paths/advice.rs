//! Warnings about typed paths. The machine that has the path gives them, which can be an ssh host.

use std::ffi::OsStr;
use std::path::Path;

use octopii_transfer::display_path;

use super::shell::quoted;

/// Target of the log messages that warn the user of a surprising result. Every layer can use it.
pub const ADVICE: &str = "octopii::advice";

/// Warns in one line of the links among the `sources` of a command that keeps links. A slash at the
/// end asks for the target.
pub fn warn_of_followed_links(sources: impl Iterator<Item = impl AsRef<Path>>) {
    let mut links = sources.filter(|path| path.as_ref().is_symlink() && path.as_ref().exists());
    let Some(first) = links.next() else { return };
    let first = display_path(first.as_ref());
    let others = and_more(links.count());
    tracing::warn!(
        target: ADVICE,
        "{first}{others}: a symlink that you name on the command line is followed; to keep it as \
         a symlink, copy the directory that contains it"
    );
}

/// Warns that a single `file` gets a new directory. With scp, that path would be the name of the
/// file.
pub(crate) fn warn_of_new_directory(dir: &Path, file: &OsStr) {
    let copy = display_path(&dir.join(file));
    let name = quoted(dir.file_name().unwrap_or_default());
    tracing::warn!(
        target: ADVICE,
        "the destination is created as a directory, so the copy is {copy}; to rename the file \
         instead, use --as {name}; to avoid this warning, add a trailing slash"
    );
}

/// Returns the words after the first of several subjects.
pub fn and_more(others: usize) -> String {
    if others == 0 { String::new() } else { format!(" and {others} more") }
}
