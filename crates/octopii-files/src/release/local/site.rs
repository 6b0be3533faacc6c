//! A repository with the link `current`, for one process at a time. All methods block.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::display_path;
use octopii_transfer::internal::Content;
use octopii_vfs::internal::{read_file, write_file_durable};
use octopii_vfs::{DirHandle, EntryKind, LockGuard, OpenMode, Vfs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::{DiskErrorCause, ReleaseDiskError, failed};
use super::manifest::{VerifyDepth, summarize};
use super::removal::AbandonedCopies;
use super::repository::{FILES, INCOMING, VERSIONS, VersionRepository, installed, unless};
use super::times::LATEST_TIME;
use crate::clock::now;

/// Names the release. Octopii removes versions only from a directory with this file.
pub const MARKER: &str = "octopii-release";
const STATE: &str = "state";
/// File with the version for which the command has last succeeded, once the state no longer names
/// it.
const GOOD: &str = "good";
/// Empty file which says that a full disk has kept changes out of the state.
const UNSAVED: &str = ".octopii-unsaved";
/// Empty file which says that one of these changes has made the check due.
const UNCHECKED: &str = ".octopii-unchecked";
const CURRENT: &str = "current";
const NEXT: &str = ".octopii-current";

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// A file that a site removes when its disk is full. A switch needs a little space, and the way
/// back must stay open.
const RESERVE: &str = ".octopii-reserve";
const RESERVE_BYTES: u64 = 64 << 10;

/// Number of the latest current versions that stay, and the seconds for which every one stays.
/// Programs can still run in them.
const KEPT: usize = 3;
const GRACE: u64 = 600;

/// An open directory with versions and the link `current`.
#[derive(Debug, Clone)]
pub struct DeploySite {
    /// Its versions.
    pub repository: VersionRepository,
    state: Arc<Mutex<DeploySiteState>>,
    good: Arc<Mutex<Option<u64>>>,
    /// Orders the updates. Readers of `state` do not wait for their syncs.
    updating: Arc<Mutex<StateDurability>>,
    _lock: Arc<Option<Box<dyn LockGuard>>>,
}

/// What a site remembers across restarts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct DeploySiteState {
    /// Random. Each follower process chooses a new one, because machines from one image have the
    /// same state.
    pub id: u64,
    /// Formation of the cluster of the versions, or 0.
    pub formation: u64,
    /// Revision of the latest head that this site has followed.
    pub moved: u64,
    /// The version for which the command after the switch has succeeded.
    pub announced: Option<u64>,
    /// A version that was repaired while the link led to it, and has not passed the check since.
    pub unchecked: Option<u64>,
    /// The versions that have been current, the latest last, each with the time of the switch away
    /// from it.
    history: Vec<(u64, u64)>,
}

/// How far the disk has the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StateDurability {
    Whole,
    /// A full disk has kept a change out that does not concern the hooks.
    Behind,
    /// The stored state says nothing reliable about the hooks, and the site has the mark for that.
    Unsaved,
}

/// What a site keeps beside its current version and its last good one.
#[derive(Debug, Clone, Default)]
pub struct VersionRetention {
    /// These versions stay, or will arrive.
    pub needed: Vec<u64>,
    /// Stays if the limit allows it.
    pub previous: Option<u64>,
    /// Unfinished copies of this content are no leftovers.
    pub unfinished: Vec<Content>,
    /// Number of all versions. Without it, the recent ones stay.
    pub limit: Option<usize>,
}

/// Returns the version that a path below the site lies in.
fn version_in(path: &Path) -> Option<u64> {
    path.strip_prefix(VERSIONS).ok()?.iter().next()?.to_str()?.parse().ok()
}

/// Returns whether all files of a version are missing. No version is empty.
fn has_lost(site: &DirHandle, version: u64) -> bool {
    let names = site.list(&installed(version).join(FILES));
    names.map_or_else(|e| e.kind() == io::ErrorKind::NotFound, |mut names| names.next().is_none())
}

impl DeploySite {
    /// Opens and locks the site of the release `name`. Refuses a directory with anything else. If
    /// it `is_reopened`, it can have the remains of a site without their marker, because a step can
    /// write while somebody removes the directory.
    pub fn open(
        vfs: &Arc<dyn Vfs>,
        path: &Path,
        name: &str,
        is_reopened: bool,
    ) -> Result<Self, ReleaseDiskError> {
        let repository = VersionRepository::create_empty(vfs, path)?;
        let refuse = |cause, why: String| {
            Err(ReleaseDiskError::new(cause, format!("{} {why}", display_path(path))))
        };
        let lock = match repository.dir.lock_dir(Path::new("")) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                return refuse(
                    DiskErrorCause::Busy,
                    "is in use by another follower of a release, or by `octopii send --release`: \
                     wait for that process to finish. Hosts that share a file system need a \
                     directory each"
                        .into(),
                );
            }
            lock => lock.map_err(failed(path))?,
        };
        let marker = repository.path.join(MARKER);
        let mark = || {
            write_file_durable(&**vfs, &marker, format!("{name}\n").as_bytes())
                .map_err(failed(&marker))
        };
        match read_file(&**vfs, &marker, 1024)
            .map(|text| String::from_utf8_lossy(&text).trim_end().to_owned())
        {
            Ok(own) if own == name => {}
            // A mistyped name has left nothing to protect.
            Ok(_) if repository.versions().is_ok_and(|versions| versions.is_empty()) => mark()?,
            Ok(own) => {
                return refuse(
                    DiskErrorCause::Unusable,
                    format!("belongs to {own:?}: choose another directory"),
                );
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let mut names = repository.dir.list(Path::new("")).map_err(failed(path))?;
                let is_own = |name: &str| match name.trim_end_matches(".tmp") {
                    VERSIONS | INCOMING | STATE | GOOD | LATEST_TIME | CURRENT | NEXT | RESERVE
                    | UNSAVED | UNCHECKED => is_reopened,
                    own => own == MARKER || name == "lost+found",
                };
                if let Some(other) = names.find(|it| !it.to_str().is_some_and(is_own)) {
                    let other = display_path(other.as_ref());
                    let why = format!(
                        "already contains other files, such as {other}: choose a new or empty \
                         directory"
                    );
                    return refuse(DiskErrorCause::Unusable, why);
                }
                mark()?;
            }
            Err(e) => return Err(failed(&marker)(e)),
        }
        repository.create_layout()?;
        let site = Self::load(repository, lock)?;
        site.fill_reserve();
        Ok(site)
    }

    /// Reads an existing site of the release `name`, without its lock, and writes nothing. The
    /// caller must not change the site.
    pub(crate) fn inspect(
        vfs: &Arc<dyn Vfs>,
        path: &Path,
        name: &str,
    ) -> Result<Self, ReleaseDiskError> {
        let marker = path.join(MARKER);
        let why = match read_file(&**vfs, &marker, 1024) {
            Ok(own) if own.trim_ascii_end() == name.as_bytes() => {
                return Self::load(VersionRepository::open(vfs, path)?, None);
            }
            Ok(own) => {
                let own = String::from_utf8_lossy(own.trim_ascii_end());
                format!("follows the release {own:?} of a cluster: pass that name instead")
            }
            Err(e)
                if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
            {
                "has no release: name the directory that you gave to `send --release`".to_owned()
            }
            Err(e) => return Err(failed(&marker)(e)),
        };
        let shown = if path.is_empty() { Path::new(".") } else { path };
        Err(ReleaseDiskError::new(
            DiskErrorCause::Unusable,
            format!("{} {why}", display_path(shown)),
        ))
    }

    fn load(
        repository: VersionRepository,
        lock: Option<Box<dyn LockGuard>>,
    ) -> Result<Self, ReleaseDiskError> {
        let mut state: DeploySiteState = repository.load(STATE)?.unwrap_or_default();
        let mut good = repository.load(GOOD)?;
        let is_unsaved = repository.dir.attributes(Path::new(UNSAVED)).is_ok();
        if is_unsaved {
            good = state.announced.take().or(good);
        }
        if is_unsaved && repository.dir.attributes(Path::new(UNCHECKED)).is_ok() {
            state.unchecked = repository
                .dir
                .read_link(Path::new(CURRENT))
                .ok()
                .and_then(|to| version_in(to.as_ref()));
        }
        Ok(Self {
            state: Arc::new(Mutex::new(state)),
            good: Arc::new(Mutex::new(good)),
            updating: Arc::new(Mutex::new(if is_unsaved {
                StateDurability::Unsaved
            } else {
                StateDurability::Whole
            })),
            repository,
            _lock: Arc::new(lock),
        })
    }

    /// Does not block.
    pub fn state(&self) -> DeploySiteState {
        self.state.lock().clone()
    }

    /// Changes the state durably. On a full disk, only this process knows the change until a later
    /// call can store it. After a crash, the command after the switch is then due again, and so is
    /// a check that was due.
    pub fn update(
        &self,
        change: impl FnOnce(&mut DeploySiteState),
    ) -> Result<(), ReleaseDiskError> {
        let mut stored = self.updating.lock();
        let before = self.state();
        let mut state = before.clone();
        change(&mut state);
        if state == before && *stored == StateDurability::Whole {
            return Ok(());
        }
        let earlier_good = *self.good.lock();
        let good = if state.announced.is_none() {
            before.announced.or(earlier_good)
        } else {
            earlier_good
        };
        let store = || {
            let is_stored = *stored == StateDurability::Whole && good == earlier_good;
            if !is_stored && let Some(good) = good {
                self.repository.store(GOOD, &good)?;
            }
            self.repository.store(STATE, &state)
        };
        let concerns_hooks =
            state.announced != before.announced || state.unchecked != before.unchecked;
        let now = match self.with_reserve(store) {
            Ok(()) => StateDurability::Whole,
            Err(error) if error.cause != DiskErrorCause::Full => return Err(error),
            Err(_) if concerns_hooks || *stored == StateDurability::Unsaved => {
                StateDurability::Unsaved
            }
            Err(_) => StateDurability::Behind,
        };
        let is_unsaved = now == StateDurability::Unsaved;
        if is_unsaved != (*stored == StateDurability::Unsaved)
            || is_unsaved && state.unchecked != before.unchecked
        {
            self.mark(UNCHECKED, is_unsaved && state.unchecked.is_some())?;
            self.mark(UNSAVED, is_unsaved)?;
        }
        *stored = now;
        *self.good.lock() = good;
        *self.state.lock() = state;
        Ok(())
    }

    /// An empty file needs no more space than the link.
    fn mark(&self, name: &str, is_set: bool) -> Result<(), ReleaseDiskError> {
        let dir = &self.repository.dir;
        let mark = Path::new(name);
        let changed = match is_set {
            true => {
                unless(io::ErrorKind::AlreadyExists, dir.open(mark, OpenMode::CreateNew).map(drop))
            }
            false => unless(io::ErrorKind::NotFound, dir.remove_file(mark)),
        };
        changed
            .and_then(|()| dir.sync_dir(Path::new("")))
            .map_err(failed(&self.repository.path.join(mark)))
    }

    /// Returns the latest version for which the command after the switch has succeeded. A service
    /// can still run in it. Does not block.
    pub fn last_good(&self) -> Option<u64> {
        self.state().announced.or(*self.good.lock())
    }

    /// Returns the last good version before the one that [`last_good`](Self::last_good) returns, as
    /// far as it is known.
    pub fn good_before(&self) -> Option<u64> {
        let good = *self.good.lock();
        good.filter(|good| self.last_good() != Some(*good))
    }

    /// Returns whether the link has recently led to a version. Does not block.
    pub fn has_served(&self, version: u64) -> bool {
        self.state.lock().history.iter().any(|(served, _)| *served == version)
    }

    /// Returns the version of the link.
    pub fn current(&self) -> Option<u64> {
        let target = self.repository.dir.read_link(Path::new(CURRENT)).ok()?;
        let exact = |target: &Path| {
            version_in(target).filter(|version| installed(*version).join(FILES) == target)
        };
        exact(target.as_ref()).or_else(|| exact(&self.resolve_link()?))
    }

    /// Returns where the link really leads, if that is below the site. An operator can have written
    /// it in any form.
    fn resolve_link(&self) -> Option<PathBuf> {
        let VersionRepository { vfs, path, .. } = &self.repository;
        Some(vfs.canonicalize(&path.join(CURRENT)).ok()?.strip_prefix(path).ok()?.to_owned())
    }

    /// Returns what distinguishes this directory from its copies, also on other machines. It
    /// changes at each start of a Linux machine, because the clones of a disk have the same inodes.
    pub fn instance(&self) -> Vec<u8> {
        let VersionRepository { vfs, dir, .. } = &self.repository;
        let (device, inode) =
            dir.attributes(Path::new("")).map(|found| found.id).unwrap_or_default();
        let boot = read_file(&**vfs, Path::new(BOOT_ID), 64).unwrap_or_default();
        [&device.to_le_bytes()[..], &inode.to_le_bytes(), &boot].concat()
    }

    /// Returns the version of the link, unless its files are missing. The command after the switch
    /// is then due again. If the site `is_reopened` and has lost its link, that comes back, because
    /// the head can be a version that fails its check.
    pub fn resume(&self, is_reopened: bool) -> Result<Option<u64>, ReleaseDiskError> {
        let repository = &self.repository;
        let DeploySiteState { history, moved, .. } = self.state();
        let is_intact = |version: &u64| {
            let content =
                repository.manifest(&installed(*version)).and_then(|manifest| summarize(&manifest));
            content.is_ok_and(|content| {
                repository.adopt(*version, &content, VerifyDepth::Quick).is_ok()
            })
        };
        let is_missing = |path: &Path| {
            repository.dir.attributes(path).is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
        };
        if is_reopened
            && let Some((last, _)) = history.last()
            && is_missing(CURRENT.as_ref())
            && is_intact(last)
        {
            self.switch(*last, moved)?;
        }
        match self.current() {
            Some(lost) if has_lost(&repository.dir, lost) => {
                self.update(|it| it.announced = None).map(|()| None)
            }
            current => Ok(current),
        }
    }

    /// Returns whether somebody has removed or moved the directory, or a part that the version
    /// `current` or the next one needs.
    pub fn is_gone(&self, current: Option<u64>) -> bool {
        let VersionRepository { vfs, path, dir, .. } = &self.repository;
        let mut parts = [VERSIONS, INCOMING].into_iter().chain(current.map(|_| CURRENT));
        let is_replaced = vfs.open_dir(path).and_then(|now| {
            parts.try_for_each(|part| now.attributes(Path::new(part)).map(drop))?;
            Ok(current.is_some_and(|current| has_lost(&now, current))
                || now.attributes(Path::new(MARKER))?.id != dir.attributes(Path::new(MARKER))?.id)
        });
        is_replaced.unwrap_or_else(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Points the link at a verified version, in one step. Durable when this returns.
    pub fn switch(&self, version: u64, moved: u64) -> Result<(), ReleaseDiskError> {
        let dir = &self.repository.dir;
        let current = self.current();
        if dir.attributes(Path::new(CURRENT)).is_ok_and(|it| it.kind == EntryKind::Directory) {
            let path = display_path(&self.repository.path.join(CURRENT));
            return Err(ReleaseDiskError::new(
                DiskErrorCause::Unusable,
                format!("{path} is a directory, not a symlink: move it away"),
            ));
        }
        // The state comes first, so that the command is due after any crash.
        self.update(|state| {
            state.moved = moved;
            if current != Some(version) {
                state.announced = None;
                state
                    .history
                    .retain(|(earlier, _)| ![Some(version), current].contains(&Some(*earlier)));
                state
                    .history
                    .extend(current.into_iter().chain([version]).map(|version| (version, now())));
            }
        })?;
        let switch = || {
            if current != Some(version) {
                unless(io::ErrorKind::NotFound, dir.remove_file(Path::new(NEXT)))?;
                dir.create_link(Path::new(NEXT), installed(version).join(FILES).as_os_str())?;
                dir.rename(Path::new(NEXT), Path::new(CURRENT), true)?;
            }
            dir.sync_dir(Path::new(""))
        };
        self.with_reserve(|| switch().map_err(failed(&self.repository.path.join(CURRENT))))
    }

    /// Removes the versions that nobody needs, and the old leftovers.
    pub fn prune(&self, retention: &VersionRetention) -> Result<(), ReleaseDiskError> {
        // A switch can have failed before its sync. A power cut would then bring back a link to a
        // removed version.
        self.repository.dir.sync_dir(Path::new("")).map_err(failed(&self.repository.path))?;

        let mut history = self.state().history;
        let older = history.len().saturating_sub(KEPT);
        history.extract_if(..older, |(_, left)| left.saturating_add(GRACE) < now()).for_each(drop);

        let present = self.repository.versions()?;
        let latest_first = history.iter().rev().map(|(version, _)| *version);
        let kept = self.versions_to_keep(retention, &present, latest_first);
        let others = present.into_iter().filter(|version| !kept.contains(version));
        let cleared = self.repository.clear(others, &retention.unfinished);

        // A full disk has room for the state only now.
        let updated = self.update(|state| state.history = history);
        self.fill_reserve();
        cleared.and(updated)
    }

    /// Returns the versions that must stay, plus the previous and the `recent` ones as far as the
    /// limit allows.
    fn versions_to_keep(
        &self,
        retention: &VersionRetention,
        present: &[u64],
        recent: impl Iterator<Item = u64>,
    ) -> BTreeSet<u64> {
        let mut kept: BTreeSet<_> = retention.needed.iter().copied().collect();
        let linked = self.current().or_else(|| version_in(&self.resolve_link()?));
        kept.extend(linked);
        kept.extend(self.last_good());

        for version in retention.previous.into_iter().chain(recent) {
            let has_room = retention.limit.is_none_or(|limit| kept.len() < limit);
            if has_room && present.contains(&version) {
                kept.insert(version);
            }
        }
        kept
    }

    /// Repeats a small `write` that has found the disk full, with the space of the reserve, and
    /// then of all unfinished copies.
    pub(crate) fn with_reserve(
        &self,
        write: impl Fn() -> Result<(), ReleaseDiskError>,
    ) -> Result<(), ReleaseDiskError> {
        let repository = &self.repository;
        let is_full = |written: &Result<(), ReleaseDiskError>| {
            written.as_ref().is_err_and(|it| it.cause == DiskErrorCause::Full)
        };
        let mut written = write();
        if is_full(&written) && repository.dir.remove_file(Path::new(RESERVE)).is_ok() {
            written = write();
        }
        if is_full(&written) {
            if let Err(error) = repository.tidy(&[], AbandonedCopies::All) {
                tracing::warn!("cannot remove leftover files: {}", error.message);
            }
            written = write();
        }
        written
    }

    /// Creates the reserve, unless that would take the last space of the disk.
    fn fill_reserve(&self) {
        let VersionRepository { vfs, dir, path, .. } = &self.repository;
        let reserve = Path::new(RESERVE);
        let fill = || {
            if dir.attributes(reserve).is_ok_and(|it| it.len > 0)
                || vfs.free_space(path)? < 2 * RESERVE_BYTES
            {
                return Ok(());
            }
            unless(io::ErrorKind::NotFound, dir.remove_file(reserve))?;
            let file = dir.open(reserve, OpenMode::CreateNew)?;
            file.allocate(RESERVE_BYTES).and_then(|()| file.set_len(RESERVE_BYTES))
        };
        if let Err(error) = fill() {
            tracing::debug!(
                "cannot reserve space in {} for use when the disk is full: {error}",
                display_path(path)
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_goes_back_on_a_disk_that_stays_full() {
        /// Another program takes every block that becomes free.
        #[derive(Debug, Default)]
        struct Filled(std::sync::atomic::AtomicBool);

        impl octopii_vfs::VfsLayer for Filled {
            fn inner(&self) -> &dyn Vfs {
                &octopii_vfs::RealVfs
            }

            fn open(&self, path: &Path, mode: OpenMode) -> io::Result<octopii_vfs::FileHandle> {
                match self.0.load(std::sync::atomic::Ordering::Relaxed) && mode != OpenMode::Read {
                    true => Err(io::ErrorKind::StorageFull.into()),
                    false => octopii_vfs::RealVfs.open(path, mode),
                }
            }
        }

        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(Filled::default());
        let open = || {
            DeploySite::open(&(Arc::clone(&disk) as Arc<dyn Vfs>), dir.path(), "site", false)
                .unwrap()
        };
        let site = open();
        site.switch(1, 0).and_then(|()| site.update(|state| state.announced = Some(1))).unwrap();
        disk.0.store(true, std::sync::atomic::Ordering::Relaxed);
        site.update(|state| state.id = 7).unwrap();
        drop(site);
        let site = open();
        assert_eq!(site.state().announced, Some(1), "a restart alone must not repeat the command");
        site.switch(2, 0).and_then(|()| site.update(|state| state.announced = Some(2))).unwrap();
        site.switch(1, 0).unwrap();
        drop(site);
        // The service runs version 2, although the stored state still names version 1.
        let site = open();
        assert_eq!((site.current(), site.state().announced), (Some(1), None));
        assert_eq!(
            site.state().unchecked,
            None,
            "the command must not wait for the cluster and a check"
        );
        site.update(|state| state.unchecked = Some(1)).unwrap();
        drop(site);
        let site = open();
        assert_eq!(site.state().unchecked, Some(1));

        site.update(|state| state.announced = Some(1)).unwrap();
        disk.0.store(false, std::sync::atomic::Ordering::Relaxed);
        site.update(|_| ()).unwrap();
        drop(site);
        assert_eq!(open().state().announced, Some(1));
    }

    /// A follower records its cluster while its command after the switch ends.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "a pause lets real threads overlap")]
    fn updates_at_the_same_time_are_all_kept() {
        let (dir, vfs) =
            (tempfile::tempdir().unwrap(), Arc::new(octopii_vfs::RealVfs) as Arc<dyn Vfs>);
        let site = DeploySite::open(&vfs, dir.path(), "site", false).unwrap();
        // Without the pause, the threads of a busy machine run one after the other.
        let count = |state: &mut DeploySiteState| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            state.moved += 1;
        };
        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| (0..10).for_each(|_| site.update(count).unwrap()));
            }
        });
        drop(site);
        assert_eq!(DeploySite::open(&vfs, dir.path(), "site", false).unwrap().state().moved, 40);
    }
}
