//! A view of a directory in which symbolic links appear as the files and directories that they lead
//! to.
//!
//! The view stores nothing about the links. Each lookup resolves its path anew, so the sender sees
//! a live directory, and its checks for replaced directories also cover a link that gets another
//! target.

use std::borrow::Cow;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{Attributes, DirHandle, DirLayer, EntryKind, Status, Timestamp, Vfs, VfsDir};

use crate::plan::copy_links::CopyLinks;

/// Maximum number of links on the way to one target, as in Linux.
const MAX_LINKS: usize = 40;

/// A directory with followed links. All methods block.
#[derive(Debug)]
pub struct FollowedLinks {
    vfs: Arc<dyn Vfs>,
    dir: DirHandle,
    /// Path of `dir`, without symbolic links.
    real: PathBuf,
    /// The directory `/`, in which the targets are looked up.
    top: DirHandle,
    follows: fn(&Link<'_>) -> bool,
}

/// A symbolic link that a view can follow.
#[derive(Debug)]
pub struct Link<'a> {
    /// Its path after the nearest followed link above it, or else in the view.
    pub below_followed: &'a Path,
    /// The target as it is written.
    pub target: &'a Path,
}

/// A link that has no content to send. It is the cause of an [`io::Error`].
///
/// That error never has the kind `NotFound`. The entry must count as failed and not as removed, so
/// that its copy stays.
#[derive(Debug, thiserror::Error)]
#[error("the symbolic link {defect}: remove or exclude it")]
pub struct BrokenLink {
    /// Path in the view.
    pub path: PathBuf,
    defect: &'static str,
    /// Whether it leads to a directory.
    is_directory: bool,
}

/// The real entry behind a path of the view.
struct ResolvedEntry {
    /// Path below `/`, without symbolic links. `None` if no followed link leads to the entry.
    below_top: Option<PathBuf>,
    status: Status,
}

impl FollowedLinks {
    /// Returns a view of `dir`, which has the path `real`, with the links for which `follows`
    /// returns true.
    pub fn open(
        vfs: &Arc<dyn Vfs>,
        dir: DirHandle,
        real: &Path,
        follows: fn(&Link<'_>) -> bool,
    ) -> io::Result<DirHandle> {
        let top = vfs.open_dir(Path::new("/"))?;
        Ok(Arc::new(Self { vfs: Arc::clone(vfs), dir, real: real.to_owned(), top, follows }))
    }

    /// Returns `dir` as a transfer with this option sees it.
    pub fn for_transfer(
        vfs: &Arc<dyn Vfs>,
        dir: DirHandle,
        real: &Path,
        links: CopyLinks,
    ) -> io::Result<DirHandle> {
        // A link that leaves a followed directory would lead to another file in the copy.
        let is_unsafe = |link: &Link<'_>| {
            CopyLinks::Unsafe.follows(link.target.as_os_str().as_bytes(), link.below_followed)
        };
        match links {
            CopyLinks::Off | CopyLinks::Forbidden => Ok(dir),
            CopyLinks::Unsafe => Self::open(vfs, dir, real, is_unsafe),
            CopyLinks::All => Self::open(vfs, dir, real, |_| true),
        }
    }

    fn resolve(&self, path: &Path) -> io::Result<ResolvedEntry> {
        // Most paths have no link. The lookup fails with `NotADirectory` for one on the way.
        match self.dir.status(path) {
            Ok(status) if status.attributes.kind != EntryKind::Link => {
                Ok(ResolvedEntry { below_top: None, status })
            }
            Err(error) if error.kind() != ErrorKind::NotADirectory => Err(error),
            _ => self.resolve_by_name(path),
        }
    }

    /// Resolves one name of `path` after the other.
    fn resolve_by_name(&self, path: &Path) -> io::Result<ResolvedEntry> {
        let mut real = self.real.clone();
        let mut in_view = PathBuf::new();
        let mut below_followed = PathBuf::new();
        let mut followed = Vec::new();
        let mut linked = None;

        for name in path {
            real.push(name);
            in_view.push(name);
            below_followed.push(name);
            let found = self.top.status(below_top(&real))?;
            if found.attributes.kind != EntryKind::Link {
                continue;
            }
            let target = PathBuf::from(self.top.read_link(below_top(&real))?);
            if (self.follows)(&Link { below_followed: &below_followed, target: &target }) {
                followed.push(real.clone());
                let link = std::mem::take(&mut real);
                real = self.follow(&link, &in_view, &followed)?;
                linked = linked.max(self.last_redirection(&link)?);
                below_followed.clear();
            }
        }

        let mut status = self.top.status(below_top(&real))?;
        // A link with a new target changes all that lies behind it.
        status.changed = status.changed.max(linked);
        // A symbolic link is not one of the counted names of its target, and must not use one of
        // them up.
        if below_followed.as_os_str().is_empty() {
            status.links = 1;
        }
        Ok(ResolvedEntry { below_top: Some(below_top(&real).to_owned()), status })
    }

    /// Returns the real path of the target of `link`. `followed` has this link, and those on the
    /// way to it.
    fn follow(&self, link: &Path, in_view: &Path, followed: &[PathBuf]) -> io::Result<PathBuf> {
        let broken = |defect, is_directory| {
            io::Error::other(BrokenLink { path: in_view.to_owned(), defect, is_directory })
        };
        let target = self.vfs.canonicalize(link).map_err(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => broken("has no target", false),
            _ => error,
        })?;
        if followed.iter().any(|link| link.starts_with(&target)) {
            return Err(broken("leads to a directory above it", true));
        }
        Ok(target)
    }

    /// Returns the latest time at which `link` has probably begun to lead elsewhere: when a link on
    /// the way to its target was made, or a directory on that way was renamed. Neither changes the
    /// ctime of the target.
    fn last_redirection(&self, link: &Path) -> io::Result<Option<Timestamp>> {
        let mut latest = None;
        let mut links = 0;
        let mut real = link.parent().unwrap_or(link).to_owned();
        let mut rest = PathBuf::from(link.file_name().unwrap_or_default());

        loop {
            let mut components = rest.components();
            let Some(next) = components.next() else { return Ok(latest) };
            let mut behind = components.as_path().to_owned();
            match next {
                Component::CurDir => {}
                Component::ParentDir => _ = real.pop(),
                Component::RootDir | Component::Prefix(_) => real.push(next),
                Component::Normal(name) => {
                    real.push(name);
                    let found = self.top.status(below_top(&real))?;
                    if found.attributes.kind == EntryKind::Link {
                        links += 1;
                        if links > MAX_LINKS {
                            return Err(io::Error::other("too many levels of symbolic links"));
                        }
                        latest = latest.max(found.changed);
                        behind = PathBuf::from(self.top.read_link(below_top(&real))?).join(behind);
                        real.pop();
                    } else if found.changed != Some(found.attributes.modified) {
                        // Unlike a new entry, a rename does not move the modification time too.
                        latest = latest.max(found.changed);
                    }
                }
            }
            rest = behind;
        }
    }
}

impl DirLayer for FollowedLinks {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        match self.resolve(path) {
            Ok(ResolvedEntry { below_top: Some(real), .. }) => (&*self.top, real.into()),
            // After an error, the call fails in the directory itself, where it follows no link.
            _ => (&*self.dir, path.into()),
        }
    }

    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        Ok(self.resolve(path)?.status.attributes)
    }

    fn status(&self, path: &Path) -> io::Result<Status> {
        Ok(self.resolve(path)?.status)
    }
}

impl BrokenLink {
    /// Returns the link that has caused `error`.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    /// Returns whether the link behind `error` leads to a directory. Patterns must match it as one,
    /// although it has no status.
    pub fn is_directory(error: &io::Error) -> bool {
        Self::of(error).is_some_and(|link| link.is_directory)
    }
}

fn below_top(real: &Path) -> &Path {
    real.strip_prefix("/").unwrap_or(real)
}
