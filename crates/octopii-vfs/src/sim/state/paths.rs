//! Finds the inode of a path.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;
use std::path::{Component, Path, PathBuf};

use rustix::io::Errno;

use super::{DiskState, SimInode};
use crate::sim::names::{Ino, ROOT};

/// Maximum depth of symbolic links in a path.
const MAX_LINKS: u32 = 40;

/// A path for a lookup. Below an open directory, the lookup follows no symbolic link.
#[derive(Clone, Copy)]
pub(in crate::sim) struct LookupPath<'a> {
    pub(in crate::sim) dir: Option<(Ino, &'a Path)>,
    pub(in crate::sim) path: &'a Path,
}

impl<'a> From<&'a Path> for LookupPath<'a> {
    fn from(path: &'a Path) -> Self {
        Self { dir: None, path }
    }
}

impl fmt::Display for LookupPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.dir.map_or(Path::new(""), |(_, dir)| dir).join(self.path).display().fmt(f)
    }
}

impl DiskState {
    pub(in crate::sim) fn resolve(&self, at: LookupPath<'_>) -> io::Result<Ino> {
        self.walk(at).map(|way| way.last().map_or(ROOT, |(ino, _)| *ino))
    }

    pub(in crate::sim) fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        let names = self.walk(path.into())?;
        Ok(std::iter::once(OsStr::new("/"))
            .chain(names.iter().map(|(_, name)| name.as_os_str()))
            .collect())
    }

    /// Returns the directory of `path` and the last name of `path`. The name need not exist.
    pub(in crate::sim) fn locate(
        &self,
        LookupPath { dir, path }: LookupPath<'_>,
    ) -> io::Result<(Ino, OsString)> {
        let Some(name) = path.file_name() else {
            return Err(if path.as_os_str().is_empty() {
                Errno::NOENT.into()
            } else {
                Errno::BUSY.into()
            });
        };
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = self.resolve(LookupPath { dir, path: parent.unwrap_or(Path::new(".")) })?;
        self.directory(parent)?;
        Ok((parent, name.to_owned()))
    }

    /// Returns every directory on the way to `path`, and `path` itself, with their names.
    fn walk(&self, LookupPath { dir, path }: LookupPath<'_>) -> io::Result<Vec<(Ino, OsString)>> {
        if dir.map_or(path.as_os_str().is_empty(), |(ino, _)| ino != ROOT && self.links(ino) == 0) {
            return Err(Errno::NOENT.into());
        }
        let mut way = Vec::from_iter(dir.map(|(ino, _)| (ino, OsString::new())));
        self.descend(&mut way, path, dir.is_none().then_some(MAX_LINKS)).map(|()| way)
    }

    /// Follows symbolic links up to the depth `links`.
    fn descend(
        &self,
        way: &mut Vec<(Ino, OsString)>,
        path: &Path,
        links: Option<u32>,
    ) -> io::Result<()> {
        for component in path.components() {
            let here = self.directory(way.last().map_or(ROOT, |(ino, _)| *ino))?;
            match component {
                Component::Normal(name) => {
                    let ino = here.get(name).ok_or(Errno::NOENT)?;
                    match (self.node(ino)?, links) {
                        (SimInode::Link(_), Some(0)) => return Err(Errno::LOOP.into()),
                        (SimInode::Link(target), Some(links)) => {
                            self.descend(way, target.as_ref(), Some(links - 1))?;
                        }
                        _ => way.push((ino, name.to_owned())),
                    }
                }
                Component::ParentDir => _ = way.pop(),
                Component::RootDir => way.clear(),
                Component::CurDir | Component::Prefix(_) => {}
            }
        }
        Ok(())
    }
}
