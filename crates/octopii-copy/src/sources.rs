//! Finds what typed paths stand for, wherever they are.
//!
//! One search serves every route. It runs where the files are if that machine runs the command or
//! one of its remote sides (`local`), and otherwise on the lists of a share (`shared`). The command
//! trusts no other machine, so it checks that each answer is a match of what the user has typed.

pub(crate) mod local;
pub(crate) mod shared;

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use octopii_files::internal::SharedKind;
use octopii_ssh::internal::Error;
use octopii_ssh::internal::paths::WILDCARDS;
use octopii_transfer::Exclude;
use serde::{Deserialize, Serialize};

/// Maximum number of matches of one path.
const MAX_MATCHES: usize = 100_000;

/// Number of directories that are listed at the same time.
const LISTED_AT_ONCE: usize = 64;

/// Maximum length of [`DirectoryEntries`].
pub const MAX_READ: usize = 10_000;

/// The first names in a directory, each with whether it is a directory. Empty if the directory is
/// unreadable, which the transfer reports.
pub type DirectoryEntries = Vec<(OsString, bool)>;

/// A typed path, or one of its matches.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Found {
    /// It begins as the typed path does, such as with `~/`.
    pub path: OsString,
    /// What the path leads to.
    pub kind: FoundKind,
    /// Size of a file, or of all files in a small directory.
    pub size: Option<u64>,
    /// What a listing shows: the kind without following a link, the size and the time in seconds.
    pub listed: Option<(SharedKind, u64, i64)>,
}

/// What a path leads to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FoundKind {
    /// A regular file.
    File,
    /// A directory, with its absolute path without symbolic links. A share keeps that to itself.
    Directory(OsString),
    /// Only a transfer tells.
    Unknown,
    /// The path leads through a link that root does not follow.
    Refused(Error),
    /// The path exists, but cannot be copied.
    Unusable(Error),
    /// The path does not exist, or the search could not look behind it.
    Missing(Error),
}

/// A place with files.
pub(crate) trait SourceTree {
    /// Returns false only if nothing has this path.
    async fn exists(&self, path: &Path) -> bool;

    /// Returns the paths in each of the `dirs` that a `part` stands for, in order.
    async fn matches(&self, dirs: &[PathBuf], part: &Part<'_>) -> Vec<Result<Vec<Found>, Error>>;
}

/// One name of a typed path.
pub(crate) struct Part<'a> {
    text: &'a OsStr,
    /// `None` without wildcards.
    pattern: Option<Exclude>,
    /// Whether a slash follows.
    needs_directory: bool,
    is_last: bool,
}

impl Found {
    pub(crate) fn new(path: impl Into<OsString>, kind: FoundKind) -> Self {
        Self { path: path.into(), kind, size: None, listed: None }
    }

    /// Returns about the memory that the value takes.
    pub(crate) fn bytes(&self) -> usize {
        let details = match &self.kind {
            FoundKind::Directory(real) => real.len(),
            _ => self.error().map_or(0, |error| error.to_string().len()),
        };
        size_of::<Self>() + self.path.len() + details
    }

    /// Returns whether the path is a directory, also if that cannot be read.
    pub fn is_directory(&self) -> bool {
        matches!(self.kind, FoundKind::Directory(_))
            || matches!(self.listed, Some((SharedKind::Directory, ..)))
    }

    /// Returns why the path cannot be copied.
    pub fn error(&self) -> Option<&Error> {
        match &self.kind {
            FoundKind::Refused(error) | FoundKind::Unusable(error) | FoundKind::Missing(error) => {
                Some(error)
            }
            FoundKind::File | FoundKind::Directory(_) | FoundKind::Unknown => None,
        }
    }
}

/// Returns whether a path ends with a slash, and so asks for a directory.
pub fn names_content(path: &Path) -> bool {
    let typed = path.as_os_str().as_encoded_bytes();
    typed.ends_with(b"/") || typed.ends_with(b"/.")
}

fn has_wildcards(text: &OsStr) -> bool {
    text.to_string_lossy().contains(WILDCARDS)
}

/// Returns the matches that a shell would find, in order, and a [`FoundKind::Missing`] for each
/// place that may hide further ones. Returns `None` if `typed` stands for itself.
///
/// The crate `glob` would skip names that are not UTF-8, has no limit, and reads only local files.
pub(crate) async fn expand(tree: &impl SourceTree, typed: &Path) -> Option<Vec<Found>> {
    if !has_wildcards(typed.as_os_str()) || tree.exists(typed).await {
        return None;
    }

    let fixed: PathBuf = typed.iter().take_while(|name| !has_wildcards(name)).collect();
    let parts = Part::all_of(typed).skip(fixed.iter().count());
    let mut found = Vec::new();
    let mut dirs = vec![fixed];
    for part in parts {
        let mut matches = Vec::new();
        for dirs in dirs.chunks(LISTED_AT_ONCE) {
            for (dir, listed) in dirs.iter().zip(tree.matches(dirs, &part).await) {
                match listed {
                    Ok(listed) => matches.extend(listed),
                    Err(error) => found.push(Found::new(dir, FoundKind::Missing(error))),
                }
            }
            if found.len() + matches.len() > MAX_MATCHES {
                let why = "the wildcard matches too many paths: copy their directory, and select \
                    them with --include";
                return Some(vec![Found::new(typed, FoundKind::Missing(Error::at(typed, why)))]);
            }
        }

        let is_result = |it: &Found| part.is_last || matches!(it.kind, FoundKind::Missing(_));
        let (results, inner): (Vec<_>, Vec<_>) = matches.into_iter().partition(is_result);
        found.extend(results);
        dirs = inner.into_iter().map(|dir| dir.path.into()).collect();
    }
    Some(found)
}

/// Returns whether a search can have returned `found` for `typed`.
pub(crate) fn are_matches(typed: &Path, found: &[Found]) -> bool {
    let parts: Vec<_> = Part::all_of(typed).collect();
    let is_match = |path: &Path| {
        parts.len() == path.iter().count()
            && parts.iter().zip(path).all(|(part, name)| part.matches(name))
    };
    // Nothing is copied under the other paths.
    let present = found.iter().filter(|it| !matches!(it.kind, FoundKind::Missing(_)));
    let paths = present.map(|it| Path::new(&it.path));
    let is_in_home = |path: &Path| path.starts_with("~");
    let matched = paths.clone().map(|path| match path.strip_prefix(".") {
        Ok(rest) if is_in_home(rest) && !typed.starts_with(".") => rest,
        _ => path,
    });
    found.len() <= MAX_MATCHES
        && paths.clone().all(|path| is_in_home(path) == is_in_home(typed))
        && paths.clone().all(|path| names_content(path) == names_content(typed))
        && matched.clone().is_sorted_by(|path, next| path < next)
        && matched.clone().all(is_match)
}

impl<'a> Part<'a> {
    fn all_of(typed: &'a Path) -> impl Iterator<Item = Self> {
        let count = typed.iter().count();
        typed.iter().enumerate().map(move |(at, text)| {
            let pattern = text.to_str().filter(|text| text.contains(WILDCARDS)).map(|text| {
                let mut pattern = Exclude::default();
                pattern.add(&format!("/{text}"));
                pattern
            });
            let is_last = at + 1 == count;
            Self { text, pattern, needs_directory: !is_last || names_content(typed), is_last }
        })
    }

    fn matches(&self, name: &OsStr) -> bool {
        let is_hidden = |name: &OsStr| name.as_encoded_bytes().starts_with(b".");
        // As in a shell, only a dot matches the dot of a hidden name.
        let is_visible =
            Path::new(name).file_name() == Some(name) && (is_hidden(self.text) || !is_hidden(name));
        let matches = |pattern: &Exclude| pattern.matches(Path::new(name), true);
        name == self.text || is_visible && self.pattern.as_ref().is_some_and(matches)
    }

    /// Returns the path of a match in `dir`, with the slash that the user has typed.
    fn path_in(&self, dir: &Path, name: &OsStr) -> PathBuf {
        // A leading `~` would stand for the home directory.
        let mut path = if dir.is_empty() && name == "~" { "./~".into() } else { dir.join(name) };
        if self.is_last && self.needs_directory {
            path.push("");
        }
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(paths: &[&str]) -> Vec<Found> {
        paths.iter().map(|path| Found::new(path, FoundKind::File)).collect()
    }

    #[test]
    fn a_host_cannot_choose_what_a_wildcard_does_not_match() {
        for (typed, path, expected) in [
            ("/data/*.pt", "/data/a.pt", true),
            ("~/runs/*/last", "~/runs/7/last", true),
            ("logs/.*", "logs/.old", true),
            ("a[1]", "a[1]", true),
            ("*/", "site/", true),
            ("*/", "site", false),
            ("/data/*.pt", "/data/a.sh", false),
            ("/data/*.pt", "/etc/a.pt", false),
            ("*", ".ssh", false),
            ("*", "a/b", false),
            ("*", "/", false),
            ("*", "~", false),
            ("*", "./~", true),
            ("a/*", "a/~", true),
            ("a/.*", "a/..", false),
            ("a/*", "a/.", false),
            ("site", ".ssh", false),
            ("a/*", "a/secret.key/.", false),
        ] {
            assert_eq!(are_matches(Path::new(typed), &found(&[path])), expected, "{typed} {path}");
        }
    }

    #[test]
    fn a_host_cannot_repeat_a_match() {
        assert!(are_matches(Path::new("*/*"), &found(&["a/z", "a.b/c"])));
        assert!(!are_matches(Path::new("*"), &found(&["a", "a"])));
    }
}
