//! Search for shared files by their SHA-256.
//!
//! A fetch by digest stores a file under that digest, so most chunks can be found by their name.
//! Only for other files does a search look at everything. In a large share, it does so only now and
//! then. In between, it skips the known chunks, and lists only the directories that have changed.
//!
//! A search goes breadth first. If a file turns out to be damaged when it is sent, the node logs a
//! warning and stops offering it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use octopii_transfer::Digest;
use octopii_transfer::internal::SharedDir;
use octopii_vfs::{Attributes, EntryKind, Timestamp, Vfs};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::recent_searches::{FanOut, RecentSearches, ShareLayout};
use super::shares::{OpenedShare, Share};

/// Maximum number of entries that a search considers in a share. Beyond them, it finds a file only
/// by its name, in a directory that it has met.
const MAX_SEARCHED: usize = 100_000;
/// Maximum number of known digests. Each takes about 250 bytes and the length of its path.
const MAX_KNOWN: usize = 2 * MAX_SEARCHED;
/// Two changes of a directory within this time can give it the same time, as on FAT.
const COARSEST_TIME: Duration = Duration::from_secs(2);
/// A directory with this number of names like `ab` or `abc` spreads its chunks over those subdirectories.
const FAN_OUT: usize = 64;

/// Digests of shared files. Each file is hashed when a search first meets it, and again after a
/// change. The lock is never held during an access to the disk.
#[derive(Debug, Default)]
pub(super) struct ShareDigestCache {
    known: Mutex<DigestIndex>,
    recent: RecentSearches,
}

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
    condition: FileCondition,
}

/// Neither damage on the disk nor a repair with `cp -p` changes the [`FileStamp`]. The time of the
/// inode shows a repair, but each new hard link changes it too, so it counts only after damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileCondition {
    Sound,
    /// A transfer contradicts its digest.
    Doubted,
    /// It was doubted, or its name contradicts its digest. It was hashed when its inode had this
    /// time.
    Watched {
        changed_ns: i128,
    },
}

/// Size, modification time and inode. A file with other values is hashed again.
type FileStamp = (u64, Timestamp, (u64, u64));

fn version(attributes: &Attributes) -> FileStamp {
    (attributes.len, attributes.modified, attributes.id)
}

/// A shared file that had the wanted digest when it was hashed.
pub(super) struct FoundFile {
    pub(super) dir: SharedDir,
    /// Relative to `dir`.
    pub(super) path: PathBuf,
    /// The path on this machine.
    pub(super) full_path: PathBuf,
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
    is_needed: &'a dyn Fn() -> bool,
}

/// How much a search may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchEffort {
    /// Only files that are named like the digest, or have had it before.
    Glance,
    /// All files, except the chunks that a search shortly before this time has seen.
    Everything(Instant),
}

/// Why a walk has ended.
enum WalkEnd {
    Found(PathBuf),
    Missing(ShareLayout),
    Cancelled,
}

impl ShareDigestCache {
    /// Returns a file with this digest. Hashes unknown files until it finds one. Stops if
    /// `is_needed` returns false. Blocks.
    pub(super) fn find(
        &self,
        vfs: &Arc<dyn Vfs>,
        shares: &[Share],
        wanted: Digest,
        effort: SearchEffort,
        is_needed: &dyn Fn() -> bool,
    ) -> Option<FoundFile> {
        let hex = wanted.to_string();
        let first = Path::new(&hex[..2]);
        let names = [hex.clone().into(), first.join(&hex), first.join(&hex[2..4]).join(&hex)];
        let search = DigestSearch { known: &self.known, wanted, names, is_needed };

        let roots =
            Vec::from_iter(shares.iter().filter_map(|share| SearchRoot::open(vfs, &share.path)));
        for root in &roots {
            if let Some(path) = search.named(root, Path::new("")).or_else(|| search.known(root)) {
                return Some(root.file(path));
            }
        }
        let SearchEffort::Everything(now) = effort else { return None };

        if let Some(single) = shares.iter().find_map(|share| search.single(vfs, share)) {
            return Some(single);
        }
        roots.iter().find_map(|root| Some(root.file(self.search_share(&search, root, now)?)))
    }

    fn search_share(
        &self,
        search: &DigestSearch<'_>,
        root: &SearchRoot,
        now: Instant,
    ) -> Option<PathBuf> {
        if let Some(earlier) = self.recent.reuse(&root.path, now) {
            match search.revisit(root, &earlier) {
                WalkEnd::Found(path) => return Some(path),
                // Otherwise, each miss would list the changed directories again.
                WalkEnd::Missing(news) if !news.dirs.is_empty() && earlier.paths() < MAX_KNOWN => {
                    let mut layout = ShareLayout::clone(&earlier);
                    layout.extend(news);
                    self.recent.update(&root.path, &earlier, layout);
                }
                WalkEnd::Missing(_) | WalkEnd::Cancelled => {}
            }
            return None;
        }

        let (found, layout) = match search.walk(root, vec![PathBuf::new()], None) {
            WalkEnd::Found(path) => (Some(path), None),
            WalkEnd::Missing(layout) => (None, Some(layout)),
            WalkEnd::Cancelled => (None, None),
        };
        self.recent.end(&root.path, now, layout);
        found
    }

    /// Lets a file be hashed before it is offered again.
    pub(super) fn doubt(&self, full_path: &Path) {
        if let Some(file) = self.known.lock().files.get_mut(full_path) {
            file.condition = FileCondition::Doubted;
        }
    }
}

impl SearchRoot {
    fn open(vfs: &Arc<dyn Vfs>, path: &Path) -> Option<Self> {
        Some(Self { dir: SharedDir::open(vfs, path).ok()?, path: path.to_owned() })
    }

    fn file(&self, path: PathBuf) -> FoundFile {
        FoundFile { dir: self.dir.clone(), full_path: self.path.join(&path), path }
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
    fn single(&self, vfs: &Arc<dyn Vfs>, share: &Share) -> Option<FoundFile> {
        let Ok(OpenedShare::File(file)) = share.open(vfs, PathBuf::new()) else { return None };
        let parent = SearchRoot::open(vfs, file.parent()?)?;
        let name = PathBuf::from(file.file_name()?);
        self.is_wanted(&parent, &name).then(|| parent.file(name))
    }

    /// Tries the names in the directories of a recent search, and then looks at everything that
    /// can have changed since.
    fn revisit(&self, root: &SearchRoot, layout: &ShareLayout) -> WalkEnd {
        let hex = self.wanted.to_string();
        let mut spread = layout.fan_outs.iter().filter_map(|fan_out| fan_out.path_of(&hex));
        if let Some(chunk) = spread.find(|path| self.is_wanted(root, path)) {
            return WalkEnd::Found(chunk);
        }
        let mut dirs = layout.chunk_dirs.iter().take_while(|_| (self.is_needed)());
        if let Some(chunk) = dirs.find_map(|dir| self.named(root, dir)) {
            return WalkEnd::Found(chunk);
        }
        let mut files = layout.ordinary_files.iter().take_while(|_| (self.is_needed)());
        if let Some(file) = files.find(|path| self.is_wanted(root, path)) {
            return WalkEnd::Found(file.clone());
        }

        let mut changed = Vec::new();
        for (dir, before) in layout.dirs.iter().take_while(|_| (self.is_needed)()) {
            if before.is_none() || root.dir.attributes(dir).ok() != *before {
                changed.push(dir.clone());
            }
        }
        self.walk(root, changed, Some(layout))
    }

    /// Looks at the entries below the directories in `start`, level by level. It tries the names in
    /// each directory as soon as it meets that, so a directory of chunks is not listed for a chunk
    /// that it has.
    ///
    /// After an `earlier` search, it skips the directories and the chunks that this has met.
    fn walk(
        &self,
        root: &SearchRoot,
        start: Vec<PathBuf>,
        earlier: Option<&ShareLayout>,
    ) -> WalkEnd {
        let mut layout = ShareLayout::default();
        // Each with the fan-out that leads to it.
        let mut directories = VecDeque::from_iter(start.into_iter().map(|dir| (dir, None)));
        while let Some((at, fan_out)) = directories.pop_front() {
            layout.dirs.insert(at.clone(), root.dir.attributes(&at).ok().filter(has_settled));
            // Unreadable entries cannot be sent either.
            let names = root.dir.names(&at).unwrap_or_default();
            let fan_out = fan_out.or_else(|| fan_out_of(&at, &names));

            for name in names {
                if !(self.is_needed)() {
                    return WalkEnd::Cancelled;
                }
                if layout.entries == MAX_SEARCHED {
                    return WalkEnd::Missing(layout);
                }
                layout.entries += 1;

                let path = at.join(&name);
                if earlier.is_some() && self.known.lock().is_chunk(&root.path.join(&path)) {
                    continue;
                }
                let Ok(found) = root.dir.attributes(&path) else { continue };
                let digest = self.digest(root, &path, &found);
                if digest == Some(self.wanted) {
                    return WalkEnd::Found(path);
                }
                let is_chunk = digest.is_some() && digest == digest_in_name(&path);
                if found.kind == EntryKind::File && !is_chunk {
                    layout.ordinary_files.insert(path);
                    continue;
                }
                let was_listed = earlier.is_some_and(|earlier| earlier.dirs.contains_key(&path));
                if found.kind != EntryKind::Directory || was_listed {
                    continue;
                }
                if let Some(chunk) = self.named(root, &path) {
                    return WalkEnd::Found(chunk);
                }
                if let Some(fan_out) = &fan_out
                    && is_digest_part(&name)
                {
                    let mut deeper = fan_out.clone();
                    deeper.levels.push(name.len());
                    layout.fan_outs.insert(deeper.clone());
                    directories.push_back((path, Some(deeper)));
                } else {
                    layout.chunk_dirs.push(path.clone());
                    directories.push_back((path, None));
                }
            }
        }
        // A cancellation also ends the hashing of the last file.
        if (self.is_needed)() { WalkEnd::Missing(layout) } else { WalkEnd::Cancelled }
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
        let known = self.known.lock().recall(&full, version(found));
        if let Some(IndexedFile { digest, condition: FileCondition::Sound, .. }) = known {
            return Some(digest);
        }

        let named_after = digest_in_name(path);
        // Only a file that can become a suspect needs the time of its inode.
        let mut condition = FileCondition::Sound;
        if known.is_some() || named_after.is_some() {
            let inode = root.dir.open_file(path).ok()?.version().ok()?;
            condition = FileCondition::Watched { changed_ns: inode.changed_ns };
        }
        if let Some(unchanged) = known.filter(|file| file.condition == condition) {
            return Some(unchanged.digest);
        }

        // After a read error, the next search tries again, because the cause may be gone by then.
        let digest = root.dir.digest(path, found.len, self.is_needed).ok()?;
        if known.is_none() && named_after == Some(digest) {
            condition = FileCondition::Sound;
        }
        self.known.lock().insert(full.into(), version(found), digest, condition);
        Some(digest)
    }
}

fn digest_in_name(path: &Path) -> Option<Digest> {
    path.file_name()?.to_str()?.parse().ok()
}

/// Returns whether the next change of a directory will give it another time.
fn has_settled(dir: &Attributes) -> bool {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    dir.modified < Timestamp::from_nanos(now.saturating_sub(COARSEST_TIME).as_nanos() as i128)
}

/// Returns a fan-out without levels, if many of the `names` in `dir` look like parts of digests.
fn fan_out_of(dir: &Path, names: &[OsString]) -> Option<FanOut> {
    // Decimal names are more likely to be numbers of customers, or dates.
    let has_letter = |name: &&OsString| name.as_encoded_bytes().iter().any(u8::is_ascii_alphabetic);
    let parts = names.iter().filter(|name| is_digest_part(name)).filter(has_letter);
    (parts.count() >= FAN_OUT).then(|| FanOut { dir: dir.to_owned(), levels: Vec::new() })
}

/// A longer name is more likely to be the id of a commit.
fn is_digest_part(name: &OsStr) -> bool {
    let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    name.len() <= 3 && name.as_encoded_bytes().iter().all(is_digit)
}

impl DigestIndex {
    fn paths_of(&self, digest: Digest) -> Vec<Arc<Path>> {
        let from_first = self.by_digest.range((digest, Path::new("").into())..);
        let equal = from_first.take_while(|(other, _)| *other == digest);
        equal.map(|(_, path)| Arc::clone(path)).collect()
    }

    /// Returns whether a file had the digest in its name when it was last hashed.
    fn is_chunk(&self, path: &Path) -> bool {
        let named = digest_in_name(path);
        named.is_some() && self.files.get(path).map(|file| file.digest) == named
    }

    /// Returns what is known of a file, unless it has changed.
    fn recall(&mut self, path: &Path, version: FileStamp) -> Option<IndexedFile> {
        let file = self.files.get_mut(path).filter(|file| file.version == version)?;
        self.clock += 1;
        file.met_at = self.clock;
        Some(*file)
    }

    fn insert(
        &mut self,
        path: Arc<Path>,
        version: FileStamp,
        digest: Digest,
        condition: FileCondition,
    ) {
        if self.files.len() >= MAX_KNOWN {
            // This keeps all files of the latest search, and at most half of the limit.
            let oldest = self.clock - MAX_SEARCHED as u64;
            for (path, file) in self.files.extract_if(.., |_, file| file.met_at <= oldest) {
                self.by_digest.remove(&(file.digest, path));
            }
        }

        self.clock += 1;
        let file = IndexedFile { version, digest, met_at: self.clock, condition };
        if let Some(outdated) = self.files.insert(Arc::clone(&path), file) {
            self.by_digest.remove(&(outdated.digest, Arc::clone(&path)));
        }
        self.by_digest.insert((digest, path));
    }
}
