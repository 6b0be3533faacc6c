//! The sources of `send --from`. The source host expands their wildcards, and the command checks
//! that each match is one.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use octopii::transfer::{Exclude, display_path};
use octopii_copy::internal::SendItemKind;
use octopii_ssh::internal::paths::{LinkPolicy, WILDCARDS, expand_home};
use serde::{Deserialize, Serialize};

use super::items::kind_of;
use crate::exit::Failure;
use crate::plan::patterns::names_content;

/// Maximum number of matches of one path.
const MAX_MATCHES: usize = 100_000;

/// A typed path, or one of its matches.
#[derive(Serialize, Deserialize)]
pub(crate) struct FoundSource {
    /// It begins as the typed path does, such as with `~/`.
    pub(super) path: OsString,
    pub(super) kind: FoundSourceKind,
}

#[derive(Serialize, Deserialize)]
pub(super) enum FoundSourceKind {
    File,
    Directory {
        /// The absolute path without symbolic links.
        real: OsString,
    },
    /// The path leads through a link that root does not follow.
    Refused(String),
    /// The path exists, but cannot be sent for this reason.
    Unusable(String),
    Missing(String),
}

/// Returns what a typed path stands for on this machine: itself if it exists, and otherwise its
/// matches in order. There is at least one. Blocks.
pub(crate) fn find(typed: &Path, links: LinkPolicy) -> Vec<FoundSource> {
    let is_pattern = typed.to_string_lossy().contains(WILDCARDS) && !exists(typed);
    let matches = if is_pattern { expand(typed) } else { Ok(Vec::new()) };
    match matches {
        Ok(matches) if matches.is_empty() => vec![inspect(typed, links)],
        Ok(matches) => matches.iter().map(|path| inspect(path, links)).collect(),
        Err(why) => {
            let kind = FoundSourceKind::Missing(Failure::at(typed, why).to_string());
            vec![FoundSource { path: typed.into(), kind }]
        }
    }
}

/// Returns whether [`find`] can have returned these `matches` for `typed`.
pub(super) fn are_matches(typed: &Path, matches: &[FoundSource]) -> bool {
    let paths = || matches.iter().map(|found| Path::new(&found.path));
    (1..=MAX_MATCHES).contains(&matches.len())
        && paths().is_sorted_by(|path, next| path < next)
        && paths().all(|path| is_match(typed, path))
}

/// Returns whether a shell could have expanded `typed` to `path`.
fn is_match(typed: &Path, path: &Path) -> bool {
    typed.iter().count() == path.iter().count()
        && names_content(typed) == names_content(path)
        && typed.iter().zip(path).all(|(part, name)| PathComponent::new(part).matches(name))
}

/// Returns the path that this machine opens.
pub(super) fn locate(typed: &Path) -> Result<PathBuf, Failure> {
    expand_home(typed.as_os_str())
}

fn exists(typed: &Path) -> bool {
    locate(typed).is_ok_and(|path| path.symlink_metadata().is_ok())
}

/// Returns whether an error shows that nothing has the path. Behind a directory that cannot be
/// searched, a match can exist.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn may_exist(typed: &Path) -> bool {
    locate(typed).is_ok_and(|path| !path.symlink_metadata().is_err_and(|e| is_absent(&e)))
}

fn inspect(typed: &Path, links: LinkPolicy) -> FoundSource {
    let kind = match locate(typed) {
        Ok(path) => classify(&path, links),
        Err(why) => FoundSourceKind::Missing(why.to_string()),
    };
    FoundSource { path: typed.into(), kind }
}

fn classify(path: &Path, links: LinkPolicy) -> FoundSourceKind {
    if let Err(why) = links.check(path) {
        return FoundSourceKind::Refused(why.to_string());
    }
    match kind_of(path, 1) {
        Ok(SendItemKind::Directory) => {
            FoundSourceKind::Directory { real: path.canonicalize().unwrap_or_default().into() }
        }
        Ok(_) => FoundSourceKind::File,
        Err(why) if may_exist(path) => FoundSourceKind::Unusable(why.to_string()),
        Err(why) => FoundSourceKind::Missing(why.to_string()),
    }
}

/// Returns the existing paths that a shell would make of the wildcards in `typed`, in order.
///
/// The crate `glob` would skip names that are not UTF-8, and has no limit.
pub(crate) fn expand(typed: &Path) -> Result<Vec<PathBuf>, String> {
    let mut paths = vec![PathBuf::new()];
    for part in typed.iter().map(PathComponent::new) {
        let mut longer = Vec::new();
        for dir in &paths {
            longer.extend(part.names_in(dir)?.into_iter().map(|name| dir.join(name)));
            if longer.len() > MAX_MATCHES {
                return Err(
                    "the wildcard matches too many paths: send their directory, and select them \
                     with --include"
                        .into(),
                );
            }
        }
        paths = longer;
    }

    if names_content(typed) {
        paths.iter_mut().for_each(|path| path.push(""));
    }
    paths.retain(|path| may_exist(path));
    Ok(paths)
}

/// One name of a typed path.
struct PathComponent<'a> {
    text: &'a OsStr,
    /// `None` without wildcards.
    pattern: Option<Exclude>,
}

impl<'a> PathComponent<'a> {
    fn new(text: &'a OsStr) -> Self {
        let pattern = text.to_str().filter(|text| text.contains(WILDCARDS)).map(|text| {
            let mut pattern = Exclude::default();
            pattern.add(&format!("/{text}"));
            pattern
        });
        Self { text, pattern }
    }

    fn matches(&self, name: &OsStr) -> bool {
        let is_hidden = |name: &OsStr| name.as_encoded_bytes().starts_with(b".");
        // As in a shell, only a dot matches the dot of a hidden name. A leading `~` would stand for
        // the home directory.
        let is_visible = Path::new(name).file_name() == Some(name)
            && name != "~"
            && (is_hidden(self.text) || !is_hidden(name));
        let matches = |pattern: &Exclude| pattern.matches(Path::new(name), true);
        name == self.text || is_visible && self.pattern.as_ref().is_some_and(matches)
    }

    /// Returns the names that this part can stand for in `dir`, in order. Fails if a directory is
    /// unreadable, because the copy would silently lack its matches.
    fn names_in(&self, dir: &Path) -> Result<Vec<OsString>, String> {
        if self.pattern.is_none() {
            return Ok(vec![self.text.to_owned()]);
        }
        let dir = locate(dir).map_err(|failure| failure.to_string())?;
        let unreadable = |e| format!("cannot read {}: {e}", display_path(&dir));
        let entries = match dir.read_dir() {
            Err(e) if is_absent(&e) => return Ok(Vec::new()),
            entries => entries.map_err(unreadable)?,
        };

        let mut names = Vec::new();
        for entry in entries {
            let name = entry.map_err(unreadable)?.file_name();
            if self.matches(&name) {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            ("a/.*", "a/..", false),
            ("a/*", "a/.", false),
            ("site", ".ssh", false),
            ("a/*", "a/secret.key/.", false),
        ] {
            assert_eq!(is_match(Path::new(typed), Path::new(path)), expected, "{typed} {path}");
        }
    }

    #[test]
    fn a_host_cannot_repeat_a_match() {
        let found = |path: &str| FoundSource { path: path.into(), kind: FoundSourceKind::File };
        assert!(are_matches(Path::new("*/*"), &[found("a/z"), found("a.b/c")]));
        assert!(!are_matches(Path::new("*"), &[found("a"), found("a")]));
        assert!(!are_matches(Path::new("*"), &[]));
    }
}
