//! Where fetched content lands. Only the offer of the peer tells whether it is a file or a
//! directory.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::internal::StoredFiles;
use octopii_transfer::{Existing, Pipe, TransferPlan, decode_name};
use octopii_vfs::{FileKind, Vfs};

use super::bundle::BundleFiles;

/// Destination of a fetch.
#[derive(Debug, Clone)]
pub(super) struct FetchDestination {
    /// Path as given. A trailing slash means a directory.
    pub(super) path: PathBuf,
    /// Name of the content in a directory, unless the plan has one.
    pub(super) name: OsString,
    /// Replaces the path.
    pub(super) pipe: Option<Pipe>,
    /// Present in a watch that keeps the user's edits.
    pub(super) stored_files: Option<Arc<StoredFiles>>,
    /// The files that go into the directory `path`, in place of one file or directory.
    pub(super) bundle: Option<Arc<BundleFiles>>,
}

/// The place of a fetched file or directory.
#[derive(Debug)]
pub(super) struct CopyPlace {
    pub(super) dir: PathBuf,
    pub(super) name: OsString,
    /// Whether the user has chosen the name, and so expects the copy at this path.
    is_typed: bool,
}

impl FetchDestination {
    /// Returns the place of the content, unless an [earlier copy](Self::possible_copy) takes it.
    /// Blocks.
    pub(super) fn place(&self, vfs: &dyn Vfs, plan: &TransferPlan) -> CopyPlace {
        if let Some(name) = plan.name() {
            return CopyPlace { dir: self.path.clone(), name: decode_name(name), is_typed: true };
        }
        if !self.ends_with_slash()
            && !is_directory(vfs, &self.path)
            && let Some((dir, name)) = split(&self.path)
        {
            return CopyPlace { dir, name, is_typed: true };
        }
        CopyPlace { dir: self.path.clone(), name: self.name.clone(), is_typed: false }
    }

    /// Returns the parent and the name of the destination, if that exists, and an earlier fetch
    /// with the same arguments can have created it as the copy of a directory. Blocks.
    pub(super) fn possible_copy(
        &self,
        vfs: &dyn Vfs,
        plan: &TransferPlan,
    ) -> Option<(PathBuf, OsString)> {
        if plan.name().is_some() || self.ends_with_slash() || !is_directory(vfs, &self.path) {
            return None;
        }
        self.path.file_name()?;
        // The record belongs to the target of a symlink.
        match vfs.metadata(&self.path).ok()?.kind {
            FileKind::Directory => split(&self.path),
            _ => split(&vfs.canonicalize(&self.path).ok()?),
        }
    }

    /// `dir/.` counts too.
    fn ends_with_slash(&self) -> bool {
        let typed = self.path.as_os_str().as_encoded_bytes();
        typed.ends_with(b"/") || typed.ends_with(b"/.")
    }
}

impl CopyPlace {
    pub(super) fn path(&self) -> PathBuf {
        self.dir.join(&self.name)
    }

    /// Returns the treatment of an existing name for a file.
    pub(super) fn existing_file(&self, plan: &TransferPlan) -> Existing {
        let default = if self.is_typed { Existing::Replace } else { Existing::KeepBoth };
        plan.chosen_existing().unwrap_or(default)
    }

    /// Returns whether a directory must fail instead of getting a numeric suffix.
    pub(super) fn needs_exact_name(&self, plan: &TransferPlan) -> bool {
        self.is_typed && plan.chosen_existing() != Some(Existing::KeepBoth)
    }
}

/// Returns whether `path` leads to a directory. Blocks.
pub(super) fn is_directory(vfs: &dyn Vfs, path: &Path) -> bool {
    let found = vfs.canonicalize(path).and_then(|path| vfs.metadata(&path));
    found.is_ok_and(|found| found.kind == FileKind::Directory)
}

fn split(path: &Path) -> Option<(PathBuf, OsString)> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    Some((parent.unwrap_or(Path::new(".")).to_owned(), path.file_name()?.to_owned()))
}

#[cfg(test)]
mod tests {
    use octopii_vfs::RealVfs;

    use super::*;

    #[test]
    fn content_goes_into_a_directory_or_gets_the_last_name() {
        // Tests run in the directory of their crate.
        for (path, expected, is_typed, can_be_copy) in [
            ("missing/", "missing/own", false, false),
            ("missing/.", "missing/own", false, false),
            ("src", "src/own", false, true),
            ("src/", "src/own", false, false),
            ("src/new", "src/new", true, false),
            ("new", "./new", true, false),
            (".", "./own", false, false),
            ("..", "../own", false, false),
        ] {
            let to = FetchDestination {
                path: path.into(),
                name: "own".into(),
                pipe: None,
                stored_files: None,
                bundle: None,
            };
            let plan = TransferPlan::fetch();
            let place = to.place(&RealVfs, &plan);
            assert_eq!((place.path(), place.is_typed), (expected.into(), is_typed), "{path}");
            assert_eq!(to.possible_copy(&RealVfs, &plan).is_some(), can_be_copy, "{path}");
        }
    }
}
