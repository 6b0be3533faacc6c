//! Checkpoints of the sender: for each source, the secret of its resume keys, and the state
//! of its hash every 4 MiB.
//!
//! They are stored in the state directory, so that another process can resume a transfer.
//! `formats/transfer.md` describes the files.
//!
//! Checkpoints only save time. If one is missing, damaged or outdated, the sender hashes or sends
//! the content from its beginning.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use octopii_sha256::internal::{HashState, Sha256};
use octopii_transport::NodeId;
use octopii_vfs::{FileHandle, FileVersion, OpenMode, Vfs};
use parking_lot::Mutex;

use crate::Digest;
use crate::digest::checksum;
use crate::protocol::{CHECKPOINT, ResumeKey};
use crate::shared::SharedServiceState;

const MAGIC: &[u8; 8] = b"OCTOSND1";
const CHECKSUM: usize = 8;
const HEADER: usize = 8 + 16 + VERSION + CHECKSUM;
const VERSION: usize = 8 + 8 + 8 + 16 + 16;
const ENTRY: usize = HashState::LEN + CHECKSUM;

const SUFFIX: &str = ".sending";

/// Maximum number of checkpoint files. Their age does not count, because a receiver continues a
/// partial file of any age.
const MAX_FILES: usize = 1024;

/// The limit is applied at the first source with a file, and then after this number of them.
const TIDY_EVERY: usize = 64;

/// Resume secret and hash states of one version of a source.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    key: ResumeKey,
    file: Option<FileHandle>,
    // The first entry is for offset `CHECKPOINT`. Empty if there is a file.
    memory: Mutex<Vec<Option<HashState>>>,
}

impl Checkpoints {
    /// Creates checkpoints with a new secret, in memory only.
    pub(crate) fn in_memory() -> Self {
        Self { key: ResumeKey(rand::random()), file: None, memory: Mutex::default() }
    }

    /// Opens the checkpoints of a source file, or creates them with a new secret. They are stored
    /// in `dir`.
    ///
    /// They belong to this `version` of `target`, sent with this purpose and name. If `dir` is not
    /// usable, they exist in memory only. Blocks the thread.
    pub(crate) fn of_file(
        vfs: &dyn Vfs,
        dir: &Path,
        target: &Path,
        version: &FileVersion,
        purpose: &str,
        name: &str,
    ) -> Self {
        let mut hasher = Sha256::new();
        for part in [target.as_os_str().as_encoded_bytes(), purpose.as_bytes(), name.as_bytes()] {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        let mut file_name = HEXLOWER.encode(&hasher.digest()[..16]);
        file_name.push_str(SUFFIX);
        let path = dir.join(file_name);
        Self::open(vfs, &path, version)
            .or_else(|_| Self::create(vfs, dir, &path, version))
            .unwrap_or_else(|e| {
                tracing::debug!(
                    path = %path.display(),
                    "cannot create a checkpoint file, so an interrupted transfer will start from \
                     the beginning: {e}"
                );
                Self::in_memory()
            })
    }

    /// Counts the file of these checkpoints. From time to time, removes the oldest files in the
    /// background.
    pub(crate) fn limit_files(&self, shared: &SharedServiceState) {
        let (Some(_), Some(dir)) = (&self.file, shared.options.state_dir.clone()) else { return };
        if !shared.checkpoint_files.fetch_add(1, Ordering::Relaxed).is_multiple_of(TIDY_EVERY) {
            return;
        }

        let vfs = Arc::clone(&shared.vfs);
        let executor = shared.executor.clone();
        shared.executor.spawn(async move {
            if let Err(e) = executor.blocking(move || tidy(&*vfs, &dir, SystemTime::now())).await {
                tracing::warn!(
                    target: "octopii::state",
                    "cannot clean up the state of earlier transfers: {e}"
                );
            }
        });
    }

    /// Deletes the checkpoints, and returns new ones with another secret. Blocks the thread.
    pub(crate) fn renew(&self) -> Self {
        if let Some(file) = &self.file
            && let Err(e) = file.set_len(0)
        {
            tracing::debug!("cannot remove the checkpoints of a source: {e}");
        }
        Self::in_memory()
    }

    /// Derives the resume key for a receiver. Each receiver has its own key, so that none
    /// can use the key of another.
    pub(crate) fn key_at(&self, receiver: NodeId) -> ResumeKey {
        derive_key(&[b"octopii resume", &self.key.0, &receiver.to_le_bytes()])
    }

    /// Records the hash state at `offset`, a multiple of [`CHECKPOINT`]. Blocks the thread.
    pub(crate) fn note(&self, offset: u64, chain: HashState) {
        let Some(index) = index(offset) else { return };
        if let Some(file) = &self.file {
            let at = HEADER as u64 + index as u64 * ENTRY as u64;
            let entry = [&chain.0[..], &self.checksum(index, &chain)].concat();
            if let Err(e) = file.write_all_at(&entry, at) {
                tracing::debug!("cannot store a checkpoint: {e}");
            }
            return;
        }
        let mut memory = self.memory.lock();
        if memory.len() <= index {
            memory.resize(index + 1, None);
        }
        memory[index] = Some(chain);
    }

    /// Returns the hash state at `offset`, if it was recorded. Blocks the thread.
    pub(crate) fn at(&self, offset: u64) -> Option<HashState> {
        let index = index(offset)?;
        let Some(file) = &self.file else {
            return *self.memory.lock().get(index)?;
        };
        let mut entry = [0; ENTRY];
        file.read_exact_at(&mut entry, HEADER as u64 + index as u64 * ENTRY as u64).ok()?;
        let (chain, checksum) = entry.split_first_chunk()?;
        let chain = HashState(*chain);
        (checksum == self.checksum(index, &chain)).then_some(chain)
    }

    fn open(vfs: &dyn Vfs, path: &Path, version: &FileVersion) -> io::Result<Self> {
        let file = vfs.open(path, OpenMode::ReadWrite)?;
        let mut header = [0; HEADER];
        file.read_exact_at(&mut header, 0)?;
        let key = decode_header(&header, version).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Self { key, file: Some(file), memory: Mutex::default() })
    }

    fn create(vfs: &dyn Vfs, dir: &Path, path: &Path, version: &FileVersion) -> io::Result<Self> {
        vfs.create_dir_all(dir)?;
        let key =
            key_before_growth(vfs, path, version).unwrap_or_else(|| ResumeKey(rand::random()));
        match vfs.remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        // Fails if another process was faster. The caller then uses checkpoints in memory.
        let file = vfs.open(path, OpenMode::CreateNew)?;
        file.write_all_at(&encode_header(key, version), 0)?;
        Ok(Self { key, file: Some(file), memory: Mutex::default() })
    }

    fn checksum(&self, index: usize, chain: &HashState) -> [u8; CHECKSUM] {
        checksum(&[&self.key.0, &(index as u64).to_le_bytes(), &chain.0])
    }
}

/// Returns the resume key that all senders of the same content use for a receiver, so that one of
/// them can continue the partial file of another.
pub(crate) fn content_key(content: &Digest, receiver: NodeId) -> ResumeKey {
    derive_key(&[b"octopii content", &content.0, &receiver.to_le_bytes()])
}

fn derive_key(parts: &[&[u8]]) -> ResumeKey {
    let mut hasher = Sha256::new();
    parts.iter().for_each(|part| hasher.update(part));
    let mut key = [0; ResumeKey::LEN];
    key.copy_from_slice(&hasher.digest()[..ResumeKey::LEN]);
    ResumeKey(key)
}

/// Removes the oldest files beyond [`MAX_FILES`]. Returns the number of removed files. Blocks the
/// thread.
fn tidy(vfs: &dyn Vfs, dir: &Path, now: SystemTime) -> io::Result<usize> {
    let entries = match vfs.read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(0),
        other => other?,
    };
    let mut files: Vec<(Duration, PathBuf)> = Vec::new();
    for entry in entries {
        if !entry.name.to_str().is_some_and(|name| name.ends_with(SUFFIX)) {
            continue;
        }
        let path = dir.join(&entry.name);
        let modified = match vfs.open(&path, OpenMode::Read) {
            // A transfer is replacing the file.
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            file => file?.modified()?.unwrap_or(now),
        };
        files.push((now.duration_since(modified).unwrap_or_default(), path));
    }
    files.sort();
    let mut removed = 0;
    for (_, path) in files.into_iter().skip(MAX_FILES) {
        vfs.remove_file(&path)?;
        removed += 1;
    }
    Ok(removed)
}

fn index(offset: u64) -> Option<usize> {
    if !offset.is_multiple_of(CHECKPOINT) {
        return None;
    }
    usize::try_from(offset / CHECKPOINT).ok()?.checked_sub(1)
}

fn encode_header(key: ResumeKey, version: &FileVersion) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&key.0);
    out.extend_from_slice(&version.device.to_le_bytes());
    out.extend_from_slice(&version.inode.to_le_bytes());
    out.extend_from_slice(&version.len.to_le_bytes());
    out.extend_from_slice(&version.modified_ns.to_le_bytes());
    out.extend_from_slice(&version.changed_ns.to_le_bytes());
    let checksum = checksum(&[&out]);
    out.extend_from_slice(&checksum);
    out
}

/// Returns the secret, if the header is valid and belongs to this version of the file.
fn decode_header(header: &[u8; HEADER], version: &FileVersion) -> Option<ResumeKey> {
    let key = ResumeKey(header[8..24].try_into().ok()?);
    (header[..] == encode_header(key, version)).then_some(key)
}

/// Returns the secret in the checkpoints at `path`, if they belong to the same file at a shorter
/// length.
///
/// A receiver can then offer its partial file. The hash states are not kept, so the sender compares
/// that content with the present file.
fn key_before_growth(vfs: &dyn Vfs, path: &Path, now: &FileVersion) -> Option<ResumeKey> {
    let mut header = [0; HEADER];
    vfs.open(path, OpenMode::Read).ok()?.read_exact_at(&mut header, 0).ok()?;
    let (len, times) = header[40..].split_first_chunk()?;
    let (modified, changed) = times.split_first_chunk()?;
    let before = FileVersion {
        len: u64::from_le_bytes(*len),
        modified_ns: i128::from_le_bytes(*modified),
        changed_ns: i128::from_le_bytes(*changed.first_chunk()?),
        ..*now
    };
    if before.len < now.len { decode_header(&header, &before) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use octopii_vfs::RealVfs;

    fn version(changed_ns: i128) -> FileVersion {
        FileVersion { device: 1, inode: 2, len: 3, modified_ns: 4, changed_ns }
    }

    fn of(dir: &Path, version: &FileVersion) -> Checkpoints {
        Checkpoints::of_file(&RealVfs, dir, Path::new("/a"), version, "p", "n")
    }

    #[test]
    fn checkpoints_are_valid_for_the_same_source() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("new");
        let first = of(&dir, &version(5));
        first.note(CHECKPOINT, HashState([1; 32]));
        first.note(3 * CHECKPOINT, HashState([3; 32]));
        let second = of(&dir, &version(5));
        assert_eq!(second.key, first.key);
        assert_eq!(second.at(CHECKPOINT), Some(HashState([1; 32])));
        assert_eq!(second.at(3 * CHECKPOINT), Some(HashState([3; 32])));
        for unknown in [0, 1, CHECKPOINT - 1, 2 * CHECKPOINT, 4 * CHECKPOINT, u64::MAX] {
            assert_eq!(second.at(unknown), None);
        }
        let other = Checkpoints::of_file(&RealVfs, &dir, Path::new("/a"), &version(5), "p", "m");
        assert_ne!(other.key, first.key);
        let changed = of(&dir, &version(6));
        assert_ne!(changed.key, first.key);
        assert_eq!(changed.at(CHECKPOINT), None);
        let renewed = changed.renew();
        assert_ne!(renewed.key, changed.key);
        assert_ne!(of(&dir, &version(6)).key, changed.key);
    }

    #[test]
    fn each_receiver_has_its_own_key() {
        let dir = tempfile::tempdir().unwrap();
        let (first, other) = (of(dir.path(), &version(5)), Checkpoints::in_memory());
        assert_eq!(first.key_at(1), of(dir.path(), &version(5)).key_at(1));
        let keys = [first.key, first.key_at(1), first.key_at(2), other.key_at(1), other.key_at(2)];
        assert_eq!(std::collections::BTreeSet::from(keys).len(), keys.len());
    }

    #[test]
    fn damaged_checkpoints_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let first = of(dir.path(), &version(5));
        first.note(CHECKPOINT, HashState([1; 32]));
        let path = dir.path().join(RealVfs.read_dir(dir.path()).unwrap().remove(0).name);
        let good = octopii_vfs::internal::read_file(&RealVfs, &path, 1000).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            octopii_vfs::internal::write_file_durable(&RealVfs, &path, &bad).unwrap();
            let found = of(dir.path(), &version(5));
            assert!(found.key != first.key || found.at(CHECKPOINT).is_none(), "byte {at}");
        }
    }

    #[test]
    fn only_the_number_of_checkpoints_is_limited() {
        let dir = tempfile::tempdir().unwrap();
        let next_year = SystemTime::now() + Duration::from_secs(365 * 24 * 3600);
        of(dir.path(), &version(5));
        assert_eq!(tidy(&RealVfs, dir.path(), next_year).unwrap(), 0);
        for n in 0..MAX_FILES {
            RealVfs.open(&dir.path().join(format!("{n}{SUFFIX}")), OpenMode::CreateNew).unwrap();
        }
        assert_eq!(tidy(&RealVfs, dir.path(), next_year).unwrap(), 1);
        assert_eq!(tidy(&RealVfs, &dir.path().join("missing"), SystemTime::now()).unwrap(), 0);
    }
}
