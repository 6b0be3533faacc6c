//! Removes old versions and *leftovers*: abandoned copies, and what has stayed of old versions. All
//! methods block.

use std::io;
use std::path::{Path, PathBuf};

use octopii_raft::internal::releases::Content;
use octopii_vfs::{Attributes, EntryKind};

use super::error::{DiskError, failed};
use super::repository::{FILES, INCOMING, Repository, VERSIONS, installed, unfinished, unless};
use super::times::LATEST_TIME;
use crate::certificates::now;

/// Space that an entry can take beyond its size.
pub(crate) const BLOCK: u64 = 4096;

/// Start of the name of a directory that is being removed.
const REMOVED: &str = "removed-";

/// Seconds for which an abandoned copy stays, and the number of such copies.
const PARTIAL_TTL: i64 = 24 * 3600;
const MAX_PARTIAL: usize = 4;

/// Which abandoned copies a repository gives up. A later transfer of the same content would
/// continue them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Abandoned {
    /// Those that are older than a day, or beyond the four newest.
    Old,
    /// All, because the disk is short of space.
    All,
}

/// A directory in `incoming` that nobody wants.
struct Leftover {
    place: PathBuf,
    /// Seconds since 1970.
    modified: i64,
    /// Whether it is the rest of a version, and not the beginning of one.
    is_rest: bool,
}

/// Returns the space that a version takes at most, if it shares no file.
pub(crate) fn whole_size(content: &Content) -> u64 {
    content.bytes.saturating_add(content.files.saturating_mul(BLOCK))
}

impl Repository {
    /// Removes `versions`, and the old leftovers without `wanted` content. An error does not stop
    /// the rest.
    pub(crate) fn clear(
        &self,
        versions: impl Iterator<Item = u64>,
        wanted: &[Content],
    ) -> Result<(), DiskError> {
        let errors: Vec<_> = versions.filter_map(|version| self.remove(version).err()).collect();
        errors.into_iter().next().map_or(Ok(()), Err).and(self.tidy(wanted, Abandoned::Old))
    }

    /// Removes a version. A crash leaves it whole, or without its name.
    pub(crate) fn remove(&self, version: u64) -> Result<(), DiskError> {
        // The rest of an earlier copy of this version can have files of another user.
        let mut places = (0..).map(|suffix| match suffix {
            0 => Path::new(INCOMING).join(format!("{REMOVED}{version}")),
            _ => Path::new(INCOMING).join(format!("{REMOVED}{version}-{suffix}")),
        });
        let place = places.find(|place| self.dir.attributes(place).is_err()).unwrap_or_default();
        self.forget(version);
        let latest = self.latest_time_of(version);
        let remembered = self.remember_time(latest);
        self.dir
            .rename(&installed(version), &place, false)
            .and_then(|()| self.dir.sync_dir(Path::new(VERSIONS)))
            .map_err(failed(&self.path.join(installed(version))))?;
        let removed = self.remove_tree(&place);
        // A full disk has room for the time only now.
        removed.and(remembered.or_else(|_| self.remember_time(latest)))
    }

    /// Removes leftovers. Copies with `wanted` content or a running transfer stay under any clock.
    pub(crate) fn tidy(&self, wanted: &[Content], abandoned: Abandoned) -> Result<(), DiskError> {
        let mut outcome = Ok(());
        let mut newer_copies = 0;
        for Leftover { place, modified, is_rest } in self.leftovers(wanted)? {
            let is_old = newer_copies >= MAX_PARTIAL || modified < now() as i64 - PARTIAL_TTL;
            newer_copies += usize::from(!is_rest);
            if is_rest || is_old || abandoned == Abandoned::All {
                outcome = outcome.and(self.remove_leftover(&place));
            }
        }
        outcome
    }

    /// Returns the space that the removal of all leftovers would free.
    pub(crate) fn leftover_bytes(&self, wanted: &[Content]) -> Result<u64, DiskError> {
        let mut bytes = 0_u64;
        for Leftover { place, .. } in self.leftovers(wanted)? {
            let measure = |path: &Path, found: &Attributes| {
                let is_shared = found.kind == EntryKind::File
                    && self.dir.status(path).is_ok_and(|it| it.links > 1);
                if !is_shared {
                    bytes = bytes.saturating_add(found.len.max(1).next_multiple_of(BLOCK));
                }
                Ok(())
            };
            if let Err(error) = self.walk_up(&place, |_, _| Ok(()), measure) {
                tracing::debug!("the size of the leftovers is incomplete: {error}");
            }
        }
        Ok(bytes)
    }

    /// Returns the leftovers, the newest first.
    fn leftovers(&self, wanted: &[Content]) -> Result<Vec<Leftover>, DiskError> {
        let is_wanted = |place: &PathBuf| {
            wanted
                .iter()
                .any(|content| [true, false].map(|kind| unfinished(content, kind)).contains(place))
        };
        let names =
            self.dir.list(Path::new(INCOMING)).map_err(failed(&self.path.join(INCOMING)))?;
        let mut leftovers = Vec::new();
        for name in names.filter_map(|name| name.into_string().ok()) {
            let place = Path::new(INCOMING).join(&name);
            let is_own = ["upload-", "copy-", REMOVED].iter().any(|own| name.starts_with(own));
            if is_own
                && !is_wanted(&place)
                && let Ok(found) = self.dir.attributes(&place)
            {
                let is_rest = name.starts_with(REMOVED);
                leftovers.push(Leftover { place, modified: found.modified.seconds, is_rest });
            }
        }
        leftovers.sort_by(|a, b| (b.modified, &b.place).cmp(&(a.modified, &a.place)));
        Ok(leftovers)
    }

    /// Removes a leftover, unless a transfer has it. The locks keep a new transfer from counting on
    /// files that are about to go.
    fn remove_leftover(&self, place: &Path) -> Result<(), DiskError> {
        let locks = [place, &place.join(FILES)].map(|dir| self.dir.lock_dir(dir));
        let is_receiving =
            locks.iter().any(|it| matches!(it, Err(e) if e.kind() == io::ErrorKind::WouldBlock));
        if is_receiving { Ok(()) } else { self.remove_tree(place) }
    }

    /// Removes the repository with its file `state` if it has no versions, not even unfinished
    /// ones. Returns whether it has.
    pub(crate) fn remove_if_empty(&self, state: Option<&str>) -> Result<bool, DiskError> {
        let is_empty =
            |name| self.dir.list(Path::new(name)).is_ok_and(|mut names| names.next().is_none());
        let (Some(parent), Some(name)) = (self.path.parent(), self.path.file_name()) else {
            return Ok(false);
        };
        if !(is_empty(VERSIONS) && is_empty(INCOMING)) {
            return Ok(false);
        }
        let remove = || {
            [INCOMING, VERSIONS]
                .iter()
                .try_for_each(|name| self.dir.remove_dir(Path::new(name)))?;
            for file in [LATEST_TIME].into_iter().chain(state) {
                unless(io::ErrorKind::NotFound, self.dir.remove_file(Path::new(file)))?;
            }
            unless(
                io::ErrorKind::DirectoryNotEmpty,
                self.vfs.open_dir(parent)?.remove_dir(Path::new(name)),
            )
        };
        remove().map(|()| true).map_err(failed(&self.path))
    }

    /// Gives the directory `files` of the repository `hidden` the name `to` beside that repository,
    /// and removes the repository.
    pub(crate) fn extract(&self, hidden: &Path, files: &Path, to: &Path) -> Result<(), DiskError> {
        self.dir
            .rename(&hidden.join(files), to, true)
            .and_then(|()| self.dir.sync_dir(Path::new("")))
            .map_err(failed(&self.path.join(to)))?;
        self.remove_tree(hidden)
    }

    /// Removes all of a directory that this user can remove. A service of another user can have
    /// made its cache there.
    pub(super) fn remove_tree(&self, top: &Path) -> Result<(), DiskError> {
        let open_up = |path: &Path, found: &Attributes| match found.mode & 0o700 {
            0o700 => Ok(()),
            _ => self.dir.set_attributes(path, 0o700, None),
        };
        let remove = |path: &Path, found: &Attributes| match found.kind {
            EntryKind::Directory => self.dir.remove_dir(path),
            _ => self.dir.remove_file(path),
        };
        self.walk_up(top, open_up, remove)
    }

    /// Calls `enter` for each directory before its entries, and `leave` for each entry after those
    /// below it. Continues after errors, and returns the first one. An entry that has vanished is
    /// no error.
    fn walk_up(
        &self,
        top: &Path,
        enter: impl Fn(&Path, &Attributes) -> io::Result<()>,
        mut leave: impl FnMut(&Path, &Attributes) -> io::Result<()>,
    ) -> Result<(), DiskError> {
        let mut outcome = Ok(());
        let mut note = |path: &Path, result: io::Result<()>| {
            if outcome.is_ok() {
                outcome =
                    unless(io::ErrorKind::NotFound, result).map_err(failed(&self.path.join(path)));
            }
        };
        let mut open = Vec::new();
        let mut next = Some(top.to_owned());
        loop {
            match next.map(|path| (self.dir.attributes(&path), path)) {
                Some((Ok(found), path)) if found.kind == EntryKind::Directory => {
                    note(&path, enter(&path, &found));
                    match self.dir.list(&path) {
                        Ok(names) => open.push((names, path, found)),
                        Err(error) => note(&path, leave(&path, &found).map_err(|_| error)),
                    }
                }
                Some((found, path)) => note(&path, found.and_then(|found| leave(&path, &found))),
                None => {
                    if let Some((_, dir, found)) = open.pop() {
                        note(&dir, leave(&dir, &found));
                    }
                }
            }
            let Some((names, dir, _)) = open.last_mut() else { break };
            next = names.next().map(|name| dir.join(name));
        }
        outcome
    }
}
