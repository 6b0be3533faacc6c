//! Finds wanted files that the receiver has under another name, and clones or copies them.
//!
//! A renamed file keeps its size and time. They only suggest a file: the receiver asks the sender
//! for the digest, and verifies its copy. A hard link is the last resort on a full disk, because a
//! limit or an interruption can still keep the old name.
//!
//! Without reflinks, a moved file therefore takes twice its space until the receiver deletes the
//! old name. A file that was both renamed and changed is sent again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::internal::{clone_content, copy_content};
use octopii_vfs::{Attributes, DirHandle, EntryKind, Names, OpenMode, Timestamp};

use super::apply::commit::StagedEntry;
use super::apply::page::PageResult;
use super::checker::ManifestChecker;
use super::metadata::StoredMetadata;
use super::requested::{BasisFile, RequestedFile};
use super::target_dir::TargetDir;
use crate::Digest;
use crate::directory::hash::hash_file;
use crate::directory::protocol::EntryVerdict;
use crate::directory::protocol::chunk::is_small;
use crate::protocol::name::is_own_name;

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

/// A file in the index of the search. Among files with the same size and time, those with the
/// longest common end of their paths are neighbours.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MovedFileKey {
    size: u64,
    modified: Timestamp,
    reversed_path: Vec<u8>,
}

impl MovedFileKey {
    fn new(size: u64, modified: Timestamp, path: &Path) -> Self {
        let reversed_path = path.as_os_str().as_bytes().iter().rev().copied().collect();
        Self { size, modified, reversed_path }
    }

    fn has(&self, size: u64, modified: Timestamp) -> bool {
        self.size == size && self.modified == modified
    }

    fn path(&self) -> PathBuf {
        OsString::from_vec(self.reversed_path.iter().rev().copied().collect()).into()
    }

    /// Returns the number of bytes in which the ends of two paths are equal.
    fn common_end(&self, other: &Self) -> usize {
        let pairs = self.reversed_path.iter().zip(&other.reversed_path);
        pairs.take_while(|(own, other)| own == other).count()
    }
}

/// A file that can have the content of a wanted one.
struct MoveCandidate {
    path: PathBuf,
    /// Length of the end that `path` shares with the wanted path. A longer one makes it more
    /// likely.
    common_end: usize,
}

impl MoveCandidate {
    fn has_name_of(&self, file: &RequestedFile) -> bool {
        self.path.file_name() == file.path.file_name()
    }
}

/// The directory to search. Its methods take the paths of the destination.
struct SearchedDir<'a> {
    root: &'a TargetDir,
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

    fn is_on_same_mount(&self, path: &Path) -> bool {
        self.dir().crosses_mount(self.locate(path)).is_ok_and(|crosses| !crosses)
    }
}

/// A requested file of a page.
struct WantedFile<'a> {
    entry: u64,
    verdict: &'a mut EntryVerdict,
    file: RequestedFile,
    /// What the searched directory has under its name.
    old: Option<Attributes>,
}

/// What the requested files of one page say about each other.
#[derive(Default)]
struct PageMoveHints {
    /// Their older versions. After a swap or a rotation of names, one of these has the content.
    replaced: BTreeSet<MovedFileKey>,
    /// Number of files with each size and time.
    alike: BTreeMap<(u64, Timestamp), u32>,
}

impl PageMoveHints {
    fn of(wanted: &[WantedFile<'_>]) -> Self {
        let mut hints = Self::default();
        // Tiny files count too, because a rotation leaves an empty file in the place of the
        // content.
        for WantedFile { file, old, .. } in wanted {
            if let Some(old) = old
                && old.kind == EntryKind::File
            {
                hints.replaced.insert(MovedFileKey::new(old.len, old.modified, &file.path));
            }
            *hints.alike.entry((file.size, file.metadata.modified)).or_default() += 1;
        }
        hints
    }
}

/// The files of a [`SearchedDir`], as far as the search has come. It begins with the first file
/// that is worth it.
#[derive(Debug, Default)]
pub(crate) struct MovedFileSearch {
    files: BTreeSet<MovedFileKey>,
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

impl MovedFileSearch {
    /// Changes the verdict on each wanted file of a page for which the receiver may have the
    /// content. Blocks.
    pub(crate) fn suggest(
        &mut self,
        root: &TargetDir,
        checker: &ManifestChecker,
        page: &mut PageResult,
    ) {
        let requests = checker.requests();
        let searched = SearchedDir { root, snapshot: checker.rules.first_snapshot() };
        let is_empty = root.fresh && searched.snapshot.is_none();
        if is_empty && !requests.has_bases {
            return;
        }

        let mut wanted = Vec::new();
        for (entry, verdict) in (page.first..).zip(&mut page.verdicts) {
            if *verdict == EntryVerdict::Wanted
                && let Some(file) = requests.awaited.get(entry)
            {
                let old = if is_empty { None } else { searched.attributes(&file.path) };
                wanted.push(WantedFile { entry, verdict, file, old });
            }
        }

        if !is_empty {
            let mut looks = self.plan_looks(root, checker, &wanted);
            while looks > 0 && checker.activity.work() && self.step(&searched, checker).is_some() {
                looks -= 1;
            }
        }

        let hints = PageMoveHints::of(&wanted);
        for wanted in wanted.into_iter().filter(|it| it.file.size > TINY) {
            if wanted.file.basis.as_ref().is_some_and(|basis| basis.may_be_equal) {
                *wanted.verdict = EntryVerdict::Similar;
            } else if let Some(guess) = self.guess(&searched, checker, &wanted, &hints) {
                *wanted.verdict = EntryVerdict::Similar;
                let fallback = wanted.file.basis.map(Box::new);
                requests.awaited.set_basis(wanted.entry, Some(BasisFile { fallback, ..guess }));
            }
        }
    }

    /// Starts the search if one of the files is worth it. Returns the number of entries that they
    /// pay for.
    fn plan_looks(
        &mut self,
        root: &TargetDir,
        checker: &ManifestChecker,
        wanted: &[WantedFile<'_>],
    ) -> u64 {
        let has_many_changes = wanted.iter().filter(|it| it.old.is_some()).count() >= MANY_CHANGES;
        let mut looks = 0_u64;
        for WantedFile { file, old, .. } in wanted.iter().filter(|it| it.file.size > TINY) {
            // Most files that exist have only changed, so they get a shorter search, which a
            // missing file replaces.
            let is_first = match old {
                None => !self.is_for_missing,
                Some(_) => self.start.is_none() && (has_many_changes || !is_small(file.size)),
            };
            if is_first {
                self.restart(root, checker, &file.path, old.is_none());
                looks = looks.saturating_add(FIRST_LOOKS);
            }

            if old.is_none() {
                looks = looks.saturating_add(LOOKS_PER_FILE + file.size / BYTES_PER_LOOK);
            } else if has_many_changes {
                looks = looks.saturating_add(LOOKS_PER_CHANGE);
            }
        }
        looks
    }

    /// Forgets what the search has seen, and begins it in the directories above `start`.
    fn restart(
        &mut self,
        root: &TargetDir,
        checker: &ManifestChecker,
        start: &Path,
        is_for_missing: bool,
    ) {
        let held = Arc::clone(&self.held);
        *self = Self { start: Some(start.to_owned()), is_for_missing, held, ..Self::default() };

        for dir in start.ancestors().skip(1) {
            if dir.starts_with(&root.path) && is_searched(root, checker, dir, true) {
                self.queue(dir.to_owned());
            }
        }
    }

    /// Returns the file that most likely has the wanted content under another name.
    fn guess(
        &self,
        searched: &SearchedDir<'_>,
        checker: &ManifestChecker,
        wanted: &WantedFile<'_>,
        hints: &PageMoveHints,
    ) -> Option<BasisFile> {
        let WantedFile { file, old, .. } = wanted;
        let modified = file.metadata.modified;
        let fits = |it: Attributes| it.len == file.size && it.modified == modified;
        // Size and time say nothing if other content has them too, and a wrong guess delays the
        // difference.
        if old.is_some_and(|old| old.kind != EntryKind::File || fits(old)) {
            return None;
        }

        let is_distinct = old.is_none() || hints.alike[&(file.size, modified)] == 1;
        let is_plausible = |it: &MoveCandidate| is_distinct || it.has_name_of(file);
        let near = find(&hints.replaced, file, modified)
            .filter(is_plausible)
            .filter(|near| is_searched(searched.root, checker, &near.path, false));
        let far = find(&self.files, file, modified)
            .filter(is_plausible)
            .filter(|far| near.as_ref().is_none_or(|near| far.common_end > near.common_end))
            // An earlier page can have replaced what the search has seen.
            .filter(|far| searched.attributes(&far.path).is_some_and(fits));

        // This page replaces the near file, so only an open handle keeps its content.
        let most = if is_small(file.size) { MAX_HELD / 2 } else { MAX_HELD };
        let is_held = near.is_some() && far.is_none() && Arc::strong_count(&self.held) <= most;
        let replaced = near.as_ref().map(|near| near.path.clone());
        let path = match far.or(near) {
            Some(candidate) => candidate.path,
            None if old.is_none() => self.find_by_size(file)?,
            None => return None,
        };

        let mut basis =
            BasisFile::new(Arc::clone(searched.dir()), searched.locate(&path).to_owned(), true);
        basis.is_replaced = replaced == Some(path);
        if is_held && let Ok(open) = basis.dir.open(&basis.path, OpenMode::Read) {
            basis.held = Some((open, Arc::clone(&self.held)));
        }
        Some(basis)
    }

    /// Returns a file of a release that has the wanted size, at any time.
    fn find_by_size(&self, file: &RequestedFile) -> Option<PathBuf> {
        let candidate = find(&self.files, file, ANY_TIME)?;
        // Small files share a size by chance, and pieces of a large one by design.
        let is_likely =
            candidate.has_name_of(file) || (!is_small(file.size) && self.has_one_of(file.size));
        is_likely.then_some(candidate.path)
    }

    /// Returns whether exactly one file of a release has this size.
    fn has_one_of(&self, size: u64) -> bool {
        let files = self.files.range(MovedFileKey::new(size, ANY_TIME, Path::new(""))..);
        files.take_while(|it| it.has(size, ANY_TIME)).take(2).count() == 1
    }

    fn queue(&mut self, dir: PathBuf) {
        if self.dir_bytes < MAX_BYTES {
            self.dir_bytes += PATH_COST + dir.as_os_str().len();
            self.dirs.push_back(dir);
        }
    }

    /// Looks at one entry. Returns `None` at the end. What cannot be read is sent again, so errors
    /// do not matter.
    fn step(&mut self, searched: &SearchedDir<'_>, checker: &ManifestChecker) -> Option<()> {
        let Some((dir, names)) = &mut self.current else {
            let dir = self.dirs.pop_front()?;
            self.dir_bytes -= PATH_COST + dir.as_os_str().len();
            self.current =
                searched.dir().list(searched.locate(&dir)).ok().map(|names| (dir, names));
            return Some(());
        };
        let Some(name) = names.find(|name| !is_own_name(name.as_bytes())) else {
            self.current = None;
            return Some(());
        };
        let path = dir.join(name);
        let Some(found) = searched.attributes(&path) else { return Some(()) };

        let is_directory = found.kind == EntryKind::Directory;
        let is_useful = match found.kind {
            // The directories above the start were queued first.
            EntryKind::Directory => {
                !self.start.as_ref().is_some_and(|start| start.starts_with(&path))
            }
            EntryKind::File => found.len > TINY,
            _ => false,
        };
        let is_allowed = is_useful
            && is_searched(searched.root, checker, &path, is_directory)
            && searched.is_on_same_mount(&path);
        if !is_allowed {
            return Some(());
        }

        if is_directory {
            self.queue(path);
            return Some(());
        }
        self.insert(MovedFileKey::new(found.len, found.modified, &path));
        if checker.conventions().finds_moved_by_size {
            self.insert(MovedFileKey::new(found.len, ANY_TIME, &path));
        }
        // The largest files save the most.
        while self.file_bytes > MAX_BYTES {
            let smallest = self.files.pop_first()?;
            self.file_bytes -= PATH_COST + smallest.reversed_path.len();
        }
        Some(())
    }

    fn insert(&mut self, file: MovedFileKey) {
        self.file_bytes += PATH_COST + file.reversed_path.len();
        self.files.insert(file);
    }
}

/// Returns one of `files` with this size and time. Of several, it has the longest common end with
/// the wanted path.
fn find(
    files: &BTreeSet<MovedFileKey>,
    file: &RequestedFile,
    modified: Timestamp,
) -> Option<MoveCandidate> {
    let wanted = MovedFileKey::new(file.size, modified, &file.path);
    let before = files.range(..&wanted).next_back();
    let after = files.range(&wanted..).next();

    let similar = before.into_iter().chain(after).filter(|it| it.has(file.size, modified));
    let best = similar.max_by_key(|it| it.common_end(&wanted))?;
    Some(MoveCandidate { path: best.path(), common_end: best.common_end(&wanted) })
}

fn is_searched(
    root: &TargetDir,
    checker: &ManifestChecker,
    path: &Path,
    is_directory: bool,
) -> bool {
    // The transfer has entered this mount, so the directory no longer takes it for another one.
    if root.staging.mount_of(path) != root.staging.mount_of(&root.path) {
        return false;
    }

    let path = root.within(path);
    let is_excluded = checker.terms.exclude.matches(path, is_directory)
        || checker.protected.matches(path, is_directory);
    (path.is_empty() || !is_excluded) && checker.rules.is_searched(path, is_directory)
}

/// Copies the basis of a wanted file under a hidden name, if it has this `digest`. Returns `None`
/// if the sender must send the content after all. Blocks.
pub(crate) fn copy(
    root: &TargetDir,
    checker: &ManifestChecker,
    entry: u64,
    digest: Digest,
) -> Option<StagedEntry> {
    let requests = checker.requests();
    let wanted = requests.awaited.get(entry)?;
    let basis = wanted.basis.as_ref().filter(|basis| basis.may_be_equal)?;

    // A sender gets one copy for each file.
    let older = basis.fallback.as_deref().or(basis.older_version()).cloned();
    requests
        .awaited
        .set_basis(entry, older.map(|older| BasisFile::new(older.dir, older.path, false)));

    // The ordinary way can wait for space, and names the cause if there is none.
    let room = requests.room(root, root.staging.mount_of(&wanted.path).as_deref()).ok()?;
    let is_scarce = room < requests.awaited.missing_bytes().saturating_add(RESERVE);
    let may_link = is_scarce && Arc::ptr_eq(&basis.dir, &root.base) && may_go(checker, basis);

    let at = root.staging.beside(&wanted.path);
    let local = BasisCopy { root, checker, wanted: &wanted, basis, at: &at, room, may_link };
    let made = local.make(digest).unwrap_or_else(|e| {
        tracing::debug!("cannot copy a moved file: {e}");
        None
    });
    if made.is_none() || requests.awaited.take(entry).is_none() {
        root.staging.discard(&at);
        return None;
    }

    // A link has the right metadata already, and shares it with the old name.
    let metadata = if made == Some(CopyMethod::Link) { None } else { Some(wanted.metadata) };
    Some(StagedEntry { metadata, ..StagedEntry::new(entry, at, wanted.path, wanted.size) })
}

/// An attempt to make a wanted file from its basis.
struct BasisCopy<'a> {
    root: &'a TargetDir,
    checker: &'a ManifestChecker,
    wanted: &'a RequestedFile,
    basis: &'a BasisFile,
    /// Hidden name of the new file.
    at: &'a Path,
    /// Free space in bytes.
    room: u64,
    may_link: bool,
}

/// How a [`BasisCopy`] has got its content.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyMethod {
    Clone,
    Link,
    Copy,
}

impl BasisCopy<'_> {
    /// Returns `None` if the file does not fit, or does not have this `digest`.
    fn make(&self, digest: Digest) -> io::Result<Option<CopyMethod>> {
        let Self { root, checker, wanted, basis, at, room, may_link } = *self;
        let advance = || checker.activity.work();
        let from = match &basis.held {
            Some((held, _)) => Arc::clone(held),
            None => basis.dir.open(&basis.path, OpenMode::Read)?,
        };
        let to = root.base.open(at, OpenMode::CreateNew)?;

        let made = if room > 0 && clone_content(&*from, &*to) {
            // The digest covers only this length, and the basis can have grown.
            to.set_len(wanted.size)?;
            CopyMethod::Clone
        } else if may_link && link_instead(root, wanted, &basis.path, at).unwrap_or(false) {
            CopyMethod::Link
        } else if room > wanted.size {
            copy_content(&*from, &*to, wanted.size, &advance)?;
            CopyMethod::Copy
        } else {
            return Ok(None);
        };

        if made == CopyMethod::Link && root.syncs_each() {
            root.base.sync_entry(at)?;
        }
        if root.syncs_each() {
            // Through this handle, because some file systems report a failed write to no other one.
            to.sync_all()?;
        }

        let is_verified = hash_file(&root.base, at, wanted.size, &advance)? == digest;
        Ok(is_verified.then_some(made))
    }
}

/// Gives `old` the hidden name `at`, if it has the length and all the metadata that its copy would
/// get.
fn link_instead(
    root: &TargetDir,
    wanted: &RequestedFile,
    old: &Path,
    at: &Path,
) -> io::Result<bool> {
    let trial = root.staging.beside(&wanted.path);
    let linked = link_through(root, wanted, old, at, &trial);
    root.staging.discard(&trial);
    linked
}

/// Does the work of [`link_instead`] under the hidden name `trial`, which the caller removes.
fn link_through(
    root: &TargetDir,
    wanted: &RequestedFile,
    old: &Path,
    at: &Path,
    trial: &Path,
) -> io::Result<bool> {
    let base = &*root.base;

    // Only an attempt shows which metadata this user and this file system can give a copy.
    let empty = base.open(trial, OpenMode::CreateNew)?;
    if wanted.metadata.set_on_file(&*empty, &wanted.path, &root.warnings).is_err() {
        return Ok(false);
    }
    drop(empty);
    let of_copy = StoredMetadata::read(base, trial)?;
    base.remove_file(trial)?;

    base.create_hard_link(trial, old)?;
    let of_link = StoredMetadata::read(base, trial)?;
    if of_link != of_copy || base.attributes(trial)?.len != wanted.size {
        return Ok(false);
    }

    base.remove_file(at)?;
    base.create_hard_link(at, trial)?;
    Ok(true)
}

/// Returns whether the transfer may remove or replace the `old` name. The names of a file that was
/// only duplicated should stay apart.
fn may_go(checker: &ManifestChecker, old: &BasisFile) -> bool {
    let removes = checker.open.delete && checker.conventions().links_moved;
    if !removes {
        return false;
    }

    // Before the end of the manifest, any name can still turn out to be unlisted.
    let may_be_unlisted = !checker.manifest.is_complete() || checker.extras().may_cover(&old.path);
    may_be_unlisted || old.is_replaced
}
