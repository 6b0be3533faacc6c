//! Search for shared files by their SHA-256.
//!
//! A fetch by digest stores a file under that digest, so most chunks can be found by their name.
//! Only for other files does a search look at everything.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::{Digest, SharedDir};
use octopii_vfs::{Attributes, EntryKind, Timestamp, Vfs};
use parking_lot::Mutex;

use super::shares::{OpenedShare, Share};

/// Maximum number of entries that a search considers. Beyond them, it finds a file only by its
/// name, in a directory that it has met.
const MAX_SEARCHED: usize = 100_000;
/// Maximum number of known digests. Each takes about 250 bytes and the length of its path.
const MAX_KNOWN: usize = 2 * MAX_SEARCHED;

/// Digests of shared files. Each file is hashed when a search first meets it, and again after a
/// change. The lock is never held during an access to the disk.
#[derive(Debug, Default)]
pub(super) struct ShareDigestCache(Mutex<DigestIndex>);

#[derive(Debug, Default)]
struct DigestIndex {
    files: BTreeMap<Arc<Path>, IndexedFile>,
    by_digest: BTreeSet<(Digest, Arc<Path>)>,
    /// Number of times that any file was met.
    clock: u64,
}

#[derive(Debug, Clone, Copy)]
struct IndexedFile {
    version: FileStamp,
    digest: Digest,
    /// The [`clock`](DigestIndex::clock) when a search has last met the file.
    met_at: u64,
}

/// Size, modification time and inode. A file with other values is hashed again.
type FileStamp = (u64, Timestamp, (u64, u64));

fn version(attributes: &Attributes) -> FileStamp {
    (attributes.len, attributes.modified, attributes.id)
}

/// An open directory, and its path on this machine.
struct SearchRoot {
    dir: SharedDir,
    path: PathBuf,
}

/// The search for one digest.
struct DigestSearch<'a> {
    known: &'a Mutex<DigestIndex>,
    wanted: Digest,
    /// The paths of a chunk in its directory: `abcd…`, `ab/abcd…` and `ab/cd/abcd…`.
    names: [PathBuf; 3],
    /// Number of entries that the search may still consider.
    left: usize,
    is_needed: &'a dyn Fn() -> bool,
}

/// How much a search may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchEffort {
    /// Only files that are named like the digest, or have had it before.
    Glance,
    Everything,
}

impl ShareDigestCache {
    /// Returns the directory and the path of a file with this digest. Hashes unknown files until it
    /// finds one. Stops if `is_needed` returns false. Blocks.
    pub(super) fn find(
        &self,
        vfs: &Arc<dyn Vfs>,
        shares: &[Share],
        wanted: Digest,
        effort: SearchEffort,
        is_needed: &dyn Fn() -> bool,
    ) -> Option<(SharedDir, PathBuf)> {
        let hex = wanted.to_string();
        let first = Path::new(&hex[..2]);
        let names = [hex.clone().into(), first.join(&hex), first.join(&hex[2..4]).join(&hex)];
        let mut search =
            DigestSearch { known: &self.0, wanted, names, left: MAX_SEARCHED, is_needed };

        let roots =
            Vec::from_iter(shares.iter().filter_map(|share| SearchRoot::open(vfs, &share.path)));
        for root in &roots {
            if let Some(path) = search.named(root, Path::new("")).or_else(|| search.known(root)) {
                return Some((root.dir.clone(), path));
            }
        }
        if effort == SearchEffort::Glance {
            return None;
        }

        if let Some(single) = shares.iter().find_map(|share| search.single(vfs, share)) {
            return Some(single);
        }
        roots.into_iter().find_map(|root| search.walk(&root).map(|path| (root.dir, path)))
    }
}

impl SearchRoot {
    fn open(vfs: &Arc<dyn Vfs>, path: &Path) -> Option<Self> {
        Some(Self { dir: SharedDir::open(vfs, path).ok()?, path: path.to_owned() })
    }
}

impl DigestSearch<'_> {
    /// Returns the wanted file if it is in the directory `at`, and named like its digest.
    fn named(&self, root: &SearchRoot, at: &Path) -> Option<PathBuf> {
        self.names.iter().map(|name| at.join(name)).find(|path| self.is_wanted(root, path))
    }

    /// Returns a file that has had the wanted digest in an earlier search, and still has it.
    fn known(&self, root: &SearchRoot) -> Option<PathBuf> {
        let paths = self.known.lock().paths_of(self.wanted);
        let mut inside = paths.iter().filter_map(|path| path.strip_prefix(&root.path).ok());
        inside.find(|path| self.is_wanted(root, path)).map(Path::to_owned)
    }

    /// Looks at a file that is shared by its own name, and at nothing else in its directory.
    fn single(&self, vfs: &Arc<dyn Vfs>, share: &Share) -> Option<(SharedDir, PathBuf)> {
        let Ok(OpenedShare::File(file)) = share.open(vfs, PathBuf::new()) else { return None };
        let parent = SearchRoot::open(vfs, file.parent()?)?;
        let name = PathBuf::from(file.file_name()?);
        self.is_wanted(&parent, &name).then_some((parent.dir, name))
    }

    /// Looks at all files, level by level. It tries the names in each directory as soon as it meets
    /// that, so a directory of chunks is not listed for a chunk that it has.
    fn walk(&mut self, root: &SearchRoot) -> Option<PathBuf> {
        let mut directories = VecDeque::from([PathBuf::new()]);
        while let Some(at) = directories.pop_front() {
            // Unreadable entries cannot be sent either.
            for name in root.dir.names(&at).unwrap_or_default() {
                if self.left == 0 || !(self.is_needed)() {
                    return None;
                }
                self.left -= 1;

                let path = at.join(name);
                let Ok(found) = root.dir.attributes(&path) else { continue };
                if self.digest(root, &path, &found) == Some(self.wanted) {
                    return Some(path);
                }
                if found.kind == EntryKind::Directory {
                    if let Some(chunk) = self.named(root, &path) {
                        return Some(chunk);
                    }
                    directories.push_back(path);
                }
            }
        }
        None
    }

    fn is_wanted(&self, root: &SearchRoot, path: &Path) -> bool {
        let found = root.dir.attributes(path);
        found.is_ok_and(|found| self.digest(root, path, &found) == Some(self.wanted))
    }

    /// Returns the known digest of a regular file, or hashes it.
    fn digest(&self, root: &SearchRoot, path: &Path, found: &Attributes) -> Option<Digest> {
        if found.kind != EntryKind::File {
            return None;
        }

        let full = root.path.join(path);
        if let Some(digest) = self.known.lock().recall(&full, version(found)) {
            return Some(digest);
        }
        let digest = root.dir.digest(path, found.len, self.is_needed).ok()?;
        self.known.lock().insert(full.into(), version(found), digest);
        Some(digest)
    }
}

impl DigestIndex {
    fn paths_of(&self, digest: Digest) -> Vec<Arc<Path>> {
        let from_first = self.by_digest.range((digest, Path::new("").into())..);
        let equal = from_first.take_while(|(other, _)| *other == digest);
        equal.map(|(_, path)| Arc::clone(path)).collect()
    }

    /// Returns the digest of a file, unless it has changed.
    fn recall(&mut self, path: &Path, version: FileStamp) -> Option<Digest> {
        let file = self.files.get_mut(path).filter(|file| file.version == version)?;
        self.clock += 1;
        file.met_at = self.clock;
        Some(file.digest)
    }

    fn insert(&mut self, path: Arc<Path>, version: FileStamp, digest: Digest) {
        if self.files.len() >= MAX_KNOWN {
            // This keeps all files of the latest search, and at most half of the limit.
            let oldest = self.clock - MAX_SEARCHED as u64;
            for (path, file) in self.files.extract_if(.., |_, file| file.met_at <= oldest) {
                self.by_digest.remove(&(file.digest, path));
            }
        }

        self.clock += 1;
        let file = IndexedFile { version, digest, met_at: self.clock };
        if let Some(outdated) = self.files.insert(Arc::clone(&path), file) {
            self.by_digest.remove(&(outdated.digest, Arc::clone(&path)));
        }
        self.by_digest.insert((digest, path));
    }
}
