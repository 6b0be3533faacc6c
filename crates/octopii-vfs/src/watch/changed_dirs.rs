//! A set of changed directories.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};

/// Maximum number of directories in the set.
const MAX_DIRS: usize = 4096;

/// Changed directories below a common root. All paths are relative to the root, which has the empty
/// path.
///
/// The set is limited. If more than 4,096 directories have changed, it contains all directories.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangedDirs {
    /// For each changed directory, whether everything below it has changed too. Directories below
    /// such a directory have no entry of their own.
    dirs: BTreeMap<PathBuf, bool>,
    /// Files and directories that can have other content with the same size and time.
    replaced: BTreeSet<PathBuf>,
}

impl ChangedDirs {
    /// Returns the set of all directories.
    pub fn all() -> Self {
        Self { dirs: BTreeMap::from([(PathBuf::new(), true)]), replaced: BTreeSet::new() }
    }

    /// Returns whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.dirs.is_empty()
    }

    /// Returns whether the set contains all directories.
    pub fn is_all(&self) -> bool {
        self.dirs.get(Path::new("")) == Some(&true)
    }

    /// Adds a directory. Its entries have changed, but not the content of its subdirectories.
    pub fn add(&mut self, path: &Path) {
        if !self.has_all_below(path) {
            self.dirs.entry(path.to_owned()).or_insert(false);
            self.limit();
        }
    }

    /// Adds a directory and all directories below it.
    pub fn add_all_below(&mut self, path: &Path) {
        if !self.has_all_below(path) {
            let below: Vec<PathBuf> = self.below(path).cloned().collect();
            for path in &below {
                self.dirs.remove(path);
            }
            self.dirs.insert(path.to_owned(), true);
            self.limit();
        }
    }

    /// Records that a file, or every file below a directory, can have other content with the same
    /// size and modification time. Beyond 4,096 paths, this applies to all files. Adds no directory
    /// to the set.
    pub fn add_replaced(&mut self, path: &Path) {
        if !self.is_replaced(path) {
            self.replaced.insert(path.to_owned());
        }
        if self.replaced.len() > MAX_DIRS {
            self.replaced = BTreeSet::from([PathBuf::new()]);
        }
    }

    /// Returns whether size and time do not show all changes of this file.
    pub fn is_replaced(&self, path: &Path) -> bool {
        self.has_replaced() && path.ancestors().any(|path| self.replaced.contains(path))
    }

    /// Returns whether [`is_replaced`](Self::is_replaced) is true for any file.
    pub fn has_replaced(&self) -> bool {
        !self.replaced.is_empty()
    }

    /// Adds all directories of another set with the same root.
    pub fn merge(&mut self, other: &Self) {
        for (path, has_all_below) in &other.dirs {
            if *has_all_below { self.add_all_below(path) } else { self.add(path) }
        }
        other.replaced.iter().for_each(|path| self.add_replaced(path));
    }

    /// Returns the directories in order, each with whether everything below it has changed too.
    pub fn iter(&self) -> impl Iterator<Item = (&Path, bool)> {
        self.dirs.iter().map(|(path, has_all_below)| (path.as_path(), *has_all_below))
    }

    /// Returns the paths of [`add_replaced`](Self::add_replaced), in order.
    pub fn replaced(&self) -> impl Iterator<Item = &Path> {
        self.replaced.iter().map(PathBuf::as_path)
    }

    /// Returns whether this directory or a directory below it has changed.
    pub fn affects(&self, path: &Path) -> bool {
        self.has_all_below(path) || self.below(path).next().is_some()
    }

    fn has_all_below(&self, path: &Path) -> bool {
        path.ancestors().any(|dir| self.dirs.get(dir) == Some(&true))
    }

    /// Returns the entries of `path` and of all directories below it.
    fn below(&self, path: &Path) -> impl Iterator<Item = &PathBuf> {
        let from = self.dirs.range::<Path, _>((Bound::Included(path), Bound::Unbounded));
        from.map(|(dir, _)| dir).take_while(move |dir| dir.starts_with(path))
    }

    fn limit(&mut self) {
        if self.dirs.len() > MAX_DIRS {
            self.dirs = Self::all().dirs;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_affect_directories_above() {
        let mut changed = ChangedDirs::default();
        changed.add(Path::new("a/b"));
        changed.add_all_below(Path::new("c/d"));
        for (path, expected) in [
            ("", true),
            ("a", true),
            ("a/b", true),
            ("a/b/x", false),
            ("a/b.x", false),
            ("a/a", false),
            ("c", true),
            ("c/d/x/y", true),
            ("c/e", false),
        ] {
            assert_eq!(changed.affects(Path::new(path)), expected, "{path}");
        }
        changed.add_all_below(Path::new("a"));
        changed.add(Path::new("a/b/x"));
        assert_eq!(changed.dirs.keys().collect::<Vec<_>>(), [Path::new("a"), Path::new("c/d")]);
        assert!(!changed.is_all());
        let mut other = ChangedDirs::default();
        other.merge(&changed);
        assert_eq!(other, changed);
    }

    #[test]
    fn too_many_changes_affect_everything() {
        let mut changed = ChangedDirs::default();
        (0..MAX_DIRS).for_each(|n| changed.add(Path::new(&n.to_string())));
        assert!(!changed.is_all());
        changed.add(Path::new("x"));
        assert_eq!(changed, ChangedDirs::all());
    }
}
