//! Finds wanted files that the receiver has under another name, and clones or copies them.
//!
//! A renamed file keeps its size and time. They only suggest a file: the receiver asks the sender
//! for the digest, and verifies its copy. A hard link is the last resort on a full disk, because a
//! limit or an interruption can still keep the old name.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::Status;
use octopii_vfs::internal::{clone_content, copy_content};
use octopii_vfs::{Attributes, DirHandle, EntryKind, Names, OpenMode, Timestamp};

use super::apply::commit::{Staged, discard};
use super::apply::page::PageResult;
use super::checker::Checker;
use super::requested::{Basis, RequestedFile};
use super::target_dir::Root;
use crate::Digest;
use crate::directory::hash::hash_file;
use crate::directory::path::is_own_name;
use crate::directory::protocol::Verdict;
use crate::directory::protocol::chunk::is_small;

/// A file up to this size costs no more than its digest, in bytes.
const TINY: u64 = 32;
/// The search takes about as long as the missing files would. It looks at `FIRST_LOOKS` entries, at
/// `LOOKS_PER_FILE` more for each missing file, and at one more for each `BYTES_PER_LOOK` of it.
const FIRST_LOOKS: u64 = 1024;
const LOOKS_PER_FILE: u64 = 64;
const BYTES_PER_LOOK: u64 = 512;
/// This number of replaced files in a page suggests that a directory has taken the name of another
/// one. Each of them then pays for `LOOKS_PER_CHANGE` entries.
const MANY_CHANGES: usize = 32;
const LOOKS_PER_CHANGE: u64 = 16;
/// Space that copies leave for new directories, if a link can take their place, in bytes.
const RESERVE: u64 = 1 << 20;

/// Maximum number of open files that wait for their copy. Small ones can take half.
const MAX_HELD: usize = 32;
/// Maximum memory for the paths of files, and as much again for those of directories, in bytes.
const MAX_BYTES: usize = 32 << 20;
/// Estimated memory for a path beyond its bytes.
const PATH_COST: usize = 96;
/// A file of a release has a second key with this time. It keeps the time of an earlier version,
/// and a fresh checkout has new ones.
const ANY_TIME: Timestamp = Timestamp { seconds: i64::MIN, nanoseconds: 0 };

/// Size, time and the path from its end. Files with the longest common end of their paths are thus
/// neighbours.
type Key = (u64, Timestamp, Vec<u8>);

fn key(size: u64, modified: Timestamp, path: &Path) -> Key {
    (size, modified, path.as_os_str().as_bytes().iter().rev().copied().collect())
}

/// The directory to search. Its methods take the paths of the destination.
struct SearchedDir<'a> {
    root: &'a Root,
    /// A copy that begins from an older snapshot has the old names only there.
    snapshot: Option<DirHandle>,
}

impl SearchedDir<'_> {
    fn dir(&self) -> &DirHandle {
        self.snapshot.as_ref().unwrap_or(&self.root.base)
    }

    fn locate<'p>(&self, path: &'p Path) -> &'p Path {
        if self.snapshot.is_some() { self.root.within(path) } else { path }
    }

    fn attributes(&self, path: &Path) -> Option<Attributes> {
        self.dir().attributes(self.locate(path)).ok()
    }
}

/// A requested file of a page.
struct Wanted<'a> {
    entry: u64,
    verdict: &'a mut Verdict,
    file: RequestedFile,
    /// What the searched directory has under its name.
    old: Option<Attributes>,
}

/// What the requested files of one page say about each other.
#[derive(Default)]
struct PagePeers {
    /// Their older versions. After a swap or a rotation of names, one of these has the content.
    replaced: BTreeSet<Key>,
    /// Number of files with each size and time.
    alike: BTreeMap<(u64, Timestamp), u32>,
}

impl PagePeers {
    fn of(wanted: &[Wanted<'_>]) -> Self {
        let mut peers = Self::default();
        // Tiny files count too, because a rotation leaves an empty file in the place of the
        // content.
        for Wanted { file, old, .. } in wanted {
            if let Some(old) = old
                && old.kind == EntryKind::File
            {
                peers.replaced.insert(key(old.len, old.modified, &file.path));
            }
            *peers.alike.entry((file.size, file.metadata.modified)).or_default() += 1;
        }
        peers
    }
}

/// The files of a [`SearchedDir`], as far as the search has come. It begins with the first file
/// that is worth it.
#[derive(Debug, Default)]
pub(crate) struct Search {
    files: BTreeSet<Key>,
    file_bytes: usize,
    /// That file. The directories above it come first.
    start: Option<PathBuf>,
    is_for_missing: bool,
    dirs: VecDeque<PathBuf>,
    dir_bytes: usize,
    /// The directory in progress, with its remaining names.
    current: Option<(PathBuf, Names)>,
    held: Arc<()>,
}

impl Search {
    /// Changes the verdict on each wanted file of a page for which the receiver may have the
    /// content. Blocks.
    pub(crate) fn suggest(&mut self, root: &Root, checker: &Checker, page: &mut PageResult) {
        let requests = &checker.applier.requests;
        let searched = SearchedDir { root, snapshot: checker.rules.first_snapshot() };
        let is_empty = root.fresh && searched.snapshot.is_none();
        if is_empty && !requests.has_bases {
            return;
        }
        let mut wanted = Vec::new();
        for (entry, verdict) in (page.first..).zip(&mut page.verdicts) {
            if *verdict == Verdict::Wanted
                && let Some(file) = requests.awaited.get(entry)
            {
                let old = if is_empty { None } else { searched.attributes(&file.path) };
                wanted.push(Wanted { entry, verdict, file, old });
            }
        }
        if !is_empty {
            let mut looks = self.plan_looks(root, checker, &wanted);
            while looks > 0 && checker.pulse.work() && self.step(&searched, checker).is_some() {
                looks -= 1;
            }
        }
        let peers = PagePeers::of(&wanted);
        for wanted in wanted.into_iter().filter(|it| it.file.size > TINY) {
            if wanted.file.basis.as_ref().is_some_and(|basis| basis.may_be_equal) {
                *wanted.verdict = Verdict::Similar;
            } else if let Some(guess) = self.guess(&searched, checker, &wanted, &peers) {
                *wanted.verdict = Verdict::Similar;
                let fallback = wanted.file.basis.map(Box::new);
                requests.awaited.set_basis(wanted.entry, Some(Basis { fallback, ..guess }));
            }
        }
    }

    /// Starts the search if one of the files is worth it. Returns the number of entries that they
    /// pay for.
    fn plan_looks(&mut self, root: &Root, checker: &Checker, wanted: &[Wanted<'_>]) -> u64 {
        let has_many_changes = wanted.iter().filter(|it| it.old.is_some()).count() >= MANY_CHANGES;
        let mut looks = 0_u64;
        for Wanted { file, old, .. } in wanted.iter().filter(|it| it.file.size > TINY) {
            // Most files that exist have only changed, so they get a shorter search, which a
            // missing file replaces.
            let is_first = match old {
                None => !self.is_for_missing,
                Some(_) => self.start.is_none() && (has_many_changes || !is_small(file.size)),
            };
            if is_first {
                let held = Arc::clone(&self.held);
                *self = Self {
                    start: Some(file.path.clone()),
                    is_for_missing: old.is_none(),
                    held,
                    ..Self::default()
                };
                looks = looks.saturating_add(FIRST_LOOKS);
                let above = file.path.ancestors().skip(1).filter(|dir| dir.starts_with(&root.path));
                for dir in above.filter(|dir| is_searched(root, checker, dir, true)) {
                    self.queue(dir.to_owned());
                }
            }
            if old.is_none() {
                looks = looks.saturating_add(LOOKS_PER_FILE + file.size / BYTES_PER_LOOK);
            } else if has_many_changes {
                looks = looks.saturating_add(LOOKS_PER_CHANGE);
            }
        }
        looks
    }

    /// Returns the file that most likely has the wanted content under another name.
    fn guess(
        &self,
        searched: &SearchedDir<'_>,
        checker: &Checker,
        wanted: &Wanted<'_>,
        peers: &PagePeers,
    ) -> Option<Basis> {
        let Wanted { file, old, .. } = wanted;
        let modified = file.metadata.modified;
        let fits = |it: Attributes| it.len == file.size && it.modified == modified;
        // Size and time say nothing if other content has them too, and a wrong guess delays the
        // difference.
        if old.is_some_and(|old| old.kind != EntryKind::File || fits(old)) {
            return None;
        }
        let has_its_name = |path: &PathBuf| path.file_name() == file.path.file_name();
        let is_distinct = old.is_none() || peers.alike[&(file.size, modified)] == 1;
        let by_time =
            |files| find(files, file, modified).filter(|(_, it)| is_distinct || has_its_name(it));
        let near = by_time(&peers.replaced)
            .filter(|(_, path)| is_searched(searched.root, checker, path, false));
        // An earlier page can have replaced what the search has seen.
        let far = by_time(&self.files).filter(|(end, path)| {
            near.as_ref().is_none_or(|(near, _)| end > near)
                && searched.attributes(path).is_some_and(fits)
        });
        let most = if is_small(file.size) { MAX_HELD / 2 } else { MAX_HELD };
        let replaced = near.as_ref().map(|(_, path)| path.clone());
        let is_held = near.is_some() && far.is_none() && Arc::strong_count(&self.held) <= most;
        // Small files share a size by chance, and pieces of a large one by design.
        let is_likely = |(_, path): &(_, PathBuf)| {
            old.is_none()
                && (has_its_name(path) || (!is_small(file.size) && self.has_one_of(file.size)))
        };
        let by_size = || find(&self.files, file, ANY_TIME).filter(is_likely);
        let (_, path) = far.or(near).or_else(by_size)?;

        let mut basis =
            Basis::new(Arc::clone(searched.dir()), searched.locate(&path).to_owned(), true);
        basis.is_replaced = replaced == Some(path);
        if is_held && let Ok(open) = basis.dir.open(&basis.path, OpenMode::Read) {
            basis.held = Some((open, Arc::clone(&self.held)));
        }
        Some(basis)
    }

    /// Returns whether exactly one file of a release has this size.
    fn has_one_of(&self, size: u64) -> bool {
        let files = self.files.range(key(size, ANY_TIME, Path::new(""))..);
        files.take_while(|it| (it.0, it.1) == (size, ANY_TIME)).take(2).count() == 1
    }

    fn queue(&mut self, dir: PathBuf) {
        if self.dir_bytes < MAX_BYTES {
            self.dir_bytes += PATH_COST + dir.as_os_str().len();
            self.dirs.push_back(dir);
        }
    }

    /// Looks at one entry. Returns `None` at the end. What cannot be read is sent again, so errors
    /// do not matter.
    fn step(&mut self, searched: &SearchedDir<'_>, checker: &Checker) -> Option<()> {
        let Some((dir, names)) = &mut self.current else {
            let dir = self.dirs.pop_front()?;
            self.dir_bytes -= PATH_COST + dir.as_os_str().len();
            self.current =
                searched.dir().list(searched.locate(&dir)).ok().map(|names| (dir, names));
            return Some(());
        };
        let Some(path) =
            names.find(|name| !is_own_name(name.as_bytes())).map(|name| dir.join(name))
        else {
            return self.current.take().map(drop);
        };
        let Some(found) = searched.attributes(&path) else { return Some(()) };
        let is_allowed = || {
            is_searched(searched.root, checker, &path, found.kind == EntryKind::Directory)
                && searched
                    .dir()
                    .crosses_mount(searched.locate(&path))
                    .is_ok_and(|crosses| !crosses)
        };
        let is_queued = self.start.as_ref().is_some_and(|start| start.starts_with(&path));
        match found.kind {
            EntryKind::Directory if !is_queued && is_allowed() => self.queue(path),
            EntryKind::File if found.len > TINY && is_allowed() => {
                let any_time = checker.applier.conventions.finds_moved_by_size.then_some(ANY_TIME);
                for time in [found.modified].into_iter().chain(any_time) {
                    self.file_bytes += PATH_COST + path.as_os_str().len();
                    self.files.insert(key(found.len, time, &path));
                }
                // The largest files save the most.
                while self.file_bytes > MAX_BYTES {
                    self.file_bytes -= PATH_COST + self.files.pop_first()?.2.len();
                }
            }
            _ => {}
        }
        Some(())
    }
}

/// Returns one of `files` with this size and time. Of several, it has the longest common end with
/// the wanted path. The number is the length of that end.
fn find(
    files: &BTreeSet<Key>,
    file: &RequestedFile,
    modified: Timestamp,
) -> Option<(usize, PathBuf)> {
    let wanted = key(file.size, modified, &file.path);
    let neighbours = [files.range(..&wanted).next_back(), files.range(&wanted..).next()];
    let similar =
        neighbours.into_iter().flatten().filter(|it| (it.0, it.1) == (wanted.0, wanted.1));
    let ends =
        similar.map(|it| (it.2.iter().zip(&wanted.2).take_while(|(a, b)| a == b).count(), &it.2));
    let (end, reversed) = ends.max()?;
    Some((end, OsString::from_vec(reversed.iter().rev().copied().collect()).into()))
}

fn is_searched(root: &Root, checker: &Checker, path: &Path, is_directory: bool) -> bool {
    // The transfer has entered this mount, so the directory no longer takes it for another one.
    if root.staging.mount_of(path) != root.staging.mount_of(&root.path) {
        return false;
    }
    let path = root.within(path);
    let is_excluded = [&checker.terms.exclude, &checker.protected]
        .iter()
        .any(|it| it.matches(path, is_directory));
    (path == "" || !is_excluded) && checker.rules.is_searched(path, is_directory)
}

/// Copies the basis of a wanted file under a hidden name, if it has this `digest`. Returns `None`
/// if the sender must send the content after all. Blocks.
pub(crate) fn copy(root: &Root, checker: &Checker, entry: u64, digest: Digest) -> Option<Staged> {
    let requests = &checker.applier.requests;
    let wanted = requests.awaited.get(entry)?;
    let basis = wanted.basis.as_ref().filter(|basis| basis.may_be_equal)?;
    // A sender gets one copy for each file.
    let older = basis.fallback.as_deref().or(basis.older_version()).cloned();
    requests.awaited.set_basis(entry, older.map(|older| Basis::new(older.dir, older.path, false)));
    // The ordinary way can wait for space, and names the cause if there is none.
    let room = requests.room(root, root.staging.mount_of(&wanted.path).as_deref()).ok()?;
    let is_scarce = room < requests.awaited.missing_bytes().saturating_add(RESERVE);
    let may_link = is_scarce && Arc::ptr_eq(&basis.dir, &root.base) && may_go(checker, basis);
    let mut is_linked = false;
    let at = root.staging.beside(&wanted.path);
    let advance = || checker.pulse.work();
    let mut copied = || -> io::Result<bool> {
        let held = basis.held.as_ref().map(|(held, _)| Ok(Arc::clone(held)));
        let from = held.unwrap_or_else(|| basis.dir.open(&basis.path, OpenMode::Read))?;
        let to = root.base.open(&at, OpenMode::CreateNew)?;
        let is_cloned = room > 0 && clone_content(&*from, &*to);
        is_linked = !is_cloned
            && may_link
            && link_instead(root, &wanted, &basis.path, &at).is_ok_and(|is_linked| is_linked);
        match is_cloned {
            // The digest covers only this length, and the basis can have grown.
            true => to.set_len(wanted.size)?,
            false if is_linked && root.syncs_each() => root.base.sync_entry(&at)?,
            false if is_linked => {}
            false if room > wanted.size => copy_content(&*from, &*to, wanted.size, &advance)?,
            false => return Ok(false),
        }
        // Through this handle, because some file systems report a failed write to no other one.
        root.syncs_each().then(|| to.sync_all()).transpose()?;
        Ok(hash_file(&root.base, &at, wanted.size, &advance)? == digest)
    };
    let is_verified =
        copied().inspect_err(|e| tracing::debug!("cannot copy a moved file: {e}")).unwrap_or(false);
    if !is_verified || requests.awaited.take(entry).is_none() {
        discard(&root.base, &at);
        return None;
    }
    let RequestedFile { path, size, metadata, .. } = wanted;
    Some(Staged {
        metadata: (!is_linked).then_some(metadata),
        ..Staged::new(entry, at, path, size)
    })
}

/// Gives `old` the hidden name `at`, if it has the length and all the metadata that its copy would
/// get.
fn link_instead(root: &Root, wanted: &RequestedFile, old: &Path, at: &Path) -> io::Result<bool> {
    let base = &root.base;
    let trial = root.staging.beside(&wanted.path);
    let describe = || -> io::Result<_> {
        let Status { attributes, owner, .. } = base.status(&trial)?;
        Ok((
            attributes.kind,
            attributes.mode,
            attributes.modified,
            owner,
            base.extended_attributes(&trial)?,
        ))
    };
    let link = || {
        wanted.metadata.set_on_file(
            &*base.open(&trial, OpenMode::CreateNew)?,
            &wanted.path,
            &root.warnings,
        )?;
        let of_copy = describe()?;
        base.remove_file(&trial)?;
        base.create_hard_link(&trial, old)?;
        if describe()? != of_copy || base.attributes(&trial)?.len != wanted.size {
            return Ok(false);
        }
        base.remove_file(at)?;
        base.create_hard_link(at, &trial).map(|()| true)
    };
    let linked = link();
    discard(base, &trial);
    linked
}

/// Returns whether the transfer may remove or replace the `old` name. The names of a file that was
/// only duplicated should stay apart.
fn may_go(checker: &Checker, old: &Basis) -> bool {
    let removes = checker.open.delete && checker.applier.conventions.links_moved;
    removes
        && (!checker.manifest.is_complete()
            || checker.applier.extras.may_cover(&old.path)
            || old.is_replaced)
}
