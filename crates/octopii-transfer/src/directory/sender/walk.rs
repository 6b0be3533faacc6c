//! Reads a directory for sending. The names in each directory are sorted by their bytes, and the content of a
//! subdirectory follows its name.
//!
//! The walk keeps only the names that it has not visited, in the current directory and those above. Each
//! takes about 60 bytes and its length.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::vec;

use octopii_vfs::{Attributes, ChangedDirs, DirHandle, EntryKind, OpenMode, Timestamp, Vfs};

use super::growing::Samples;
use crate::directory::exclude::Exclude;
use crate::directory::hash::hash_file;
use crate::directory::options::Links;
use crate::directory::path::{MAX_DEPTH, MAX_DIRECTORY_PATH, MAX_NAME, check_entry_name, stays_inside};
use crate::directory::protocol::{Entry, MAX_TARGET};
use crate::{Digest, EntryError, FailureReason, SourceError, TransferError};

/// An entry of the manifest with its path.
#[derive(Debug)]
pub(crate) struct ListedEntry {
    pub(crate) entry: Entry,
    /// Path from the root.
    pub(crate) path: PathBuf,
    /// Reason if the entry is omitted.
    pub(crate) left_out: Option<EntryError>,
}

/// Rules for reading a directory.
#[derive(Debug, Clone)]
pub(crate) struct Rules {
    pub(crate) links: Links,
    pub(crate) checksum: bool,
    /// Whether an unreadable entry ends the walk.
    pub(crate) strict: bool,
    /// Whether the receiver removes unlisted files. Entries that vanish are then listed as omitted.
    pub(crate) delete: bool,
    pub(crate) exclude: Exclude,
    /// Directories to read. All others have not changed since the last transfer.
    pub(crate) changed: ChangedDirs,
    pub(crate) samples: Arc<Samples>,
}

/// A walk in progress. All methods block.
#[derive(Debug)]
pub(crate) struct Walk {
    vfs: Arc<dyn Vfs>,
    /// Path of the root.
    at: PathBuf,
    root: DirHandle,
    levels: Vec<Level>,
    /// Path of the current directory, from the root.
    path: PathBuf,
    rules: Rules,
    max_depth: usize,
    /// Failures without an entry in the manifest.
    unlisted: Vec<(PathBuf, EntryError)>,
}

#[derive(Debug)]
struct Level {
    names: vec::IntoIter<OsString>,
    attributes: Attributes,
}

impl Walk {
    /// Starts a walk. `root` is the directory at the path `at`.
    pub(crate) fn new(vfs: Arc<dyn Vfs>, at: PathBuf, root: DirHandle, rules: Rules) -> io::Result<Self> {
        let path = PathBuf::new();
        let level = Level { attributes: root.attributes(&path)?, names: root.names(&path)?.into_iter() };
        Ok(Self {
            vfs,
            at,
            root,
            levels: vec![level],
            path,
            rules,
            max_depth: MAX_DEPTH,
            unlisted: Vec::new(),
        })
    }

    /// Omits directories that are deeper than the receiver can take.
    pub(crate) fn limit_depth(&mut self, depth: usize) {
        self.max_depth = depth;
    }

    /// Returns the device of the current directory's file system.
    pub(crate) fn device(&self) -> Option<u64> {
        self.levels.last().map(|level| level.attributes.id.0)
    }

    /// Returns failures since the last call that have no entry in the manifest. The name was too long, or the
    /// directory was replaced during the walk.
    pub(crate) fn take_unlisted(&mut self) -> Vec<(PathBuf, EntryError)> {
        std::mem::take(&mut self.unlisted)
    }

    /// Returns the next entry, or `None` after the end of the root. Calls `advance` for each step, and fails
    /// if it returns false.
    pub(crate) fn next(&mut self, advance: &dyn Fn() -> bool) -> Result<Option<ListedEntry>, TransferError> {
        loop {
            let Some(level) = self.levels.last_mut() else { return Ok(None) };
            let Some(name) = level.names.next() else {
                let Attributes { mode, modified, id, .. } = level.attributes;
                if self.levels.len() == 1 {
                    self.check_root(id)?;
                } else if self.rules.delete
                    && self.root.attributes(&self.path).ok().map(|now| now.id) != Some(id)
                {
                    let why =
                        "was removed or replaced while it was read, so nothing is removed at the receiver";
                    self.unlisted.push((self.path.clone(), EntryError::new(FailureReason::Changed, why)));
                }
                let step = ListedEntry {
                    entry: Entry::End { mode: permissions(mode), modified },
                    path: self.path.clone(),
                    left_out: None,
                };
                self.levels.pop();
                self.path.pop();
                return Ok(Some(step));
            };
            let path = self.path.join(&name);
            if !advance() {
                return Err(TransferError::Cancelled);
            }
            match self.entry(&path, name, advance) {
                Ok(entry) => return Ok(Some(ListedEntry { entry, path, left_out: None })),
                Err(WalkError::Vanished(_)) if self.rules.exclude.matches(&path, true) => {}
                Err(WalkError::Vanished(name)) if self.rules.delete => {
                    let why = "vanished while the directory was read, so nothing is removed at the receiver";
                    return Ok(Some(left_out(name, path, EntryError::new(FailureReason::Changed, why))));
                }
                Err(WalkError::Vanished(_) | WalkError::Excluded) => {}
                Err(WalkError::Unreadable(_, error)) if self.rules.strict => {
                    let path = self.at.join(&path);
                    return Err(SourceError::Unreadable { path, error: Arc::new(error) }.into());
                }
                Err(WalkError::Unreadable(name, error)) => {
                    let why = EntryError::new(FailureReason::Unreadable, format!("cannot be read: {error}"));
                    return Ok(Some(left_out(name, path, why)));
                }
                Err(WalkError::LeftOut(name, why)) if name.len() > MAX_NAME => {
                    if self.rules.strict {
                        let error = io::Error::new(io::ErrorKind::InvalidInput, why.message);
                        let path = self.at.join(&path);
                        return Err(SourceError::Unreadable { path, error: Arc::new(error) }.into());
                    }
                    self.unlisted.push((path, why));
                }
                Err(WalkError::LeftOut(name, why)) => return Ok(Some(left_out(name, path, why))),
            }
        }
    }

    /// Checks that the path of the root still refers to the same directory. A removed or replaced one can
    /// appear empty.
    fn check_root(&self, id: (u64, u64)) -> Result<(), SourceError> {
        let now = self.vfs.open_dir(&self.at).and_then(|dir| dir.attributes(Path::new("")));
        match now {
            Ok(now) if now.id == id => Ok(()),
            Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Err(SourceError::Unreadable { path: self.at.clone(), error: Arc::new(error) })
            }
            Ok(_) | Err(_) => Err(SourceError::Replaced(self.at.clone())),
        }
    }

    fn entry(&mut self, path: &Path, name: OsString, advance: &dyn Fn() -> bool) -> Result<Entry, WalkError> {
        let name = name.into_vec();
        let attributes = self.root.attributes(path);
        // An excluded entry is no failure, and the receiver does not get its name.
        let matches = |is_directory| self.rules.exclude.matches(path, is_directory);
        let is_excluded = match &attributes {
            Ok(found) => matches(found.kind == EntryKind::Directory),
            // The receiver would remove an included directory that the listing lacks.
            Err(_) => matches(false) && matches(true),
        };
        if is_excluded {
            return Err(WalkError::Excluded);
        }
        if let Err(why) = check_entry_name(&name) {
            return Err(WalkError::LeftOut(name, EntryError::new(FailureReason::BadName, why)));
        }
        let attributes = attributes.map_err(|e| failed(&name, e))?;
        match attributes.kind {
            EntryKind::File => {
                self.rules.samples.take(&self.root, path, &attributes);
                let digest = match self.rules.checksum {
                    true => Some(
                        hash_file(&self.root, path, attributes.len, advance).map_err(|e| failed(&name, e))?,
                    ),
                    false => None,
                };
                Ok(Entry::File {
                    name,
                    size: attributes.len,
                    mode: permissions(attributes.mode),
                    modified: attributes.modified,
                    digest,
                })
            }
            EntryKind::Directory if self.rules.exclude.is_searched_in_vain(&self.root, path, advance) => {
                Err(WalkError::Excluded)
            }
            EntryKind::Directory if self.levels.len() > self.max_depth => {
                let why = format!("more than {} directories deep", self.max_depth);
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Limit, why)))
            }
            EntryKind::Directory if path.as_os_str().len() > MAX_DIRECTORY_PATH => {
                let why = format!("its path has more than {MAX_DIRECTORY_PATH} bytes");
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Limit, why)))
            }
            EntryKind::Directory if !self.rules.changed.affects(path) => Ok(Entry::Kept { name }),
            EntryKind::Directory => {
                let names = self.root.names(path).map_err(|e| failed(&name, e))?;
                self.levels.push(Level { names: names.into_iter(), attributes });
                self.path = path.to_owned();
                Ok(Entry::Directory { name })
            }
            EntryKind::Link if self.rules.links == Links::Skip => {
                let why = "symbolic links are sent only with the option `links`";
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Link, why)))
            }
            EntryKind::Link => {
                let target = self.root.read_link(path).map_err(|e| failed(&name, e))?;
                if target.len() > MAX_TARGET {
                    let why = format!("a symbolic link with a target of more than {MAX_TARGET} bytes");
                    return Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Link, why)));
                }
                if !stays_inside(target.as_bytes(), self.levels.len() - 1) {
                    let why = "a symbolic link that may lead out of the directory";
                    return Err(WalkError::LeftOut(name, EntryError::new(FailureReason::Link, why)));
                }
                Ok(Entry::Link { name, target: target.into_vec() })
            }
            EntryKind::Special => {
                let why = "a device, a pipe or a socket";
                Err(WalkError::LeftOut(name, EntryError::new(FailureReason::UnsupportedType, why)))
            }
        }
    }
}

enum WalkError {
    /// Removed after its directory was listed.
    Vanished(Vec<u8>),
    Excluded,
    Unreadable(Vec<u8>, io::Error),
    LeftOut(Vec<u8>, EntryError),
}

fn failed(name: &[u8], error: io::Error) -> WalkError {
    match error.kind() {
        io::ErrorKind::NotFound => WalkError::Vanished(name.to_owned()),
        _ => WalkError::Unreadable(name.to_owned(), error),
    }
}

fn left_out(name: Vec<u8>, path: PathBuf, why: EntryError) -> ListedEntry {
    ListedEntry { entry: Entry::LeftOut { name, why: why.reason }, path, left_out: Some(why) }
}

/// Returns the permission bits. Set-id and sticky bits are never sent.
fn permissions(mode: u32) -> u16 {
    (mode & 0o777) as u16
}

/// Reads a small file and returns its digest. Fails if size or time differ from the manifest.
pub(crate) fn read_small(
    root: &DirHandle,
    path: &Path,
    size: u64,
    modified: Timestamp,
    buffer: &mut Vec<u8>,
) -> Result<Digest, EntryError> {
    let unreadable = |e: io::Error| match e.kind() {
        io::ErrorKind::NotFound => EntryError::new(FailureReason::Changed, "was removed before it was sent"),
        _ => EntryError::new(FailureReason::Unreadable, format!("cannot be read: {e}")),
    };
    let file = root.open(path, OpenMode::Read).map_err(unreadable)?;
    let (start, size) = (buffer.len(), size as usize);
    buffer.resize(start + size, 0);
    file.read_exact_at(&mut buffer[start..], 0).map_err(|e| match e.kind() {
        io::ErrorKind::UnexpectedEof => changed(),
        _ => unreadable(e),
    })?;
    let seen = file.version().map_err(unreadable)?;
    if seen.len != size as u64 || seen.modified_ns != nanoseconds(modified) {
        return Err(changed());
    }
    Ok(Digest::of(&buffer[start..]))
}

/// Converts a time to the format of a file version.
pub(crate) fn nanoseconds(time: Timestamp) -> i128 {
    i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanoseconds)
}

/// Failure of a file that differs from the manifest.
pub(crate) fn changed() -> EntryError {
    EntryError::new(FailureReason::Changed, "changed while the directory was being sent")
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "changes the real thing from beside")]
mod tests {
    use std::fs;

    use octopii_vfs::RealVfs;

    use super::*;

    fn walk(at: &Path, delete: bool) -> Walk {
        let exclude = Exclude::default();
        let changed = ChangedDirs::all();
        let rules = Rules {
            links: Links::Skip,
            checksum: false,
            strict: false,
            delete,
            exclude,
            changed,
            samples: Arc::default(),
        };
        Walk::new(RealVfs::shared(), at.to_owned(), RealVfs.open_dir(at).unwrap(), rules).unwrap()
    }

    /// Describes the next entry.
    fn next(walk: &mut Walk) -> String {
        let step = walk.next(&|| true).unwrap().unwrap();
        let path = step.path.display();
        match step.entry {
            Entry::Directory { .. } => format!("into {path}"),
            Entry::End { .. } => format!("out of {path}"),
            Entry::LeftOut { why, .. } => format!("{path} left out: {why}"),
            Entry::File { .. } | Entry::Link { .. } | Entry::Kept { .. } => format!("{path}"),
        }
    }

    /// If a directory is replaced while it is read, names of the old directory are missing in the new one.
    /// Without an entry for them, the receiver would remove them.
    #[test]
    fn vanished_names_are_listed_with_removal() {
        for delete in [true, false] {
            let home = tempfile::tempdir().unwrap();
            let at = home.path().join("tree");
            fs::create_dir_all(at.join("d/sub")).unwrap();
            fs::write(at.join("d/a"), "").unwrap();
            fs::write(at.join("d/b"), "").unwrap();
            let mut walk = walk(&at, delete);
            assert_eq!(next(&mut walk), "into d");
            fs::rename(at.join("d"), at.join("old")).unwrap();
            fs::create_dir(at.join("d")).unwrap();
            fs::write(at.join("d/a"), "new").unwrap();
            assert_eq!(next(&mut walk), "d/a");
            if delete {
                assert_eq!(next(&mut walk), "d/b left out: changed meanwhile");
                assert_eq!(next(&mut walk), "d/sub left out: changed meanwhile");
            }
            assert_eq!(next(&mut walk), "out of d");
            let unlisted = walk.take_unlisted().into_iter().map(|(path, why)| (path, why.reason));
            let expected = (PathBuf::from("d"), FailureReason::Changed);
            assert_eq!(unlisted.collect::<Vec<_>>(), [expected][usize::from(!delete)..]);
            assert_eq!(next(&mut walk), "out of ");
        }
    }

    #[test]
    fn replaced_root_ends_the_walk_with_an_error() {
        for removed in [false, true] {
            let home = tempfile::tempdir().unwrap();
            let at = home.path().join("tree");
            fs::create_dir_all(at.join("d")).unwrap();
            let mut walk = walk(&at, false);
            assert_eq!(next(&mut walk), "into d");
            fs::rename(&at, home.path().join("old")).unwrap();
            if !removed {
                fs::create_dir_all(at.join("d")).unwrap();
            }
            assert_eq!(next(&mut walk), "out of d");
            let error = walk.next(&|| true).unwrap_err();
            assert!(matches!(error, TransferError::Source(SourceError::Replaced(_))), "{error}");
        }
    }
}
