//! Takes the files of a mirror from older snapshots, as hard links. See
//! [`TransferPlan::link_dest`](crate::TransferPlan::link_dest).
//!
//! Nothing writes to a snapshot. A linked file has several names, so no later transfer changes it
//! either.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, slice};

use octopii_vfs::{DirHandle, EntryKind, Status, Vfs};

use super::{Action, EntryPlace};
use crate::directory::receiver::hard_link::HardLinkTargets;
use crate::directory::receiver::metadata::Metadata;
use crate::directory::receiver::requested::BasisFile;
use crate::warnings::Warnings;
use crate::{Digest, display_path};

/// The older snapshots of a transfer.
#[derive(Debug)]
pub(crate) struct LinkDestSnapshots {
    /// Their real paths, the preferred one first.
    pub(crate) dirs: Vec<PathBuf>,
    /// The directory `/`, if there are snapshots.
    top: Option<DirHandle>,
    pub(super) first: Option<DirHandle>,
    /// Whether a file with the right content is linked only if it has the time of its source too.
    pub(super) needs_same_time: bool,
    /// See [`TreeTerms::known_digests`](crate::TreeTerms::known_digests).
    pub(crate) known_digests: Arc<BTreeMap<(u64, u64), Digest>>,
    /// Set if the user should learn that the snapshots were of no use.
    pub(crate) warnings: Option<Arc<Warnings>>,
    was_searched: AtomicBool,
    /// Whether a file is linked, or is unchanged and so can be a link of an earlier transfer.
    has_match: AtomicBool,
}

/// The search for one file in the snapshots. It yields a link to each equal file, and reads no
/// further until that has failed.
pub(super) struct SnapshotSearch<'a> {
    snapshots: &'a LinkDestSnapshots,
    remaining: slice::Iter<'a, PathBuf>,
    link_targets: &'a HardLinkTargets,
    /// The files that were read in vain. Snapshots share most of their files.
    different: Vec<(u64, u64)>,
    /// The best older version so far.
    pub(super) basis: Option<BasisFile>,
}

/// Opens the older snapshot `typed`, and also returns its real path. A relative path begins at the
/// new copy `own`, a real path that can be missing in a dry run. Blocks.
pub fn open_snapshot(vfs: &dyn Vfs, own: &Path, typed: &Path) -> io::Result<(PathBuf, DirHandle)> {
    let mut dir = own.to_owned();
    let mut parts = typed.components().peekable();
    while parts.next_if_eq(&Component::ParentDir).is_some() {
        dir.pop();
    }
    dir.extend(parts);
    let real = vfs.canonicalize(&dir)?;
    vfs.open_dir(&real).map(|dir| (real, dir))
}

/// Opens the older snapshot that `typed` means to a user of rsync: the directory with the name of
/// the new copy `own`, inside `typed`. A relative path begins at the destination, which contains
/// `own`. Blocks.
fn open_namesake(vfs: &dyn Vfs, own: &Path, typed: &Path) -> Option<(PathBuf, DirHandle)> {
    let name = own.file_name()?;
    if typed.file_name() == Some(name) {
        return None;
    }
    let (above, dir) = open_snapshot(vfs, own.parent()?, typed).ok()?;
    // A sender can have put a symlink there.
    if dir.attributes(name.as_ref()).ok()?.kind != EntryKind::Directory {
        return None;
    }
    let real = above.join(name);
    vfs.open_dir(&real).ok().map(|dir| (real, dir))
}

/// Returns an absolute path as a path in the directory `/`.
pub(crate) fn below_top(path: &Path) -> &Path {
    path.strip_prefix("/").unwrap_or(path)
}

impl LinkDestSnapshots {
    /// Opens the `typed` directories for the new copy `own`. Also returns the first one that cannot
    /// be read. Blocks.
    pub(crate) fn open<'a>(
        vfs: &dyn Vfs,
        own: &Path,
        typed: &'a [PathBuf],
    ) -> (Self, Option<&'a Path>) {
        let mut snapshots = Self {
            dirs: Vec::new(),
            top: None,
            first: None,
            needs_same_time: true,
            known_digests: Arc::default(),
            warnings: None,
            was_searched: AtomicBool::new(false),
            has_match: AtomicBool::new(false),
        };
        let mut unreadable = None;
        for typed in typed {
            let copy = open_snapshot(vfs, own, typed).ok();
            let namesake = open_namesake(vfs, own, typed);
            if copy.is_none() && namesake.is_none() {
                unreadable = unreadable.or(Some(typed.as_path()));
            }
            // An absolute path can have both meanings. The files then show which one applies.
            for (real, dir) in copy.into_iter().chain(namesake) {
                snapshots.dirs.push(real);
                snapshots.first.get_or_insert(dir);
            }
        }
        if !snapshots.dirs.is_empty() {
            snapshots.top = vfs.open_dir(Path::new("/")).ok();
            if snapshots.top.is_none() {
                unreadable = typed.first().map(PathBuf::as_path);
            }
        }
        (snapshots, unreadable)
    }

    pub(super) fn note_match(&self) {
        self.has_match.store(true, Ordering::Relaxed);
    }

    /// Warns if the new copy shares no file with the snapshots, and so takes its whole size.
    pub(super) fn advise_if_useless(&self) {
        let is_useless =
            self.was_searched.load(Ordering::Relaxed) && !self.has_match.load(Ordering::Relaxed);
        if is_useless && let Some(warnings) = &self.warnings {
            // The sender gets no paths of the receiver.
            let name = display_path(self.dirs[0].file_name().unwrap_or_default().as_ref());
            warnings.advise(format!(
                "--link-dest links nothing, because no file in {name} has the same path, content \
                 and metadata as a source file: if you expected unchanged files, check that \
                 --link-dest names the older backup, as in ../yesterday"
            ));
        }
    }

    pub(super) fn search<'a>(&'a self, link_targets: &'a HardLinkTargets) -> SnapshotSearch<'a> {
        SnapshotSearch {
            snapshots: self,
            remaining: self.dirs.iter(),
            link_targets,
            different: Vec::new(),
            basis: None,
        }
    }
}

impl SnapshotSearch<'_> {
    /// Returns a link to the next file that has the listed content and the `wanted` metadata.
    pub(super) fn next_link(
        &mut self,
        place: &EntryPlace<'_>,
        wanted: &Metadata,
    ) -> Option<Action> {
        let EntryPlace { root, listed, .. } = place;
        let top = self.snapshots.top.as_ref()?;
        self.snapshots.was_searched.store(true, Ordering::Relaxed);

        while let Some(dir) = self.remaining.next() {
            let original = dir.join(root.within(&listed.path));
            let path = below_top(&original);
            let Ok(found) = top.status(path) else { continue };
            if found.attributes.kind != EntryKind::File {
                continue;
            }

            let has_time =
                root.probe.is_same_time(&listed.path, found.attributes.modified, wanted.modified);
            let has_content = if found.attributes.len != listed.size() {
                false
            } else if listed.digest().is_some() {
                self.has_digest(place, top, path, &found)
            } else {
                has_time
            };

            let is_best_basis =
                self.basis.as_ref().is_none_or(|earlier| has_content && !earlier.may_be_equal);
            if is_best_basis {
                self.basis = Some(BasisFile::new(Arc::clone(top), path.to_owned(), has_content));
            }

            let is_equal = has_content && (has_time || !self.snapshots.needs_same_time);
            if is_equal
                && wanted.is_kept_by(&listed.path, &**top, path)
                && self.can_share(top, path, &found, wanted)
            {
                self.snapshots.note_match();
                return Some(Action::LinkUnchanged { original });
            }
        }
        None
    }

    fn has_digest(
        &mut self,
        place: &EntryPlace<'_>,
        top: &DirHandle,
        path: &Path,
        found: &Status,
    ) -> bool {
        let id = found.attributes.id;
        let known = self.snapshots.known_digests.get(&id);
        let has_other_digest = known.is_some_and(|known| Some(*known) != place.listed.digest());
        if has_other_digest || self.different.contains(&id) {
            return false;
        }

        let has_digest = place.has_digest(top, path);
        // Some file systems report no inode numbers, but those have no hard links either.
        if !has_digest && found.links > 1 {
            self.different.push(id);
        }
        has_digest
    }

    /// Returns whether the file has all the metadata that a new one would get.
    fn can_share(&self, top: &DirHandle, path: &Path, found: &Status, wanted: &Metadata) -> bool {
        let Some(archived) = &wanted.archived else { return found.attributes.mode == wanted.mode };
        let has_metadata =
            top.extended_attributes(path).is_ok_and(|all| !archived.corrects(found, &all));
        has_metadata && self.link_targets.keep(found.attributes.id)
    }
}
