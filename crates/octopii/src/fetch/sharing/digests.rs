//! Search for shared files by their SHA-256.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::{Digest, SharedDir};
use octopii_vfs::{Attributes, EntryKind, Timestamp, Vfs};
use parking_lot::Mutex;

use super::shares::{Opened, Share};

/// Maximum number of files that a search considers. Later ones are not found by their digest.
const MAX_SEARCHED: usize = 100_000;
/// Maximum number of known digests. Each takes about 150 bytes and the length of its path.
const MAX_KNOWN: usize = 2 * MAX_SEARCHED;

/// Digests of shared files. Each file is hashed when a search first meets it, and again after a
/// change.
#[derive(Debug, Default)]
pub(super) struct Digests {
    known: Mutex<Known>,
    /// Held during a search, so that concurrent ones do not hash the same files.
    pub(super) searching: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Known {
    files: BTreeMap<PathBuf, KnownFile>,
    /// Number of the latest search.
    search: u64,
}

#[derive(Debug, Clone, Copy)]
struct KnownFile {
    version: Version,
    digest: Digest,
    /// Latest search that has met the file.
    search: u64,
}

/// Size, modification time and inode. A file with other values is hashed again.
type Version = (u64, Timestamp, (u64, u64));

fn version(attributes: &Attributes) -> Version {
    (attributes.len, attributes.modified, attributes.id)
}

impl Digests {
    /// Returns the directory and the path of a file with this digest. Hashes unknown files until it
    /// finds one. Stops if `is_needed` returns false. Blocks.
    pub(super) fn find(
        &self,
        vfs: &Arc<dyn Vfs>,
        shares: &[Share],
        wanted: Digest,
        is_needed: &dyn Fn() -> bool,
    ) -> Option<(SharedDir, PathBuf)> {
        // A file that is shared by its own name. Nothing else in its directory is searched.
        let single = shares.iter().find_map(|share| {
            let Ok(Opened::File(file)) = share.open(vfs, PathBuf::new()) else { return None };
            let parent = file.parent()?;
            let name = Path::new(file.file_name()?);
            let dir = SharedDir::open(vfs, parent).ok()?;
            let found = dir.attributes(name).ok()?;
            (self.digest(parent, &dir, name, &found, is_needed)? == wanted)
                .then(|| (dir, name.to_owned()))
        });
        if single.is_some() {
            return single;
        }
        let opened = shares
            .iter()
            .filter_map(|share| Some((share, SharedDir::open(vfs, &share.path).ok()?)));
        let opened: Vec<_> = opened.collect();
        for (share, dir) in &opened {
            if let Some(path) = self.find_known(share, dir, wanted) {
                return Some((dir.clone(), path));
            }
        }
        self.known.lock().search += 1;
        let mut left = MAX_SEARCHED;
        for (share, dir) in opened {
            if let Some(path) = self.search(&share.path, &dir, wanted, &mut left, is_needed) {
                return Some((dir, path));
            }
        }
        None
    }

    /// Returns a file with a known digest, if it has not changed.
    fn find_known(&self, share: &Share, dir: &SharedDir, wanted: Digest) -> Option<PathBuf> {
        let known = self.known.lock();
        let mut equal = known.files.iter().filter(|(_, file)| file.digest == wanted);
        equal.find_map(|(path, file)| {
            let path = path.strip_prefix(&share.path).ok()?;
            let now = dir.attributes(path).ok()?;
            (version(&now) == file.version).then(|| path.to_owned())
        })
    }

    fn search(
        &self,
        root: &Path,
        dir: &SharedDir,
        wanted: Digest,
        left: &mut usize,
        is_needed: &dyn Fn() -> bool,
    ) -> Option<PathBuf> {
        let mut directories = vec![PathBuf::new()];
        while let Some(at) = directories.pop() {
            // Unreadable entries cannot be sent either.
            for name in dir.names(&at).unwrap_or_default() {
                if *left == 0 || !is_needed() {
                    return None;
                }
                *left -= 1;
                let path = at.join(name);
                let Ok(found) = dir.attributes(&path) else { continue };
                match found.kind {
                    EntryKind::File
                        if self.digest(root, dir, &path, &found, is_needed) == Some(wanted) =>
                    {
                        return Some(path);
                    }
                    EntryKind::Directory => directories.push(path),
                    _ => {}
                }
            }
        }
        None
    }

    /// Returns the known digest of a file, or hashes it.
    fn digest(
        &self,
        root: &Path,
        dir: &SharedDir,
        path: &Path,
        found: &Attributes,
        is_needed: &dyn Fn() -> bool,
    ) -> Option<Digest> {
        let full = root.join(path);
        let known = self.known.lock().files.get(&full).copied();
        let digest = match known.filter(|file| file.version == version(found)) {
            Some(file) => file.digest,
            None => dir.digest(path, found.len, is_needed).ok()?,
        };
        self.note(full, found, digest);
        Some(digest)
    }

    /// Records the digest of a file.
    fn note(&self, full: PathBuf, found: &Attributes, digest: Digest) {
        let mut known = self.known.lock();
        let search = known.search;
        if known.files.len() >= MAX_KNOWN {
            // A search never meets as many files, so this makes room.
            known.files.retain(|_, file| file.search == search);
        }
        known.files.insert(full, KnownFile { version: version(found), digest, search });
    }
}
