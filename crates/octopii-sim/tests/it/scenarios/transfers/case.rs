//! What a seed decides: the source, the older copy, the options, the changes and the faults.

use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_testkit::Rng;
use octopii_vfs::{EntryKind, Timestamp};

use super::tree::{Entry, Metadata, Tree};

/// Name of the files that the option `exclude` leaves out.
pub(super) const EXCLUDED: &str = "c.log";

/// A file above this size travels alone, and not in a pack.
const LARGE: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Case {
    pub(super) options: Options,
    pub(super) source: Tree,
    pub(super) older: Tree,
    /// Paths in the source, each with the other path under which the older copy has the entry.
    pub(super) moved: Vec<(PathBuf, PathBuf)>,
    /// An older snapshot beside the copy. Unless it is empty, the option `link_dest` names it.
    pub(super) snapshot: Tree,
    pub(super) changes: Vec<Change>,
    pub(super) faults: Vec<Fault>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) fetch: bool,
    pub(super) delete: bool,
    pub(super) archive: bool,
    pub(super) checksum: bool,
    pub(super) strict: bool,
    pub(super) exclude: bool,
    pub(super) compress: bool,
    pub(super) retries: u32,
}

/// A change of the source. It happens when the sender has made `after` calls.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) after: u64,
    pub(super) path: PathBuf,
    pub(super) edit: Edit,
}

#[derive(Debug, Clone)]
pub(super) enum Edit {
    /// A rename gives the name to this file.
    Save(Entry),
    /// The file gets other content of the same length.
    Overwrite,
    Append,
    MakePrivate,
    Remove,
    /// The entry gets this path, in the same directory or in another one.
    Rename(PathBuf),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fault {
    /// The receiver has only this many free bytes.
    FullDisk(u64),
    /// After this many writes and syncs of the receiver, one fails.
    IoError(u64),
    /// The receiver loses power after this many changes and syncs.
    PowerCut(u64),
    /// The user stops the receiving command after this many changes and syncs.
    Signal(u64),
    /// After this many datagrams, the network loses all for some time.
    Outage(u64, Duration),
    /// The sender may not open or list this entry.
    Unreadable(PathBuf),
    /// Reads of this file fail with an I/O error.
    BadSector(PathBuf),
    /// The listing of this directory fails as if the directory was removed.
    SeemsRemoved(PathBuf),
    /// All directories of the source report this number of links, as on some FUSE mounts.
    LinkCount(u64),
    /// Listings have this name twice, as on a busy XFS.
    RepeatedName(PathBuf),
    /// This file is saved while its directory is listed, and the listing lacks it, as on btrfs.
    MissedName(PathBuf, Entry),
}

impl Case {
    pub(super) fn new(rng: Rng) -> Self {
        let mut random = Generator { rng, count: 0, allows_large: false };
        random.allows_large = random.rng.one_in(10);
        let is_tree = !random.rng.one_in(6);
        let options = random.options(is_tree);
        let mut source = Tree::new();
        match is_tree {
            true => random.add_dir(&mut source, Path::new(""), 2),
            false => drop(source.insert(PathBuf::new(), random.file())),
        }
        let (mut older, mut moved) = random.older_copy(&source, options);
        let changes =
            (0..random.rng.pick(&[0, 0, 1, 1, 3])).filter_map(|_| random.change(&source)).collect();
        let faults =
            (0..random.rng.pick(&[0, 1, 1, 2])).filter_map(|_| random.fault(&source)).collect();
        let has_snapshot = is_tree && random.rng.one_in(3);
        let snapshot =
            if has_snapshot { random.older_copy(&source, options).0 } else { Tree::new() };
        // A new snapshot often begins without a copy.
        if has_snapshot && random.rng.one_in(2) {
            (older, moved) = Default::default();
        }
        Self { options, source, older, moved, snapshot, changes, faults }
    }

    pub(super) fn is_excluded(&self, path: &Path) -> bool {
        self.options.exclude && path.ends_with(EXCLUDED)
    }
}

struct Generator {
    rng: Rng,
    /// Makes inodes, times and new names unique.
    count: u64,
    /// Large files take most of the time, so few cases have them.
    allows_large: bool,
}

impl Generator {
    fn options(&mut self, is_tree: bool) -> Options {
        let rng = &mut self.rng;
        Options {
            fetch: rng.one_in(2),
            delete: is_tree && !rng.one_in(4),
            archive: rng.one_in(2),
            checksum: is_tree && rng.one_in(4),
            strict: is_tree && rng.one_in(4),
            exclude: is_tree && rng.one_in(3),
            compress: rng.one_in(4),
            retries: rng.pick(&[0, 2]),
        }
    }

    fn entry(&mut self, kind: EntryKind, content: Vec<u8>) -> Entry {
        self.count += 1;
        let mode = self.rng.pick(match kind {
            EntryKind::File => &[0o644, 0o600, 0o755, 0o444, 0o640],
            EntryKind::Directory => &[0o755, 0o700, 0o555, 0o750],
            _ => &[0o777],
        });
        let owner = self.rng.pick(&[(0, 0), (33, 33), (1000, 100)]);
        let modified =
            Timestamp { seconds: 1_700_000_000 + self.count as i64, nanoseconds: 987_654_321 };
        Entry { kind, content, metadata: Metadata { mode, owner, modified }, inode: self.count }
    }

    fn file(&mut self) -> Entry {
        let len = match self.rng.below(8) {
            0 => 0,
            1 | 2 if self.allows_large => LARGE + self.rng.below(9000) as usize,
            1..5 => 1 + self.rng.below(100) as usize,
            _ => 1 + self.rng.below(9000) as usize,
        };
        self.file_of(len)
    }

    fn file_of(&mut self, len: usize) -> Entry {
        // The zeroes in the middle of a large file are not sent.
        let (mut content, random) = (vec![0; len], len.min(5000));
        self.rng.fill(&mut content[..random]);
        self.rng.fill(&mut content[len - random..]);
        self.entry(EntryKind::File, content)
    }

    fn link(&mut self) -> Entry {
        self.entry(EntryKind::Link, format!("target{}", self.count).into_bytes())
    }

    fn add_dir(&mut self, tree: &mut Tree, dir: &Path, depth: u32) {
        tree.insert(dir.to_owned(), self.entry(EntryKind::Directory, Vec::new()));
        for name in ["a", "b", EXCLUDED, "d", "e"] {
            let entry = match self.rng.below(10 + 3 * u64::from(2 - depth)) {
                0..3 if name == EXCLUDED => self.file(),
                _ if name == EXCLUDED => continue,
                0..3 if depth > 0 => {
                    self.add_dir(tree, &dir.join(name), depth - 1);
                    continue;
                }
                3..7 => self.file(),
                7 => self.link(),
                8 => match self.path(tree, |entry| entry.kind == EntryKind::File) {
                    Some(first) => tree[&first].clone(),
                    None => continue,
                },
                _ => continue,
            };
            tree.insert(dir.join(name), entry);
        }
    }

    fn path(&mut self, tree: &Tree, fits: impl Fn(&Entry) -> bool) -> Option<PathBuf> {
        let paths: Vec<_> =
            tree.iter().filter(|(_, entry)| fits(entry)).map(|(path, _)| path).collect();
        (!paths.is_empty()).then(|| self.rng.pick(&paths).clone())
    }

    fn new_name(&mut self) -> String {
        self.count += 1;
        format!("{}{}", self.rng.pick(&["A", "c", "z"]), self.count)
    }

    fn older_copy(&mut self, source: &Tree, options: Options) -> (Tree, Vec<(PathBuf, PathBuf)>) {
        let (mut older, mut moved) = (Tree::new(), Vec::<(PathBuf, PathBuf)>::new());
        if self.rng.one_in(8) {
            return (older, moved);
        }
        for (path, entry) in source {
            let moved_dir = moved.iter().find(|(dir, _)| Some(&**dir) == path.parent());
            if let Some((_, dir)) = moved_dir {
                // An excluded file would keep its directory from being removed.
                if !path.ends_with(EXCLUDED) {
                    let at = dir.join(path.file_name().unwrap());
                    older.insert(at.clone(), entry.clone());
                    moved.push((path.clone(), at));
                }
                continue;
            }
            if path.parent().is_some_and(|dir| {
                !(source[dir].is_dir() && older.get(dir).is_some_and(Entry::is_dir))
            }) {
                continue;
            }
            let is_free = path.parent().is_some() && !path.ends_with(EXCLUDED);
            let old = match self.rng.below(12) {
                0 if is_free => continue,
                1 | 2 if is_free => {
                    let at = path.with_file_name(self.new_name());
                    older.insert(at.clone(), entry.clone());
                    moved.push((path.clone(), at));
                    continue;
                }
                // Only `delete` replaces an entry of another type.
                3 if !options.delete => entry.clone(),
                3 if is_free && entry.kind != EntryKind::File => self.file(),
                3 if is_free && self.rng.one_in(2) => self.link(),
                3 if is_free => {
                    older.insert(path.join("inner"), self.file());
                    self.entry(EntryKind::Directory, Vec::new())
                }
                4 => self.entry(entry.kind, entry.content.clone()),
                5 => {
                    let mut old = self.entry(entry.kind, entry.content.clone());
                    old.metadata.modified = entry.metadata.modified;
                    old
                }
                6 | 7 if entry.kind == EntryKind::File => self.file(),
                8 if entry.kind == EntryKind::File => {
                    let mut old = self.file_of(entry.content.len());
                    if options.checksum {
                        old.metadata = entry.metadata;
                    }
                    old
                }
                6..9 if entry.kind == EntryKind::Link => self.link(),
                _ => entry.clone(),
            };
            if old.is_dir() && entry.is_dir() && self.rng.one_in(2) {
                let extra = path.join(if self.rng.one_in(4) {
                    EXCLUDED.to_owned()
                } else {
                    self.new_name()
                });
                if !source.contains_key(&extra) {
                    older.insert(extra, self.file());
                }
            }
            older.insert(path.clone(), old);
        }
        (older, moved)
    }

    fn change(&mut self, source: &Tree) -> Option<Change> {
        let after = self.rng.below(4 + 3 * source.len() as u64);
        let file = self.path(source, |entry| entry.kind == EntryKind::File);
        let any = self.path(source, |_| true).filter(|path| path.parent().is_some());
        let (path, edit) = match self.rng.below(14) {
            0 | 1 => (file?, Edit::Save(self.file())),
            2 => {
                let file = file?;
                let mut saved = self.file_of(source[&file].content.len());
                saved.metadata =
                    Metadata { modified: saved.metadata.modified, ..source[&file].metadata };
                (file, Edit::Save(saved))
            }
            3 => (file?, Edit::Overwrite),
            4 => (file?, Edit::Append),
            5 => (file?, Edit::MakePrivate),
            6 => (any?, Edit::Remove),
            7 => (any?.with_file_name(self.new_name()), Edit::Save(self.file())),
            8 | 9 => (any.clone()?, Edit::Rename(any?.with_file_name(self.new_name()))),
            10 => {
                let (path, dir) = (any?, self.path(source, Entry::is_dir)?);
                let to = Some(dir.join(self.new_name())).filter(|to| !to.starts_with(&path))?;
                (path, Edit::Rename(to))
            }
            // The sender lists the root first, so an early move into it escapes the walk.
            _ => {
                let inner: Vec<_> = source.keys().filter(|path| path.iter().count() > 1).collect();
                let path = (!inner.is_empty()).then(|| self.rng.pick(&inner).clone())?;
                return Some(Change {
                    after: 4 + after / 4,
                    path,
                    edit: Edit::Rename(self.new_name().into()),
                });
            }
        };
        Some(Change { after, path, edit })
    }

    fn fault(&mut self, source: &Tree) -> Option<Fault> {
        let (entries, bytes) =
            (source.len() as u64, source.values().map(|it| it.content.len() as u64).sum::<u64>());
        let mut inner = |fits: fn(&Entry) -> bool| {
            self.path(source, fits).filter(|path| path.parent().is_some())
        };
        let (any, dir) = (inner(|entry| entry.kind != EntryKind::Link), inner(Entry::is_dir));
        let file = inner(|entry| entry.kind == EntryKind::File);
        let rng = &mut self.rng;
        Some(match rng.below(15) {
            0 | 1 => Fault::FullDisk(rng.below(bytes + 1000)),
            2 => Fault::IoError(rng.below(if entries == 1 { 4 } else { 12 + 2 * entries })),
            3..7 => Fault::PowerCut(rng.below(if entries == 1 { 10 } else { 25 + 4 * entries })),
            7 | 8 => Fault::Outage(
                rng.below(30 + bytes.min(30_000) / 1500),
                Duration::from_secs(rng.pick(&[1, 40, 900])),
            ),
            9 => Fault::Unreadable(any?),
            10 => Fault::SeemsRemoved(dir?),
            11 if rng.one_in(2) => Fault::LinkCount(rng.below(2)),
            11 | 12 => Fault::RepeatedName(any?),
            13 => Fault::BadSector(file?),
            _ => Fault::MissedName(file?, self.file()),
        })
    }
}
