//! Symbolic links that lead out of a source. On other machines, they lead nowhere, or to something
//! else.

use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

use octopii_transfer::display_path;
use octopii_vfs::{EntryKind, VfsDir};

/// Number of links that Linux follows in one path.
const MAX_FOLLOWED: u32 = 40;

/// Returns whether the link at `path`, below some directory, leads out of that directory. Only the
/// text of `target` counts.
pub(super) fn leaves(path: &Path, target: &Path) -> bool {
    let mut depth = path.components().count().saturating_sub(1);
    for part in target.components() {
        match part {
            Component::CurDir => {}
            Component::Normal(_) => depth += 1,
            Component::ParentDir if depth > 0 => depth -= 1,
            _ => return true,
        }
    }
    false
}

/// Returns whether the link at `path` climbs above `root` with `..`, so that its meaning depends on
/// the place of `root`. Blocks.
///
/// Follows the links on its way, because `..` then begins at their targets. A link at the end of
/// the way gets its own check.
pub(super) fn climbs_out(root: &dyn VfsDir, path: &Path, target: &Path) -> io::Result<bool> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut at = path.with_file_name("");
    let mut remaining = reversed(target);
    let mut followed = 0;

    while let Some(name) = remaining.pop() {
        // An absolute link means the same in every place, and a loop means nothing.
        if name == "/" || followed > MAX_FOLLOWED {
            return Ok(false);
        }
        if name == ".." {
            if !at.pop() {
                return Ok(true);
            }
        } else if name != "." && !remaining.is_empty() {
            at.push(name);
            if root.attributes(&at)?.kind == EntryKind::Link {
                remaining.extend(reversed(root.read_link(&at)?.as_ref()));
                at.pop();
                followed += 1;
            }
        }
    }
    Ok(false)
}

/// The absolute links of a source. A release keeps them, because they can lead to shared paths on
/// the followers, as that of a venv does to the system's Python.
#[derive(Debug, Default)]
pub(super) struct AbsoluteLinks {
    /// Those that lead back into the source.
    inward: SymlinkTally,
    all: SymlinkTally,
    has_files: bool,
}

#[derive(Debug, Default)]
struct SymlinkTally {
    count: u64,
    /// The path and the target of the first link.
    first: Option<(PathBuf, PathBuf)>,
}

impl AbsoluteLinks {
    pub(super) fn add_file(&mut self) {
        self.has_files = true;
    }

    /// Notes a link of the source that has the real path `source`.
    pub(super) fn add_link(&mut self, source: &Path, path: &Path, target: &Path) {
        if target.is_relative() {
            return;
        }
        self.all.add(path, target);
        if target.starts_with(source) {
            self.inward.add(path, target);
        }
    }

    /// Names the links that are probably not meant for a shared path.
    pub(super) fn warning(&self) -> Option<String> {
        let suspects = if self.has_files { &self.inward } else { &self.all };
        let (path, target) = suspects.first.as_ref()?;
        let example = format!("{} -> {}", display_path(path), display_path(target));
        let links = match suspects.count {
            1 => format!("the symlink {example} points"),
            count => format!("{count} symlinks, such as {example}, point"),
        };
        Some(format!(
            "{links} to content that is not part of the release: add --copy-unsafe-links to \
             publish that content too"
        ))
    }
}

impl SymlinkTally {
    fn add(&mut self, path: &Path, target: &Path) {
        self.count += 1;
        self.first.get_or_insert_with(|| (path.to_owned(), target.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::{RealVfs, Vfs};

    use super::*;

    #[test]
    fn link_climbs_out_by_its_real_way_and_not_by_its_text() {
        let dir = tempfile::tempdir().unwrap();
        let root = RealVfs.open_dir(dir.path()).unwrap();
        for path in ["lib", "lib/deep"] {
            root.create_dir(path.as_ref()).unwrap();
        }
        let links = [("lib/up", ".."), ("down", "lib/deep"), ("usr", "/usr"), ("loop", "loop/x")];
        for (path, target) in links {
            root.create_link(path.as_ref(), target.as_ref()).unwrap();
        }

        let cases = [
            ("lib/x", "../y", false),
            ("lib/x", "../../y", true),
            ("x", "..", true),
            ("x", "./lib/../../build/y", true),
            ("x", "lib/up/../y", true),
            ("x", "down/../../y", false),
            ("x", "usr/../../y", false),
            ("x", "/usr/../../y", false),
            ("x", "loop/y", false),
        ];
        for (path, target, expected) in cases {
            let climbs = climbs_out(&*root, path.as_ref(), target.as_ref()).unwrap();
            assert_eq!(climbs, expected, "{path} -> {target}");
        }
    }

    #[test]
    fn warning_is_for_absolute_links_that_depend_on_the_publisher() {
        let cases = [
            ("bin/python", "/usr/bin/python3", true, false),
            ("model", "/cache/blobs/1", false, true),
            ("x", "/home/ci/build/y", true, true),
            ("uploads", "../../../uploads", false, false),
        ];
        for (path, target, has_files, warns) in cases {
            let mut links = AbsoluteLinks { has_files, ..AbsoluteLinks::default() };
            links.add_link("/home/ci/build".as_ref(), path.as_ref(), target.as_ref());
            assert_eq!(links.warning().is_some(), warns, "{path} -> {target}");
        }
    }
}
