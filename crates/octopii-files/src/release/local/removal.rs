//! Removes old versions and *leftovers*: abandoned copies, and what has stayed of old versions. All
//! methods block.

use std::io;
use std::path::{Path, PathBuf};

use octopii_transfer::internal::Content;
use octopii_vfs::{Attributes, EntryKind, Names};

use super::error::{ReleaseDiskError, failed};
use super::repository::{
    FILES, INCOMING, MANIFEST, VERSIONS, VersionRepository, installed, unfinished, unless,
};
use super::times::LATEST_TIME;
use crate::clock::now;

/// Space that an entry can take beyond its size.
pub const BLOCK: u64 = 4096;

/// Start of the name of a directory that is being removed.
const REMOVED: &str = "removed-";

/// Seconds for which an abandoned copy stays, and the number of such copies.
const PARTIAL_TTL: i64 = 24 * 3600;
const MAX_PARTIAL: usize = 4;

/// Which abandoned copies a repository gives up. A later transfer of the same content would
/// continue them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbandonedCopies {
    /// Those that are older than a day, or beyond the four newest.
    Old,
    /// All, because the disk is short of space.
    All,
}

/// A directory in `incoming` that nobody wants.
struct LeftoverDir {
    place: PathBuf,
    /// Seconds since 1970.
    modified: i64,
    /// Whether it is the rest of a version, and not the beginning of one.
    is_rest: bool,
}

/// Returns the space that a version takes at most, if it shares no file.
pub fn whole_size(content: &Content) -> u64 {
    content.bytes.saturating_add(content.files.saturating_mul(BLOCK))
}

impl VersionRepository {
    /// Removes `versions`, and the old leftovers without `wanted` content. An error does not stop
    /// the rest.
    pub fn clear(
        &self,
        versions: impl Iterator<Item = u64>,
        wanted: &[Content],
    ) -> Result<(), ReleaseDiskError> {
        let mut outcome = Ok(());
        for version in versions {
            let removed = self.remove(version);
            outcome = outcome.and(removed);
        }

        let tidied = self.tidy(wanted, AbandonedCopies::Old);
        outcome.and(tidied)
    }

    /// Removes a version. A crash leaves it whole, without its name, or without its manifest.
    pub fn remove(&self, version: u64) -> Result<(), ReleaseDiskError> {
        self.forget(version);
        let latest = self.latest_time_of(version);
        let remembered = self.remember_time(latest);

        let place = self.withdraw(version).map_err(failed(&self.path.join(installed(version))))?;
        let removed = self.remove_tree(&place);

        // A full disk has room for the time only now.
        let remembered = remembered.or_else(|_| self.remember_time(latest));
        removed.and(remembered)
    }

    /// Makes sure that nobody takes a version for whole any more, and returns where it is now.
    fn withdraw(&self, version: u64) -> io::Result<PathBuf> {
        let named = installed(version);
        let place = self.free_name_for_removal(version);
        match self.dir.rename(&named, &place, false) {
            // overlayfs cannot rename a directory of a container's image.
            Err(e) if e.kind() == io::ErrorKind::CrossesDevices => {
                unless(io::ErrorKind::NotFound, self.dir.remove_file(&named.join(MANIFEST)))?;
                self.dir.sync_dir(&named).map(|()| named)
            }
            renamed => {
                renamed.and_then(|()| self.dir.sync_dir(Path::new(VERSIONS))).map(|()| place)
            }
        }
    }

    /// The rest of an earlier copy of this version can have files of another user, so its name can
    /// be taken.
    fn free_name_for_removal(&self, version: u64) -> PathBuf {
        let mut place = Path::new(INCOMING).join(format!("{REMOVED}{version}"));
        let mut suffix = 0;
        while self.dir.attributes(&place).is_ok() {
            suffix += 1;
            place.set_file_name(format!("{REMOVED}{version}-{suffix}"));
        }
        place
    }

    /// Removes leftovers. Copies with `wanted` content or a running transfer stay under any clock.
    pub fn tidy(
        &self,
        wanted: &[Content],
        abandoned: AbandonedCopies,
    ) -> Result<(), ReleaseDiskError> {
        let mut outcome = Ok(());
        let mut newer_copies = 0;
        for LeftoverDir { place, modified, is_rest } in self.leftovers(wanted)? {
            let is_old = newer_copies >= MAX_PARTIAL || modified < now() as i64 - PARTIAL_TTL;
            if !is_rest {
                newer_copies += 1;
            }

            if is_rest || is_old || abandoned == AbandonedCopies::All {
                let removed = self.remove_leftover(&place);
                outcome = outcome.and(removed);
            }
        }
        outcome
    }

    /// Returns the space that the removal of all leftovers would free.
    pub fn leftover_bytes(&self, wanted: &[Content]) -> Result<u64, ReleaseDiskError> {
        let mut bytes = 0_u64;
        for LeftoverDir { place, .. } in self.leftovers(wanted)? {
            let measure = |path: &Path, found: &Attributes| {
                bytes = bytes.saturating_add(self.freed_by_removing(path, found));
                Ok(())
            };
            if let Err(error) = self.walk_up(&place, |_, _| Ok(()), measure) {
                tracing::debug!(
                    "cannot measure all leftover files of abandoned or deleted versions: {error}"
                );
            }
        }
        Ok(bytes)
    }

    fn freed_by_removing(&self, path: &Path, found: &Attributes) -> u64 {
        let is_shared =
            found.kind == EntryKind::File && self.dir.status(path).is_ok_and(|it| it.links > 1);
        if is_shared { 0 } else { found.len.max(1).next_multiple_of(BLOCK) }
    }

    /// Returns the leftovers, the newest first.
    fn leftovers(&self, wanted: &[Content]) -> Result<Vec<LeftoverDir>, ReleaseDiskError> {
        let mut wanted_places = Vec::new();
        for content in wanted {
            wanted_places.extend([unfinished(content, true), unfinished(content, false)]);
        }

        let names =
            self.dir.list(Path::new(INCOMING)).map_err(failed(&self.path.join(INCOMING)))?;
        let mut leftovers = Vec::new();
        for name in names.filter_map(|name| name.into_string().ok()) {
            let place = Path::new(INCOMING).join(&name);
            let is_own = ["upload-", "copy-", REMOVED].iter().any(|own| name.starts_with(own));
            if is_own
                && !wanted_places.contains(&place)
                && let Ok(found) = self.dir.attributes(&place)
            {
                let is_rest = name.starts_with(REMOVED);
                leftovers.push(LeftoverDir { place, modified: found.modified.seconds, is_rest });
            }
        }
        leftovers.sort_by(|a, b| (b.modified, &b.place).cmp(&(a.modified, &a.place)));
        Ok(leftovers)
    }

    /// Removes a leftover, unless a transfer has it. The locks keep a new transfer from counting on
    /// files that are about to go.
    fn remove_leftover(&self, place: &Path) -> Result<(), ReleaseDiskError> {
        let locks = [place, &place.join(FILES)].map(|dir| self.dir.lock_dir(dir));
        let is_receiving =
            locks.iter().any(|it| matches!(it, Err(e) if e.kind() == io::ErrorKind::WouldBlock));
        if is_receiving { Ok(()) } else { self.remove_tree(place) }
    }

    /// Removes the repository with its file `state` if it has no versions, not even unfinished
    /// ones. Returns whether it has.
    pub fn remove_if_empty(&self, state: Option<&str>) -> Result<bool, ReleaseDiskError> {
        let (Some(parent), Some(name)) = (self.path.parent(), self.path.file_name()) else {
            return Ok(false);
        };
        if !self.is_empty_dir(VERSIONS) || !self.is_empty_dir(INCOMING) {
            return Ok(false);
        }

        self.remove_empty(parent, Path::new(name), state).map_err(failed(&self.path))?;
        Ok(true)
    }

    fn is_empty_dir(&self, name: &str) -> bool {
        self.dir.list(Path::new(name)).is_ok_and(|mut names| names.next().is_none())
    }

    fn remove_empty(&self, parent: &Path, name: &Path, state: Option<&str>) -> io::Result<()> {
        self.dir.remove_dir(Path::new(INCOMING))?;
        self.dir.remove_dir(Path::new(VERSIONS))?;
        for file in [LATEST_TIME].into_iter().chain(state) {
            unless(io::ErrorKind::NotFound, self.dir.remove_file(Path::new(file)))?;
        }

        // Files that Octopii has not written keep the directory.
        let parent = self.vfs.open_dir(parent)?;
        unless(io::ErrorKind::DirectoryNotEmpty, parent.remove_dir(name))
    }

    /// Gives the directory `files` of the repository `hidden` the name `to` beside that repository,
    /// and removes the repository.
    pub fn extract(&self, hidden: &Path, files: &Path, to: &Path) -> Result<(), ReleaseDiskError> {
        self.dir
            .rename(&hidden.join(files), to, true)
            .and_then(|()| self.dir.sync_dir(Path::new("")))
            .map_err(failed(&self.path.join(to)))?;
        self.remove_tree(hidden)
    }

    /// Removes all of a directory that this user can remove. A service of another user can have
    /// made its cache there.
    pub(super) fn remove_tree(&self, top: &Path) -> Result<(), ReleaseDiskError> {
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
    ) -> Result<(), ReleaseDiskError> {
        let mut outcome = Ok(());
        let mut note = |path: &Path, result: io::Result<()>| {
            if outcome.is_ok() {
                outcome =
                    unless(io::ErrorKind::NotFound, result).map_err(failed(&self.path.join(path)));
            }
        };

        let mut open: Vec<WalkedDir> = Vec::new();
        let mut next = Some(top.to_owned());
        loop {
            if let Some(path) = next {
                match self.dir.attributes(&path) {
                    Ok(found) if found.kind == EntryKind::Directory => {
                        note(&path, enter(&path, &found));
                        match self.dir.list(&path) {
                            Ok(names) => open.push(WalkedDir { path, found, names }),
                            // An unreadable directory can be empty, so its error counts only if
                            // `leave` fails too.
                            Err(error) => note(&path, leave(&path, &found).map_err(|_| error)),
                        }
                    }
                    Ok(found) => note(&path, leave(&path, &found)),
                    Err(error) => note(&path, Err(error)),
                }
            } else if let Some(dir) = open.pop() {
                note(&dir.path, leave(&dir.path, &dir.found));
            }

            let Some(dir) = open.last_mut() else { break };
            next = dir.names.next().map(|name| dir.path.join(name));
        }
        outcome
    }
}

/// A directory that a walk has entered, with its remaining names.
struct WalkedDir {
    path: PathBuf,
    found: Attributes,
    names: Names,
}
