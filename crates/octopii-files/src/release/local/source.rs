//! What a publisher reads. All functions block.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ffi::{OsStr, OsString};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::internal::{BrokenLink, Content, CopyLinks, FollowedLinks, Link};
use octopii_transfer::{Exclude, Source, display_path};
use octopii_vfs::{
    Attributes, DirHandle, DirLayer, EntryKind, ExtendedAttributes, FileKind, Names, OpenMode,
    Status, Vfs, VfsDir,
};

use super::access::{is_public, plain_mode};
use super::error::{DiskErrorCause, ReleaseDiskError, failed};
use super::links::{AbsoluteLinks, climbs_out, leaves};
use super::manifest::{FileSize, ManifestEntry, ManifestEntryKind, scan, short_digest};
use super::repository::VERSIONS;
use super::site::MARKER;

/// Number of the largest files that a publisher can name to a member. They fit into one request.
const MAX_LARGEST: usize = 1 << 15;

/// A directory without its excluded entries, or a file as the only entry of one. The digest and the
/// upload both read this view, so they agree on the entries and on their modes.
#[derive(Debug, Clone)]
pub struct ReleaseSource {
    dir: DirHandle,
    /// Real path of the directory. Empty for a file.
    real: PathBuf,
    typed: PathBuf,
    exclude: Arc<Exclude>,
    /// The name of a file in the release, and its real one.
    file: Option<(OsString, PathBuf)>,
    copies_links: bool,
    /// Hash of the metadata at the first reading.
    stamp: u64,
}

/// What the first reading of a source has found beside its content.
#[derive(Debug, Default)]
pub struct SourceScan {
    links: AbsoluteLinks,
    largest: BinaryHeap<Reverse<(FileSize, PathBuf)>>,
}

impl ReleaseSource {
    /// Opens a source, and returns it with its content. Follows a link to the source itself.
    pub fn read(
        vfs: &Arc<dyn Vfs>,
        path: &Path,
        exclude: Exclude,
        links: CopyLinks,
    ) -> Result<(Self, Content, SourceScan), ReleaseDiskError> {
        exclude.check().map_err(|error| invalid(error.to_string()))?;
        if vfs.metadata(&path.join(MARKER)).is_ok() && vfs.metadata(&path.join(VERSIONS)).is_ok() {
            let current = path.join("current");
            let path = display_path(path);
            return Err(invalid(format!(
                "{path} contains all the versions of a release: to publish the current version, \
                 use the path {}",
                display_path(&current)
            )));
        }
        let mut selection = Self::open(&**vfs, path, exclude).map_err(failed(path))?;
        if links.is_on() && selection.file.is_none() {
            selection.copy_links(vfs, links).map_err(failed(path))?;
        }
        selection.check_top()?;

        let mut source_scan = SourceScan::default();
        let mut visit = |entry: &ManifestEntry| {
            source_scan.add(&selection.real, entry);
            selection.check_link(&**vfs, entry)
        };
        match selection.scan(true, &mut visit)? {
            // That is often a failed build or a missing mount, and every follower would lose its
            // files.
            (Content { files: 0, .. }, _) => Err(invalid(format!(
                "{} has no files to publish: check the path and the build",
                display_path(path)
            ))),
            (content, stamp) => Ok((Self { stamp, ..selection }, content, source_scan)),
        }
    }

    /// Returns whether the source still has its `content`. Unless it `is_suspect`, equal names,
    /// sizes and times suffice.
    pub(crate) fn is_unchanged(&self, content: &Content, is_suspect: bool) -> bool {
        (!is_suspect
            && self.scan(false, &mut |_| Ok(())).is_ok_and(|(_, stamp)| stamp == self.stamp))
            || self.scan(true, &mut |_| Ok(())).is_ok_and(|(now, _)| now == *content)
    }

    /// Returns the largest files with the space that they take. Holes take none on a member either.
    pub fn largest_files(&self, source_scan: SourceScan) -> Vec<FileSize> {
        let allocated = |path: &Path| VfsDir::open(self, path, OpenMode::Read)?.allocated_bytes();
        let measure = |Reverse((file, path)): Reverse<(FileSize, PathBuf)>| FileSize {
            bytes: allocated(&path).map_or(file.bytes, |allocated| allocated.min(file.bytes)),
            ..file
        };
        source_scan.largest.into_iter().map(measure).collect()
    }

    pub(crate) fn source(&self) -> Source {
        Source::view(
            Arc::new(self.clone()),
            if self.copies_links { PathBuf::new() } else { self.real.clone() },
        )
    }

    fn open(vfs: &dyn Vfs, path: &Path, exclude: Exclude) -> io::Result<Self> {
        let real = vfs.canonicalize(path)?;
        let names = path.file_name().zip(real.file_name());
        let (dir, real, typed, file) = match (vfs.metadata(&real)?.kind, real.parent(), names) {
            (FileKind::File | FileKind::Other, Some(parent), Some((name, own))) => {
                let file = Some((name.to_owned(), own.into()));
                (vfs.open_dir(parent)?, PathBuf::new(), path.with_file_name(""), file)
            }
            _ => (vfs.open_dir(&real)?, real, path.to_owned(), None),
        };
        let exclude = Arc::new(exclude);
        Ok(Self { dir, real, typed, exclude, file, copies_links: false, stamp: 0 })
    }

    /// Replaces links by their content. In a copied directory, a link is unsafe if it leaves that
    /// directory.
    fn copy_links(&mut self, vfs: &Arc<dyn Vfs>, links: CopyLinks) -> io::Result<()> {
        let is_unsafe = |link: &Link<'_>| leaves(link.below_followed, link.target);
        let dir = Arc::clone(&self.dir);
        self.dir = match links {
            CopyLinks::Unsafe => FollowedLinks::open(vfs, dir, &self.real, is_unsafe)?,
            _ => FollowedLinks::for_transfer(vfs, dir, &self.real, links)?,
        };
        self.copies_links = true;
        Ok(())
    }

    /// Fails if the top directory is closed. That of a version is open to everyone, because its
    /// mode is no part of the content.
    fn check_top(&self) -> Result<(), ReleaseDiskError> {
        if self.file.is_some() {
            return Ok(());
        }
        let top = Path::new("");
        let own = self.dir.attributes(top).map_err(failed(&self.typed))?.mode;
        let plain = VfsDir::attributes(self, top).map_err(failed(&self.typed))?.mode;
        if is_public(plain, true) {
            return Ok(());
        }

        let path = display_path(&self.typed);
        let (cause, remedy) = match plain & 0o055 == own & 0o055 {
            true => (format!("has mode {:o}", own & 0o777), format!("chmod go+rx {path}")),
            false => ("has an ACL".to_owned(), format!("setfacl -b {path}; chmod go+rx {path}")),
        };
        Err(invalid(format!(
            "{path} {cause}, but every user can read the top directory of a release: run \
             `{remedy}` to allow that. Files and subdirectories keep their own permissions, so \
             close those that are private first"
        )))
    }

    /// Fails for a link that works here only because of what lies beside the source. A link that
    /// dangles here can be meant for a shared path on the followers.
    fn check_link(&self, vfs: &dyn Vfs, entry: &ManifestEntry) -> Result<(), ReleaseDiskError> {
        let ManifestEntryKind::Link(target) = &entry.kind else { return Ok(()) };
        let target = Path::new(OsStr::from_bytes(target));
        let path = self.typed.join(entry.path());
        // A link that this user must not follow can have a target.
        let dangles = || {
            let resolved = vfs.canonicalize(&self.real.join(entry.path()));
            resolved.is_err_and(|e| e.kind() != io::ErrorKind::PermissionDenied)
        };
        if target.is_absolute()
            || dangles()
            || !climbs_out(self, entry.path(), target).map_err(failed(&path))?
        {
            return Ok(());
        }
        Err(invalid(format!(
            "the symlink {} -> {} leads out of the source, so it would be broken on other \
             machines: add --copy-unsafe-links to publish its content, or exclude it",
            display_path(&path),
            display_path(target)
        )))
    }

    fn is_directory(&self, path: &Path) -> bool {
        match VfsDir::attributes(self, path) {
            Ok(found) => found.kind == EntryKind::Directory,
            Err(error) => BrokenLink::is_directory(&error),
        }
    }

    fn is_excluded(&self, path: &Path) -> bool {
        match [true, false].map(|kind| self.exclude.matches(path, kind)) {
            [as_directory, as_file] if as_directory == as_file => as_file,
            _ => self.exclude.matches(path, self.is_directory(path)),
        }
    }

    /// Returns the stamp, with the content if it `reads_files`.
    fn scan(
        &self,
        reads_files: bool,
        each: &mut dyn FnMut(&ManifestEntry) -> Result<(), ReleaseDiskError>,
    ) -> Result<(Content, u64), ReleaseDiskError> {
        let dir = Arc::new(self.clone()) as DirHandle;
        let mut stamp = DefaultHasher::new();
        let content =
            scan(&dir, &self.typed, &|_| (!reads_files).then_some([0; 32]), &mut |entry| {
                match &entry.kind {
                    ManifestEntryKind::File { mode, size, .. } => {
                        (entry.path(), mode, size, entry.modified).hash(&mut stamp);
                    }
                    ManifestEntryKind::Link(target) => (entry.path(), target).hash(&mut stamp),
                    // An excluded entry changes the time of its directory.
                    ManifestEntryKind::Directory { mode } => (entry.path(), mode).hash(&mut stamp),
                }
                each(&entry)
            })?;
        Ok((content, stamp.finish()))
    }
}

impl SourceScan {
    /// Returns what the publisher should know about the source.
    pub fn warnings(&self) -> Vec<String> {
        self.links.warning().into_iter().collect()
    }

    fn add(&mut self, source: &Path, entry: &ManifestEntry) {
        match &entry.kind {
            ManifestEntryKind::Directory { .. } => {}
            ManifestEntryKind::Link(target) => {
                self.links.add_link(source, entry.path(), OsStr::from_bytes(target).as_ref());
            }
            ManifestEntryKind::File { size, digest, .. } => {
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

impl DirLayer for ReleaseSource {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        let real =
            self.file.as_ref().filter(|(name, _)| path == *name).map(|(_, real)| real.as_path());
        (&*self.dir, real.unwrap_or(path).into())
    }

    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        DirLayer::status(self, path).map(|status| status.attributes)
    }

    fn status(&self, path: &Path) -> io::Result<Status> {
        let (dir, path) = self.locate(path);
        let mut status = dir.status(&path)?;
        status.attributes.mode = plain_mode(dir, &path, &status.attributes)?;
        Ok(status)
    }

    /// A version has none. The modes already account for the ACLs.
    fn extended_attributes(&self, _: &Path) -> io::Result<ExtendedAttributes> {
        Ok(ExtendedAttributes::new())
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

fn invalid(why: String) -> ReleaseDiskError {
    ReleaseDiskError::new(DiskErrorCause::InvalidSource, why)
}
