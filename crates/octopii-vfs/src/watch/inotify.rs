//! The watcher for Linux.
//!
//! inotify watches single directories. The watcher therefore watches all directories below its
//! root, and those that appear later.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, ioctl_fionread};

use super::hard_links::HardLinkIndex;
use super::{ChangedDirs, IgnoreFilter, WatchBackend, has_own_time, is_missing};

/// Maximum number of events in one call. The queue of the kernel is shorter by default.
const MAX_EVENTS: usize = 1 << 20;

/// Maximum length of a path in one system call, in bytes.
const MAX_PATH: usize = 4095;

pub(super) struct InotifyWatcher {
    inotify: OwnedFd,
    dirs: WatchedDirs,
}

/// Directories with a watch. Each watch has an id from the kernel, which follows the directory when
/// it moves.
struct WatchedDirs {
    root: PathBuf,
    ids: BTreeMap<PathBuf, i32>,
    /// A directory has several paths if a bind mount shows it again.
    paths: BTreeMap<i32, Vec<PathBuf>>,
    links: HardLinkIndex,
    /// Directories without a watch, because their mode or that of a directory above them forbids
    /// it.
    forbidden: BTreeSet<PathBuf>,
    ignored: IgnoreFilter,
}

impl InotifyWatcher {
    pub(super) fn new(root: &Path, ignored: IgnoreFilter) -> io::Result<Self> {
        let inotify =
            inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).map_err(limit_reached)?;
        let mut dirs = WatchedDirs {
            root: root.to_owned(),
            ids: BTreeMap::new(),
            paths: BTreeMap::new(),
            links: HardLinkIndex::default(),
            forbidden: BTreeSet::new(),
            ignored,
        };
        dirs.add(&inotify, PathBuf::new())?;
        dirs.links.update(root, &dirs.ignored, &mut ChangedDirs::default())?;
        Ok(Self { inotify, dirs })
    }
}

impl WatchBackend for InotifyWatcher {
    fn has_events(&self) -> io::Result<bool> {
        Ok(ioctl_fionread(&self.inotify)? > 0)
    }

    fn changes(&mut self) -> io::Result<Option<ChangedDirs>> {
        let mut changed = ChangedDirs::default();
        let mut buffer = [MaybeUninit::uninit(); 32 << 10];
        let mut events = Reader::new(&self.inotify, &mut buffer);
        for _ in 0..MAX_EVENTS {
            let event = match events.next() {
                Ok(event) => event,
                Err(Errno::AGAIN) => {
                    self.dirs.links.update(&self.dirs.root, &self.dirs.ignored, &mut changed)?;
                    return Ok(Some(changed));
                }
                Err(Errno::INTR) => continue,
                Err(e) => return Err(e.into()),
            };
            let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            if !self.dirs.apply(&self.inotify, event.wd(), event.events(), name, &mut changed)? {
                return Ok(None);
            }
        }
        Ok(None)
    }
}

impl WatchedDirs {
    /// Processes an event. Returns false if changes are unknown.
    fn apply(
        &mut self,
        inotify: &OwnedFd,
        id: i32,
        flags: ReadFlags,
        name: Option<&OsStr>,
        changed: &mut ChangedDirs,
    ) -> io::Result<bool> {
        let unknown = ReadFlags::QUEUE_OVERFLOW
            | ReadFlags::UNMOUNT
            | ReadFlags::MOVE_SELF
            | ReadFlags::DELETE_SELF;
        if flags.intersects(unknown) {
            return Ok(false);
        }
        // Events of a removed watch can follow. The directory above has reported the change.
        for dir in self.paths.get(&id).cloned().unwrap_or_default() {
            if flags.contains(ReadFlags::IGNORED) {
                self.forget(inotify, &dir);
            } else {
                self.apply_in(inotify, &dir, flags, name, changed)?;
            }
        }
        Ok(true)
    }

    /// Processes an event for one path of its directory.
    fn apply_in(
        &mut self,
        inotify: &OwnedFd,
        dir: &Path,
        flags: ReadFlags,
        name: Option<&OsStr>,
        changed: &mut ChangedDirs,
    ) -> io::Result<()> {
        let path = name.map_or_else(|| dir.to_owned(), |name| dir.join(name));
        let is_directory = name.is_none() || flags.contains(ReadFlags::ISDIR);
        if name.is_some() && (self.ignored)(&path, is_directory) {
            return Ok(());
        }
        changed.add(dir);
        if !is_directory {
            // After an error, the file is gone, or reading it for a transfer reports the cause.
            if fs::symlink_metadata(self.root.join(&path)).is_ok_and(|now| has_own_time(&now)) {
                changed.add_replaced(&path);
            }
            self.links.noted.insert(path);
            return Ok(());
        }
        if flags.intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM) {
            self.remove(inotify, &path);
            // If two directories were exchanged, another one has the name now.
            self.add(inotify, path.clone())?;
            self.links.noted.insert(path.clone());
            if self.ids.contains_key(&path) {
                changed.add_all_below(&path);
                changed.add_replaced(&path);
            }
        }
        // A new mode or owner can also allow watches far below the directory.
        let mut new =
            if flags.contains(ReadFlags::ATTRIB) { self.take_forbidden(&path) } else { Vec::new() };
        new.extend(flags.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO).then_some(path));
        for path in new {
            changed.add_all_below(&path);
            changed.add_replaced(&path);
            self.add(inotify, path.clone())?;
            self.links.noted.insert(path);
        }
        Ok(())
    }

    /// Watches a directory and everything below it. Watches each directory before it reads the
    /// names, so that no change is missed.
    fn add(&mut self, inotify: &OwnedFd, path: PathBuf) -> io::Result<()> {
        let events = WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::MOVED_FROM
            | WatchFlags::MOVED_TO
            | WatchFlags::MODIFY
            | WatchFlags::ATTRIB
            // Reports changes through mapped memory.
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::ONLYDIR
            | WatchFlags::EXCL_UNLINK
            // A second path of the root must not take its further events away.
            | WatchFlags::MASK_ADD;
        let mut todo = vec![path];
        while let Some(path) = todo.pop() {
            let is_root = path.as_os_str().is_empty();
            let events = match is_root {
                true => events | WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF,
                false => events | WatchFlags::DONT_FOLLOW,
            };
            // The handle keeps a short path valid.
            let (at, _parent) = match self.reachable_path(&path) {
                Ok(found) => found,
                Err(e) if is_missing(&e) => {
                    self.note_missing(path, &e);
                    continue;
                }
                Err(e) => return Err(e),
            };
            let id = match inotify::add_watch(inotify, &at, events) {
                Ok(id) => id,
                Err(e @ (Errno::NOSPC | Errno::NOMEM)) => return Err(limit_reached(e)),
                Err(e) if is_root => return Err(e.into()),
                // Removed or replaced since, or unreadable. Reading the directory for a transfer
                // reports the cause.
                Err(e) => {
                    self.note_missing(path, &e.into());
                    continue;
                }
            };
            if self.ids.get(&path) != Some(&id) {
                self.forget(inotify, &path);
                self.paths.entry(id).or_default().push(path.clone());
                self.ids.insert(path.clone(), id);
            }
            let entries = match fs::read_dir(&at) {
                Ok(entries) => entries,
                // Removed or replaced since, or unreadable, as above.
                Err(e) if !is_root && is_missing(&e) => {
                    self.note_missing(path, &e);
                    continue;
                }
                Err(e) => return Err(e),
            };
            for entry in entries {
                let entry = match entry {
                    Err(e) if !is_root && is_missing(&e) => break,
                    entry => entry?,
                };
                let below = path.join(entry.file_name());
                if entry.file_type().is_ok_and(|kind| kind.is_dir())
                    && !(self.ignored)(&below, true)
                {
                    todo.push(below);
                }
            }
        }
        Ok(())
    }

    /// Returns a path to the directory that the kernel takes. Below the root, a path can have the
    /// maximum length. With the root, it is then too long, and leads through a handle of its parent
    /// instead.
    fn reachable_path(&self, path: &Path) -> io::Result<(PathBuf, Option<OwnedFd>)> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok((self.root.clone(), None));
        };
        let whole = self.root.join(path);
        if whole.as_os_str().len() <= MAX_PATH || path.as_os_str().len() > MAX_PATH {
            return Ok((whole, None));
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let mut dir = rustix::fs::open(&self.root, flags, Mode::empty())?;
        if !parent.as_os_str().is_empty() {
            dir = rustix::fs::openat(&dir, parent, flags, Mode::empty())?;
        }
        Ok((Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name), Some(dir)))
    }

    fn note_missing(&mut self, dir: PathBuf, error: &io::Error) {
        self.forbidden.extend((error.kind() == io::ErrorKind::PermissionDenied).then_some(dir));
    }

    /// Removes and returns the forbidden directories at and below `path`.
    fn take_forbidden(&mut self, path: &Path) -> Vec<PathBuf> {
        self.forbidden.extract_if(.., |dir| dir.starts_with(path)).collect()
    }

    /// Stops to watch a directory that was moved or removed, and everything below it.
    fn remove(&mut self, inotify: &OwnedFd, path: &Path) {
        self.take_forbidden(path);
        let below = self.ids.range(path.to_owned()..).take_while(|(dir, _)| dir.starts_with(path));
        let below: Vec<_> = below.map(|(dir, _)| dir.clone()).collect();
        for dir in below {
            self.forget(inotify, &dir);
        }
    }

    /// Forgets one path of a directory. Its watch ends with the last path.
    fn forget(&mut self, inotify: &OwnedFd, path: &Path) {
        let Some(id) = self.ids.remove(path) else { return };
        let paths = self.paths.entry(id).or_default();
        paths.retain(|other| other != path);
        if paths.is_empty() {
            self.paths.remove(&id);
            // Fails if the directory no longer exists, and its watch with it.
            let _ = inotify::remove_watch(inotify, id);
        }
    }
}

fn limit_reached(error: Errno) -> io::Error {
    match error {
        Errno::NOSPC => io::Error::new(
            io::ErrorKind::QuotaExceeded,
            "it has more directories than this user can watch: raise the limit, for example with `sysctl fs.inotify.max_user_watches=1000000`",
        ),
        Errno::MFILE => io::Error::new(
            io::ErrorKind::QuotaExceeded,
            "this user has too many inotify instances: raise the limit with `sysctl \
             fs.inotify.max_user_instances=1024`",
        ),
        error => error.into(),
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "changes files like another program")]
mod tests {
    use rustix::fs::{CWD, RenameFlags};

    use super::*;

    fn watch(root: &Path) -> InotifyWatcher {
        InotifyWatcher::new(
            root,
            Box::new(|path, _| path.extension().is_some_and(|it| it == "tmp")),
        )
        .unwrap()
    }

    /// Returns the directories among these that the reported changes affect.
    fn affected<'a>(watcher: &mut InotifyWatcher, dirs: &[&'a str]) -> Vec<&'a str> {
        let changed = watcher.changes().unwrap().unwrap();
        dirs.iter().copied().filter(|dir| changed.affects(Path::new(dir))).collect()
    }

    #[test]
    fn new_and_moved_directories_are_watched() {
        let home = tempfile::tempdir().unwrap();
        let root = home.path().join("root");
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::create_dir_all(root.join("x.tmp")).unwrap();
        let dirs = ["a", "a/b", "c", "c/b", "c/b/d"];
        let mut watcher = watch(&root);
        assert_eq!(watcher.changes().unwrap(), Some(ChangedDirs::default()));
        fs::write(root.join("a/f"), "").unwrap();
        assert_eq!(affected(&mut watcher, &dirs), ["a"]);
        // Ignored files cause no report.
        fs::write(root.join("a/f.tmp"), "").unwrap();
        fs::write(root.join("x.tmp/f"), "").unwrap();
        assert_eq!(watcher.changes().unwrap(), Some(ChangedDirs::default()));
        fs::rename(root.join("a"), root.join("c")).unwrap();
        fs::create_dir(root.join("c/b/d")).unwrap();
        assert_eq!(affected(&mut watcher, &dirs), ["c", "c/b", "c/b/d"]);
        fs::write(root.join("c/b/d/f"), "").unwrap();
        assert_eq!(affected(&mut watcher, &dirs), ["c", "c/b", "c/b/d"]);
        // The old path refers to another directory now.
        fs::create_dir(root.join("a")).unwrap();
        fs::rename(root.join("c/b"), root.join("a/b")).unwrap();
        assert_eq!(affected(&mut watcher, &["a/b", "c"]), ["a/b", "c"]);
        fs::write(root.join("a/b/d/f"), "more").unwrap();
        assert_eq!(affected(&mut watcher, &["a/b/d", "c"]), ["a/b/d"]);
        fs::remove_dir_all(root.join("a")).unwrap();
        assert_eq!(affected(&mut watcher, &["c"]), [""; 0]);
        assert_eq!(watcher.dirs.ids.len(), 2);
    }

    /// Without the search bit, a directory has a watch, but those below it cannot get one.
    #[test]
    fn directories_are_watched_after_a_mode_has_allowed_it() {
        use std::os::unix::fs::PermissionsExt;
        // Root then obeys modes, on this thread only.
        let mut rights = rustix::thread::capabilities(None).unwrap();
        rights.effective = rustix::thread::CapabilitySet::empty();
        rustix::thread::set_capabilities(None, rights).unwrap();
        for (dir, mode) in [("a", 0o600), ("a", 0), ("a/b", 0o300), ("", 0o600)] {
            let home = tempfile::tempdir().unwrap();
            let chmod =
                |mode| fs::set_permissions(home.path().join(dir), fs::Permissions::from_mode(mode));
            fs::create_dir_all(home.path().join("a/b/c")).unwrap();
            chmod(mode).unwrap();
            let mut watcher = watch(home.path());
            chmod(0o700).unwrap();
            assert_eq!(affected(&mut watcher, &["a/b/c"]), ["a/b/c"], "{dir} {mode:o}");
            fs::write(home.path().join("a/b/c/f"), "").unwrap();
            assert_eq!(affected(&mut watcher, &["a/b/c"]), ["a/b/c"], "{dir} {mode:o}");
            // Further changes of the mode cause no transfer of the content.
            chmod(0o750).unwrap();
            assert_eq!(affected(&mut watcher, &["a/b/c"]), [""; 0]);
        }
    }

    #[test]
    fn deepest_directory_is_watched() {
        use crate::{OpenMode, RealVfs, Vfs};
        let home = tempfile::tempdir().unwrap();
        let (root, mut path) = (RealVfs.open_dir(home.path()).unwrap(), PathBuf::new());
        for _ in 0..16 {
            path.push("d".repeat(255));
            root.create_dir(&path).unwrap();
        }
        let mut watcher = watch(home.path());
        root.open(&path.join("f"), OpenMode::CreateNew).unwrap();
        assert!(
            path.as_os_str().len() == MAX_PATH
                && watcher.changes().unwrap().unwrap().affects(&path)
        );
    }

    #[test]
    fn exchanged_directories_are_watched() {
        let home = tempfile::tempdir().unwrap();
        let (a, b) = (home.path().join("a"), home.path().join("b"));
        fs::create_dir_all(a.join("x")).unwrap();
        fs::create_dir(&b).unwrap();
        let mut watcher = watch(home.path());
        rustix::fs::renameat_with(CWD, &a, CWD, &b, RenameFlags::EXCHANGE).unwrap();
        assert_eq!(affected(&mut watcher, &["a", "b", "b/x"]), ["a", "b", "b/x"]);
        for file in ["a/f", "b/f", "b/x/f"] {
            fs::write(home.path().join(file), "").unwrap();
        }
        assert_eq!(affected(&mut watcher, &["a", "b", "b/x"]), ["a", "b", "b/x"]);
    }

    #[test]
    fn change_through_a_hard_link_affects_its_other_names() {
        let home = tempfile::tempdir().unwrap();
        let at = |path| home.path().join(path);
        ["a", "b", "c"].iter().for_each(|dir| fs::create_dir(at(*dir)).unwrap());
        fs::write(at("a/f"), "").unwrap();
        fs::hard_link(at("a/f"), at("b/f")).unwrap();
        let mut watcher = watch(home.path());
        fs::write(at("c/f"), "").unwrap();
        assert_eq!(affected(&mut watcher, &["a", "c"]), ["c"]);
        // The name is gone before the watcher reads the event.
        fs::write(at("b/f"), "changed").unwrap();
        fs::remove_file(at("b/f")).unwrap();
        assert_eq!(affected(&mut watcher, &["a"]), ["a"]);
        fs::hard_link(at("a/f"), at("c/g")).unwrap();
        assert_eq!(affected(&mut watcher, &["a"]), ["a"]);
    }

    #[test]
    fn hard_links_affect_only_the_directories_of_the_changed_file() {
        let home = tempfile::tempdir().unwrap();
        let (at, dirs) = (|path: &str| home.path().join(path), ["a", "b", "c", "idle"]);
        dirs.iter().for_each(|dir| fs::create_dir(at(dir)).unwrap());
        ["a/f", "a/g", "c/single"].iter().for_each(|path| fs::write(at(path), "1").unwrap());
        fs::hard_link(at("a/f"), at("b/f")).unwrap();
        fs::hard_link(at("a/g"), at("idle/g")).unwrap();
        let mut watcher = watch(home.path());
        fs::write(at("a/beside"), "").unwrap();
        assert_eq!(affected(&mut watcher, &dirs), ["a"]);
        fs::write(at("b/f"), "2").unwrap();
        fs::File::open(at("b/f")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let changed = watcher.changes().unwrap().unwrap();
        assert_eq!(dirs.map(|dir| changed.affects(Path::new(dir))), [true, true, false, false]);
        assert_eq!(changed.replaced().collect::<Vec<_>>(), ["a/f", "b/f"].map(Path::new));
        // The directory of the first name has no event, whether the file is older than the watcher
        // or not.
        fs::hard_link(at("c/single"), at("b/second")).unwrap();
        assert_eq!(affected(&mut watcher, &dirs), ["b", "c"]);
        fs::hard_link(at("a/beside"), at("c/second")).unwrap();
        assert_eq!(affected(&mut watcher, &dirs), ["a", "c"]);
        fs::rename(at("b"), at("moved")).unwrap();
        assert_eq!(affected(&mut watcher, &dirs), ["a", "c"]);
        fs::write(at("a/f"), "3").unwrap();
        assert_eq!(affected(&mut watcher, &["b", "c", "moved"]), ["moved"]);
    }

    #[test]
    fn moved_or_removed_root_is_reported() {
        let home = tempfile::tempdir().unwrap();
        let root = home.path().join("root");
        for is_removed in [false, true] {
            fs::create_dir(&root).unwrap();
            let mut watcher = watch(&root);
            match is_removed {
                false => fs::rename(&root, home.path().join("moved")).unwrap(),
                true => fs::remove_dir(&root).unwrap(),
            }
            assert_eq!(watcher.changes().unwrap(), None);
        }
    }

    /// The kernel drops events if its queue is full.
    #[test]
    fn lost_events_are_reported() {
        let home = tempfile::tempdir().unwrap();
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
        let mut watcher = watch(home.path());
        let file = home.path().join("f");
        for _ in 0..limit.trim().parse::<usize>().unwrap() / 2 + 1 {
            fs::write(&file, "").unwrap();
            fs::remove_file(&file).unwrap();
        }
        assert_eq!(watcher.changes().unwrap(), None);
    }
}
