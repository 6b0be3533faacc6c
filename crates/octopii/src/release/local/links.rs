//! Symbolic links that lead out of a source. On other machines, they lead nowhere, or to something
//! else.

use std::path::{Component, Path, PathBuf};

use octopii_transfer::display_path;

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

/// Collects the reasons for a warning while a source is read.
#[derive(Debug, Default)]
pub(super) struct EscapingSymlinks {
    /// Links that depend on the place of the source: relative ones, and absolute ones that lead
    /// back into it.
    local: SymlinkTally,
    /// Other absolute links, such as that of a venv to the system's Python.
    absolute: SymlinkTally,
    has_files: bool,
}

#[derive(Debug, Default)]
struct SymlinkTally {
    count: u64,
    /// The path and the target of the first link.
    first: Option<(PathBuf, PathBuf)>,
}

impl EscapingSymlinks {
    pub(super) fn add_file(&mut self) {
        self.has_files = true;
    }

    /// Notes a link of the source that has the real path `source`.
    pub(super) fn add_link(&mut self, source: &Path, path: &Path, target: &Path) {
        if !leaves(path, target) {
            return;
        }
        let is_local = target.is_relative() || target.starts_with(source);
        let examples = if is_local { &mut self.local } else { &mut self.absolute };
        examples.count += 1;
        examples.first.get_or_insert_with(|| (path.to_owned(), target.to_owned()));
    }

    pub(super) fn warning(&self) -> Option<String> {
        let absolute = if self.has_files { None } else { Some(&self.absolute) };
        let (path, target) = self.local.first.as_ref().or_else(|| absolute?.first.as_ref())?;
        let example = format!("{} -> {}", display_path(path), display_path(target));
        let links = match self.local.count + absolute.map_or(0, |it| it.count) {
            1 => format!("the symlink {example} points"),
            count => format!("{count} symlinks, such as {example}, point"),
        };
        Some(format!(
            "{links} to content that is not part of the release: add --copy-unsafe-links to \
             publish that content too"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_for_links_that_depend_on_the_publisher() {
        let cases = [
            ("lib/x", "../y", true, false),
            ("lib/x", "../../y", true, true),
            ("x", "sub/../../build/y", true, true),
            ("bin/python", "/usr/bin/python3", true, false),
            ("model", "/cache/blobs/1", false, true),
            ("x", "/home/ci/build/y", true, true),
            ("x", "missing", false, false),
        ];
        for (path, target, has_files, warns) in cases {
            let mut links = EscapingSymlinks { has_files, ..EscapingSymlinks::default() };
            links.add_link("/home/ci/build".as_ref(), path.as_ref(), target.as_ref());
            assert_eq!(links.warning().is_some(), warns, "{path} -> {target}");
        }
    }
}
