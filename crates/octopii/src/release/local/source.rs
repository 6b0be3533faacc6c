//! What a publisher reads. All functions block.

use std::borrow::Cow;
use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_raft::internal::releases::Content;
use octopii_transfer::{Exclude, Source, display_path};
use octopii_vfs::{DirHandle, DirLayer, EntryKind, FileKind, Names, Vfs, VfsDir};

use super::error::{Cause, DiskError, failed};
use super::manifest::{Kind, scan};
use super::repository::VERSIONS;
use super::site::MARKER;

/// A directory without its excluded entries, or a file as the only entry of one. The digest and the upload both read this
/// view, so they agree on the entries.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    dir: DirHandle,
    /// Real path of the directory. Empty for a file.
    real: PathBuf,
    typed: PathBuf,
    exclude: Arc<Exclude>,
    /// The name of a file in the release, and its real one.
    file: Option<(OsString, PathBuf)>,
    /// Hash of the metadata at the first reading.
    stamp: u64,
}

impl Selection {
    /// Opens a source, and returns it with its content. Follows a link to the source itself.
    pub(crate) fn read(vfs: &dyn Vfs, path: &Path, exclude: Exclude) -> Result<(Self, Content), DiskError> {
        let invalid = |why: String| DiskError::new(Cause::InvalidSource, why);
        exclude.check().map_err(|error| invalid(error.to_string()))?;
        if vfs.metadata(&path.join(MARKER)).is_ok() && vfs.metadata(&path.join(VERSIONS)).is_ok() {
            let current = path.join("current");
            let path = display_path(path);
            return Err(invalid(format!(
                "{path} has the versions of a release: publish {}",
                display_path(&current)
            )));
        }
        let open = || {
            let real = vfs.canonicalize(path)?;
            let typed = path.to_owned();
            let exclude = Arc::new(exclude);
            Ok(match (vfs.metadata(&real)?.kind, real.parent(), path.file_name().zip(real.file_name())) {
                (FileKind::File | FileKind::Other, Some(parent), Some((name, own))) => {
                    let file = Some((name.to_owned(), own.into()));
                    let typed = typed.with_file_name("");
                    Self { dir: vfs.open_dir(parent)?, real: PathBuf::new(), typed, exclude, file, stamp: 0 }
                }
                _ => Self { dir: vfs.open_dir(&real)?, real, typed, exclude, file: None, stamp: 0 },
            })
        };
        let selection = open().map_err(failed(path))?;
        match selection.scan(true)? {
            // That is often a failed build or a missing mount, and every follower would lose its files.
            (Content { files: 0, .. }, _) => Err(invalid(format!(
                "{} has no files to publish: check the path and the build",
                display_path(path)
            ))),
            (content, stamp) => Ok((Self { stamp, ..selection }, content)),
        }
    }

    /// Returns whether the source still has its `content`. Unless it `is_suspect`, equal names, sizes and times suffice.
    pub(crate) fn is_unchanged(&self, content: &Content, is_suspect: bool) -> bool {
        (!is_suspect && self.scan(false).is_ok_and(|(_, stamp)| stamp == self.stamp))
            || self.scan(true).is_ok_and(|(now, _)| now == *content)
    }

    /// Returns the stamp, with the content if it `reads_files`.
    fn scan(&self, reads_files: bool) -> Result<(Content, u64), DiskError> {
        let dir = Arc::new(self.clone()) as DirHandle;
        let mut stamp = DefaultHasher::new();
        let content = scan(&dir, &self.typed, &|_| (!reads_files).then_some([0; 32]), &mut |entry| {
            match &entry.kind {
                Kind::File { mode, size, .. } => (entry.path(), mode, size, entry.modified).hash(&mut stamp),
                Kind::Link(target) => (entry.path(), target).hash(&mut stamp),
                // An excluded entry changes the time of its directory.
                Kind::Directory { mode } => (entry.path(), mode).hash(&mut stamp),
            }
            Ok(())
        })?;
        Ok((content, stamp.finish()))
    }

    pub(crate) fn source(&self) -> Source {
        Source::view(Arc::new(self.clone()), self.real.clone())
    }
}

impl DirLayer for Selection {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        let real = self.file.as_ref().filter(|(name, _)| path == *name).map(|(_, real)| real.as_path());
        (&*self.dir, real.unwrap_or(path).into())
    }

    fn list(&self, dir: &Path) -> io::Result<Names> {
        if let Some((name, _)) = &self.file {
            return Ok([name.clone()].into_iter().collect());
        }
        let is_excluded = |path: PathBuf| match [true, false].map(|kind| self.exclude.matches(&path, kind)) {
            [as_directory, as_file] if as_directory == as_file => as_file,
            _ => self
                .exclude
                .matches(&path, self.dir.attributes(&path).is_ok_and(|it| it.kind == EntryKind::Directory)),
        };
        Ok(self.dir.list(dir)?.filter(|name| !is_excluded(dir.join(name))).collect())
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        DirLayer::list(self, dir).map(Vec::from_iter)
    }
}
