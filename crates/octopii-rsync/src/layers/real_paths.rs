//! The real place of each path in the destination. With `--keep-dirlinks`, it can lie behind a
//! symbolic link.
//!
//! If that option makes two source directories land in one, `--delete` deletes nothing at its top
//! level, but can still delete files in its subdirectories.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_vfs::{DirHandle, DirLayer, EntryKind, RealVfs, Vfs, VfsDir};
use parking_lot::{Mutex, RwLock};

use crate::links::MAX_LINKS;

/// Ids of the symbolic links that this process has created or moved, in all its attempts. A host
/// could lead anywhere with them, so nothing follows them.
static NEW_LINKS: Mutex<BTreeSet<(u64, u64)>> = Mutex::new(BTreeSet::new());

/// The destination. A *real* path begins at `top`, and has no links.
#[derive(Debug)]
pub(super) struct RealPaths {
    base: DirHandle,
    /// The directory `/`.
    pub(super) top: DirHandle,
    /// Real path of `base`.
    pub(super) dir: PathBuf,
    /// The followed links, with the real paths of their directories.
    followed: RwLock<BTreeMap<PathBuf, PathBuf>>,
    /// Real paths on the way to these directories. Without them, received files would be lost or go
    /// elsewhere.
    needed: Mutex<BTreeSet<PathBuf>>,
    /// For the hash of each real directory, whether it stands for several of the source.
    is_merged: Mutex<BTreeMap<u64, bool>>,
    pub(super) hasher: RandomState,
    /// Whether the file systems that `top` has entered need a sync.
    uses_top: AtomicBool,
}

impl RealPaths {
    /// `dir` is the path of `base`, without symbolic links.
    pub(super) fn new(base: DirHandle, dir: &Path) -> io::Result<Self> {
        let top = RealVfs.open_dir(Path::new("/"))?;
        let dir = dir.strip_prefix("/").unwrap_or(dir).to_owned();
        Ok(Self {
            base,
            top,
            dir,
            followed: RwLock::default(),
            needed: Mutex::default(),
            is_merged: Mutex::default(),
            hasher: RandomState::default(),
            uses_top: AtomicBool::default(),
        })
    }

    pub(super) fn real(&self, path: &Path) -> PathBuf {
        self.behind_link(path).unwrap_or_else(|| self.dir.join(path)).components().collect()
    }

    pub(super) fn behind_link(&self, path: &Path) -> Option<PathBuf> {
        let followed = self.followed.read();
        path.ancestors()
            .find_map(|link| Some(followed.get(link)?.join(path.strip_prefix(link).ok()?)))
    }

    /// Returns the real path for `rest` in the real directory `at`, and adds all paths on the way
    /// to `method`. The path need not exist.
    pub(super) fn resolve(
        &self,
        mut at: PathBuf,
        rest: &Path,
        method: &mut Vec<PathBuf>,
    ) -> io::Result<PathBuf> {
        let mut rest = rest.to_owned();
        let mut links = 0;
        while let Some(part) = rest.components().next() {
            match part {
                Component::RootDir => at.clear(),
                Component::ParentDir => drop(at.pop()),
                Component::Normal(name) => at.push(name),
                Component::CurDir | Component::Prefix(_) => {}
            }
            rest = rest.components().skip(1).collect();
            method.push(at.clone());

            if let Ok(link) = self.top.attributes(&at)
                && link.kind == EntryKind::Link
            {
                links += 1;
                let target = self.top.read_link(&at)?;
                // The receiver can replace the link meanwhile.
                let is_replaced = self.top.attributes(&at)?.id != link.id;
                if links > MAX_LINKS || is_replaced || NEW_LINKS.lock().contains(&link.id) {
                    return Err(io::Error::other(
                        "the path leads through a symlink loop, or through a symlink that this \
                         run has created",
                    ));
                }
                rest = Path::new(&target).join(rest);
                at.pop();
            }
        }
        Ok(at)
    }

    /// Notes a directory of the source. If it `follows`, a symbolic link can stand for it.
    pub(super) fn add_dir(&self, path: &Path, follows: bool) {
        if follows {
            self.follow(path);
        }

        let real = self.hasher.hash_one(self.real(path));
        self.is_merged
            .lock()
            .entry(real)
            .and_modify(|is_merged| *is_merged = true)
            .or_insert(false);
    }

    /// Returns whether a followed link needs this entry, or can have received it for another
    /// directory of the source.
    pub(super) fn spares(&self, path: &Path) -> bool {
        let parent = self.real(path).parent().map(|dir| self.hasher.hash_one(dir));
        self.is_needed(path)
            || parent.is_some_and(|dir| self.is_merged.lock().get(&dir) == Some(&true))
    }

    /// Treats a symbolic link at `path` as the directory that it leads to, if there is one.
    fn follow(&self, path: &Path) {
        let link = self.real(path);
        let mut method = Vec::new();
        let (Some(parent), Some(name)) = (link.parent(), link.file_name()) else { return };
        let Ok(dir) = self.resolve(parent.to_owned(), name.as_ref(), &mut method) else { return };
        if dir == link
            || !self.top.attributes(&dir).is_ok_and(|found| found.kind == EntryKind::Directory)
        {
            return;
        }

        self.uses_top.store(true, Ordering::Relaxed);
        let needed = method.iter().flat_map(|path| path.ancestors()).map(Path::to_owned);
        self.needed.lock().extend(needed);
        self.followed.write().insert(path.to_owned(), dir);
    }

    fn is_needed(&self, path: &Path) -> bool {
        self.needed.lock().contains(&self.real(path))
    }

    fn check_unneeded(&self, path: &Path) -> io::Result<()> {
        if self.is_needed(path) {
            return Err(io::Error::other(
                "cannot remove or replace this path: that would break a symlink that \
                 --keep-dirlinks has followed",
            ));
        }
        Ok(())
    }

    /// Includes the file system of the real directory `dir` in all syncs.
    pub(super) fn enter(&self, dir: &Path) -> io::Result<()> {
        self.top.enter_mount(dir)?;
        self.uses_top.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Notes the entry at a real path as new, if it is a symbolic link.
    pub(super) fn distrust(&self, real: &Path) -> io::Result<()> {
        let found = self.top.attributes(real)?;
        if found.kind == EntryKind::Link {
            NEW_LINKS.lock().insert(found.id);
        }
        Ok(())
    }

    fn used_top(&self) -> Option<&DirHandle> {
        self.uses_top.load(Ordering::Relaxed).then_some(&self.top)
    }
}

impl DirLayer for RealPaths {
    fn inner(&self) -> &dyn VfsDir {
        &*self.base
    }

    fn locate<'a>(&'a self, path: &'a Path) -> (&'a dyn VfsDir, Cow<'a, Path>) {
        self.behind_link(path).map_or((&*self.base, path.into()), |real| (&*self.top, real.into()))
    }

    fn create_hard_link(&self, path: &Path, existing: &Path) -> io::Result<()> {
        self.top.create_hard_link(&self.real(path), &self.real(existing))
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        self.check_unneeded(to)?;
        self.distrust(&self.real(from))?;
        self.top.rename(&self.real(from), &self.real(to), replace)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let (dir, at) = self.locate(path);
        self.check_unneeded(path)?;
        dir.remove_file(&at)
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        self.used_top()
            .into_iter()
            .chain([&self.base])
            .all(|dir| dir.is_file_system_sync_reliable())
    }

    fn sync_file_system(&self) -> io::Result<()> {
        self.used_top().into_iter().chain([&self.base]).try_for_each(|dir| dir.sync_file_system())
    }
}
