//! The watcher on the crate notify, which uses FSEvents on macOS.
//!
//! FSEvents merges the events of a path, and loses their order. The watcher therefore keeps only
//! the paths, and whether their names have changed. It reads all else from the file system.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use notify::event::{CreateKind, ModifyKind, RemoveKind};
use notify::{
    Config, Event, EventKind, EventKindMask, RecommendedWatcher, RecursiveMode, Watcher as _,
};
use parking_lot::Mutex;

use super::hard_links::HardLinkIndex;
use super::{ChangedDirs, IgnoreFilter, WatchBackend, has_own_time, is_missing};

/// Maximum number of waiting paths. Beyond it, changes are unknown.
const MAX_PATHS: usize = 16_384;

pub(super) struct PortableWatcher {
    queue: Arc<EventQueue>,
    links: HardLinkIndex,
    /// Ends its thread when it is dropped. The lock only makes it `Sync`.
    _events: Mutex<RecommendedWatcher>,
}

/// The part that the thread of notify shares.
struct EventQueue {
    /// Path without links, as events have it. On macOS, `/tmp` and `/var` are links.
    root: PathBuf,
    ignored: IgnoreFilter,
    waiting: Mutex<PendingEvents>,
}

#[derive(Default)]
struct PendingEvents {
    /// Paths below the root, each with whether it was created, removed or renamed.
    paths: BTreeMap<PathBuf, bool>,
    is_lost: bool,
    error: Option<io::Error>,
}

impl PortableWatcher {
    pub(super) fn new(root: &Path, ignored: IgnoreFilter) -> io::Result<Self> {
        let queue = Arc::new(EventQueue {
            root: fs::canonicalize(root)?,
            ignored,
            waiting: Mutex::default(),
        });
        // The end of a write reports changes through mapped memory.
        let kinds = EventKindMask::CORE | EventKindMask::ACCESS_CLOSE;
        let config = Config::default().with_follow_symlinks(false).with_event_kinds(kinds);
        let shared = Arc::clone(&queue);
        let mut events =
            RecommendedWatcher::new(move |event| shared.push(event), config).map_err(to_io)?;
        events.watch(&queue.root, RecursiveMode::Recursive).map_err(to_io)?;
        let mut links = HardLinkIndex::default();
        links.update(&queue.root, &queue.ignored, &mut ChangedDirs::default())?;
        Ok(Self { queue, links, _events: Mutex::new(events) })
    }

    /// Records the changes at a path.
    fn apply(&mut self, path: &Path, is_renamed: bool, changed: &mut ChangedDirs) {
        let now = match fs::symlink_metadata(self.queue.root.join(path)) {
            Ok(now) => Some(now),
            Err(e) if is_missing(&e) => None,
            // For example, the path is too long.
            Err(_) => {
                changed.add_all_below(Path::new(""));
                return changed.add_replaced(path);
            }
        };
        let path = &self.spelling(path, now.as_ref().is_some_and(|now| !now.is_symlink()));
        let dir = path.parent().unwrap_or(path);
        changed.add(dir);
        if is_renamed || !now.as_ref().is_some_and(fs::Metadata::is_dir) {
            self.links.noted.insert(path.clone());
        }
        match now {
            Some(now) if (self.queue.ignored)(path, now.is_dir()) && dir != path => {}
            Some(now) if now.is_dir() => {
                changed.add(path);
                if is_renamed {
                    changed.add_all_below(path);
                    changed.add_replaced(path);
                }
            }
            Some(now) if has_own_time(&now) => changed.add_replaced(path),
            _ => {}
        }
    }

    /// Returns a path as the directories list it. If the file system ignores case or Unicode
    /// normalization, an event can have another spelling. `resolves_name` is false for a link and
    /// for a missing entry.
    fn spelling(&self, path: &Path, resolves_name: bool) -> PathBuf {
        let root = &self.queue.root;
        let listed = |path: &Path| {
            Some(fs::canonicalize(root.join(path)).ok()?.strip_prefix(root).ok()?.to_owned())
        };
        let found = match resolves_name {
            true => listed(path),
            false => path
                .parent()
                .and_then(listed)
                .zip(path.file_name())
                .map(|(dir, name)| dir.join(name)),
        };
        found.unwrap_or_else(|| path.to_owned())
    }
}

impl WatchBackend for PortableWatcher {
    fn has_events(&self) -> io::Result<bool> {
        let waiting = self.queue.waiting.lock();
        Ok(waiting.is_lost || waiting.error.is_some() || !waiting.paths.is_empty())
    }

    fn changes(&mut self) -> io::Result<Option<ChangedDirs>> {
        let PendingEvents { paths, is_lost, error } =
            std::mem::take(&mut *self.queue.waiting.lock());
        if is_lost || error.is_some() {
            return error.map_or(Ok(None), Err);
        }
        let mut changed = ChangedDirs::default();
        for (path, is_renamed) in paths {
            self.apply(&path, is_renamed, &mut changed);
        }
        self.links.update(&self.queue.root, &self.queue.ignored, &mut changed)?;
        Ok(Some(changed))
    }
}

impl EventQueue {
    fn push(&self, event: notify::Result<Event>) {
        let event = match event.map_err(to_io) {
            Ok(event) => event,
            Err(e) if is_missing(&e) => return,
            Err(e) => return self.waiting.lock().error = Some(e),
        };
        let is_mount = matches!(
            event.kind,
            EventKind::Create(CreateKind::Other) | EventKind::Remove(RemoveKind::Other)
        );
        let is_gone =
            matches!(event.kind, EventKind::Remove(_) | EventKind::Modify(ModifyKind::Name(_)));
        let is_renamed = is_gone || event.kind.is_create();
        let mut is_lost = event.need_rescan() || is_mount;
        for path in &event.paths {
            match path.strip_prefix(&self.root) {
                Ok(path) if path.as_os_str().is_empty() && is_gone => is_lost = true,
                Ok(path) if self.is_ignored(path) => {}
                Ok(path) => {
                    let paths = &mut self.waiting.lock().paths;
                    match paths.len() < MAX_PATHS {
                        true => *paths.entry(path.to_owned()).or_default() |= is_renamed,
                        false => is_lost = true,
                    }
                }
                Err(_) => is_lost = true,
            }
        }
        self.waiting.lock().is_lost |= is_lost;
    }

    /// Returns whether a path is ignored as a file and as a directory. A merged event can concern
    /// both.
    fn is_ignored(&self, path: &Path) -> bool {
        let mut dirs = path.ancestors().filter(|dir| !dir.as_os_str().is_empty());
        dirs.any(|dir| (self.ignored)(dir, true) && (dir != path || (self.ignored)(path, false)))
    }
}

fn to_io(error: notify::Error) -> io::Error {
    match error.kind {
        notify::ErrorKind::Io(error) => error,
        notify::ErrorKind::PathNotFound => io::ErrorKind::NotFound.into(),
        notify::ErrorKind::MaxFilesWatch => io::Error::new(
            io::ErrorKind::QuotaExceeded,
            "this process watches too many directories: raise the limit with `ulimit -n`",
        ),
        _ => io::Error::other(error),
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "changes files like another program")]
mod tests;
