//! A repository with the link `current`, for one process at a time. All methods block.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_raft::internal::releases::Content;
use octopii_transfer::display_path;
use octopii_vfs::{DirHandle, EntryKind, LockGuard, Vfs, read_file, write_file_durable};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::{Cause, DiskError, failed};
use super::manifest::{Depth, summarize};
use super::repository::{FILES, INCOMING, Repository, VERSIONS, installed, unless};
use crate::certificates::now;

/// Names the release. Octopii removes versions only from a directory with this file.
pub const MARKER: &str = "octopii-release";
const STATE: &str = "state";
const CURRENT: &str = "current";
const NEXT: &str = ".octopii-current";

/// Number of the latest current versions that stay, and the seconds for which every one stays. Programs can still run in them.
const KEPT: usize = 3;
const GRACE: u64 = 600;

#[derive(Debug, Clone)]
pub(crate) struct Site {
    pub(crate) repository: Repository,
    state: Arc<Mutex<State>>,
    /// Orders the updates. Readers of `state` do not wait for their syncs.
    updating: Arc<Mutex<()>>,
    _lock: Arc<Option<Box<dyn LockGuard>>>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct State {
    /// Random.
    pub(crate) id: u64,
    /// Formation of the cluster of the versions, or 0.
    pub(crate) formation: u64,
    /// Revision of the latest head that this site has followed.
    pub(crate) moved: u64,
    /// The version for which the command after the switch has succeeded.
    pub(crate) announced: Option<u64>,
    /// A version that was repaired while the link led to it, and has not passed the check since.
    pub(crate) unchecked: Option<u64>,
    /// The versions that have been current, the latest last, each with the time of the switch away from it.
    history: Vec<(u64, u64)>,
}

/// Returns whether all files of a version are missing. No version is empty.
fn has_lost(site: &DirHandle, version: u64) -> bool {
    let names = site.list(&installed(version).join(FILES));
    names.map_or_else(|e| e.kind() == io::ErrorKind::NotFound, |mut names| names.next().is_none())
}

impl Site {
    /// Opens and locks the site of the release `name`. Refuses a directory with anything else. If it `is_reopened`, it can have
    /// the remains of a site without their marker, because a step can write while somebody removes the directory.
    pub(crate) fn open(
        vfs: &Arc<dyn Vfs>,
        path: &Path,
        name: &str,
        is_reopened: bool,
    ) -> Result<Self, DiskError> {
        let repository = Repository::create_empty(vfs, path)?;
        let refuse = |cause, why: String| Err(DiskError::new(cause, format!("{} {why}", display_path(path))));
        let lock = match repository.dir.lock_dir(Path::new("")) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                return refuse(
                    Cause::Busy,
                    "is in use by another follower or sender: wait for its end".into(),
                );
            }
            lock => lock.map_err(failed(path))?,
        };
        let marker = repository.path.join(MARKER);
        let mark =
            || write_file_durable(&**vfs, &marker, format!("{name}\n").as_bytes()).map_err(failed(&marker));
        match read_file(&**vfs, &marker, 1024)
            .map(|text| String::from_utf8_lossy(&text).trim_end().to_owned())
        {
            Ok(own) if own == name => {}
            // A mistyped name has left nothing to protect.
            Ok(_) if repository.versions().is_ok_and(|versions| versions.is_empty()) => mark()?,
            Ok(own) => {
                return refuse(Cause::Unusable, format!("belongs to {own:?}: choose another directory"));
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let mut names = repository.dir.list(Path::new("")).map_err(failed(path))?;
                let is_own = |name: &str| match name.trim_end_matches(".tmp") {
                    VERSIONS | INCOMING | STATE | CURRENT | NEXT => is_reopened,
                    own => own == MARKER || name == "lost+found",
                };
                if let Some(other) = names.find(|it| !it.to_str().is_some_and(is_own)) {
                    let other = display_path(other.as_ref());
                    let why = format!("has other content, such as {other}: choose a new or empty directory");
                    return refuse(Cause::Unusable, why);
                }
                mark()?;
            }
            Err(e) => return Err(failed(&marker)(e)),
        }
        repository.create_layout()?;
        let site = Self {
            state: Arc::new(Mutex::new(repository.load(STATE)?.unwrap_or_default())),
            updating: Arc::default(),
            repository,
            _lock: Arc::new(lock),
        };
        site.update(|state| state.id = if state.id == 0 { rand::random() } else { state.id }).map(|()| site)
    }

    /// Does not block.
    pub(crate) fn state(&self) -> State {
        self.state.lock().clone()
    }

    /// Changes the state durably.
    pub(crate) fn update(&self, change: impl FnOnce(&mut State)) -> Result<(), DiskError> {
        let _turn = self.updating.lock();
        let mut state = self.state();
        change(&mut state);
        if state != self.state() {
            self.repository.store(STATE, &state)?;
            *self.state.lock() = state;
        }
        Ok(())
    }

    /// Returns the version of the link.
    pub(crate) fn current(&self) -> Option<u64> {
        let target = self.repository.dir.read_link(Path::new(CURRENT)).ok()?;
        let version = Path::new(&target).parent()?.file_name()?.to_str()?.parse().ok()?;
        (installed(version).join(FILES) == target).then_some(version)
    }

    /// Returns the version of the link, unless its files are missing. The command after the switch is then due again. If the
    /// site `is_reopened` and has lost its link, that comes back, because the head can be a version that fails its check.
    pub(crate) fn resume(&self, is_reopened: bool) -> Result<Option<u64>, DiskError> {
        let repository = &self.repository;
        let State { history, moved, .. } = self.state();
        let is_intact = |version: &u64| {
            let content = repository.manifest(&installed(*version)).and_then(|manifest| summarize(&manifest));
            content.is_ok_and(|content| repository.adopt(*version, &content, Depth::Quick).is_ok())
        };
        let is_missing =
            |path: &Path| repository.dir.attributes(path).is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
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

    /// Returns whether somebody has removed or moved the directory, or a part that the version `current` or the next one needs.
    pub(crate) fn is_gone(&self, current: Option<u64>) -> bool {
        let Repository { vfs, path, dir, .. } = &self.repository;
        let mut parts = [VERSIONS, INCOMING].into_iter().chain(current.map(|_| CURRENT));
        let is_replaced = vfs.open_dir(path).and_then(|now| {
            parts.try_for_each(|part| now.attributes(Path::new(part)).map(drop))?;
            Ok(current.is_some_and(|current| has_lost(&now, current))
                || now.attributes(Path::new(MARKER))?.id != dir.attributes(Path::new(MARKER))?.id)
        });
        is_replaced.unwrap_or_else(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Points the link at a verified version, in one step. Durable when this returns.
    pub(crate) fn switch(&self, version: u64, moved: u64) -> Result<(), DiskError> {
        let dir = &self.repository.dir;
        let current = self.current();
        if dir.attributes(Path::new(CURRENT)).is_ok_and(|it| it.kind == EntryKind::Directory) {
            let path = display_path(&self.repository.path.join(CURRENT));
            return Err(DiskError::new(
                Cause::Unusable,
                format!("{path} is a directory, not a link: move it away"),
            ));
        }
        // The state comes first, so that the command is due after any crash.
        self.update(|state| {
            state.moved = moved;
            if current != Some(version) {
                state.announced = None;
                state.history.retain(|(earlier, _)| ![Some(version), current].contains(&Some(*earlier)));
                state.history.extend(current.into_iter().chain([version]).map(|version| (version, now())));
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
        switch().map_err(failed(&self.repository.path.join(CURRENT)))
    }

    /// Removes the versions that are neither recent nor `wanted`.
    pub(crate) fn prune(&self, wanted: &[(u64, Content)]) -> Result<(), DiskError> {
        // A switch can have failed before its sync. A power cut would then bring back a link to a removed version.
        self.repository.dir.sync_dir(Path::new("")).map_err(failed(&self.repository.path))?;
        let mut history = self.state().history;
        let older = history.len().saturating_sub(KEPT);
        history.extract_if(..older, |(_, left)| left.saturating_add(GRACE) < now()).for_each(drop);
        let recent = history.iter().map(|(version, _)| *version);
        let kept: Vec<_> =
            recent.chain(self.current()).chain(wanted.iter().map(|(version, _)| *version)).collect();
        let others = self.repository.versions()?.into_iter().filter(|version| !kept.contains(version));
        let cleared =
            self.repository.clear(others, &wanted.iter().map(|(_, content)| *content).collect::<Vec<_>>());
        // A full disk has room for the state only now.
        cleared.and(self.update(|state| state.history = history))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower records its cluster while its command after the switch ends.
    #[test]
    fn updates_at_the_same_time_are_all_kept() {
        let (dir, vfs) = (tempfile::tempdir().unwrap(), Arc::new(octopii_vfs::RealVfs) as Arc<dyn Vfs>);
        let site = Site::open(&vfs, dir.path(), "site", false).unwrap();
        std::thread::scope(|threads| {
            for _ in 0..4 {
                threads.spawn(|| (0..10).for_each(|_| site.update(|state| state.moved += 1).unwrap()));
            }
        });
        drop(site);
        assert_eq!(Site::open(&vfs, dir.path(), "site", false).unwrap().state().moved, 40);
    }
}
