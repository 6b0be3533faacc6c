//! A list of the paths to send, as for `--files-from`.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

/// How much of a listed directory a transfer contains. For a file or symlink, all values are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Depth {
    /// Only the directory itself.
    Entry,
    /// Also its files, and its subdirectories without their content.
    Children,
    /// Everything below it.
    All,
}

/// Listed paths and the directories above them. The empty path is the root.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Selection(BTreeMap<PathBuf, Depth>);

impl Selection {
    pub(super) fn new(
        paths: impl IntoIterator<Item = (PathBuf, Depth)>,
    ) -> Result<Self, &'static str> {
        let mut listed = BTreeMap::new();
        for (path, depth) in paths {
            let path: PathBuf =
                path.components().filter(|part| *part != Component::CurDir).collect();
            if !path.components().all(|part| matches!(part, Component::Normal(_))) {
                return Err("a listed path is absolute or contains `..`: make it relative to the \
                    directory to send");
            }
            for above in path.ancestors().skip(1) {
                listed.entry(above.to_owned()).or_insert(Depth::Entry);
            }
            listed.entry(path).and_modify(|known| *known = depth.max(*known)).or_insert(depth);
        }
        Ok(Self(listed))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Path, Depth)> {
        self.0.iter().map(|(path, depth)| (path.as_path(), *depth))
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        self.0.contains_key(path)
            || path.parent().and_then(|parent| self.0.get(parent)) == Some(&Depth::Children)
            || self.is_below_whole(path)
    }

    /// Returns whether the selection leaves nothing out.
    pub(super) fn is_everything(&self) -> bool {
        self.0.get(Path::new("")) == Some(&Depth::All)
    }

    fn is_below_whole(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|above| self.0.get(above) == Some(&Depth::All))
    }

    /// Returns patterns that match everything except the listed content of directories. Only there
    /// does a name that the sender does not list prove that the source lacks it.
    pub(super) fn outside(&self) -> Result<String, &'static str> {
        let mut patterns = "*\n".to_owned();
        for (path, depth) in &self.0 {
            if *depth == Depth::Entry || self.is_below_whole(path) {
                continue;
            }
            let text = path.to_str().filter(|text| !text.contains('\n'));
            let text = text.ok_or(
                "when deletion is on, the name of a listed directory must be valid UTF-8 without \
                 a line break",
            )?;
            patterns.push_str("!/");
            for c in text.chars() {
                patterns.extend("\\*?[".contains(c).then_some('\\').into_iter().chain([c]));
            }
            patterns.push_str(if text.is_empty() { "" } else { "/" });
            patterns.push_str(if *depth == Depth::All { "**\n" } else { "*\n" });
        }
        Ok(patterns)
    }
}
