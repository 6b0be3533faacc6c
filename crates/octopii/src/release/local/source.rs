//! What a publisher reads. All functions block.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ffi::{OsStr, OsString};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_raft::internal::releases::Content;
use octopii_transfer::{Exclude, Source, display_path};
use octopii_vfs::{DirHandle, DirLayer, EntryKind, FileKind, Names, OpenMode, Vfs, VfsDir};

use super::error::{Cause, DiskError, failed};
use super::links::{LeavingLinks, leaves};
use super::manifest::{Entry, FileSize, Kind, OWN_NAMES, scan, short_digest};
use super::repository::VERSIONS;
use super::site::MARKER;

/// Number of the largest files that a publisher can name to a member. They fit into one request.
const MAX_LARGEST: usize = 1 << 15;

/// What happens to symbolic links that lead out of a source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnsafeLinks {
    /// They stay links.
    #[default]
    Keep,
    /// The version has their content instead.
    Copy,
}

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
    copied: Option<Arc<CopiedLinks>>,
    /// Hash of the metadata at the first reading.
    stamp: u64,
}

/// The links that a selection replaces by their content.
#[derive(Debug, Clone)]
struct CopiedLinks {
    /// The directory `/`.
    top: DirHandle,
    /// The real path of the content, by the path of the link in the release.
    targets: BTreeMap<PathBuf, PathBuf>,
}

/// What the first reading of a source has found beside its content.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    links: LeavingLinks,
    largest: BinaryHeap<Reverse<(FileSize, PathBuf)>>,
}

impl Selection {
    /// Opens a source, and returns it with its content. Follows a link to the source itself.
    pub(crate) fn read(
        vfs: &dyn Vfs,
        path: &Path,
        exclude: Exclude,
        links: UnsafeLinks,
    ) -> Result<(Self, Content, Survey), DiskError> {
        exclude.check().map_err(|error| invalid(error.to_string()))?;
        if vfs.metadata(&path.join(MARKER)).is_ok() && vfs.metadata(&path.join(VERSIONS)).is_ok() {
            let current = path.join("current");
            let path = display_path(path);
            return Err(invalid(format!(
                "{path} has the versions of a release: publish {}",
                display_path(&current)
            )));
        }
        let mut selection = Self::open(vfs, path, exclude).map_err(failed(path))?;
        if links == UnsafeLinks::Copy && selection.file.is_none() {
            selection.copy_unsafe_links(vfs)?;
        }
        let mut survey = Survey::default();
        match selection.scan(true, &mut |entry| survey.add(&selection.real, entry))? {
            // That is often a failed build or a missing mount, and every follower would lose its files.
            (Content { files: 0, .. }, _) => Err(invalid(format!(
                "{} has no files to publish: check the path and the build",
                display_path(path)
            ))),
            (content, stamp) => Ok((Self { stamp, ..selection }, content, survey)),
        }
    }

    /// Returns whether the source still has its `content`. Unless it `is_suspect`, equal names, sizes and times suffice.
    pub(crate) fn is_unchanged(&self, content: &Content, is_suspect: bool) -> bool {
        (!is_suspect && self.scan(false, &mut |_| ()).is_ok_and(|(_, stamp)| stamp == self.stamp))
            || self.scan(true, &mut |_| ()).is_ok_and(|(now, _)| now == *content)
    }

    /// Returns the largest files with the space that they take. Holes take none on a member either.
    pub(crate) fn largest_files(&self, survey: Survey) -> Vec<FileSize> {
        let allocated = |path: &Path| VfsDir::open(self, path, OpenMode::Read)?.allocated_bytes();
        let measure = |Reverse((file, path)): Reverse<(FileSize, PathBuf)>| FileSize {
            bytes: allocated(&path).map_or(file.bytes, |allocated| allocated.min(file.bytes)),
            ..file
        };
        survey.largest.into_iter().map(measure).collect()
    }

    pub(crate) fn source(&self) -> Source {
        let has_copies = self.copied.as_ref().is_some_and(|copied| !copied.targets.is_empty());
        Source::view(Arc::new(self.clone()), if has_copies { PathBuf::new() } else { self.real.clone() })
    }

    fn open(vfs: &dyn Vfs, path: &Path, exclude: Exclude) -> io::Result<Self> {
        let real = vfs.canonicalize(path)?;
        let exclude = Arc::new(exclude);
        Ok(match (vfs.metadata(&real)?.kind, real.parent(), path.file_name().zip(real.file_name())) {
            (FileKind::File | FileKind::Other, Some(parent), Some((name, own))) => {
                let dir = vfs.open_dir(parent)?;
                let file = Some((name.to_owned(), own.into()));
                let typed = path.with_file_name("");
                Self { dir, real: PathBuf::new(), typed, exclude, file, copied: None, stamp: 0 }
            }
            _ => {
                let dir = vfs.open_dir(&real)?;
                Self { dir, real, typed: path.to_owned(), exclude, file: None, copied: None, stamp: 0 }
            }
        })
    }

    /// Replaces each link that leaves the source. In a copied directory, the same happens to the links that leave that one.
    fn copy_unsafe_links(&mut self, vfs: &dyn Vfs) -> Result<(), DiskError> {
        let top = vfs.open_dir(Path::new("/")).map_err(failed(Path::new("/")))?;
        self.copied = Some(Arc::new(CopiedLinks { top, targets: BTreeMap::new() }));
        let mut dirs = vec![PathBuf::new()];
        while let Some(dir) = dirs.pop() {
            let names = DirLayer::list(self, &dir).map_err(failed(&self.typed.join(&dir)))?;
            for name in names.filter(|name| !name.as_bytes().starts_with(OWN_NAMES)) {
                let path = dir.join(name);
                if self.kind(&path)? == EntryKind::Link {
                    self.copy_if_unsafe(vfs, &path)?;
                }
                if self.kind(&path)? == EntryKind::Directory && !self.is_excluded(&path) {
                    self.refuse_loop(&path)?;
                    dirs.push(path);
                }
            }
        }
        Ok(())
    }

    fn copy_if_unsafe(&mut self, vfs: &dyn Vfs, link: &Path) -> Result<(), DiskError> {
        let typed = self.typed.join(link);
        let target = VfsDir::read_link(self, link).map_err(failed(&typed))?;
        let below = self.copied_ancestor(link).map_or(link, |(_, below)| below);
        if !leaves(below, target.as_ref()) {
            return Ok(());
        }
        let real = vfs.canonicalize(&self.real_path(link)).map_err(|error| {
            invalid(format!("cannot copy the link {}: {error}; remove or exclude it", display_path(&typed)))
        })?;
        if let Some(copied) = &mut self.copied {
            Arc::make_mut(copied).targets.insert(link.to_owned(), real);
        }
        Ok(())
    }

    /// Fails if the directory at `path` contains one of the directories above it.
    fn refuse_loop(&self, path: &Path) -> Result<(), DiskError> {
        let real = self.real_path(path);
        if path.ancestors().skip(1).any(|above| self.real_path(above).starts_with(&real)) {
            let link = display_path(&self.typed.join(path));
            return Err(invalid(format!(
                "the link {link} leads to a directory above it: remove or exclude it"
            )));
        }
        Ok(())
    }

    /// Returns the real path of the nearest copied link at or above `path`, and the rest of `path`.
    fn copied_ancestor<'a>(&self, path: &'a Path) -> Option<(&Path, &'a Path)> {
        let targets = &self.copied.as_ref()?.targets;
        path.ancestors().find_map(|link| Some((&**targets.get(link)?, path.strip_prefix(link).ok()?)))
    }

    fn real_path(&self, path: &Path) -> PathBuf {
        let (dir, below) = self.copied_ancestor(path).unwrap_or((&self.real, path));
        dir.components().chain(below.components()).collect()
    }

    fn kind(&self, path: &Path) -> Result<EntryKind, DiskError> {
        Ok(VfsDir::attributes(self, path).map_err(failed(&self.typed.join(path)))?.kind)
    }

    fn is_excluded(&self, path: &Path) -> bool {
        match [true, false].map(|kind| self.exclude.matches(path, kind)) {
            [as_directory, as_file] if as_directory == as_file => as_file,
            _ => self.exclude.matches(path, self.kind(path) == Ok(EntryKind::Directory)),
        }
    }

    /// Returns the stamp, with the content if it `reads_files`.
    fn scan(&self, reads_files: bool, each: &mut dyn FnMut(&Entry)) -> Result<(Content, u64), DiskError> {
        let dir = Arc::new(self.clone()) as DirHandle;
        let mut stamp = DefaultHasher::new();
        let content = scan(&dir, &self.typed, &|_| (!reads_files).then_some([0; 32]), &mut |entry| {
            match &entry.kind {
                Kind::File { mode, size, .. } => (entry.path(), mode, size, entry.modified).hash(&mut stamp),
                Kind::Link(target) => (entry.path(), target).hash(&mut stamp),
                // An excluded entry changes the time of its directory.
                Kind::Directory { mode } => (entry.path(), mode).hash(&mut stamp),
            }
            each(&entry);
            Ok(())
        })?;
        Ok((content, stamp.finish()))
    }
}

impl Survey {
    /// Returns what the publisher should know about the source.
    pub(crate) fn warnings(&self) -> Vec<String> {
        Vec::from_iter(self.links.warning())
    }

    fn add(&mut self, source: &Path, entry: &Entry) {
        match &entry.kind {
            Kind::Directory { .. } => {}
            Kind::Link(target) => {
                self.links.add_link(source, entry.path(), OsStr::from_bytes(target).as_ref());
            }
            Kind::File { size, digest, .. } => {
                self.links.add_file();
                let file = FileSize { bytes: *size, digest: short_digest(digest) };
                self.largest.push(Reverse((file, entry.path().to_owned())));
                if self.largest.len() > MAX_LARGEST {
                    self.largest.pop();
                }
            }
        }
    }
}

impl DirLayer for Selection {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        if let Some(copied) = self.copied.as_ref().filter(|_| self.copied_ancestor(path).is_some()) {
            let below_top: PathBuf = self.real_path(path).components().skip(1).collect();
            return (&*copied.top, below_top.into());
        }
        let real = self.file.as_ref().filter(|(name, _)| path == *name).map(|(_, real)| real.as_path());
        (&*self.dir, real.unwrap_or(path).into())
    }

    fn list(&self, dir: &Path) -> io::Result<Names> {
        if let Some((name, _)) = &self.file {
            return Ok([name.clone()].into_iter().collect());
        }
        let (base, located) = self.locate(dir);
        Ok(base.list(&located)?.filter(|name| !self.is_excluded(&dir.join(name))).collect())
    }

    fn names(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        DirLayer::list(self, dir).map(Vec::from_iter)
    }
}

fn invalid(why: String) -> DiskError {
    DiskError::new(Cause::InvalidSource, why)
}
