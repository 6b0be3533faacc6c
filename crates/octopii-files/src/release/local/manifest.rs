//! The list of the entries of a version. `formats/releases.md` describes the file. All
//! functions block.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use octopii_rpc::{Bincode, Codec};
use octopii_sha256::internal::Sha256;
use octopii_transfer::display_path;
use octopii_transfer::internal::is_own_name;
use octopii_transfer::internal::{Content, hash_file};
use octopii_vfs::{Attributes, DirHandle, EntryKind, FileHandle, Timestamp};
use serde::{Deserialize, Serialize};

use super::access::is_public;
use super::error::{DiskErrorCause, ReleaseDiskError, failed};

const MAGIC: &[u8; 8] = b"OCTOREL1";

/// A path and the target of a link have about 4 KiB each.
const MAX_ENTRY: u32 = 16 << 10;

/// Number of files in [`VerifiedDigests`]. Further ones are read again.
const MAX_HASHED: usize = 1 << 16;

/// Set-id, and writable by everyone. A hook can add the other write bits without causing a repair.
const UNSAFE_BITS: u32 = 0o6002;

/// One entry of a version.
#[derive(Debug, Serialize, Deserialize)]
pub struct ManifestEntry {
    #[serde(with = "serde_bytes")]
    path: Vec<u8>,
    /// Its kind, with what counts as content.
    pub kind: ManifestEntryKind,
    /// Seconds and nanoseconds. The time is no part of the content. It only spares the hashing of
    /// an untouched file.
    pub(crate) modified: (i64, u32),
}

/// What a manifest records about an entry.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum ManifestEntryKind {
    /// A directory.
    Directory {
        /// Its permissions.
        mode: u32,
    },
    /// A regular file.
    File {
        /// Its permissions.
        mode: u32,
        /// Its length in bytes.
        size: u64,
        /// Its SHA-256.
        digest: [u8; 32],
    },
    /// A symbolic link, with its target.
    Link(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// The space that a file takes, and the [start of its digest](short_digest).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileSize {
    /// The space on a disk.
    pub bytes: u64,
    /// Tells files of the same size apart.
    pub digest: u64,
}

/// How much of a version a check reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyDepth {
    /// Trusts a file with its listed size and time, and ignores entries that a program has added,
    /// and rewritten bytecode.
    Quick,
    /// Reads every file, and ignores added entries.
    Listed,
    /// Reads every file, and fails for added entries.
    Full,
}

/// The digests of large files that a transfer of this process has just verified. A file that has
/// replaced one of them has another inode.
#[derive(Debug, Default)]
pub struct VerifiedDigests(BTreeMap<(u64, u64), (Attributes, [u8; 32])>);

impl VerifiedDigests {
    pub(crate) fn add(&mut self, file: Attributes, digest: [u8; 32]) {
        if self.0.len() < MAX_HASHED {
            self.0.insert(file.id, (file, digest));
        }
    }

    pub(super) fn of(&self, found: &Attributes) -> Option<[u8; 32]> {
        self.0.get(&found.id).filter(|(file, _)| file == found).map(|(_, digest)| *digest)
    }
}

impl ManifestEntry {
    /// Returns the path inside the version.
    pub fn path(&self) -> &Path {
        OsStr::from_bytes(&self.path).as_ref()
    }
}

/// Returns enough of a digest for an estimate of space.
pub fn short_digest(digest: &[u8; 32]) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|at| digest[at]))
}

/// Reads the directory `root`, which has the path `at`, and passes each entry to `each`. A file
/// with a `known` digest is not read.
pub(crate) fn scan(
    root: &DirHandle,
    at: &Path,
    known: &dyn Fn(&Attributes) -> Option<[u8; 32]>,
    each: &mut dyn FnMut(ManifestEntry) -> Result<(), ReleaseDiskError>,
) -> Result<Content, ReleaseDiskError> {
    let list = |dir: PathBuf| {
        Ok::<_, ReleaseDiskError>((root.list(&dir).map_err(failed(&at.join(&dir)))?, dir))
    };
    let mut open = vec![list(PathBuf::new())?];
    let mut summary = ManifestHasher::default();
    while let Some((names, dir)) = open.last_mut() {
        let Some(path) =
            names.find(|name| !is_own_name(name.as_bytes())).map(|name| dir.join(name))
        else {
            open.pop();
            continue;
        };
        let described = root
            .attributes(&path)
            .and_then(|found| Ok((describe(root, &path, found, known(&found))?, found)));
        let (kind, Attributes { modified, .. }) = described.map_err(failed(&at.join(&path)))?;
        if matches!(kind, ManifestEntryKind::Directory { .. }) {
            open.push(list(path.clone())?);
        }
        let path = path.into_os_string().into_vec();
        let modified = (modified.seconds, modified.nanoseconds);
        let entry = ManifestEntry { path, kind, modified };
        summary.add(&entry);
        each(entry)?;
    }
    Ok(summary.finish())
}

/// Returns what an entry is in a release. The receiver gives it these modes too. A file is read
/// unless its digest is `known`.
///
/// Files become read-only, and all entries lose their setuid, setgid and sticky bits. The owner can
/// always read a file, and has all permissions on a directory.
fn describe(
    root: &DirHandle,
    path: &Path,
    found: Attributes,
    known: Option<[u8; 32]>,
) -> io::Result<ManifestEntryKind> {
    Ok(match found.kind {
        EntryKind::Directory => ManifestEntryKind::Directory { mode: (found.mode & 0o777) | 0o700 },
        EntryKind::Link => ManifestEntryKind::Link(root.read_link(path)?.into_vec()),
        EntryKind::File => {
            let digest = known
                .map_or_else(|| hash_file(root, path, found.len, &|| true).map(|it| it.0), Ok)?;
            ManifestEntryKind::File { mode: (found.mode & 0o555) | 0o400, size: found.len, digest }
        }
        EntryKind::Special => {
            return Err(io::Error::other(
                "a release cannot contain devices, pipes or sockets: remove or exclude this file",
            ));
        }
    })
}

/// Checks that `manifest` describes `content`, and that `files` has its entries. Damage has the
/// cause `Damaged`.
pub(crate) fn check(
    manifest: &FileHandle,
    files: &DirHandle,
    at: &Path,
    content: &Content,
    depth: VerifyDepth,
    hashed: &VerifiedDigests,
) -> Result<(), ReleaseDiskError> {
    let damaged = |path: &Path, why: &dyn std::fmt::Display| {
        ReleaseDiskError::new(
            DiskErrorCause::Damaged,
            format!("{} is damaged: {why}", display_path(at.join(path).components().as_path())),
        )
    };
    let top = Path::new("");
    if summarize(manifest).map_err(|e| damaged(top, &e))? != *content {
        return Err(damaged(
            top,
            &"its file list (manifest) does not match the published version of the release",
        ));
    }
    let count = |dir: &Path| match depth {
        VerifyDepth::Full => {
            Ok(files.list(dir)?.filter(|name| !is_own_name(name.as_bytes())).count())
        }
        VerifyDepth::Quick | VerifyDepth::Listed => Ok::<_, io::Error>(0),
    };
    let mut present = count(top).map_err(|e| damaged(top, &e))?;
    let mut listed = 0;
    for entry in entries(manifest) {
        let entry = entry.map_err(|e| damaged(top, &e))?;
        let path = entry.path();
        let unreadable = |e| damaged(entry.path(), &e);
        let found = files.attributes(path).map_err(unreadable)?;
        let is_untouched = (found.modified.seconds, found.modified.nanoseconds) == entry.modified;
        if depth == VerifyDepth::Quick
            && !is_untouched
            && found.kind == EntryKind::File
            && is_bytecode(path)
        {
            continue;
        }
        let known = match entry.kind {
            ManifestEntryKind::File { digest, .. }
                if depth == VerifyDepth::Quick && is_untouched =>
            {
                Some(digest)
            }
            _ => hashed.of(&found),
        };
        if describe(files, path, found, known).map_err(unreadable)? != entry.kind {
            // Other versions can share the file. With another time, their quick checks notice the
            // damage too.
            if is_untouched && found.kind == EntryKind::File {
                let time =
                    Timestamp { seconds: entry.modified.0.saturating_sub(2), nanoseconds: 0 };
                files.set_attributes(path, found.mode, Some(time)).map_err(unreadable)?;
            }
            return Err(damaged(path, &"it differs from the manifest"));
        }
        // Only where programs run. A backup that has gained write bits on its way must still count
        // as a copy.
        if depth == VerifyDepth::Quick
            && found.kind == EntryKind::File
            && found.mode & UNSAFE_BITS != 0
        {
            return Err(damaged(path, &"its mode has changed"));
        }
        present +=
            if found.kind == EntryKind::Directory { count(path).map_err(unreadable)? } else { 0 };
        listed += 1;
    }
    if present > listed {
        Err(damaged(
            top,
            &"it contains files or directories that are not in the published version of the \
              release",
        ))
    } else {
        Ok(())
    }
}

/// Returns whether Python regards a file as its cache. It rewrites that when the time of the source
/// differs from the one in the file, as it does for an unchanged source from a fresh build. A
/// repair would restart the service, which would rewrite it again.
fn is_bytecode(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "pyc")
        && path.parent().is_some_and(|dir| dir.ends_with("__pycache__"))
}

/// Returns the content that a manifest describes.
pub fn summarize(manifest: &FileHandle) -> io::Result<Content> {
    let mut summary = ManifestHasher::default();
    entries(manifest).try_for_each(|entry| entry.map(|entry| summary.add(&entry)))?;
    Ok(summary.finish())
}

/// Returns the mode for the file of a manifest. It shows names and digests, so it is private if any
/// entry is.
pub(super) fn mode_for(manifest: &FileHandle) -> io::Result<u32> {
    for entry in entries(manifest) {
        let is_open = match entry?.kind {
            ManifestEntryKind::Directory { mode } => is_public(mode, true),
            ManifestEntryKind::File { mode, .. } => is_public(mode, false),
            ManifestEntryKind::Link(_) => true,
        };
        if !is_open {
            return Ok(0o400);
        }
    }
    Ok(0o444)
}

/// Reads the entries of a manifest, in their order.
pub fn entries(manifest: &FileHandle) -> impl Iterator<Item = io::Result<ManifestEntry>> + use<> {
    parse(BufReader::new(FileCursor(manifest.clone(), 0)))
}

/// Stop at the first error.
pub(crate) fn parse(mut input: impl BufRead) -> impl Iterator<Item = io::Result<ManifestEntry>> {
    let mut has_begun = false;
    let mut next = move || {
        let mut magic = *MAGIC;
        let mut len = [0; 4];
        if !std::mem::replace(&mut has_begun, true) {
            input.read_exact(&mut magic)?;
        }
        if magic == *MAGIC && input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        input.read_exact(&mut len)?;
        if magic != *MAGIC || u32::from_le_bytes(len) > MAX_ENTRY {
            return Err(io::Error::other("its manifest has an unknown format"));
        }
        let mut bytes = vec![0; u32::from_le_bytes(len) as usize];
        input.read_exact(&mut bytes)?;
        Bincode::decode(&bytes).map(Some).map_err(io::Error::other)
    };
    std::iter::from_fn(move || next().transpose())
}

/// Entry point for fuzzing. Returns the number of the entries, or `None` for a damaged manifest.
#[cfg(feature = "fuzzing")]
pub fn parse_manifest(bytes: &[u8]) -> Option<usize> {
    let mut summary = ManifestHasher::default();
    parse(bytes)
        .try_fold(0, |count, entry| entry.map(|entry| summary.add(&entry)).map(|()| count + 1))
        .ok()
}

pub(crate) struct ManifestWriter(BufWriter<FileCursor>);

impl ManifestWriter {
    pub(crate) fn new(file: FileHandle) -> io::Result<Self> {
        let mut out = BufWriter::new(FileCursor(file, 0));
        out.write_all(MAGIC).map(|()| Self(out))
    }

    pub(crate) fn add(&mut self, entry: &ManifestEntry) -> io::Result<()> {
        let bytes = Bincode::encode(entry).map_err(io::Error::other)?;
        self.0
            .write_all(&(bytes.len() as u32).to_le_bytes())
            .and_then(|()| self.0.write_all(&bytes))
    }

    /// Writes the rest, but does not sync it.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[derive(Default)]
struct ManifestHasher(Sha256, Content);

impl ManifestHasher {
    fn add(&mut self, entry: &ManifestEntry) {
        let path = serde_bytes::Bytes::new(&entry.path);
        self.0.update(
            &Bincode::encode(&(path, &entry.kind)).expect("numbers and bytes always encode"),
        );
        if let ManifestEntryKind::File { size, .. } = entry.kind {
            self.1.bytes = self.1.bytes.saturating_add(size);
        }
        self.1.files += u64::from(!matches!(entry.kind, ManifestEntryKind::Directory { .. }));
    }

    fn finish(self) -> Content {
        Content { digest: self.0.digest(), ..self.1 }
    }
}

/// A file with a position.
struct FileCursor(FileHandle, u64);

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read_at(buffer, self.1).inspect(|len| self.1 += *len as u64)
    }
}

impl Write for FileCursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all_at(bytes, self.1)?;
        self.1 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_from_a_transfer_ends_with_any_change_of_its_file() {
        let (dir, mut hashed) = (tempfile::tempdir().unwrap(), VerifiedDigests::default());
        let dir = octopii_vfs::Vfs::open_dir(&octopii_vfs::RealVfs, dir.path()).unwrap();
        let file = dir.attributes(Path::new("")).unwrap();
        hashed.add(file, [7; 32]);
        assert_eq!(hashed.of(&file), Some([7; 32]));
        let (mut grown, mut written) = (file, file);
        grown.len += 1;
        written.modified.seconds += 1;
        assert_eq!([hashed.of(&grown), hashed.of(&written)], [None, None]);
    }
}
