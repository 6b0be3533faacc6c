//! Warnings about typed paths. The machine that has the path gives them, which can be an ssh host.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

use octopii::transfer::display_path;

use super::foreign_links::{self, ResolveError};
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

/// Warns root of each link of another user that `octopii rsync` would refuse in the `typed` paths.
pub fn warn_of_foreign_links(typed: impl IntoIterator<Item = impl AsRef<Path>>) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let mut named = BTreeSet::new();
    for path in typed {
        // The command meets any other error again.
        if let Err(ResolveError::Foreign(link)) = foreign_links::resolve(path.as_ref())
            && named.insert(link.path.clone())
        {
            let path = display_path(path.as_ref());
            tracing::warn!(
                target: ADVICE,
                "{path}: {link}, so the symlink's owner could redirect this command, which runs \
                 as root, to any path: check the symlink, and use its target's path instead"
            );
        }
    }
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

/// Warns if a destination that does not exist seems to be written for a shell, or to begin with a
/// port.
pub(crate) fn warn_of_literal_path(dir: &Path) {
    let text = dir.to_string_lossy();
    let shown = display_path(dir);
    if text.starts_with('$') || text.contains("\\ ") {
        tracing::warn!(
            target: ADVICE,
            "{shown} is created with exactly this name, because no shell on the host expands the \
             path: quote it only for your local shell, and write ~/ for the home directory"
        );
    } else if let Some((first, _)) = text.split_once('/')
        && let Ok(port) = first.parse::<u16>()
        // Ports of ssh usually end like this, and years rarely do.
        && port % 100 == 22
        && !Path::new(first).exists()
    {
        tracing::warn!(
            target: ADVICE,
            "{shown} is treated as a path inside the home directory; if you meant {port} as the \
             ssh port, use -e 'ssh -p {port}'"
        );
    }
}

/// Returns the words after the first of several subjects.
pub fn and_more(others: usize) -> String {
    if others == 0 { String::new() } else { format!(" and {others} more") }
}
