//! Warnings about typed paths. The machine that has the path gives them, which can be an ssh host.

use std::ffi::OsStr;
use std::path::Path;

use octopii::transfer::display_path;

use super::command_line::quoted;
use super::log::ADVICE;

/// Warns in one line of the links among the `sources` of a command that keeps links. A slash at the end asks for the target.
pub(crate) fn warn_of_followed_links(sources: impl Iterator<Item = impl AsRef<Path>>) {
    let mut links = sources.filter(|path| path.as_ref().is_symlink() && path.as_ref().exists());
    let Some(first) = links.next() else { return };
    let first = display_path(first.as_ref());
    let others = and_more(links.count());
    tracing::warn!(target: ADVICE, "{first}{others}: a link among the arguments is followed; to keep it as a link, copy its directory");
}

/// Warns if the new directory for a single `file` has a name like that of a file.
pub(crate) fn warn_if_meant_as_name(dir: &Path, file: &OsStr) {
    let name = dir.file_name().unwrap_or_default();
    if dir.extension().is_some_and(|own| Some(own) == Path::new(file).extension() || own == "bak")
        || name.as_encoded_bytes().starts_with(file.as_encoded_bytes())
    {
        let copy = display_path(&dir.join(file));
        let name = quoted(name);
        tracing::warn!(target: ADVICE, "the destination becomes a directory, so the copy is {copy}; --as {name} renames a file");
    }
}

/// Returns the words after the first of several subjects.
pub(crate) fn and_more(others: usize) -> String {
    if others == 0 { String::new() } else { format!(" and {others} more") }
}
